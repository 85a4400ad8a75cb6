//! The labels and annotations that link runtime objects to API objects.

/// Sandbox and container labels, the same that every kubelet writes, so that `crictl` and log collectors work.
pub(crate) mod label {
    pub(crate) const POD_NAME: &str = "io.kubernetes.pod.name";
    pub(crate) const POD_NAMESPACE: &str = "io.kubernetes.pod.namespace";
    pub(crate) const POD_UID: &str = "io.kubernetes.pod.uid";
    pub(crate) const CONTAINER_NAME: &str = "io.kubernetes.container.name";
    /// The node whose agent made it: an agent touches nothing that carries another value or none.
    pub(crate) const NODE: &str = "cairn.dev/node";
}

/// Annotations. Those on containers carry state across a restart of the agent.
pub(crate) mod annotation {
    pub(crate) const RESTART_COUNT: &str = "io.kubernetes.container.restartCount";
    pub(crate) const TERMINATION_LOG: &str = "io.kubernetes.container.terminationMessagePath";
    /// The image as the pod named it; the runtime has other names for it.
    pub(crate) const IMAGE: &str = "cairn.dev/image";
    /// Seconds between the stop signal and SIGKILL.
    pub(crate) const GRACE: &str = "io.kubernetes.pod.terminationGracePeriod";
    /// On a Pod: it is the mirror of the static pod with this UID.
    pub(crate) const MIRROR: &str = "kubernetes.io/config.mirror";
    /// On a Node: attachments are made by the attach/detach controller, not by this agent.
    pub(crate) const CONTROLLER_ATTACH: &str = "volumes.kubernetes.io/controller-managed-attach-detach";
    /// On a Node: its TCP ports that no pod may call.
    pub(crate) const CLOSED_PORTS: &str = "cairn.dev/closed-ports";
    /// On a Service: the node that answers for its load balancer's address.
    pub(crate) const ANSWERED_BY: &str = "cairn.dev/answered-by";
}

/// Lower-case hexadecimal.
pub(crate) fn hex(bytes: &[u8]) -> String {
    use std::fmt::Write as _;
    bytes.iter().fold(String::with_capacity(bytes.len() * 2), |mut text, byte| {
        // Writing into a String cannot fail.
        let _ = write!(text, "{byte:02x}");
        text
    })
}
