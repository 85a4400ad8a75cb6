//! Waits for the caches before a negative answer. A write through another API server may not be cached here yet, so
//! "forbidden" and "no such kind" are never answered from the cache alone.
//!
//! Only writes are waited for. A revoked permission ends when the watch delivers the change.

use super::authorize::RIGHTS;
use super::{Api, Served};
use crate::error::ApiError;
use crate::store::cache::prefix_end;
use std::time::Duration;

/// Long enough for a watch to fail over from an unresponsive store member.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(8);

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

    /// Fails while the store is unreachable, because the caches may be stale.
    pub(super) fn check_store_reachable(&self) -> Result<(), ApiError> {
        if *self.etcd.cut_off().borrow() {
            let why = "this server is cut off from the object store: use another API server, or see `cairn status`";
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
    let late = |_| ApiError::Unavailable(format!("timed out waiting for the latest {what} from the object store"));
    tokio::time::timeout(CATCH_UP_TIMEOUT, work).await.map_err(late)?
}
