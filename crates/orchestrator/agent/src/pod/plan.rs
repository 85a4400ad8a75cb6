//! Plans the next steps for one pod from its desired and observed state. No I/O.
//!
//! The plan is recomputed after every step and change and keeps no state, so restarting the agent loses nothing. Startup
//! order is volumes, sandbox, init containers, main containers. Shutdown runs in reverse, and the API object is deleted last.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Pod, PodSpec};

use super::backoff::{Hold, RECOVERED, crash_delay};
use super::observe::{Observed, ObservedContainer, Sandbox, State};
use super::spec::{self, Restart, Role};

/// The input state for the plan.
pub(crate) struct Inputs<'a> {
    pub(crate) pod: &'a Pod,
    pub(crate) now: Timestamp,
    pub(crate) observed: &'a Observed,
    pub(crate) volumes: Volumes,
    /// The grace period in seconds, once the pod must stop.
    pub(crate) stop: Option<i64>,
    /// Steps that failed and wait for their next try.
    pub(crate) holds: &'a BTreeMap<Gate, Hold>,
    /// Crashes in a row by container name; unknown names count their restarts.
    pub(crate) streaks: &'a BTreeMap<String, u32>,
    /// Containers whose liveness or startup probe failed for good, by id.
    pub(crate) unhealthy: &'a BTreeSet<String>,
    /// Containers whose startup probe has not passed yet, by id.
    pub(crate) starting: &'a BTreeSet<String>,
}

/// The mount state of the pod's volumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Volumes {
    /// Nothing of them is on this node.
    Gone,
    /// Something is: mounts from before a restart, or a mount that failed half way.
    Partial,
    /// All can be used.
    Mounted,
}

/// A group of steps that backs off together after a failure.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Gate {
    Volumes,
    Sandbox,
    Container(String),
    Teardown,
}

/// One thing to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    MountVolumes,
    RunSandbox {
        attempt: u32,
    },
    StartContainer {
        name: String,
        sandbox: String,
        attempt: u32,
    },
    /// All of them at once, each with this grace.
    StopContainers {
        ids: Vec<String>,
        grace_s: i64,
    },
    RemoveContainer {
        id: String,
    },
    StopSandbox {
        id: String,
    },
    RemoveSandbox {
        id: String,
    },
    UnmountVolumes,
    /// Nothing is left on this node: delete the API object.
    Forget,
}

impl Step {
    /// What a failure of this step holds back.
    pub(crate) fn gate(&self) -> Gate {
        match self {
            Step::MountVolumes => Gate::Volumes,
            Step::RunSandbox { .. } => Gate::Sandbox,
            Step::StartContainer { name, .. } => Gate::Container(name.clone()),
            _ => Gate::Teardown,
        }
    }
}

/// Why a container does not run although it should.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Waiting {
    pub(crate) reason: String,
    pub(crate) message: Option<String>,
}

/// The decision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) steps: Vec<Step>,
    /// When to ask again although nothing changed.
    pub(crate) wake_at: Option<Timestamp>,
    pub(crate) waiting: BTreeMap<String, Waiting>,
}

impl Plan {
    fn wake(&mut self, at: Timestamp) {
        self.wake_at = Some(self.wake_at.map_or(at, |earlier| earlier.min(at)));
    }
}

/// Decides the next steps.
pub(crate) fn plan(inputs: &Inputs<'_>) -> Plan {
    let mut plan = Plan::default();
    let Some(pod_spec) = inputs.pod.spec.as_ref() else { return plan };
    if let Some(hold) = inputs.held(&Gate::Teardown) {
        plan.wake(hold.until);
        return plan;
    }
    match inputs.stop {
        Some(grace_s) => terminate(inputs, pod_spec, grace_s, &mut plan),
        None if is_over(inputs.pod, pod_spec, inputs.observed) || spec::is_overdue(inputs.pod, inputs.now) => {
            rest(inputs, &mut plan)
        }
        None => {
            plan.wake_at = spec::deadline(inputs.pod).filter(|deadline| *deadline > inputs.now);
            keep_running(inputs, pod_spec, &mut plan);
        }
    }
    plan
}

impl Inputs<'_> {
    /// The hold on a gate, while it lasts.
    fn held(&self, gate: &Gate) -> Option<&Hold> {
        self.holds.get(gate).filter(|hold| hold.until > self.now)
    }

    fn streak(&self, container: &ObservedContainer) -> u32 {
        let ran = container.exit().and_then(|exit| Some(exit.finished?.duration_since(exit.started?)));
        if ran.is_some_and(|ran| ran >= RECOVERED) {
            return 0;
        }
        self.streaks.get(&container.name).copied().unwrap_or(container.attempt)
    }
}

/// Whether the pod has finished and no container will restart.
pub(crate) fn is_over(pod: &Pod, pod_spec: &PodSpec, observed: &Observed) -> bool {
    if spec::ended_in_api(pod) {
        return true;
    }
    // An exit that a previous agent recorded in the API counts as much as one that the runtime reports.
    let exit = |name: &str| match observed.newest(name) {
        Some(container) => container.exit().map(|exit| exit.code),
        None => spec::recorded_exit(pod, name),
    };
    let never = spec::restart(pod_spec) == Restart::Never;
    let mut done = true;
    for (role, container) in spec::containers(pod_spec) {
        let code = exit(&container.name);
        match role {
            Role::Init if never && code.is_some_and(|code| code != 0) => return true,
            Role::Init | Role::Sidecar => {}
            Role::Main => {
                let policy = spec::restart_of(pod_spec, role);
                done &= code.is_some_and(|code| !policy.wants(code));
            }
        }
    }
    done
}

/// A finished pod keeps its containers for their logs, but no process, no network and no volume.
fn rest(inputs: &Inputs<'_>, plan: &mut Plan) {
    let running = running_ids(inputs, |_| true);
    if !running.is_empty() {
        plan.steps.push(Step::StopContainers { ids: running, grace_s: spec::grace_s(inputs.pod) });
        return;
    }
    stop_sandboxes(inputs, None, plan);
    if inputs.volumes != Volumes::Gone {
        plan.steps.push(Step::UnmountVolumes);
    }
    // Removing an evicted pod's containers frees the disk space that the node needs.
    if plan.steps.is_empty() && spec::is_evicted(inputs.pod) {
        plan.steps.extend(
            inputs.observed.containers.iter().map(|instance| Step::RemoveContainer { id: instance.id.clone() }),
        );
    }
}

/// Terminates a pod: main containers, sidecars, network, volumes, leftovers, and last the API object.
fn terminate(inputs: &Inputs<'_>, pod_spec: &PodSpec, grace_s: i64, plan: &mut Plan) {
    let is_sidecar = |name: &str| matches!(spec::container(pod_spec, name), Some((Role::Sidecar, _)));
    let mut running = running_ids(inputs, |container| !is_sidecar(&container.name));
    if running.is_empty() {
        running = running_ids(inputs, |_| true);
    }
    if !running.is_empty() {
        plan.steps.push(Step::StopContainers { ids: running, grace_s });
        return;
    }
    stop_sandboxes(inputs, None, plan);
    if inputs.volumes != Volumes::Gone {
        plan.steps.push(Step::UnmountVolumes);
    }
    // Final states are reported between two plans, so leftovers are removed only when nothing else remains to do.
    if !plan.steps.is_empty() {
        return;
    }
    plan.steps
        .extend(inputs.observed.containers.iter().map(|container| Step::RemoveContainer { id: container.id.clone() }));
    plan.steps.extend(inputs.observed.sandboxes.iter().map(|sandbox| Step::RemoveSandbox { id: sandbox.id.clone() }));
    if plan.steps.is_empty() {
        plan.steps.push(Step::Forget);
    }
}

fn keep_running(inputs: &Inputs<'_>, pod_spec: &PodSpec, plan: &mut Plan) {
    collect_garbage(inputs, plan);
    if inputs.volumes != Volumes::Mounted {
        match inputs.held(&Gate::Volumes) {
            Some(hold) => plan.wake(hold.until),
            None => plan.steps.push(Step::MountVolumes),
        }
        return;
    }
    let Some(sandbox) = inputs.observed.ready_sandbox() else {
        if let Some(hold) = inputs.held(&Gate::Sandbox) {
            plan.wake(hold.until);
            return;
        }
        // The network of a dead sandbox is given back before a new one asks for it.
        plan.steps.extend(inputs.observed.sandboxes.iter().map(|sandbox| Step::StopSandbox { id: sandbox.id.clone() }));
        let attempt = inputs.observed.sandboxes.first().map_or(0, |sandbox| sandbox.attempt + 1);
        plan.steps.push(Step::RunSandbox { attempt });
        return;
    };
    stop_sandboxes(inputs, Some(sandbox), plan);
    let main_started = spec::containers(pod_spec).any(|(role, container)| {
        role == Role::Main && inputs.observed.newest_in(&sandbox.id, &container.name).is_some()
    });
    for (role, container) in spec::containers(pod_spec) {
        if role == Role::Init && main_started {
            continue;
        }
        let settled = advance(inputs, pod_spec, sandbox, (role, &container.name), plan);
        if !settled && role != Role::Main && !main_started {
            return;
        }
    }
}

/// Brings one container closer to running (or, for an init container, to its end). True when the next may start.
fn advance(inputs: &Inputs<'_>, pod_spec: &PodSpec, sandbox: &Sandbox, who: (Role, &str), plan: &mut Plan) -> bool {
    let (role, name) = who;
    let Some(container) = inputs.observed.newest_in(&sandbox.id, name) else {
        // A container that ended in an earlier sandbox counts: its policy says whether there is another.
        let before = inputs.observed.newest(name);
        let finished = match before {
            Some(container) => container.exit().map(|exit| exit.code),
            None => spec::recorded_exit(inputs.pod, name),
        };
        if role == Role::Main && finished.is_some_and(|code| !spec::restart_of(pod_spec, role).wants(code)) {
            return true;
        }
        let attempt = before.map_or_else(|| spec::next_attempt(inputs.pod, name), |container| container.attempt + 1);
        start(inputs, sandbox, name, attempt, plan);
        return false;
    };
    let wanted = spec::container(pod_spec, name).map(|(_, wanted)| wanted);
    // Only if the container is always restarted. Otherwise stopping it might end the pod.
    let outdated = spec::restart_of(pod_spec, role) == Restart::Always
        && container.made_of.is_some()
        && wanted.is_some_and(|wanted| wanted.image != container.made_of);
    match &container.state {
        State::Running { .. } if outdated || inputs.unhealthy.contains(&container.id) => {
            let starting = inputs.starting.contains(&container.id);
            let probe = wanted
                .and_then(|wanted| if starting { &wanted.startup_probe } else { &wanted.liveness_probe }.as_ref());
            let own = probe.filter(|_| !outdated).and_then(|probe| probe.termination_grace_period_seconds);
            let grace_s = own.unwrap_or_else(|| spec::grace_s(inputs.pod));
            plan.steps.push(Step::StopContainers { ids: vec![container.id.clone()], grace_s });
            false
        }
        State::Running { .. } => role == Role::Sidecar && !inputs.starting.contains(&container.id),
        // The agent died between making and starting it.
        State::Created => {
            plan.steps.push(Step::RemoveContainer { id: container.id.clone() });
            false
        }
        State::Unknown => {
            let grace_s = spec::grace_s(inputs.pod);
            plan.steps.push(Step::StopContainers { ids: vec![container.id.clone()], grace_s });
            false
        }
        State::Exited(exit) => {
            if !spec::restart_of(pod_spec, role).wants(exit.code) {
                return true;
            }
            let delay = crash_delay(inputs.streak(container));
            let ready = exit.finished.and_then(|at| at.saturating_add(delay).ok()).unwrap_or(inputs.now);
            if ready <= inputs.now || outdated {
                start(inputs, sandbox, name, container.attempt + 1, plan);
            } else {
                plan.wake(ready);
                plan.waiting.insert(name.to_owned(), crash_loop(inputs.pod, name, delay));
            }
            false
        }
    }
}

fn start(inputs: &Inputs<'_>, sandbox: &Sandbox, name: &str, attempt: u32, plan: &mut Plan) {
    match inputs.held(&Gate::Container(name.to_owned())) {
        Some(hold) => {
            plan.wake(hold.until);
            let waiting = Waiting { reason: hold.reason.to_owned(), message: Some(hold.message.clone()) };
            plan.waiting.insert(name.to_owned(), waiting);
        }
        None => plan.steps.push(Step::StartContainer { name: name.to_owned(), sandbox: sandbox.id.clone(), attempt }),
    }
}

fn crash_loop(pod: &Pod, name: &str, delay: SignedDuration) -> Waiting {
    let pod_name = pod.metadata.name.as_deref().unwrap_or_default();
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let message =
        format!("back-off {}s restarting failed container={name} pod={pod_name}_{namespace}", delay.as_secs());
    Waiting { reason: "CrashLoopBackOff".into(), message: Some(message) }
}

fn running_ids(inputs: &Inputs<'_>, mut wanted: impl FnMut(&ObservedContainer) -> bool) -> Vec<String> {
    let running = inputs.observed.containers.iter().filter(|container| container.may_run() && wanted(container));
    running.map(|container| container.id.clone()).collect()
}

fn stop_sandboxes(inputs: &Inputs<'_>, but: Option<&Sandbox>, plan: &mut Plan) {
    let ready = inputs.observed.sandboxes.iter().filter(|sandbox| sandbox.ready);
    let others = ready.filter(|sandbox| but.is_none_or(|keep| keep.id != sandbox.id));
    plan.steps.extend(others.map(|sandbox| Step::StopSandbox { id: sandbox.id.clone() }));
}

/// Keeps the newest two of each container (for `logs --previous`) and the newest two sandboxes.
fn collect_garbage(inputs: &Inputs<'_>, plan: &mut Plan) {
    let mut seen: BTreeMap<&str, u32> = BTreeMap::new();
    for container in &inputs.observed.containers {
        let count = seen.entry(&container.name).or_default();
        *count += 1;
        if *count > 2 && !container.may_run() {
            plan.steps.push(Step::RemoveContainer { id: container.id.clone() });
        }
    }
    for sandbox in inputs.observed.sandboxes.iter().skip(2).filter(|sandbox| !sandbox.ready) {
        plan.steps.push(Step::RemoveSandbox { id: sandbox.id.clone() });
    }
}
