//! Health checks from the conditions that daemons report about themselves. They are not replicated state.

use std::collections::BTreeSet;

use cairn_proto::meta::{Condition, ConditionKind, HealthCheck};

use crate::health::{check, counted, note};

/// One check for each kind that occurs. A kind that this build does not know is left out.
#[must_use]
pub fn checks(conditions: &[Condition]) -> Vec<HealthCheck> {
    let kinds: BTreeSet<ConditionKind> = conditions.iter().map(Condition::kind).collect();
    kinds.into_iter().filter_map(|kind| check_of(kind, conditions)).collect()
}

fn check_of(kind: ConditionKind, conditions: &[Condition]) -> Option<HealthCheck> {
    // A daemon may have two streams to a member, and then reports everything twice.
    let of_kind = conditions.iter().filter(|condition| condition.kind() == kind);
    let unique: BTreeSet<String> =
        of_kind.map(|condition| format!("{}: {}", condition.subject, condition.detail)).collect();
    let details: Vec<String> = unique.into_iter().collect();
    let count = details.len();
    let members = counted(count, "metadata member has", "metadata members have");
    let (osds, volumes) = (counted(count, "OSD", "OSDs"), counted(count, "volume", "volumes"));
    let free_space = "free space on that filesystem, or enlarge it";
    Some(match kind {
        ConditionKind::Unspecified => return None,
        ConditionKind::MetaDiskLow => {
            check("META_DISK_LOW", false, format!("{members} little disk space left"), free_space, details)
        }
        ConditionKind::MetaDiskFull => {
            check("META_DISK_FULL", true, format!("{members} a full disk, and may stop"), free_space, details)
        }
        ConditionKind::OsdHostNearfull => {
            let summary = format!("the host filesystem under {osds} is nearly full");
            check("OSD_HOST_NEARFULL", false, summary, free_space, details)
        }
        ConditionKind::OsdHostFull => {
            let summary = format!("the host filesystem under {osds} is full, so writes wait or fail");
            check("OSD_HOST_FULL", true, summary, free_space, details)
        }
        ConditionKind::OsdDiskError => {
            let remedy = "check the kernel log and the disk; replace the OSD if the errors go on: cairn osd drain ID";
            check("OSD_DISK_ERROR", false, format!("the disk of {osds} returns errors"), remedy, details)
        }
        ConditionKind::OsdDiskUnused => {
            let summary = format!("the disk of {osds} has grown, and the new space is unused");
            note("OSD_DISK_UNUSED", summary, "`cairn health detail` gives the reason", details)
        }
        ConditionKind::VolumeDeviceFailed => {
            let remedy = "restart the pod that uses it, or unmount it, detach it and attach it again";
            check("VOLUME_DEVICE_FAILED", false, format!("the device of {volumes} has failed"), remedy, details)
        }
        ConditionKind::VolumeIoStalled => {
            let remedy = "fix the cause that `cairn health detail` gives; the requests then complete";
            check("VOLUME_IO_STALLED", false, format!("requests of {volumes} are stalled"), remedy, details)
        }
        ConditionKind::VolumeFlattenFailed => {
            let summary = format!("{volumes} with many parents cannot be flattened in the background");
            let remedy = "fix the cause that `cairn health detail` gives; it is retried";
            check("VOLUME_FLATTEN_FAILED", false, summary, remedy, details)
        }
    })
}

/// An OSD whose host filesystem is full reports itself as full, but more OSDs on that host would not help.
pub fn correct_remedies(checks: &mut [HealthCheck]) {
    if !checks.iter().any(|check| check.code == "OSD_HOST_FULL") {
        return;
    }
    for check in checks.iter_mut().filter(|check| ["OSD_FULL", "OSD_NEARFULL"].contains(&check.code.as_str())) {
        "free space on the host filesystem first: see OSD_HOST_FULL".clone_into(&mut check.remedy);
    }
}
