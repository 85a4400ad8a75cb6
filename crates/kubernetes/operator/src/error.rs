//! Why the operator cannot start, or why one reconcile failed.

use std::net::SocketAddr;

/// An error of the operator. One from a reconcile is logged, and the reconcile is repeated.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// There are no credentials.
    #[error("cannot find a Kubernetes cluster: {0}; run in a pod with a service account token, or set KUBECONFIG")]
    Credentials(String),
    /// The health endpoint cannot listen.
    #[error("cannot serve the health endpoint on {0}: {1}; choose another address with --health")]
    Listen(SocketAddr, std::io::Error),
    /// A call to the API server failed.
    #[error("Kubernetes API call failed: {0}")]
    Kubernetes(#[from] kube::Error),
    /// A call to the metadata service failed.
    #[error(transparent)]
    Meta(#[from] cairn_meta_client::MetaError),
    /// A pod template of the chart cannot be read.
    #[error("{0} in the ConfigMap cairn-maintenance is not a pod: {1}; restore it with `helm upgrade`")]
    Template(String, serde_json::Error),
    /// A reconcile was cancelled.
    #[error(
        "the operator's reconcile was not finished within {0} s; check that the API server and the metadata service answer"
    )]
    Timeout(u64),
}

/// The result of a deletion with a UID precondition. `None`: that object no longer exists.
pub(crate) fn unless_gone<T>(result: Result<T, kube::Error>) -> Result<Option<T>, Error> {
    match result {
        Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(None),
        other => Ok(Some(other?)),
    }
}
