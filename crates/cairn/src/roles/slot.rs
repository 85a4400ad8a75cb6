//! `cairn osd --slot`: waits until the slot has its disk.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use cairn_host::disks::slots::{Error, Registered, Request, Set};
use cairn_meta_client::MetaClient;
use cairn_types::map::{ClusterMap, Osd};

use super::OsdDaemon;
use crate::failure::{Code, Failure};

/// Between two searches for a missing disk.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);
/// Between two calls to the metadata service, each of which retries for 10 s.
const META_RETRY: Duration = Duration::from_millis(200);

/// `SET-NUMBER`.
pub(super) fn parse(text: &str) -> Result<(String, usize), String> {
    let parts = text.rsplit_once('-').filter(|(set, _)| !set.is_empty() && !set.contains('/'));
    let slot = parts.and_then(|(set, index)| Some((set.to_owned(), index.parse().ok()?)));
    slot.ok_or_else(|| format!("`{text}` is not a slot; write SET-NUMBER"))
}

/// The path of the slot's formatted disk.
pub(super) async fn wait_for_disk(flags: &OsdDaemon, name: &str, index: usize) -> Result<PathBuf, Failure> {
    let requests = Request::parse_all(flags.slots.as_deref().unwrap_or_default(), &flags.host);
    let requests = requests.map_err(Failure::while_("the list of disks in --slots is not valid"))?;
    if !matches!(requests.get(index), Some(Some(_))) {
        return Err(Failure::new(Code::Failed, format!("--slots has no disk at position {index}")));
    }
    let set = Set { dir: flags.slots_dir.clone(), name: name.to_owned(), requests };
    if let Some(seen) = blocking(&set, Set::unassigned).await? {
        let map = wait_for_map(&MetaClient::new(&flags.meta)?).await;
        // The chart gives container N of every set the same port, N above the first.
        let first_port = flags.listen.iter().find_map(|address| port(address)?.checked_sub(index));
        let here = map.osds.values().filter(|osd| osd.location.host == flags.host);
        let registered = here.filter_map(|osd| as_registered(osd, first_port?)).collect();
        let cluster = map.cluster;
        blocking(&set, move |set| set.assign(&seen, cluster, registered)).await?;
    }
    let mut reported = String::new();
    loop {
        let (node, began) = (flags.host.clone(), Instant::now());
        match blocking(&set, move |set| set.locate(index, &node)).await {
            Ok(device) => {
                tracing::info!(device = %device.display(), "found the slot's disk; starting the OSD on it");
                return Ok(device);
            }
            Err(Error::Refused(reason)) if reason == reported => {}
            Err(Error::Refused(reason)) => {
                tracing::warn!(%reason, "waiting for a disk for this OSD slot");
                reported = reason;
            }
            Err(error) => return Err(error.into()),
        }
        // A disk that hangs costs each search 10 s and a thread.
        tokio::time::sleep(SEARCH_INTERVAL.max(began.elapsed().saturating_sub(SEARCH_INTERVAL) * 30)).await;
    }
}

async fn blocking<T: Send + 'static>(set: &Set, work: impl FnOnce(&Set) -> T + Send + 'static) -> T {
    let set = set.clone();
    let done = tokio::task::spawn_blocking(move || work(&set)).await;
    done.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

async fn wait_for_map(client: &MetaClient) -> ClusterMap {
    loop {
        match client.map_once().await {
            Ok(map) if !map.cluster.is_nil() => return map,
            Ok(_) => tracing::info!("waiting for the cluster to be created"),
            Err(error) => tracing::warn!(%error, "waiting for the metadata service"),
        }
        tokio::time::sleep(META_RETRY).await;
    }
}

fn port(address: &str) -> Option<usize> {
    address.strip_prefix("tcp:")?.rsplit_once(':')?.1.parse().ok()
}

fn as_registered(osd: &Osd, first_port: usize) -> Option<Registered> {
    let index = osd.addresses.iter().find_map(|address| port(address)?.checked_sub(first_port))?;
    Some(Registered { uuid: osd.uuid, index, class: osd.device_class.clone() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_and_ports_are_parsed() {
        assert_eq!(parse("very-fast-12"), Ok(("very-fast".to_owned(), 12)));
        assert!(["fast", "-1", "fast-", "../x-1"].iter().all(|text| parse(text).is_err()));
        assert_eq!(["tcp:[::1]:7411", "tcp:10.0.0.1:7410", "unix:/a:1"].map(port), [Some(7411), Some(7410), None]);
    }
}
