//! What another server of the same store has taken a moment ago may not be in this one's memory yet. So nobody is told
//! "you may not" or "there is no such kind" from memory alone.
//!
//! Only what was written is waited for. A right that was taken away ends when the watch brings that.

use super::authorize::RIGHTS;
use super::{Api, Served};
use crate::error::ApiError;
use crate::store::cache::prefix_end;
use std::time::Duration;

/// Long enough for a watch to leave a member that has fallen silent.
const PATIENCE: Duration = Duration::from_secs(8);

impl Api {
    /// Waits until every role and binding that the store has now is known here.
    pub(super) async fn catch_up_on_rights(&self) -> Result<(), ApiError> {
        let each = RIGHTS.map(|plural| async move {
            let served = self.rights(plural);
            served.cache.reach(self.last_written(served).await?).await;
            Ok(())
        });
        in_time("roles", futures::future::try_join_all(each)).await.map(drop)
    }

    /// Waits until the kinds of every definition that the store has now are served here.
    pub(super) async fn catch_up_on_kinds(&self) -> Result<(), ApiError> {
        in_time("definitions", async {
            let wanted = self.last_written(self.definitions()).await?;
            // The sender lives in self.
            let _ = self.defined_at.subscribe().wait_for(|at| *at >= wanted).await;
            Ok(())
        })
        .await
    }

    /// Refuses what would be answered from a memory that nothing keeps up to date.
    pub(super) fn check_in_touch(&self) -> Result<(), ApiError> {
        if *self.etcd.cut_off().borrow() {
            let why = "this server is cut off from the object store: ask another one, or see `cairn status`";
            return Err(ApiError::Unavailable(why.to_owned()));
        }
        Ok(())
    }

    async fn last_written(&self, served: &Served) -> Result<i64, ApiError> {
        let prefix = served.resource.prefix();
        Ok(self.etcd.last_written(&prefix, &prefix_end(&prefix)).await?)
    }
}

async fn in_time<T>(what: &str, work: impl Future<Output = Result<T, ApiError>>) -> Result<T, ApiError> {
    let late = |_| ApiError::Unavailable(format!("the object store is slow to tell this server of the newest {what}"));
    tokio::time::timeout(PATIENCE, work).await.map_err(late)?
}
