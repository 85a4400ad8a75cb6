//! The command by which a process that should run is started again. Who runs it decides: `cairn up` on its host, or
//! Kubernetes, where the chart put it.

use crate::facts::Facts;

/// A part of the cluster that runs on a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// The node's agent, or kubelet.
    Agent,
    /// The node half of the CSI driver.
    Driver,
    /// The daemon that has the devices.
    Attach,
    /// The OSDs.
    Osd,
}

/// Starts a part on a host.
pub(crate) fn start(facts: &Facts, part: Part, host: &str) -> String {
    if let Some(up) = &facts.up {
        return if is_here(facts, host) { up.clone() } else { format!("ssh {host} {up}") };
    }
    let component = match part {
        Part::Agent => return format!("ssh {host} systemctl restart kubelet"),
        Part::Driver => "component=csi-node",
        Part::Attach => "component=attach",
        // Each set of OSDs is a component of its own. The keeper must stay: with it go the devices in use.
        Part::Osd => "component notin (attach, csi-controller, csi-node, keeper, meta, pool)",
    };
    let selector = format!("app.kubernetes.io/part-of=cairn,app.kubernetes.io/{component}");
    format!("kubectl -n cairn delete pod --field-selector spec.nodeName={host} -l '{selector}'")
}

/// Starts what makes, attaches and deletes volumes for the API.
pub(crate) fn start_controllers(facts: &Facts) -> String {
    let chart = || "kubectl -n cairn rollout restart deployment/cairn-csi-controller".to_owned();
    facts.up.clone().unwrap_or_else(chart)
}

/// Ends the OSDs of a host, which are up and do not answer; whoever runs them starts them again.
pub(crate) fn restart_osds(facts: &Facts, host: &str) -> String {
    let end = "pkill -9 -f '[c]airn osd --device'";
    match facts.up {
        None => start(facts, Part::Osd, host),
        Some(_) if is_here(facts, host) => end.to_owned(),
        Some(_) => format!("ssh {host} \"{end}\""),
    }
}

fn is_here(facts: &Facts, host: &str) -> bool {
    facts.here.as_ref().is_some_and(|here| here.node == host)
}
