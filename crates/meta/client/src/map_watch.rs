//! Follows the cluster map: deltas as they come, the whole map after a gap, another member when one fails.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use cairn_proto::convert::{ConvertError, apply_update};
use cairn_proto::meta::meta_client::MetaClient as Stub;
use cairn_proto::meta::{MapUpdate, StatusRequest, WatchMapRequest};
use cairn_types::map::ClusterMap;
use tokio::sync::watch;
use tonic::transport::Channel;

use crate::endpoints::Endpoints;

/// The newest map that is known; empty, at epoch 0, until the first has arrived.
pub type MapWatch = watch::Receiver<Arc<ClusterMap>>;

/// Interval between refreshes of the member list.
const MEMBER_REFRESH_INTERVAL: Duration = Duration::from_secs(30);
const ASK: Duration = Duration::from_secs(5);
const FIRST_PAUSE: Duration = Duration::from_millis(10);
const LONGEST_PAUSE: Duration = Duration::from_millis(500);

pub(crate) fn start(endpoints: Endpoints) -> MapWatch {
    let (sender, receiver) = watch::channel(Arc::new(ClusterMap::default()));
    tokio::spawn(async move {
        tokio::select! {
            () = follow(endpoints, &sender) => {}
            () = sender.closed() => {}
        }
    });
    receiver
}

async fn follow(endpoints: Endpoints, sender: &watch::Sender<Arc<ClusterMap>>) {
    let mut pause = FIRST_PAUSE;
    loop {
        let before = sender.borrow().epoch;
        let (address, (at, stub)) = (endpoints.asked(), endpoints.current());
        let why = tokio::select! {
            why = one_stream(stub.clone(), sender) => why,
            () = follow_reports(&endpoints, &address, sender) => continue,
            never = follow_members(stub, &endpoints) => match never {},
        };
        endpoints.fail_over(at);
        tracing::debug!(why, "map stream ended");
        if sender.borrow().epoch > before {
            pause = FIRST_PAUSE;
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(LONGEST_PAUSE);
    }
}

/// Returns when the stream should move to the member that answers this client's reports, whose replies make pings
/// unnecessary. It waits for the first map, or after a power cut the leader would have to build every client's full map.
async fn follow_reports(endpoints: &Endpoints, address: &str, sender: &watch::Sender<Arc<ClusterMap>>) {
    loop {
        endpoints.reports_leave(address).await;
        if sender.borrow().epoch.0 > 0 {
            return;
        }
    }
}

/// Refreshes the member list while the stream is open, so that a failover target is known in time.
async fn follow_members(mut stub: Stub<Channel>, endpoints: &Endpoints) -> Infallible {
    loop {
        if let Ok(Ok(status)) = tokio::time::timeout(ASK, stub.status(StatusRequest::default())).await {
            let members = status.into_inner().members.into_iter().filter(|member| !member.learner);
            let named: Vec<String> = members.map(|member| member.address).collect();
            if !named.is_empty() {
                endpoints.learn(named);
            }
        }
        tokio::time::sleep(MEMBER_REFRESH_INTERVAL).await;
    }
}

/// Follows one member until its stream ends, and returns the reason.
async fn one_stream(mut stub: Stub<Channel>, sender: &watch::Sender<Arc<ClusterMap>>) -> String {
    let since_epoch = sender.borrow().epoch.0;
    let mut stream = match stub.watch_map(WatchMapRequest { since_epoch }).await {
        Ok(reply) => reply.into_inner(),
        Err(status) => return status.message().to_owned(),
    };
    let mut spare = Spare::default();
    loop {
        let update = match stream.message().await {
            Ok(Some(update)) => update,
            Ok(None) => return "it was closed".to_owned(),
            Err(status) => return status.message().to_owned(),
        };
        let now = Arc::clone(&sender.borrow());
        match spare.next(now, update) {
            Ok(Some(map)) => drop(sender.send_replace(Arc::new(map))),
            Ok(None) => {}
            Err(error) => {
                // A delta that does not fit: the next stream starts from the whole map.
                tracing::warn!(%error, "cannot apply map update from the metadata service; fetching the whole cluster map again");
                return error.to_string();
            }
        }
    }
}

/// The previous map, and the delta to the current one. Once its readers have dropped it, applying two deltas turns it into
/// the next map. This avoids copying the whole map for every epoch.
#[derive(Default)]
struct Spare(Option<(Arc<ClusterMap>, MapUpdate)>);

impl Spare {
    /// `None`: the update is old. Epochs never go back, whichever member they come from.
    fn next(&mut self, now: Arc<ClusterMap>, update: MapUpdate) -> Result<Option<ClusterMap>, ConvertError> {
        if update.epoch <= now.epoch.0 {
            return Ok(None);
        }
        let mut map = match self.0.take().and_then(|(map, missed)| Some((Arc::into_inner(map)?, missed))) {
            _ if update.full => ClusterMap::default(),
            Some((mut map, missed)) => apply_update(&mut map, missed).map(|_| map)?,
            None => ClusterMap::clone(&now),
        };
        let spare = (!update.full).then(|| (now, update.clone()));
        apply_update(&mut map, update)?;
        self.0 = spare;
        Ok(Some(map))
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::meta::VolumeFence;

    use super::*;

    #[test]
    fn a_map_that_is_used_again_is_the_same_as_a_copy() {
        let (mut spare, mut now, mut plain) = (Spare::default(), Arc::default(), ClusterMap::default());
        let mut held = Vec::new();
        for epoch in 1..40 {
            let update = MapUpdate {
                epoch,
                full: epoch % 17 == 1,
                cluster: vec![1; 16].into(),
                volumes: vec![VolumeFence { volume: epoch, ..VolumeFence::default() }],
                removed_volumes: vec![epoch / 2],
                ..MapUpdate::default()
            };
            apply_update(&mut plain, update.clone()).unwrap();
            now = Arc::new(spare.next(now, update.clone()).unwrap().unwrap());
            assert_eq!(*now, plain);
            assert!(spare.next(Arc::clone(&now), update).unwrap().is_none(), "heard twice");
            held.extend((epoch % 5 == 0).then(|| Arc::clone(&now)));
        }
    }
}
