//! Members with mutual TLS: every method against every role, bad certificates, renewal, rotation and migration.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cairn_identity::{Authority, Credentials, Grant, grpc, now_s};
use cairn_meta::Config;
use cairn_meta_client::renewal::{keep_renewed, renew};
use cairn_meta_client::{MetaClient, MetaError};
use cairn_proto::etcdserverpb::kv_client::KvClient;
use cairn_proto::meta::change_security_request::Change;
use cairn_proto::meta::{ChangeSecurityRequest, ChangeSettingsRequest, Principals, Root, StatusRequest};
use cairn_types::Epoch;
use cairn_types::security::{Role, SecurityMode};
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

use crate::support::{Cluster, put_request, retry};

/// The roles that may call each method. `all` and `readers` are explained in [`allowed`].
const METHODS: &str = "
    all: Meta/Status Security/WatchPolicy Security/AcknowledgePolicy Security/RenewCertificate Security/Enrol
    readers tenant: Meta/WatchMap Meta/ListPools Meta/GetVolume Meta/ListVolumes Meta/GetSnapshot Meta/ListSnapshots
    readers: Meta/Health Meta/ListPgs Meta/ListNodes Meta/ListNetworkFences Meta/GetVolumeGroup Meta/ListVolumeGroups
    readers: Meta/GetSnapshotGroup Meta/ListSnapshotGroups Upgrade/GetUpgradeStatus Security/GetSecurity
    readers: Meta/ChangePlacement Meta/ChangeSettings Meta/ScheduleScrubs
    admin: Meta/MuteHealth Meta/OrderScrub Meta/PurgeOrphans Meta/ChangePool Upgrade/Finalize
    admin: Upgrade/AbortFinalize Security/ChangeSecurity Security/ListAuditEvents
    admin: Cluster/MemberAdd Cluster/MemberRemove Cluster/MemberUpdate Cluster/MemberPromote Maintenance/Alarm
    admin: Maintenance/Defragment Maintenance/Hash Maintenance/HashKV Maintenance/Snapshot Maintenance/MoveLeader
    admin: Auth/AuthEnable Auth/AuthStatus Auth/Authenticate
    admin operator: Meta/CreatePool
    admin meta: Meta/ChangeMember Security/IssueCertificate
    meta: Raft/Send Raft/Greet Raft/AskLeases Raft/ReportOsd Raft/ChangeMember Raft/RequireVersion Raft/GetConditions
    meta: Security/GetRootKey
    admin osd: Meta/RegisterOsd Meta/ReportOsd Meta/ReportDown Meta/ChangePgs Meta/ReportPurged Meta/ReportScrub
    admin osd: Extensions/GrowOsd
    admin node: Meta/RegisterNode
    admin tenant: Meta/UndeleteVolume Meta/PurgeTrash Security/GrantAttach
    admin csi-controller: Meta/CreateVolumeGroup Meta/ChangeVolumeGroup Meta/DeleteVolumeGroup Meta/PublishVolume
    admin csi-controller operator: Meta/UnpublishVolume Meta/ChangeNetworkFences
    admin csi-controller backup backup-worker: Meta/CreateSnapshotGroup Meta/DeleteSnapshotGroup
    admin csi-controller backup backup-worker: Extensions/CreateSnapshotGroupV2
    admin csi-controller backup tenant: Meta/CreateVolume Meta/ResizeVolume Meta/DeleteVolume Meta/ChangeVolume
    admin csi-controller backup tenant: Extensions/CreateVolumeV2 Extensions/SetSectorSize Extensions/ListVolumeKeys
    admin csi-controller backup tenant node: Meta/Attach Meta/ReportDrained Meta/MoveVolume Meta/EnterPool
    admin csi-controller backup tenant node: Extensions/ReportFreeze Extensions/RekeyVolume Extensions/RewrapVolumeKeys
    admin csi-controller backup tenant node backup-worker: Meta/Detach Meta/ReleaseParents Meta/CreateSnapshot
    admin csi-controller backup tenant node backup-worker: Meta/DeleteSnapshot Extensions/CreateSnapshotV2
    admin csi-controller backup tenant node backup-worker: Extensions/GetVolumeKeys
    readers: Backups/GetBackupState Backups/GetBackup Backups/ListBackups
    admin backup-worker: Meta/Backup
    admin backup-worker node: Backups/AttachRestoring
    admin backup-worker node csi-controller: Backups/ChangeBackups
    admin meta osd node csi-controller operator apiserver: Upgrade/Announce
    admin osd node: Activity/OfferActivity
    readers: Activity/GetActivity
    admin apiserver: KV/Range KV/Put KV/DeleteRange KV/Txn KV/Compact Watch/Watch
    admin apiserver: Lease/LeaseGrant Lease/LeaseRevoke Lease/LeaseKeepAlive Lease/LeaseTimeToLive Lease/LeaseLeases
    admin apiserver viewer: Cluster/MemberList Maintenance/Status
";

fn allowed(roles: &str, role: Role) -> bool {
    let is_reader = !matches!(role, Role::Tenant | Role::ApiServer);
    roles.split(' ').any(|word| word == "all" || word == role.as_str() || (word == "readers" && is_reader))
}

/// The gRPC path of every method in the protocol files of a member.
fn paths() -> Vec<String> {
    let proto = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../proto");
    let files = ["cairn/meta/v1", "etcd"].into_iter().flat_map(|dir| std::fs::read_dir(proto.join(dir)).unwrap());
    let mut paths = Vec::new();
    for text in files.map(|file| std::fs::read_to_string(file.unwrap().path()).unwrap()) {
        let (mut package, mut service) = ("", "");
        for line in text.lines() {
            let mut words = line.split([' ', '(', ';']).filter(|word| !word.is_empty());
            match (words.next(), words.next()) {
                (Some("package"), Some(name)) => package = name,
                (Some("service"), Some(name)) => service = name,
                (Some("rpc"), Some(name)) => paths.push(format!("/{package}.{service}/{name}")),
                _ => {}
            }
        }
    }
    paths
}

/// Only the first member has the CA's key at the start.
fn enrol_member(config: &mut Config, mode: SecurityMode) {
    let root = config.dir.parent().unwrap();
    let dir = root.join(format!("meta-{}", config.id));
    if !dir.join("cert.pem").exists() {
        let principal = format!("meta:host-{}", config.id).parse().unwrap();
        Authority::at(&root.join("meta-1/authority")).enrol_locally(&dir, &principal, mode).unwrap();
    }
    config.credentials = Some(Credentials::open(&dir).unwrap());
}

fn enforced(config: &mut Config) {
    enrol_member(config, SecurityMode::Enforced);
}

fn dir(cluster: &Cluster, name: &str) -> std::path::PathBuf {
    cluster.member_dir(0).with_file_name(name)
}

fn authority(cluster: &Cluster, member: u64) -> Authority {
    Authority::at(&dir(cluster, &format!("meta-{member}/authority")))
}

fn enrol(cluster: &Cluster, principal: &str, mode: SecurityMode) -> Arc<Credentials> {
    authority(cluster, 1).enrol_locally(&dir(cluster, principal), &principal.parse().unwrap(), mode).unwrap();
    Credentials::open(&dir(cluster, principal)).unwrap()
}

fn seeds(cluster: &Cluster) -> Vec<String> {
    cluster.addresses.iter().map(ToString::to_string).collect()
}

fn client(cluster: &Cluster, credentials: Option<&Arc<Credentials>>) -> MetaClient {
    MetaClient::with_credentials(&seeds(cluster), credentials.cloned()).unwrap()
}

fn endpoint(cluster: &Cluster) -> Endpoint {
    Endpoint::from_shared(format!("http://{}", cluster.addresses[0])).unwrap()
}

/// Waits until the cluster exists.
async fn ready(cluster: &Cluster, admin: &Arc<Credentials>) -> MetaClient {
    let client = client(cluster, Some(admin));
    let status = async || client.status(StatusRequest { confirmed: true }).await.ok();
    retry("a cluster", async || {
        status().await.filter(|status| !status.cluster_id.is_empty() && !status.members.is_empty())
    })
    .await;
    client
}

async fn change(client: &MetaClient, change: Change) -> Result<(), MetaError> {
    client.change_security(ChangeSecurityRequest { change: Some(change), ..Default::default() }).await.map(drop)
}

async fn refusal(client: &MetaClient) -> String {
    let error = client.status(StatusRequest::default()).await.unwrap_err();
    assert_eq!(error.code(), Code::Unauthenticated, "{error}");
    error.to_string()
}

/// Signs a directory's key again, as if that had been done a year ago.
fn expire(cluster: &Cluster, credentials: &Credentials) {
    let own = credentials.current().unwrap().unwrap();
    let (principal, public_key) = (own.principal(), &own.certificate.public_key);
    let grant = Grant { principal, public_key, epoch: Epoch(0), now_s: now_s() - 365 * 86_400, lifetime_s: 60 };
    credentials.store_certificate(&authority(cluster, 1).sign(&own.policy.signer, &grant).unwrap()).unwrap();
}

/// Sends an empty request, and returns the error if the access layer refused it.
async fn refused_call(channel: Channel, path: &str) -> Option<Code> {
    let mut grpc = tonic::client::Grpc::new(channel);
    grpc.ready().await.unwrap();
    let call = grpc.server_streaming(
        tonic::Request::new(()),
        path.parse().unwrap(),
        tonic_prost::ProstCodec::<(), ()>::default(),
    );
    let status = call.await.err()?;
    let by_layer = status.message().contains("may not call") || status.message().contains("requires TLS");
    by_layer.then(|| status.code())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_method_is_open_to_exactly_its_roles() {
    let mut cluster = Cluster::start_tuned(1, enforced).await;
    let admin = enrol(&cluster, "admin:first", SecurityMode::Enforced);
    ready(&cluster, &admin).await;
    let rows = METHODS.lines().filter_map(|line| line.trim().split_once(": "));
    let mut listed: BTreeMap<&str, &str> =
        rows.flat_map(|(roles, all)| all.split(' ').map(move |one| (one, roles))).collect();
    let channel = |credentials| grpc::channel(&endpoint(&cluster), credentials);
    let roles =
        Role::ALL.map(|role| (role, channel(Some(enrol(&cluster, &format!("{role}:x"), SecurityMode::Enforced)))));
    let anonymous = grpc::anonymous_channel(&endpoint(&cluster), &authority(&cluster, 1).roots().unwrap()).unwrap();
    let plaintext = channel(None);
    let mut checks = Vec::new();
    for path in paths() {
        let name = path.rsplit('.').next().unwrap();
        let open_to =
            listed.remove(name).unwrap_or_else(|| panic!("{path} is not listed: decide which roles may call it"));
        let mut expect = |who: String, channel: &Channel, expected: Option<Code>| {
            let (channel, path) = (channel.clone(), path.clone());
            checks.push(async move { assert_eq!(refused_call(channel, &path).await, expected, "{who} calls {path}") });
        };
        for (role, channel) in &roles {
            expect(role.to_string(), channel, (!allowed(open_to, *role)).then_some(Code::PermissionDenied));
        }
        expect("plaintext".into(), &plaintext, Some(Code::Unauthenticated));
        expect("anonymous".into(), &anonymous, (name != "Security/Enrol").then_some(Code::Unauthenticated));
    }
    assert!(listed.is_empty(), "listed, but in no protocol file: {listed:?}");
    futures::future::join_all(checks).await;
    assert_eq!(refused_call(roles[0].1.clone(), "/cairn.meta.v1.Meta/Unlisted").await, Some(Code::PermissionDenied));

    let viewer = client(&cluster, Some(&enrol(&cluster, "viewer:v", SecurityMode::Enforced)));
    let noout = ChangeSettingsRequest { noout: Some(true), ..Default::default() };
    assert_eq!(viewer.change_settings(noout).await.unwrap_err().code(), Code::PermissionDenied);
    assert!(!viewer.change_settings(ChangeSettingsRequest::default()).await.unwrap().settings.unwrap().noout);
    let mut kv = KvClient::new(channel(Some(enrol(&cluster, "apiserver:a", SecurityMode::Enforced))));
    kv.put(put_request("/registry/a", "1")).await.unwrap();
    assert_eq!(kv.put(put_request("/cairn/upgrade/host", "1")).await.unwrap_err().code(), Code::PermissionDenied);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_daemon_reports_activity_only_as_itself() {
    let mut cluster = Cluster::start_tuned(1, enforced).await;
    let admin = ready(&cluster, &enrol(&cluster, "admin:a", SecurityMode::Enforced)).await;
    let on_h1 = Some(admin.register_osd(crate::cluster::osd(1, 1)).await.unwrap().id);
    for (principal, host, osd, is_allowed) in [
        ("node:h1", "h1", None, true),
        ("node:h2", "h1", None, false),
        ("node:h1", "h1", on_h1, false),
        ("osd:h1", "h1", on_h1, true),
        ("osd:h1", "h1", None, false),
        ("osd:h1", "h1", Some(99), false),
        ("osd:h1", "h2", on_h1, false),
        ("osd:h2", "h2", on_h1, false),
    ] {
        let channel = grpc::channel(&endpoint(&cluster), Some(enrol(&cluster, principal, SecurityMode::Enforced)));
        let refusal = crate::activity::offer(channel, host, osd).await.err().map(|status| status.code());
        assert_eq!(refusal, (!is_allowed).then_some(Code::PermissionDenied), "{principal} as {osd:?} on {host}");
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_certificate_is_refused_with_its_cause() {
    let mut cluster = Cluster::start_tuned(1, enforced).await;
    let admin = ready(&cluster, &enrol(&cluster, "admin:a", SecurityMode::Enforced)).await;
    assert!(refusal(&client(&cluster, None)).await.contains("--credentials"));
    let foreign = dir(&cluster, "foreign");
    Authority::at(&foreign).enrol_locally(&foreign, &"admin:a".parse().unwrap(), SecurityMode::Enforced).unwrap();
    assert!(
        refusal(&client(&cluster, Some(&Credentials::open(&foreign).unwrap()))).await.contains("from another cluster")
    );

    let (principal, node) = ("node:n".parse().unwrap(), Credentials::unloaded(&dir(&cluster, "node")));
    admin.issue_into(&principal, &node).await.unwrap();
    expire(&cluster, &node);
    let connected = client(&cluster, Some(&node));
    assert!(refusal(&connected).await.contains("node:n expired at"));
    renew(&seeds(&cluster), &node).await.unwrap();
    connected.status(StatusRequest::default()).await.unwrap();

    let revoked = || Principals { principals: vec!["node:n".into()] };
    change(&admin, Change::Revoke(revoked())).await.unwrap();
    assert!(refusal(&connected).await.contains("node:n is revoked"));
    assert!(admin.issue_into(&principal, &node).await.unwrap_err().to_string().contains("reinstate"));
    change(&admin, Change::Reinstate(revoked())).await.unwrap();
    assert!(renew(&seeds(&cluster), &node).await.unwrap_err().to_string().contains("is revoked"));
    admin.issue_into(&principal, &node).await.unwrap();
    retry("a running client uses the new certificate", async || connected.status(StatusRequest::default()).await.ok())
        .await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_share_the_ca_rotate_it_and_come_back_after_a_year() {
    let mut cluster = Cluster::start_tuned(3, enforced).await;
    let (credentials, stale) =
        (enrol(&cluster, "admin:a", SecurityMode::Enforced), enrol(&cluster, "admin:b", SecurityMode::Enforced));
    let admin = ready(&cluster, &credentials).await;
    renew(&seeds(&cluster), &credentials).await.unwrap();
    let renewing = tokio::spawn(keep_renewed(seeds(&cluster), Arc::clone(&credentials), None));
    change(&admin, Change::BeginRotation(Root::default())).await.unwrap();
    let roots = admin.security().await.unwrap().policy.unwrap().roots;
    for root in &roots {
        retry("the step", async || change(&admin, Change::AdvanceRotation(root.id.clone())).await.ok()).await;
    }
    for member in 1..=3 {
        let ids = || {
            authority(&cluster, member)
                .roots()
                .ok()
                .map(|roots| roots.into_iter().map(|root| root.id).collect::<Vec<_>>())
        };
        retry("only the new key", async || (ids()? == [roots[1].id.clone()]).then_some(())).await;
    }
    assert!(refusal(&client(&cluster, Some(&stale))).await.contains("a CA that has been replaced"));

    renewing.abort();
    cluster.stop_all().await;
    expire(&cluster, &credentials);
    for at in 0..3 {
        expire(&cluster, &Credentials::open(&dir(&cluster, &format!("meta-{}", at + 1))).unwrap());
    }
    for at in 0..3 {
        cluster.restart(at).await;
    }
    renew(&seeds(&cluster), &credentials).await.unwrap();
    let events = ready(&cluster, &credentials).await.list_audit_events(Default::default()).await.unwrap().events;
    assert!(events.iter().any(|event| (&*event.principal, &*event.action) == ("admin:a", "begin-ca-rotation")));
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn running_members_enrol_one_by_one_and_then_refuse_plaintext() {
    let unenrolled = |config: &mut Config| {
        config.credentials =
            Some(Credentials::open(&config.dir.with_file_name(format!("meta-{}", config.id))).unwrap());
    };
    let mut cluster = Cluster::start_tuned(3, unenrolled).await;
    cluster.leader().await;
    let plaintext = client(&cluster, None);
    enrol_member(&mut cluster.config(0), SecurityMode::Permissive);
    let admin = client(&cluster, Some(&enrol(&cluster, "admin:a", SecurityMode::Permissive)));
    let root = authority(&cluster, 1).roots().unwrap().remove(0);
    change(&admin, Change::Enable(Root { id: root.id, certificate: root.certificate })).await.unwrap();
    let refused = change(&admin, Change::Enforce(true)).await.unwrap_err().to_string();
    assert!(refused.contains("metadata member 2") && refused.contains("is not enrolled"), "{refused}");
    for at in 1..3 {
        enrol_member(&mut cluster.config(at), SecurityMode::Permissive);
        plaintext.status(StatusRequest { confirmed: true }).await.unwrap();
    }
    drop(plaintext);
    retry("enforced", async || change(&admin, Change::Enforce(true)).await.ok()).await;
    for at in 0..3 {
        let plaintext = MetaClient::with_credentials(&[cluster.addresses[at].to_string()], None).unwrap();
        retry("a refusal", async || plaintext.status(StatusRequest::default()).await.err()).await;
        assert!(refusal(&plaintext).await.contains("requires TLS"));
    }
    tokio::time::timeout(Duration::from_secs(20), admin.status(StatusRequest { confirmed: true }))
        .await
        .unwrap()
        .unwrap();
    cluster.stop_all().await;
}
