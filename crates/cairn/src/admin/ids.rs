//! Arguments of the form `id:NUMBER`. A CSI handle may stand for the number, as it could when handles were numbers.

use std::sync::OnceLock;

use cairn_types::handle::Handle;
use uuid::Uuid;

use super::Target;
use crate::failure::{Code, Failure, Outcome};

/// The id of the cluster that this command talks to. Set only if an argument has a handle to compare with it.
static CLUSTER: OnceLock<Uuid> = OnceLock::new();

/// Call before [`number`]. It asks the cluster nothing unless the command line has a handle with a cluster id.
pub(crate) async fn learn_cluster(target: &Target) -> Outcome {
    let is_scoped = |id: &str| Handle::parse(id).is_some_and(|handle| handle.cluster.is_some());
    let has_handle = |arg: &str| arg.split([',', '=']).filter_map(|word| word.strip_prefix("id:")).any(is_scoped);
    if std::env::args_os().any(|arg| has_handle(&arg.to_string_lossy())) {
        let cluster = target.connect()?.map().await?.cluster;
        CLUSTER.get_or_init(|| cluster);
    }
    Ok(())
}

/// The number in what follows `id:`. `kind` names the object in the error.
pub(super) fn number(id: &str, kind: &str) -> Result<u64, Failure> {
    if let Ok(number) = id.parse() {
        return Ok(number);
    }
    let invalid = || Failure::new(Code::Failed, format!("`id:{id}` is not a {kind} id; write id:NUMBER"));
    let (handle, cluster) = Handle::parse(id).zip(CLUSTER.get()).ok_or_else(invalid)?;
    handle.number_in(*cluster).map_err(|foreign| {
        let (theirs, ours) = (foreign.theirs, foreign.ours);
        let message =
            format!("`id:{id}` belongs to cluster {theirs}, and this is cluster {ours}; check --dir or --meta");
        Failure::new(Code::NotFound, message)
    })
}
