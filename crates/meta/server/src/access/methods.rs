//! Which roles may call which method. A method that is not listed is denied to every role.

use cairn_types::security::Role::{
    self, Admin, ApiServer, Backup, BackupWorker, CsiController, Meta, Node, Operator, Osd, Tenant, Viewer,
};

/// Methods that a caller with an expired certificate may call.
pub(super) const RENEWAL: [&str; 2] =
    ["/cairn.meta.v1.Security/RenewCertificate", "/cairn.meta.v1.Security/WatchPolicy"];
/// The method that needs TLS but no certificate.
pub(super) const ENROL: &str = "/cairn.meta.v1.Security/Enrol";

const ALL: &[Role] = &Role::ALL;
const ADMIN: &[Role] = &[Admin];
const MEMBERS: &[Role] = &[Meta];
const OSDS: &[Role] = &[Admin, Osd];
/// They read the whole cluster's state.
const READERS: &[Role] = &[Admin, Meta, Osd, Node, CsiController, Operator, Backup, BackupWorker, Viewer];
/// A tenant's replies hold only what is its own.
const VOLUME_READERS: &[Role] =
    &[Admin, Meta, Osd, Node, CsiController, Operator, Backup, BackupWorker, Viewer, Tenant];
const PROVISIONERS: &[Role] = &[Admin, CsiController, Backup, Tenant];
const ATTACHERS: &[Role] = &[Admin, Node, CsiController, Backup, Tenant];
const ATTACHERS_AND_WORKERS: &[Role] = &[Admin, Node, CsiController, Backup, BackupWorker, Tenant];
const GROUP_SNAPSHOTTERS: &[Role] = &[Admin, CsiController, Backup, BackupWorker];
const ETCD: &[Role] = &[Admin, ApiServer];

/// The roles that may call a gRPC path.
pub(super) fn roles(path: &str) -> &'static [Role] {
    let Some((service, method)) = path.strip_prefix('/').and_then(|path| path.split_once('/')) else { return &[] };
    match service {
        "cairn.meta.v1.Meta" => meta(method),
        "cairn.meta.v1.Extensions" => extensions(method),
        "cairn.meta.v1.Security" => security(method),
        "cairn.meta.v1.Upgrade" => match method {
            "Announce" => &[Admin, Meta, Osd, Node, CsiController, Operator, ApiServer],
            "GetUpgradeStatus" => READERS,
            "Finalize" | "AbortFinalize" => ADMIN,
            _ => &[],
        },
        "cairn.meta.v1.Backups" => match method {
            "GetBackupState" | "GetBackup" | "ListBackups" => READERS,
            "ChangeBackups" => &[Admin, BackupWorker, CsiController, Node],
            "AttachRestoring" => &[Admin, BackupWorker, Node],
            _ => &[],
        },
        "cairn.meta.v1.Activity" => match method {
            "OfferActivity" => &[Admin, Osd, Node],
            "GetActivity" => READERS,
            _ => &[],
        },
        "cairn.meta.raft.v1.Raft" => match method {
            "Send" | "Greet" | "AskLeases" | "ReportOsd" | "ChangeMember" | "RequireVersion" | "GetConditions" => {
                MEMBERS
            }
            _ => &[],
        },
        _ => service.strip_prefix("etcdserverpb.").map_or(&[], |service| etcd(service, method)),
    }
}

fn meta(method: &str) -> &'static [Role] {
    match method {
        "Status" => ALL,
        "WatchMap" | "ListPools" | "GetVolume" | "ListVolumes" | "GetSnapshot" | "ListSnapshots" => VOLUME_READERS,
        "Health" | "ListPgs" | "ListNodes" | "ListNetworkFences" => READERS,
        "GetVolumeGroup" | "ListVolumeGroups" | "GetSnapshotGroup" | "ListSnapshotGroups" => READERS,
        "Backup" => &[Admin, BackupWorker],
        "MuteHealth" | "OrderScrub" | "PurgeOrphans" | "ChangePool" => ADMIN,
        "CreatePool" => &[Admin, Operator],
        // The service lets readers make a dry run, or a request without a change.
        "ChangePlacement" | "ChangeSettings" | "ScheduleScrubs" => READERS,
        "ChangeMember" => &[Admin, Meta],
        "RegisterOsd" | "ReportOsd" | "ReportDown" | "ChangePgs" | "ReportPurged" | "ReportScrub" => OSDS,
        "CreateVolume" | "ResizeVolume" | "DeleteVolume" | "ChangeVolume" => PROVISIONERS,
        "CreateSnapshot" | "DeleteSnapshot" => ATTACHERS_AND_WORKERS,
        "UndeleteVolume" | "PurgeTrash" => &[Admin, Tenant],
        "CreateVolumeGroup" | "ChangeVolumeGroup" | "DeleteVolumeGroup" | "PublishVolume" => &[Admin, CsiController],
        "CreateSnapshotGroup" | "DeleteSnapshotGroup" => GROUP_SNAPSHOTTERS,
        "UnpublishVolume" | "ChangeNetworkFences" => &[Admin, CsiController, Operator],
        "RegisterNode" => &[Admin, Node],
        "Detach" | "ReleaseParents" => ATTACHERS_AND_WORKERS,
        "Attach" | "ReportDrained" | "MoveVolume" | "EnterPool" => ATTACHERS,
        _ => &[],
    }
}

fn extensions(method: &str) -> &'static [Role] {
    match method {
        "CreateVolumeV2" | "SetSectorSize" | "ListVolumeKeys" => PROVISIONERS,
        "CreateSnapshotV2" | "GetVolumeKeys" => ATTACHERS_AND_WORKERS,
        "RewrapVolumeKeys" => ATTACHERS,
        "CreateSnapshotGroupV2" => GROUP_SNAPSHOTTERS,
        "ReportFreeze" | "RekeyVolume" => ATTACHERS,
        "GrowOsd" => OSDS,
        _ => &[],
    }
}

fn security(method: &str) -> &'static [Role] {
    match method {
        "WatchPolicy" | "AcknowledgePolicy" | "RenewCertificate" | "Enrol" => ALL,
        "GetSecurity" => READERS,
        "ChangeSecurity" | "ListAuditEvents" => ADMIN,
        "IssueCertificate" => &[Admin, Meta],
        "GetRootKey" => MEMBERS,
        "GrantAttach" => &[Admin, Tenant],
        _ => &[],
    }
}

fn etcd(service: &str, method: &str) -> &'static [Role] {
    match (service, method) {
        ("KV", "Range" | "Put" | "DeleteRange" | "Txn" | "Compact") | ("Watch", "Watch") => ETCD,
        ("Lease", "LeaseGrant" | "LeaseRevoke" | "LeaseKeepAlive" | "LeaseTimeToLive" | "LeaseLeases") => ETCD,
        ("Cluster", "MemberList") | ("Maintenance", "Status") => &[Admin, ApiServer, Viewer],
        ("Cluster", "MemberAdd" | "MemberRemove" | "MemberUpdate" | "MemberPromote") => ADMIN,
        ("Maintenance", "Alarm" | "Defragment" | "Hash" | "HashKV" | "Snapshot" | "MoveLeader") => ADMIN,
        ("Auth", "AuthEnable" | "AuthStatus" | "Authenticate") => ADMIN,
        _ => &[],
    }
}
