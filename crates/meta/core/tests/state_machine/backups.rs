//! The commands of cluster version 7: leases, policies, the catalog, and volumes that are being restored.

use cairn_meta_core::backups;
use cairn_proto::meta::change_backups_request::Change;
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::command_reply::Result as Answer;
use cairn_proto::meta::{
    AcquireBackupLease, AttachMode, AttachRequest, BackupInfo, BackupJob, BackupJobKind, BackupLease, BackupPolicy,
    BackupRetention, BackupTarget, ChangeBackupsReply, ChangeBackupsRequest, CommandError, CreateVolumeRequest,
    CreateVolumeV2Request, ErrorCode, HoldBackup, RecordBackups, ReleaseParentsRequest, RemoveBackups,
};

use crate::cluster::Cluster;
use crate::extensions::{attach, create, snapshot, volume};
use crate::security::{by, code, delete, enabled};

const ID: &str = "00000000000000aa";

fn change(cluster: &mut Cluster, change: Change) -> Result<ChangeBackupsReply, CommandError> {
    let request = ChangeBackupsRequest { mutation: None, change: Some(change) };
    let Answer::ChangeBackups(reply) = cluster.run(Payload::ChangeBackups(request))? else { panic!("another answer") };
    Ok(reply)
}

fn lease(cluster: &mut Cluster, worker: &str, term: u64) -> Option<u64> {
    let lease = Some(BackupLease { target: "t".into(), worker: worker.into(), term, ..Default::default() });
    let reply = change(cluster, Change::AcquireLease(AcquireBackupLease { lease, take_over: true }));
    reply.unwrap().lease.map(|lease| lease.term)
}

fn record(cluster: &mut Cluster, term: u64, backup: &BackupInfo) -> Result<ChangeBackupsReply, CommandError> {
    let put = vec![backup.clone()];
    change(cluster, Change::RecordBackups(RecordBackups { target: "t".into(), term, put, remove: Vec::new() }))
}

/// A cluster with the target `t` and one backup of the volume `saved`, and the term of the worker `a`.
fn with_backup() -> (Cluster, u64, BackupInfo) {
    let mut cluster = enabled();
    let target = BackupTarget { name: "t".into(), url: "s3://b".into(), ..Default::default() };
    change(&mut cluster, Change::SetTarget(target)).unwrap();
    let (term, volume) = (lease(&mut cluster, "a", 0).unwrap(), create(&mut cluster, "saved", None, 0).unwrap().id);
    let (id, family, own) = (ID.into(), "f".into(), cluster.machine.map().cluster.to_string());
    let backup = BackupInfo { id, family, cluster: own, volume, size: 4096, created_at_s: 7, ..Default::default() };
    record(&mut cluster, term, &backup).unwrap();
    (cluster, term, backup)
}

fn remove(cluster: &mut Cluster) -> Result<ChangeBackupsReply, CommandError> {
    change(cluster, Change::RemoveBackups(RemoveBackups { ids: vec![ID.into()], dry_run: false }))
}

fn restore(cluster: &mut Cluster, name: &str) -> Result<Answer, CommandError> {
    let volume = Some(CreateVolumeRequest { name: name.into(), ..Default::default() });
    cluster.run(Payload::CreateVolumeV2(CreateVolumeV2Request { volume, backup: ID.into(), ..Default::default() }))
}

fn attach_restoring(cluster: &mut Cluster, name: &str, node: &str) -> Result<u64, CommandError> {
    let (data_session, mode) = (u128::from(cluster.index).to_be_bytes().to_vec().into(), AttachMode::Exclusive.into());
    let request = AttachRequest { volume: volume(name), node: node.into(), mode, data_session, ..Default::default() };
    let Answer::Attach(reply) = cluster.run(Payload::AttachRestoring(request))? else { panic!("another answer") };
    Ok(reply.generation)
}

fn raised(cluster: &Cluster) -> Vec<String> {
    backups::checks(&cluster.machine, &cluster.state, cluster.now_s).into_iter().map(|check| check.code).collect()
}

#[test]
fn only_the_latest_term_of_a_lease_changes_the_catalog() {
    let (mut cluster, first, backup) = with_backup();
    assert_eq!((lease(&mut cluster, "b", 0), lease(&mut cluster, "a", first)), (None, Some(first)));
    cluster.now_s += 200;
    assert_eq!(raised(&cluster), ["BACKUP_OVERDUE"]);
    let second = lease(&mut cluster, "b", 0).unwrap();
    assert!(second > first && raised(&cluster).is_empty());
    assert_eq!(lease(&mut cluster, "a", first), None);
    assert_eq!(code(record(&mut cluster, first, &backup)), Some(ErrorCode::FailedPrecondition));
    assert!(lease(&mut cluster, "b", 0).unwrap() > second, "a restarted worker does not wait for its own lease");
}

#[test]
fn a_sync_undoes_neither_a_hold_nor_a_removal() {
    let (mut cluster, term, backup) = with_backup();
    let hold = |cluster: &mut Cluster, held| change(cluster, Change::HoldBackup(HoldBackup { id: ID.into(), held }));
    hold(&mut cluster, true).unwrap();
    record(&mut cluster, term, &backup).unwrap();
    assert!(remove(&mut cluster).unwrap_err().message.contains("is held"));
    hold(&mut cluster, false).unwrap();
    remove(&mut cluster).unwrap();
    record(&mut cluster, term, &backup).unwrap();
    assert!(backups::get(&cluster.state, ID).unwrap().deleting);
    assert_eq!(code(restore(&mut cluster, "r")), Some(ErrorCode::NotFound));
}

#[test]
fn a_damaged_or_encrypted_backup_is_not_restored_by_accident() {
    let (mut cluster, term, backup) = with_backup();
    record(&mut cluster, term, &BackupInfo { damage: "a pack is missing".into(), ..backup.clone() }).unwrap();
    assert_eq!(raised(&cluster), ["BACKUP_DAMAGED"]);
    assert!(restore(&mut cluster, "r").unwrap_err().message.contains("a pack is missing"));
    record(&mut cluster, term, &BackupInfo { encrypted: true, ..backup }).unwrap();
    assert!(raised(&cluster).is_empty() && restore(&mut cluster, "r").unwrap_err().message.contains("encrypted"));
}

#[test]
fn nothing_reads_a_volume_past_its_backup_and_the_backup_stays_meanwhile() {
    let (mut cluster, ..) = with_backup();
    restore(&mut cluster, "r").unwrap();
    restore(&mut cluster, "given-up").unwrap();
    for mode in [AttachMode::Exclusive, AttachMode::ReadOnly] {
        assert!(attach(&mut cluster, "r", mode).unwrap_err().message.contains("still being restored"));
    }
    assert!(snapshot(&mut cluster, "r", "s", true).unwrap_err().message.contains("still being restored"));

    let by_worker = |cluster: &mut Cluster, name| {
        by(cluster, "backup-worker:a", |cluster| attach_restoring(cluster, name, "admin:csi-driver"))
    };
    assert_eq!(code(by_worker(&mut cluster, "saved")), Some(ErrorCode::PermissionDenied));
    let yielded = by_worker(&mut cluster, "r").unwrap();
    let generation = attach_restoring(&mut cluster, "r", "idle").unwrap();
    assert!(by_worker(&mut cluster, "r").is_err());
    let release = |cluster: &mut Cluster, generation| {
        cluster.run(Payload::ReleaseParents(ReleaseParentsRequest {
            volume: volume("r"),
            generation,
            ..Default::default()
        }))
    };
    assert!(release(&mut cluster, yielded).is_err());
    release(&mut cluster, generation).unwrap();

    assert!(remove(&mut cluster).unwrap_err().message.contains("`given-up` is being restored"));
    delete(&mut cluster, "given-up").unwrap();
    assert_eq!(code(by(&mut cluster, "node:idle", remove)), Some(ErrorCode::PermissionDenied));
    remove(&mut cluster).unwrap();
}

#[test]
fn a_policy_runs_once_for_each_time() {
    let (mut cluster, ..) = with_backup();
    let backups = Some(BackupRetention { last: 1, ..Default::default() });
    let policy = BackupPolicy { name: "p".into(), target: "t".into(), backups, ..Default::default() };
    change(&mut cluster, Change::SetPolicy(policy)).unwrap();
    let (kind, scheduled_s) = (BackupJobKind::Policy.into(), cluster.now_s + 60);
    let job = |id| BackupJob { id, kind, scheduled_s, policy: "p".into(), target: "t".into(), ..Default::default() };
    change(&mut cluster, Change::SubmitJob(job(1))).unwrap();
    change(&mut cluster, Change::SubmitJob(job(1))).unwrap();
    assert_eq!(code(change(&mut cluster, Change::SubmitJob(job(2)))), Some(ErrorCode::FailedPrecondition));
    assert_eq!(code(change(&mut cluster, Change::RemoveTarget("t".into()))), Some(ErrorCode::FailedPrecondition));
    change(&mut cluster, Change::RemovePolicy("p".into())).unwrap();
    assert!(backups::state(&cluster.machine, &cluster.state, 0).unwrap().jobs.is_empty());
}
