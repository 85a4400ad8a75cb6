//! TLS and access control over TCP: what each principal may do at the OSDs, and changes of the policy under a writer.

use std::future::poll_fn;

use cairn_client::{IoError, VolumeError};
use cairn_identity::{Authority, Credentials, Grant, now_s};
use cairn_meta_client::renewal::keep_renewed;
use cairn_proto::meta::change_security_request::Change;
use cairn_rpc::{Backoff, ConnectionError, Limits, Link, LinkConfig, LinkError, LinkEvent, Mismatch, Trust};
use cairn_types::security::SecurityMode;
use cairn_types::{Epoch, Generation, OsdId, SessionId};
use cairn_wire::{CloseReason, FEATURE_TLS, Hello, Identity, PROTOCOL};

use super::*;

/// No outgoing connection has this source address, so a port that was free stays free.
const OSD_ADDRESS: &str = "127.0.0.77";

/// A cluster whose OSDs are on the hosts `h0` to `h2`. Its client is an administrator.
struct Site(Cluster);

impl Site {
    async fn start(mode: SecurityMode) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let credentials = |principal: &str| Some(Credentials::unloaded(&dir.path().join(principal)));
        if mode != SecurityMode::Off {
            enrol_locally(&dir, &["meta:m", "admin:x", "osd:h0", "osd:h1", "osd:h2", "node:a", "node:b"], mode);
            // As after months without power. The OSD must wait for its renewal.
            expire(&dir, "osd:h2");
        }
        let (member, admin) = (credentials("meta:m"), credentials("admin:x"));
        let mut site = Self(Cluster::without_osds(dir, member, admin).await);
        for at in 0..3 {
            let port = std::net::TcpListener::bind((OSD_ADDRESS, 0)).unwrap().local_addr().unwrap().port();
            let mut config =
                cairn_osd::Config { listen: vec![format!("tcp:{OSD_ADDRESS}:{port}")], ..site.0.config(at) };
            config.location.host = format!("h{at}");
            let (stop, credentials) = (CancellationToken::new(), site.daemon(&format!("osd:h{at}")));
            let task = tokio::spawn(cairn_osd::run_with_credentials(config, Some(credentials), stop.clone()));
            site.0.osds.push(Some(Running { stop, task }));
        }
        site.0.wait("all OSDs are up", |map| map.osds.values().filter(|osd| osd.up).count() == 3).await;
        site.0.create_pool().await;
        site
    }

    fn credentials(&self, principal: &str) -> Arc<Credentials> {
        Credentials::unloaded(&self.0.dir.path().join(principal))
    }

    /// Credentials that are kept current until the test ends.
    fn daemon(&self, principal: &str) -> Arc<Credentials> {
        let credentials = self.credentials(principal);
        tokio::spawn(keep_renewed(vec![self.0.address.clone()], Arc::clone(&credentials), None));
        credentials
    }

    fn client(&self, credentials: Option<Arc<Credentials>>) -> MetaClient {
        MetaClient::with_credentials(&[&self.0.address], credentials).unwrap()
    }

    async fn change(&self, change: Change) -> Result<meta::SecurityPolicy, cairn_meta_client::MetaError> {
        let request = meta::ChangeSecurityRequest { change: Some(change), ..Default::default() };
        Ok(self.0.client.change_security(request).await?.policy.unwrap())
    }

    /// Creates a volume, and attaches it as the node.
    async fn attached(&self, client: &MetaClient, node: &str, source: Option<u64>) -> Holding {
        let (name, source) = (format!("of-{node}"), source.map(snapshot_ref));
        let request = meta::CreateVolumeRequest { name, size: 64 * MIB, source, ..Default::default() };
        let volume = VolumeId(self.0.client.create_volume(request).await.unwrap().volume.unwrap().id);
        client.register_node(meta::RegisterNodeRequest { name: node.into(), ..Default::default() }).await.unwrap();
        let grant = meta::GrantAttachRequest { mutation: None, volume: volume_ref(volume), node: node.into() };
        self.0.client.grant_attach(grant).await.unwrap();
        let (node, mode) = (node.into(), AttachMode::Exclusive);
        Holding::attach(client, &Claim { volume, node, mode, steal: false, replaces: None, restores: None })
            .await
            .unwrap()
    }

    async fn snapshot(&self, name: &str, of: &Holding) -> Holding {
        let request =
            meta::CreateSnapshotRequest { name: name.into(), volume: volume_ref(of.volume), ..Default::default() };
        let id = self.0.client.create_snapshot(request).await.unwrap().snapshot.unwrap().id;
        let request = meta::GetSnapshotRequest { snapshot: Some(snapshot_ref(id)) };
        Holding::of_snapshot(&self.0.client.get_snapshot(request).await.unwrap()).unwrap()
    }

    /// With the administrator's map, so that only the OSDs judge the client's credentials.
    fn open(&self, client: &MetaClient, holding: &Holding) -> Volume {
        Volume::open(holding, self.0.maps.clone(), Some(client.clone()), Options::default()).with_deadline(TIMEOUT)
    }

    fn osd_of(&self, host: &str) -> cairn_types::map::Osd {
        self.0.maps.borrow().osds.values().find(|osd| osd.location.host == host).unwrap().clone()
    }

    /// A link to the OSD of `h0`.
    fn link(&self, principal: Option<&str>, identity: Identity, features: u64) -> Link {
        let (osd, cluster) = (self.osd_of("h0"), self.0.maps.borrow().cluster);
        Link::new(LinkConfig {
            addresses: vec![osd.addresses[0].parse().unwrap()],
            hello: Hello { versions: PROTOCOL, features, required: 0, cluster, identity, to: osd.id, shard: 0 },
            deadline: TIMEOUT,
            backoff: Backoff::default(),
            limits: Limits::default(),
            trust: Trust {
                credentials: principal.map(|name| self.credentials(name)),
                host: "h0".into(),
                ..Trust::default()
            },
        })
    }
}

fn enrol_locally(dir: &TempDir, principals: &[&str], mode: SecurityMode) {
    let authority: Authority = Credentials::unloaded(&dir.path().join("meta:m")).authority();
    for principal in principals {
        authority.enrol_locally(&dir.path().join(principal), &principal.parse().unwrap(), mode).unwrap();
    }
}

fn expire(dir: &TempDir, principal: &str) {
    let [member, credentials] = ["meta:m", principal].map(|name| Credentials::unloaded(&dir.path().join(name)));
    let (identity, key) = (credentials.current().unwrap().unwrap(), credentials.key().unwrap());
    let (principal, public_key) = (identity.principal(), key.public_key());
    let grant = Grant { principal, public_key, epoch: Epoch(0), now_s: now_s() - 200, lifetime_s: 100 };
    credentials.store_certificate(&member.authority().sign(&identity.policy.signer, &grant).unwrap()).unwrap();
}

fn volume_ref(id: VolumeId) -> Option<meta::VolumeRef> {
    Some(meta::VolumeRef { by: Some(meta::volume_ref::By::Id(id.0)) })
}

fn snapshot_ref(id: u64) -> meta::SnapshotRef {
    meta::SnapshotRef { by: Some(meta::snapshot_ref::By::Id(id)) }
}

async fn next(link: &mut Link) -> LinkEvent {
    tokio::time::timeout(TIMEOUT, poll_fn(|cx| link.poll_event(cx))).await.unwrap()
}

async fn close_reason(link: &mut Link) -> CloseReason {
    match next(link).await {
        LinkEvent::Down(LinkError::Connection(ConnectionError::ClosedByPeer(reason))) => reason,
        other => panic!("the OSD did not close the connection: {other:?}"),
    }
}

const A_CLIENT: Identity = Identity::Client { session: SessionId(1), volume: VolumeId(1), generation: Generation(1) };

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_reaches_only_its_own_volumes_and_their_parents() {
    let site = Site::start(SecurityMode::Enforced).await;
    let [a, b] = ["node:a", "node:b"].map(|node| site.client(Some(site.credentials(node))));
    let of_a = site.attached(&a, "a", None).await;
    let volume = site.open(&a, &of_a);
    let mut oracle = Oracle { bytes: vec![0; 64 * MIB as usize], random: 7 };
    volume.write_at(0, vec![1; 4 * MIB as usize].into()).await.unwrap();
    oracle.bytes[..4 * MIB as usize].fill(1);
    for _ in 0..30 {
        oracle.write(&volume).await;
    }
    let (parent, unrelated) = (site.snapshot("parent", &of_a).await, site.snapshot("unrelated", &of_a).await);

    let stolen = Holding { session: SessionId(99), ..of_a.clone() };
    let fenced = VolumeError::Io(IoError::Fenced);
    assert_eq!(site.open(&b, &stolen).read_at(0, 4096).await, Err(fenced));
    assert_eq!(site.open(&b, &stolen).write_at(0, vec![2; 4096].into()).await, Err(fenced));
    let read = async |client, snapshot| site.open(client, snapshot).read_at(0, 4096).await.map(drop);
    assert!(read(&b, &parent).await.unwrap_err().to_string().starts_with("permission denied"));

    let of_b = site.attached(&b, "b", Some(parent.view.0)).await;
    let clone = site.open(&b, &of_b);
    oracle.check(&clone).await;
    assert!(read(&b, &unrelated).await.unwrap_err().to_string().starts_with("permission denied"));
    assert_eq!([read(&a, &unrelated).await, read(&site.0.client, &unrelated).await], [Ok(()); 2]);

    // A snapshot of the clone reads the parent even after the clone has released it.
    let of_clone = site.snapshot("of-clone", &of_b).await;
    clone.let_go_of_parents().await.unwrap();
    let (generation, nearest) = (of_b.generation.0, parent.view.0);
    let release = meta::ReleaseParentsRequest { mutation: None, volume: volume_ref(of_b.volume), generation, nearest };
    b.release_parents(release).await.unwrap();
    let epoch = b.map_once().await.unwrap().epoch;
    assert_eq!(read(&b, &Holding { epoch, ..of_clone }).await, Ok(()));
    assert!(volume.read_at(0, MIB).await.unwrap() == oracle.bytes[..MIB as usize]);
    site.0.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plaintext_false_peers_and_revoked_certificates_are_refused() {
    let site = Site::start(SecurityMode::Enforced).await;
    let a = site.client(Some(site.credentials("node:a")));
    let holding = site.attached(&a, "a", None).await;

    let error = site.open(&site.client(None), &holding).read_at(0, 4096).await.unwrap_err().to_string();
    assert!(error.contains("it requires TLS with a certificate; pass --credentials"), "{error}");
    let LinkEvent::Down(of_old_build) = next(&mut site.link(None, A_CLIENT, 0)).await else {
        panic!("it was accepted")
    };
    assert_eq!(of_old_build.mismatch(), Some(Mismatch::FeaturesMissingThere(FEATURE_TLS)));

    let (peer, unknown) = (site.osd_of("h1"), OsdId(99));
    for (principal, id) in [("osd:h2", peer.id), ("admin:x", peer.id), ("node:a", unknown)] {
        let mut link = site.link(Some(principal), Identity::Osd { id, incarnation: peer.incarnation }, FEATURE_TLS);
        assert_eq!(close_reason(&mut link).await, CloseReason::CertificateRejected, "{principal}");
    }

    // The metadata service sends a revoked node no more maps, so this one's stays as it is.
    let map = Arc::new(a.map_once().await.unwrap());
    let (_maps, frozen) = tokio::sync::watch::channel(map);
    let volume = Volume::open(&holding, frozen, Some(a), Options::default()).with_deadline(TIMEOUT);
    volume.write_at(0, vec![1; 4096].into()).await.unwrap();
    let mut link = site.link(Some("node:a"), A_CLIENT, FEATURE_TLS);
    assert!(matches!(next(&mut link).await, LinkEvent::Up(_)));
    site.change(Change::Revoke(meta::Principals { principals: vec!["node:a".into()] })).await.unwrap();
    // The open connection, and then a new one.
    assert_eq!([close_reason(&mut link).await, close_reason(&mut link).await], [CloseReason::CertificateRevoked; 2]);
    assert_eq!(volume.read_at(0, 4096).await, Err(VolumeError::Io(IoError::Fenced)));
    site.0.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn enforcing_tls_and_rotating_the_ca_fail_no_request_and_no_osd() {
    let site = Site::start(SecurityMode::Off).await;
    let node = site.client(Some(site.daemon("node:a")));
    let holding = site.attached(&node, "a", None).await;
    let volume =
        Volume::open(&holding, node.watch_map(), Some(node.clone()), Options::default()).with_deadline(TIMEOUT);
    let mut plaintext = site.link(None, A_CLIENT, FEATURE_TLS);
    assert!(matches!(next(&mut plaintext).await, LinkEvent::Up(_)));
    let before = Arc::clone(&site.0.maps.borrow());

    let (mut oracle, done) = (Oracle { bytes: vec![0; 64 * MIB as usize], random: 7 }, CancellationToken::new());
    let writes = async {
        while !done.is_cancelled() {
            oracle.write(&volume).await;
        }
    };
    // A step is refused until every process has acknowledged the one before.
    let when_ready = async |change: Change| loop {
        match site.change(change.clone()).await {
            Err(error) if error.to_string().contains(" yet: ") => tokio::time::sleep(Duration::from_millis(50)).await,
            result => break result.unwrap(),
        }
    };
    let changes = async {
        enrol_locally(&site.0.dir, &["meta:m", "admin:x"], SecurityMode::Permissive);
        site.daemon("admin:x");
        site.change(Change::Enable(meta::Root::default())).await.unwrap();
        for principal in ["osd:h0", "osd:h1", "osd:h2", "node:a"] {
            site.0.client.issue_into(&principal.parse().unwrap(), &site.credentials(principal)).await.unwrap();
        }
        when_ready(Change::Enforce(true)).await;
        assert_eq!(close_reason(&mut plaintext).await, CloseReason::PolicyChanged);
        assert_eq!(close_reason(&mut plaintext).await, CloseReason::TlsRequired);

        let mut of_old_root = site.link(Some("node:a"), A_CLIENT, FEATURE_TLS);
        assert!(matches!(next(&mut of_old_root).await, LinkEvent::Up(_)));
        let mut policy = site.change(Change::BeginRotation(meta::Root::default())).await.unwrap();
        while policy.roots.len() > 1 {
            policy = when_ready(Change::AdvanceRotation(policy.signer)).await;
        }
        assert_eq!(close_reason(&mut of_old_root).await, CloseReason::PolicyChanged);
        assert!(matches!(next(&mut of_old_root).await, LinkEvent::Up(_)));
        done.cancel();
    };
    tokio::time::timeout(2 * TIMEOUT, async { tokio::join!(writes, changes) }).await.unwrap();
    for _ in 0..20 {
        oracle.write(&volume).await;
    }
    oracle.check(&volume).await;
    assert_eq!(node.map_once().await.unwrap().pgs, before.pgs, "an OSD was marked down, or fell out of sync");
    site.0.shut_down().await;
}
