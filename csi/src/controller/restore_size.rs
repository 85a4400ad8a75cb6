//! The size that a snapshot reports, which Kubernetes shows as `restoreSize`.
//!
//! A volume can be larger than its claim: sizes are rounded up to whole blocks, and to the minimum of the filesystem.
//! external-provisioner rejects a claim that requests less than `restoreSize` before it calls the driver. So a snapshot
//! reports the size that was requested for its volume, and a restore is rounded up in the same way.
//!
//! The request is recorded in a label of the volume and of its snapshots. The label's key contains the rounded size, so
//! it stops applying when the volume is resized by other means.

use std::collections::BTreeMap;

use cairn_proto::meta;
use cairn_types::BLOCK_SIZE;

use crate::filesystem::Filesystem;

/// The key is this and the rounded size; the value is the requested size. Both are in bytes.
const LABEL: &str = "csi.cairn.dev/requested-for-";
/// Provisioners name the volume of a claim like this.
const CLAIM_PREFIX: &str = "pvc-";

type Labels = BTreeMap<String, String>;

/// The smallest request that restores this snapshot.
pub(super) fn of_snapshot(snapshot: &meta::Snapshot) -> u64 {
    recorded(&snapshot.labels, snapshot.size).unwrap_or_else(|| inferred(&snapshot.volume_name, snapshot.size))
}

/// What a snapshot of this volume would report.
pub(super) fn of_volume(volume: &meta::Volume) -> u64 {
    recorded(&volume.labels, volume.size).unwrap_or_else(|| inferred(&volume.name, volume.size))
}

/// The label for a new volume. Most sizes need none.
pub(super) fn volume_label(name: &str, size: u64, requested: u64) -> Option<(String, String)> {
    (requested != inferred(name, size)).then(|| (key(size), requested.to_string()))
}

/// The change of labels after an expansion to `requested` bytes, if any is needed.
pub(super) fn relabel(volume: &meta::Volume, requested: u64) -> Option<meta::ChangeVolumeRequest> {
    if requested == 0 || recorded(&volume.labels, volume.size).is_some() {
        return None;
    }
    let labels: Labels = volume_label(&volume.name, volume.size, requested).into_iter().collect();
    let remove_labels: Vec<_> = volume.labels.keys().filter(|key| key.starts_with(LABEL)).cloned().collect();
    let is_needed = !labels.is_empty() || !remove_labels.is_empty();
    is_needed.then(|| meta::ChangeVolumeRequest { labels, remove_labels, ..Default::default() })
}

/// The labels for snapshots of these volumes. The members of a group share their labels, so volumes of equal size all
/// report the smallest of their requests.
pub(super) fn snapshot_labels(volumes: &[meta::Volume]) -> Labels {
    let label = |volume: &meta::Volume| {
        let requested = volumes.iter().filter(|other| other.size == volume.size).map(of_volume).min()?;
        volume_label(&volume.name, volume.size, requested)
    };
    volumes.iter().filter_map(label).collect()
}

fn key(size: u64) -> String {
    format!("{LABEL}{size}")
}

fn recorded(labels: &Labels, size: u64) -> Option<u64> {
    labels.get(&key(size))?.parse().ok().filter(|requested| (1..=size).contains(requested))
}

/// For a volume without the label, such as one that release 0.1.0 or the CLI created. Too small a result is harmless,
/// because a restore is never smaller than its snapshot.
fn inferred(volume_name: &str, size: u64) -> u64 {
    let filesystems = [Filesystem::Ext4, Filesystem::Xfs, Filesystem::Btrfs];
    if volume_name.starts_with(CLAIM_PREFIX) && filesystems.iter().any(|filesystem| filesystem.least() == size) {
        return 1;
    }
    let smallest = size.saturating_sub(u64::from(BLOCK_SIZE) - 1);
    match smallest.next_multiple_of(1_000_000) {
        _ if !size.is_multiple_of(1 << 20) => smallest,
        // A size in M or G that happens to round up to whole MiB.
        decimal if decimal < size => decimal,
        _ => size,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const G: u64 = 1_000_000_000;
    const ROUNDED_G: u64 = 1_000_001_536;

    fn volume(size: u64, requested: u64) -> meta::Volume {
        let labels = volume_label("pvc-1", size, requested).into_iter().collect();
        meta::Volume { name: "pvc-1".into(), size, labels, ..Default::default() }
    }

    #[test]
    fn an_unlabelled_volume_restores_into_any_usual_request_that_created_it() {
        for count in 1..3000 {
            for requested in [count * 1000, count << 10, count * 1_000_000, count << 20, count * G, count << 30] {
                let size = requested.next_multiple_of(4096).max(Filesystem::Ext4.least());
                assert!(inferred("pvc-1", size) <= requested, "{requested}");
            }
        }
        assert_eq!(inferred("pvc-1", 1 << 30), 1 << 30);
        assert_eq!(inferred("pvc-1", ROUNDED_G).next_multiple_of(4096), ROUNDED_G);
        assert_eq!(inferred("archive", Filesystem::Xfs.least()), Filesystem::Xfs.least());
    }

    #[test]
    fn a_label_applies_only_at_its_size() {
        assert_eq!(volume(1 << 30, 1 << 30).labels, Labels::new());
        let mut grown = volume(ROUNDED_G, G);
        assert_eq!((of_volume(&grown), relabel(&grown, G)), (G, None));
        grown.size = 2 << 30;
        assert_eq!(of_volume(&grown), 2 << 30);
        let change = relabel(&grown, 2 << 30).unwrap();
        assert_eq!((change.labels.len(), change.remove_labels), (0, vec![key(ROUNDED_G)]));
        for wrong in ["0", "-1", "1G", "9999999999"] {
            grown.labels.insert(key(2 << 30), wrong.into());
            assert_eq!(of_volume(&grown), 2 << 30, "{wrong}");
        }
    }

    #[test]
    fn members_of_a_group_with_equal_sizes_report_the_smallest_request() {
        let volumes = [volume(ROUNDED_G, G + 1), volume(ROUNDED_G, G), volume(1 << 30, 1 << 30)];
        assert_eq!(snapshot_labels(&volumes), Labels::from([(key(ROUNDED_G), G.to_string())]));
    }
}
