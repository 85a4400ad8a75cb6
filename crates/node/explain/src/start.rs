//! Remedy commands that restart a daemon: `cairn up` on its host, or kubectl where the chart runs it.

use crate::input::Input;

/// A daemon that runs on a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// The node's agent, or kubelet.
    Agent,
    /// The CSI driver's node service.
    Driver,
    /// The attach daemon.
    Attach,
    /// The OSDs.
    Osd,
}

/// The command that starts a daemon on a host.
pub(crate) fn start(input: &Input, part: Part, host: &str) -> String {
    if let Some(up) = &input.up {
        return if is_here(input, host) { up.clone() } else { format!("ssh {host} {up}") };
    }
    let component = match part {
        Part::Agent => return format!("ssh {host} systemctl restart kubelet"),
        Part::Driver => "component=csi-node",
        Part::Attach => "component=attach",
        // Each OSD set is its own component. The keeper must keep running, or the devices in use are lost.
        Part::Osd => "component notin (attach, csi-controller, csi-node, keeper, meta, pool)",
    };
    let selector = format!("app.kubernetes.io/part-of=cairn,app.kubernetes.io/{component}");
    format!("kubectl -n cairn delete pod --field-selector spec.nodeName={host} -l '{selector}'")
}

/// The command that starts the controllers that provision, attach and delete volumes.
pub(crate) fn start_controllers(input: &Input) -> String {
    let chart = || "kubectl -n cairn rollout restart deployment/cairn-csi-controller".to_owned();
    input.up.clone().unwrap_or_else(chart)
}

/// The command that kills a host's OSDs when they are up but unresponsive. The supervisor or kubelet restarts them.
pub(crate) fn restart_osds(input: &Input, host: &str) -> String {
    let end = "pkill -9 -f '[c]airn osd --device'";
    match input.up {
        None => start(input, Part::Osd, host),
        Some(_) if is_here(input, host) => end.to_owned(),
        Some(_) => format!("ssh {host} \"{end}\""),
    }
}

pub(crate) fn is_here(input: &Input, host: &str) -> bool {
    input.here.as_ref().is_some_and(|here| here.node == host)
}
