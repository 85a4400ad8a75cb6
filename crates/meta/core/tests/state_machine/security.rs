//! The commands of cluster version 6: migration, roles by object, tenants, revocation, CA rotation and the audit log.

use cairn_meta_core::{audit, query};
use cairn_proto::meta::change_security_request::Change;
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::command_reply::Result as Answer;
use cairn_proto::meta::{
    AttachMode, AttachRequest, AuditEvent, ChangeSecurityRequest, CommandError, Credential, DeleteVolumeRequest,
    DetachRequest, DownEvidence, ErrorCode, GrantAttachRequest, ListAuditEventsRequest, Principals,
    PublishVolumeRequest, RecordCredential, ReleaseParentsRequest, ReportDownRequest, ResizeVolumeRequest, Root,
    SecurityPolicy, SetOwner, Tenant,
};
use cairn_types::map::VolumeFence;
use cairn_types::security::SecurityMode;
use cairn_types::{Generation, SnapId, VolumeId};

use crate::cluster::Cluster;
use crate::extensions::{attach, create, finalized, remove, snapshot, volume};

fn root(letter: char) -> Root {
    Root { id: letter.to_string().repeat(16), certificate: "PEM".into() }
}

fn change(cluster: &mut Cluster, change: Change) -> Result<Answer, CommandError> {
    cluster.run(Payload::ChangeSecurity(ChangeSecurityRequest { change: Some(change), ..Default::default() }))
}

pub(crate) fn enabled() -> Cluster {
    let mut cluster = finalized();
    change(&mut cluster, Change::Enable(root('a'))).unwrap();
    cluster
}

pub(crate) fn by<T>(cluster: &mut Cluster, principal: &str, act: impl FnOnce(&mut Cluster) -> T) -> T {
    cluster.principal = principal.into();
    let result = act(cluster);
    cluster.principal.clear();
    result
}

pub(crate) fn code<T>(result: Result<T, CommandError>) -> Option<ErrorCode> {
    result.err().map(|error| error.code())
}

fn acknowledge(cluster: &mut Cluster, principal: &str, letter: char) {
    let policy_serial = cluster.machine.security_policy().unwrap().serial;
    let (principal, root) = (principal.into(), root(letter).id);
    let credential = Credential { principal, root, expires_at_s: u64::MAX, policy_serial, transient: false };
    let members: Vec<u64> = cluster.machine.members().members.iter().map(|member| member.id).collect();
    for member in members.into_iter().chain([0]) {
        cluster
            .run(Payload::RecordCredential(RecordCredential { credential: Some(credential.clone()), member }))
            .unwrap();
    }
}

fn waiting_for(cluster: &Cluster) -> Vec<String> {
    cluster.machine.security_status(&cluster.state, cluster.now_s).unwrap().waiting_for
}

fn fence(cluster: &Cluster, id: u64) -> &VolumeFence {
    &cluster.machine.map().volumes[&VolumeId(id)]
}

pub(crate) fn delete(cluster: &mut Cluster, name: &str) -> Result<Answer, CommandError> {
    cluster.run(Payload::DeleteVolume(DeleteVolumeRequest { mutation: None, volume: volume(name), now: true }))
}

fn tenant(cluster: &mut Cluster, name: &str, quota: u64) {
    let pools = vec![cluster.machine.map().pools.values().next().unwrap().name.clone()];
    change(cluster, Change::SetTenant(Tenant { name: name.into(), pools, quota, ..Default::default() })).unwrap();
}

#[test]
fn an_attachment_from_before_belongs_to_its_node_and_enforcing_waits_for_it() {
    let mut cluster = finalized();
    let id = create(&mut cluster, "w", None, 0).unwrap().id;
    let generation = Generation(attach(&mut cluster, "w", AttachMode::Exclusive).unwrap());
    assert!(fence(&cluster, id).principals.is_empty());
    assert_eq!(code(change(&mut cluster, Change::Enforce(true))), Some(ErrorCode::FailedPrecondition));

    change(&mut cluster, Change::Enable(root('a'))).unwrap();
    assert_eq!(code(change(&mut cluster, Change::Enable(root('b')))), Some(ErrorCode::FailedPrecondition));
    assert_eq!(fence(&cluster, id).principals[&generation].to_string(), "node:idle");
    let shown = query::required_volume(&cluster.state, volume("w").as_ref()).unwrap();
    assert_eq!(shown.attachments[0].session[..], [0; 16], "the session is a secret from now on");
    let hosts: Vec<String> = cluster.machine.map().osds.values().map(|osd| osd.location.host.clone()).collect();
    hosts.iter().for_each(|host| acknowledge(&mut cluster, &format!("osd:{host}"), 'a'));
    assert!(hosts.iter().all(|host| cluster.machine.map().security.dials_tls(host)));
    let refused = change(&mut cluster, Change::Enforce(true)).unwrap_err();
    assert_eq!(refused.message, "cannot enforce TLS yet: node `idle` is not enrolled");

    acknowledge(&mut cluster, "node:idle", 'a');
    change(&mut cluster, Change::Enforce(true)).unwrap();
    assert_eq!(cluster.machine.map().security.mode, SecurityMode::Enforced);
}

#[test]
fn a_node_attaches_only_what_is_published_or_granted_to_it() {
    let mut cluster = enabled();
    create(&mut cluster, "w", None, 0).unwrap();
    let as_node = |cluster: &mut Cluster, mode| by(cluster, "node:idle", |cluster| attach(cluster, "w", mode));
    let detach = |cluster: &mut Cluster, principal, generation| {
        let request = DetachRequest { volume: volume("w"), generation, ..Default::default() };
        code(by(cluster, principal, |cluster| cluster.run(Payload::Detach(request))))
    };
    let denied = Some(ErrorCode::PermissionDenied);
    assert_eq!(code(as_node(&mut cluster, AttachMode::ReadOnly)), denied);
    assert_eq!(code(by(&mut cluster, "node:idle", |cluster| snapshot(cluster, "w", "s", true))), denied);

    let grant = GrantAttachRequest { mutation: None, volume: volume("w"), node: "idle".into() };
    cluster.run(Payload::GrantAttach(grant)).unwrap();
    assert_eq!(code(by(&mut cluster, "node:other", |cluster| attach(cluster, "w", AttachMode::ReadOnly))), denied);
    let first = as_node(&mut cluster, AttachMode::ReadOnly).unwrap();
    assert_eq!(code(as_node(&mut cluster, AttachMode::Exclusive)), denied, "the grant is used up");
    assert_eq!(
        code(by(&mut cluster, "node:idle", |cluster| snapshot(cluster, "w", "s", true))),
        denied,
        "it only reads"
    );
    let resumed = as_node(&mut cluster, AttachMode::ReadOnly).unwrap();
    assert_eq!(
        (detach(&mut cluster, "node:other", resumed), detach(&mut cluster, "node:idle", resumed)),
        (denied, None)
    );
    assert_eq!(code(as_node(&mut cluster, AttachMode::ReadOnly)), denied);
    let stale = AttachRequest {
        volume: volume("w"),
        node: "idle".into(),
        mode: AttachMode::ReadOnly.into(),
        data_session: vec![1; 16].into(),
        replaces: first,
        ..Default::default()
    };
    assert_eq!(
        code(by(&mut cluster, "node:idle", |c| c.run(Payload::Attach(stale)))),
        Some(ErrorCode::FailedPrecondition)
    );

    let mode = AttachMode::Exclusive.into();
    let publish = PublishVolumeRequest { mutation: None, volume: volume("w"), node: "idle".into(), mode };
    cluster.run(Payload::PublishVolume(publish)).unwrap();
    snapshot(&mut cluster, "w", "s", true).unwrap();
    assert_eq!(code(by(&mut cluster, "node:idle", |cluster| remove(cluster, "w@s"))), denied);
    as_node(&mut cluster, AttachMode::Exclusive).unwrap();
}

#[test]
fn a_tenant_manages_only_its_own_volumes_within_its_quota() {
    let mut cluster = enabled();
    assert_eq!(code(by(&mut cluster, "tenant:a", |c| create(c, "mine", None, 0))), Some(ErrorCode::NotFound));
    tenant(&mut cluster, "a", 8192);
    create(&mut cluster, "theirs", None, 0).unwrap();
    snapshot(&mut cluster, "theirs", "s", true).unwrap();
    by(&mut cluster, "tenant:a", |cluster| {
        let missing = Some(ErrorCode::NotFound);
        assert_eq!(code(create(cluster, "theirs", None, 0)), Some(ErrorCode::AlreadyExists));
        assert_eq!(code(create(cluster, "copy", Some("theirs@s"), 0)), missing);
        assert_eq!(code(snapshot(cluster, "theirs", "t", true)), missing);
        assert_eq!((code(remove(cluster, "theirs@s")), code(delete(cluster, "theirs"))), (missing, missing));
        assert_eq!(code(attach(cluster, "theirs", AttachMode::ReadOnly)), missing);

        assert_eq!(create(cluster, "mine", None, 0).unwrap().owner, "tenant:a");
        assert_eq!(code(attach(cluster, "mine", AttachMode::ReadOnly)), Some(ErrorCode::PermissionDenied));
        assert_eq!(code(snapshot(cluster, "mine", "theirs@s", true)), Some(ErrorCode::InvalidArgument));
        snapshot(cluster, "mine", "s", false).unwrap();
        assert_eq!(remove(cluster, "s").unwrap_err().message, "several snapshots have this name");
        create(cluster, "clone", Some("mine@s"), 0).unwrap();
        create(cluster, "clone", Some("mine@s"), 0).unwrap();
        let over = Some(ErrorCode::QuotaExceeded);
        assert_eq!(code(create(cluster, "third", None, 0)), over);
        let grow = ResizeVolumeRequest { mutation: None, volume: volume("mine"), size: 4097 };
        assert_eq!(code(cluster.run(Payload::ResizeVolume(grow))), over);
        delete(cluster, "mine").unwrap();
        assert_eq!(code(create(cluster, "third", None, 0)), over, "its snapshot keeps the data");
        delete(cluster, "clone").unwrap();
        create(cluster, "third", None, 0).unwrap();
    });
    assert_eq!(code(change(&mut cluster, Change::RemoveTenant("a".into()))), Some(ErrorCode::FailedPrecondition));
    tenant(&mut cluster, "b", 0);
    let assign = |name| Change::SetOwner(SetOwner { volume: volume(name), tenant: "b".into() });
    assert_eq!(code(change(&mut cluster, assign("theirs"))), Some(ErrorCode::FailedPrecondition));
    change(&mut cluster, assign("third")).unwrap();
    assert_eq!(["a", "b"].map(|name| cluster.machine.tenant(name).unwrap().volumes), [1, 1]);
}

#[test]
fn a_flattened_clone_keeps_the_parents_that_its_snapshots_read() {
    let mut cluster = enabled();
    let source = create(&mut cluster, "w", None, 0).unwrap().id;
    let parent = vec![(VolumeId(source), SnapId(snapshot(&mut cluster, "w", "s", true).unwrap().id))];
    let clone = create(&mut cluster, "clone", Some("w@s"), 0).unwrap().id;
    snapshot(&mut cluster, "clone", "early", true).unwrap();
    let generation = attach(&mut cluster, "clone", AttachMode::Exclusive).unwrap();
    let release = ReleaseParentsRequest { volume: volume("clone"), generation, ..Default::default() };
    cluster.run(Payload::ReleaseParents(release)).unwrap();
    assert_eq!(fence(&cluster, clone).parents, parent);
    remove(&mut cluster, "clone@early").unwrap();
    assert_eq!(fence(&cluster, clone).parents, []);
}

#[test]
fn a_revocation_ends_the_attachments_in_its_own_epoch() {
    let mut cluster = enabled();
    let id = create(&mut cluster, "w", None, 0).unwrap().id;
    attach(&mut cluster, "w", AttachMode::Exclusive).unwrap();
    let node = || Principals { principals: vec!["node:idle".into()] };
    let Answer::ChangeSecurity(reply) = change(&mut cluster, Change::Revoke(node())).unwrap() else {
        panic!("another answer")
    };
    assert_eq!((reply.detached, reply.epoch), (1, cluster.machine.map().epoch.0));
    assert!(fence(&cluster, id).generations.is_empty());
    let grant = GrantAttachRequest { mutation: None, volume: volume("w"), node: "idle".into() };
    cluster.run(Payload::GrantAttach(grant)).unwrap();
    let again = |cluster: &mut Cluster| code(by(cluster, "node:idle", |c| attach(c, "w", AttachMode::Exclusive)));
    assert_eq!(again(&mut cluster), Some(ErrorCode::PermissionDenied));
    change(&mut cluster, Change::Reinstate(node())).unwrap();
    assert_eq!(again(&mut cluster), None);
}

#[test]
fn each_step_of_a_rotation_waits_for_every_credential() {
    let mut cluster = enabled();
    acknowledge(&mut cluster, "node:idle", 'a');
    change(&mut cluster, Change::BeginRotation(root('d'))).unwrap();
    let restart = ChangeSecurityRequest { mutation: None, force: true, change: Some(Change::BeginRotation(root('b'))) };
    cluster.run(Payload::ChangeSecurity(restart)).unwrap();
    assert_eq!(code(change(&mut cluster, Change::BeginRotation(root('c')))), Some(ErrorCode::FailedPrecondition));
    for (signer, behind) in [('a', "does not trust the new CA yet"), ('b', "has a certificate of the old CA")] {
        let advance = || Change::AdvanceRotation(root(signer).id);
        assert!(waiting_for(&cluster).contains(&format!("node:idle {behind}")));
        assert_eq!(code(change(&mut cluster, advance())), Some(ErrorCode::Conflict));
        acknowledge(&mut cluster, "node:idle", signer);
        change(&mut cluster, advance()).unwrap();
        change(&mut cluster, advance()).unwrap();
    }
    assert_eq!(cluster.machine.security_policy().unwrap().roots, [root('b')]);
    assert_eq!(cluster.machine.map().security.retired_roots, [root('a').id, root('d').id].into());
}

#[test]
fn a_restored_state_takes_over_the_newer_policy_and_says_so() {
    let mut cluster = enabled();
    let newer = SecurityPolicy { serial: 9, mode: 2, roots: vec![root('b')], signer: root('b').id, lifetime_s: 60 };
    cluster.run(Payload::AdoptPolicy(newer.clone())).unwrap();
    let status = cluster.machine.security_status(&cluster.state, 0).unwrap();
    assert_eq!((status.policy, status.restored_at_s), (Some(SecurityPolicy { serial: 10, ..newer }), cluster.now_s));
}

#[test]
fn the_audit_log_has_the_principal_and_the_outcome() {
    let mut cluster = finalized();
    create(&mut cluster, "w", None, 0).unwrap();
    delete(&mut cluster, "unknown").unwrap();
    change(&mut cluster, Change::Enable(root('a'))).unwrap();
    tenant(&mut cluster, "a", 0);
    by(&mut cluster, "tenant:a", |cluster| delete(cluster, "w")).unwrap_err();
    by(&mut cluster, "admin:ann", |cluster| delete(cluster, "w")).unwrap();
    let events = audit::events(&cluster.state, &ListAuditEventsRequest { after: 2, page_size: 0 }).unwrap().events;
    let line = |event: &AuditEvent| {
        format!("{} {} {} {}: {}", event.id, event.principal, event.action, event.target, event.error)
    };
    let expected = ["3 tenant:a delete-volume w: tenant:a has no such volume", "4 admin:ann delete-volume w: "];
    assert_eq!(events.iter().map(line).collect::<Vec<_>>(), expected);
}

#[test]
fn an_osd_host_cannot_declare_another_hosts_osd_dead() {
    let mut cluster = enabled();
    let osd = cluster.machine.map().osds.values().next().unwrap().clone();
    let (incarnation, evidence) = (osd.incarnation.0, DownEvidence::Exited.into());
    let report = ReportDownRequest { mutation: None, reporter: Some(99), osd: osd.id.0, incarnation, evidence };
    let mut send =
        |host| code(by(&mut cluster, &format!("osd:{host}"), |c| c.run(Payload::ReportDown(report.clone()))));
    assert_eq!((send("elsewhere"), send(&osd.location.host)), (Some(ErrorCode::PermissionDenied), None));
}
