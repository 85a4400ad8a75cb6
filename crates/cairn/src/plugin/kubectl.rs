//! Finds Cairn's pods and reaches them through the user's kubectl, so that every kind of credentials and proxy works.

use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, Pod};
use kube::ResourceExt;
use serde::Deserialize;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::task::JoinHandle;

use super::route::{Options, Place};
use crate::failure::{Code, Failure};
use crate::pod_identity::MEMBER_ENV;
use crate::pod_identity::loan::Loan;

const META_PORT: u16 = 7400;
const FORWARD_TIMEOUT: Duration = Duration::from_secs(20);
/// Ends kubectl when standard input closes, so that no open port outlives a plugin that was killed.
const FORWARD_GUARD: &str = r#"trap '' HUP INT TERM; kubectl "$@" & exec >&-; read -r _; kill -KILL $! 2> /dev/null"#;

/// A container of one of Cairn's pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PodContainer {
    pub(super) namespace: String,
    pub(super) pod: String,
    pub(super) container: String,
    /// It is a metadata member with the storage CA. Those of earlier releases have none.
    pub(super) can_lend: bool,
}

/// Whether the user sees kubectl's errors.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stderr {
    Shown,
    Hidden,
}

impl From<Stderr> for Stdio {
    fn from(stderr: Stderr) -> Self {
        if stderr == Stderr::Shown { Self::inherit() } else { Self::null() }
    }
}

/// A port forward to a metadata member. It ends when this is dropped.
pub(super) struct Forward {
    pub(super) pod: String,
    /// On loopback.
    pub(super) address: String,
    /// Reads kubectl's output, which ends when kubectl does.
    reader: JoinHandle<std::io::Result<u64>>,
    _guard: Child,
}

impl Forward {
    pub(super) fn has_ended(&self) -> bool {
        self.reader.is_finished()
    }
}

#[derive(Deserialize)]
struct PodList {
    items: Vec<Pod>,
}

/// kubectl's flags for the user's choice of cluster.
pub(super) fn flags(options: &Options) -> Vec<String> {
    let named = [("kubeconfig", &options.kubeconfig), ("context", &options.context)];
    named.into_iter().filter_map(|(name, value)| Some(format!("--{name}={}", value.as_ref()?))).collect()
}

/// kubectl with the user's choice of cluster. It is killed when dropped.
pub(super) fn command(options: &Options) -> Command {
    let mut command = Command::new("kubectl");
    command.args(flags(options)).kill_on_drop(true);
    command
}

pub(super) fn spawn(command: &mut Command) -> Result<Child, Failure> {
    command.spawn().map_err(|error| Failure::new(Code::Unreachable, format!("cannot run kubectl: {error}")))
}

/// Standard output. kubectl's errors and login prompts go to the user.
pub(super) async fn capture(command: &mut Command, failed: &str) -> Result<Vec<u8>, Failure> {
    let output = spawn(command.stdout(Stdio::piped()))?.wait_with_output().await.ok();
    let output = output.filter(|output| output.status.success());
    output.map(|output| output.stdout).ok_or_else(|| Failure::new(Code::Unreachable, failed))
}

/// At least one container.
pub(super) async fn find(options: &Options, place: &Place) -> Result<Vec<PodContainer>, Failure> {
    choose(&pods(options, place).await?, place).map_err(|message| Failure::new(Code::Unreachable, message))
}

/// Every metadata member, including those that may start later, and those among them that [`find`] returns.
pub(super) async fn all_members(options: &Options) -> Result<(Vec<PodContainer>, Vec<PodContainer>), Failure> {
    let pods = pods(options, &Place::Meta).await?;
    let running = choose(&pods, &Place::Meta).map_err(|message| Failure::new(Code::Unreachable, message))?;
    let member = |pod: &Pod| Some(of(pod, pod.spec.as_ref()?.containers.iter().find(|one| one.name == "meta")?));
    Ok((pods.iter().filter_map(member).collect(), running))
}

fn of(pod: &Pod, container: &Container) -> PodContainer {
    let namespace = pod.namespace().unwrap_or_default();
    let can_lend = container.env.iter().flatten().any(|variable| variable.name == MEMBER_ENV);
    PodContainer { namespace, pod: pod.name_any(), container: container.name.clone(), can_lend }
}

async fn pods(options: &Options, place: &Place) -> Result<Vec<Pod>, Failure> {
    let mut get = command(options);
    get.args(["get", "pods", "--output=json"]);
    match place {
        Place::Meta => get.arg("--selector=app.kubernetes.io/part-of=cairn,app.kubernetes.io/component=meta"),
        Place::Attach(node) | Place::Osd(node) => {
            get.arg("--selector=app.kubernetes.io/part-of=cairn").arg(format!("--field-selector=spec.nodeName={node}"))
        }
    };
    get.arg(options.namespace.as_ref().map_or("--all-namespaces".to_owned(), |name| format!("--namespace={name}")));
    let json =
        capture(&mut get, "cannot list Cairn's pods; check --context, and name Cairn's namespace with -n").await?;
    let list: PodList = serde_json::from_slice(&json).map_err(Failure::while_("cannot read kubectl's list of pods"))?;
    Ok(list.items)
}

/// The containers of ready pods, or else all that run: a pod on a lost node still shows its containers as running.
fn choose(pods: &[Pod], place: &Place) -> Result<Vec<PodContainer>, String> {
    let namespaces = Vec::from_iter(pods.iter().filter_map(Pod::namespace).collect::<BTreeSet<_>>());
    if namespaces.len() > 1 {
        return Err(format!("Cairn's pods are in several namespaces ({}); choose one with -n", namespaces.join(", ")));
    }
    let fits = |container: &&Container| match place {
        Place::Meta => container.name == "meta",
        Place::Attach(_) => container.name == "attach",
        Place::Osd(_) => container.args.iter().flatten().any(|arg| arg.starts_with("--slot=")),
    };
    let (mut ready, mut others) = (Vec::new(), Vec::new());
    for pod in pods {
        let (Some(spec), Some(status)) = (&pod.spec, &pod.status) else { continue };
        let runs = |container: &&Container| {
            let own = status.container_statuses.iter().flatten().find(|status| status.name == container.name);
            own.and_then(|status| status.state.as_ref()).is_some_and(|state| state.running.is_some())
        };
        let Some(container) = spec.containers.iter().filter(fits).find(runs) else { continue };
        let is_ready = pod.metadata.deletion_timestamp.is_none()
            && status.conditions.iter().flatten().any(|one| one.type_ == "Ready" && one.status == "True");
        let found = of(pod, container);
        if is_ready { ready.push(found) } else { others.push(found) }
    }
    [ready, others].into_iter().find(|found| !found.is_empty()).ok_or_else(|| {
        let what = match place {
            Place::Meta => "no metadata pod of Cairn is running".to_owned(),
            Place::Attach(node) => format!("no attach pod of Cairn is running on node {node}"),
            Place::Osd(node) => format!("no OSD container for block devices is running on node {node}"),
        };
        format!("{what}; check --context, -n and `kubectl get pods -A -l app.kubernetes.io/part-of=cairn -o wide`")
    })
}

/// An admin credential with this name from the first member that answers. `None` if security is off. Also if none answers:
/// the command may need no credential, and otherwise its own error says so.
pub(super) async fn borrow(options: &Options, members: &[PodContainer], name: &str, stderr: Stderr) -> Option<Loan> {
    for member in members.iter().filter(|member| member.can_lend) {
        let mut exec = command(options);
        exec.args(["exec", "--namespace", &member.namespace, "--container", &member.container, &member.pod]);
        exec.args(["--", "cairn", "pod-identity", "lend", name]).stdin(Stdio::null()).stderr(stderr);
        match capture(&mut exec, "cannot get an admin credential; this needs the permission pods/exec").await {
            Ok(line) => return Loan::from_line(&line),
            Err(failure) if stderr == Stderr::Shown => eprintln!("{}: {failure}", member.pod),
            Err(_) => {}
        }
    }
    None
}

/// The forwards that could be opened: at least one.
pub(super) async fn forward_all(
    options: &Options,
    members: &[PodContainer],
    stderr: Stderr,
) -> Result<Vec<Forward>, Failure> {
    let forwards = futures::future::join_all(members.iter().map(|member| forward(options, member, stderr))).await;
    match forwards.iter().any(Result::is_ok) {
        true => Ok(forwards.into_iter().flatten().collect()),
        false => forwards.into_iter().collect(),
    }
}

pub(super) async fn forward(options: &Options, member: &PodContainer, stderr: Stderr) -> Result<Forward, Failure> {
    let mut forward = command(options);
    forward.args(["port-forward", "--address=127.0.0.1", "--namespace", &member.namespace, &member.pod]);
    let mut guard = Command::new("sh");
    guard.args(["-c", FORWARD_GUARD, "sh"]).args(forward.arg(format!(":{META_PORT}")).as_std().get_args());
    let mut child = spawn(guard.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(stderr))?;
    let mut stdout = BufReader::new(child.stdout.take().expect("it is piped"));
    let mut line = String::new();
    // Whatever went wrong leaves the line without an address.
    let _ = tokio::time::timeout(FORWARD_TIMEOUT, stdout.read_line(&mut line)).await;
    let address = line.split_whitespace().find(|word| word.starts_with("127.0.0.1:")).ok_or_else(|| {
        let message = format!("cannot forward a port to {}; this needs the permission pods/portforward", member.pod);
        Failure::new(Code::Unreachable, message)
    })?;
    // kubectl prints a line for each connection.
    let reader = tokio::spawn(async move { tokio::io::copy(&mut stdout, &mut tokio::io::sink()).await });
    Ok(Forward { pod: member.pod.clone(), address: address.to_owned(), reader, _guard: child })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn member(namespace: &str, name: &str, state: &str, ready: &str) -> Pod {
        let status =
            json!({"name": "meta", "state": {state: {}}, "image": "", "imageID": "", "ready": true, "restartCount": 0});
        let pod = json!({
            "metadata": {"namespace": namespace, "name": name},
            "spec": {"containers": [{"name": "meta"}]},
            "status": {"conditions": [{"type": "Ready", "status": ready}], "containerStatuses": [status]},
        });
        serde_json::from_value(pod).unwrap()
    }

    #[test]
    fn ready_pods_come_first_and_two_namespaces_are_refused() {
        let names =
            |pods: &[Pod]| choose(pods, &Place::Meta).map(|all| Vec::from_iter(all.into_iter().map(|one| one.pod)));
        let pods = [
            member("a", "crashed", "waiting", "False"),
            member("a", "unready", "running", "False"),
            member("a", "ready", "running", "True"),
            member("b", "other", "running", "True"),
        ];
        assert!(names(&pods[..1]).unwrap_err().contains("no metadata pod"));
        assert_eq!(names(&pods[..2]).unwrap(), ["unready"]);
        assert_eq!(names(&pods[..3]).unwrap(), ["ready"]);
        assert!(names(&pods).unwrap_err().contains("several namespaces (a, b)"));
    }
}
