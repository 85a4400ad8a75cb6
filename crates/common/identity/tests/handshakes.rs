//! Real handshakes on loopback with good and bad certificates, and the credential directory.

use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;

use cairn_identity::{Authority, Credentials, Grant, Peer, Policy, explain, now_s, server_name, stream};
use cairn_types::Epoch;
use cairn_types::security::{Role, SecurityMode};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};

struct Cluster(tempfile::TempDir);

impl Cluster {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn authority(&self) -> Authority {
        Authority::at(&self.0.path().join("ca"))
    }

    fn enrol(&self, principal: &str) -> Arc<Credentials> {
        let dir = self.0.path().join(principal);
        self.authority().enrol_locally(&dir, &principal.parse().unwrap(), SecurityMode::Enforced).unwrap();
        Credentials::open(&dir).unwrap()
    }

    /// Signs the same key again, as if at another time.
    fn sign_at(&self, credentials: &Credentials, now_s: u64) -> String {
        let own = credentials.current().unwrap().unwrap();
        let (principal, public_key) = (own.principal(), &own.certificate.public_key);
        let grant = Grant { principal, public_key, epoch: Epoch(7), now_s, lifetime_s: 60 };
        self.authority().sign(&self.authority().roots().unwrap()[0].id, &grant).unwrap()
    }
}

/// What the server sees, or why the client gave up.
async fn meet(client: &Credentials, server: &Credentials) -> Result<Peer, String> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (client, server) = (client.current().unwrap().unwrap(), server.current().unwrap().unwrap());
    let dial = async {
        let tcp = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        tokio_rustls::TlsConnector::from(client.client_config()).connect(server_name(Role::Meta), tcp).await
    };
    let accept = async { stream::accept(listener.accept().await.unwrap().0, Some(&server)).await };
    let (dialled, accepted) = tokio::join!(dial, accept);
    let dialled = dialled.map_err(|error| explain(error.get_ref().unwrap().downcast_ref().unwrap()))?;
    assert_eq!(dialled.get_ref().1.protocol_version(), Some(rustls::ProtocolVersion::TLSv1_3));
    Ok(accepted.unwrap().1)
}

#[tokio::test]
async fn a_renewed_certificate_is_used_without_opening_the_directory_again() {
    let cluster = Cluster::new();
    let (client, server) = (cluster.enrol("tenant:Team ä"), cluster.enrol("meta:a"));
    for issued in [0, 7] {
        let Ok(Peer::Verified(seen)) = meet(&client, &server).await else { panic!("not verified") };
        assert_eq!((seen.caller.principal.to_string(), seen.caller.issued), ("tenant:Team ä".into(), Epoch(issued)));
        let other_process = Credentials::open(client.dir()).unwrap();
        other_process.store_certificate(&cluster.sign_at(&client, now_s())).unwrap();
    }
}

#[tokio::test]
async fn each_bad_certificate_names_its_cause() {
    let (cluster, other) = (Cluster::new(), Cluster::new());
    let (client, server) = (cluster.enrol("admin:a"), cluster.enrol("meta:a"));
    assert!(meet(&other.enrol("admin:a"), &server).await.unwrap_err().contains("from another cluster"));
    assert!(meet(&client, &cluster.enrol("osd:a")).await.unwrap_err().contains("another kind of daemon"));
    assert!(meet(&client, &cluster.enrol("tenant:meta.cairn")).await.is_err());

    client.store_certificate(&cluster.sign_at(&client, 1_700_000_000)).unwrap();
    let Ok(Peer::Expired(_, error)) = meet(&client, &server).await else { panic!("not expired") };
    assert!(error.contains("admin:a expired at 2023-11-14T22:14:20Z, and the server's clock says 20"), "{error}");

    // A foreign certificate must not pass as one that may be renewed.
    for time in [1_700_000_000, now_s()] {
        client.store_certificate(&other.sign_at(&client, time)).unwrap();
        let Ok(Peer::Rejected(error)) = meet(&client, &server).await else { panic!("not rejected") };
        assert!(error.contains("from another cluster"), "{error}");
    }

    client.store_certificate(&cluster.sign_at(&client, now_s() + 7200)).unwrap();
    let Ok(Peer::Expired(_, error)) = meet(&client, &server).await else { panic!("cannot be renewed") };
    assert!(error.contains("is valid from") && error.contains("check both clocks"), "{error}");
}

#[tokio::test]
async fn plaintext_is_told_from_tls() {
    let cluster = Cluster::new();
    let server = cluster.enrol("meta:a").current().unwrap().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    client.write_all(b"PRI * HTTP/2.0").await.unwrap();
    let (_, peer) = stream::accept(listener.accept().await.unwrap().0, Some(&server)).await.unwrap();
    assert_eq!(peer, Peer::Plain);
}

#[test]
fn a_process_never_falls_back_to_plaintext() {
    let cluster = Cluster::new();
    let credentials = cluster.enrol("osd:a");
    let policy = credentials.current().unwrap().unwrap().policy.clone();
    credentials.store_policy(&Policy { serial: 5, mode: SecurityMode::Off, ..policy.clone() }).unwrap();
    credentials.store_policy(&Policy { serial: 4, lifetime_s: 1, ..policy.clone() }).unwrap();
    assert_eq!(
        Credentials::open(credentials.dir()).unwrap().current().unwrap().unwrap().policy,
        Policy { serial: 5, ..policy }
    );
    std::fs::remove_dir_all(credentials.dir()).unwrap();
    assert!(credentials.current().unwrap().is_some());
}

#[test]
fn a_damaged_directory_names_the_file() {
    let cluster = Cluster::new();
    let other_key = std::fs::read_to_string(cluster.enrol("node:b").dir().join("key.pem")).unwrap();
    let cases = [("cert.pem", "x"), ("ca.pem", ""), ("key.pem", &other_key), ("policy.json", r#"{"format":2}"#)];
    for (at, (file, text)) in cases.into_iter().enumerate() {
        let dir = cluster.enrol(&format!("node:{at}")).dir().to_owned();
        assert_eq!(std::fs::metadata(dir.join(file)).unwrap().permissions().mode() & 0o777, 0o600);
        std::fs::write(dir.join(file), text).unwrap();
        let error = Credentials::open(&dir).unwrap_err().to_string();
        assert!(error.contains(file) && !error.contains("PRIVATE"), "{error}");
    }
}
