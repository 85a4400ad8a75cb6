//! The joining host's side: connects to the join endpoint, verifies its CA, sends the secret and returns the reply.

use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WantsClientCert, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, RootCertStore, SignatureScheme};
use sha2::{Digest, Sha256};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::enrolment::EnrolmentRequest;
use super::protocol::{self, Admission, FORMAT, JoinReply, JoinRequest, JoiningHost, SERVER_NAME};
use super::token::Token;

/// Timeout for the whole request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Why a host did not join.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The join endpoint does not answer.
    #[error(
        "the first host does not answer on {endpoint}: {cause}; check that it runs (`cairn up` there) and that it is \
         reachable from this host"
    )]
    Unreachable {
        /// The endpoint's address.
        endpoint: std::net::SocketAddr,
        /// The connection error.
        cause: String,
    },
    /// The endpoint belongs to another cluster.
    #[error(
        "the server at {0} is not the cluster this token was made for: its CA certificate has another hash. The \
         secret was not sent; create a new token with `cairn token create` on the first host"
    )]
    WrongCluster(std::net::SocketAddr),
    /// The first host runs another release.
    #[error(transparent)]
    Unsupported(#[from] cairn_types::UnsupportedFormat),
    /// The cluster refused the request.
    #[error("this host's request was refused by the cluster: {0}")]
    Refused(String),
}

/// Sends a join request.
///
/// # Errors
/// [`JoinError`].
pub async fn request_join(token: &Token, host: &JoiningHost, keys: EnrolmentRequest) -> Result<Admission, JoinError> {
    ask(token.endpoint, client_config(token.authority).with_no_client_auth(), &token.secret, host, Some(keys)).await
}

/// One request to the first host.
pub(super) async fn ask(
    endpoint: std::net::SocketAddr,
    tls: ClientConfig,
    secret: &[u8],
    host: &JoiningHost,
    enrolment: Option<EnrolmentRequest>,
) -> Result<Admission, JoinError> {
    let unreachable = move |cause: String| JoinError::Unreachable { endpoint, cause };
    let exchange = async {
        let stream = TcpStream::connect(endpoint).await.map_err(|error| unreachable(error.to_string()))?;
        let name = ServerName::try_from(SERVER_NAME).expect("a constant that is a name");
        let connector = TlsConnector::from(Arc::new(tls));
        let mut stream = connector.connect(name, stream).await.map_err(|error| tls_failed(endpoint, &error))?;
        let request = JoinRequest { format: FORMAT, secret: secret.to_vec(), host: host.clone(), enrolment };
        let failed = |error: std::io::Error| unreachable(error.to_string());
        protocol::write(&mut stream, &request).await.map_err(failed)?;
        let answer: JoinReply = protocol::read(&mut stream, "the first host's join reply").await.map_err(failed)??;
        answer.welcome.ok_or(JoinError::Refused(answer.refused))
    };
    match tokio::time::timeout(REQUEST_TIMEOUT, exchange).await {
        Ok(outcome) => outcome,
        Err(_) => Err(unreachable(format!("no answer within {} s", REQUEST_TIMEOUT.as_secs()))),
    }
}

fn tls_failed(endpoint: std::net::SocketAddr, error: &std::io::Error) -> JoinError {
    let cause = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    match cause {
        Some(rustls::Error::InvalidCertificate(_)) => JoinError::WrongCluster(endpoint),
        _ => JoinError::Unreachable { endpoint, cause: error.to_string() },
    }
}

pub(super) fn client_config(authority: [u8; 32]) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let pinned = Pinned { authority, provider: Arc::clone(&provider) };
    ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("the provider speaks TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(pinned))
}

/// Trusts only the CA whose certificate has the pinned hash, and the certificates that it signed.
#[derive(Debug)]
struct Pinned {
    authority: [u8; 32],
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for Pinned {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let shown = intermediates.iter().find(|certificate| Sha256::digest(certificate)[..] == self.authority);
        let authority = shown.ok_or(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer))?;
        let mut roots = RootCertStore::empty();
        roots.add(authority.clone().into_owned())?;
        WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&self.provider))
            .build()
            .map_err(|error| rustls::Error::General(error.to_string()))?
            .verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, TcpListener};

    use cairn_types::security::{Role, SecurityMode};
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::cluster::{Member, Network};
    use crate::join::{Invitations, Moment, serve};
    use crate::security::{self, Trust};
    use crate::{Cluster, Layout, pki};

    /// A first host that serves the join endpoint, and a token for it.
    async fn first_host(folder: &tempfile::TempDir, name: &str) -> (Layout, Token, CancellationToken) {
        let layout = Layout::at(&folder.path().join(name)).unwrap();
        let authority = pki::create_multi_host_ca(&layout).unwrap();
        // Two ports in a row that are free at this moment.
        let base_port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap().port() & !1;
        let network = Network { address: Ipv4Addr::LOCALHOST.into(), base_port, insecure_listen: false, door: true };
        let members = vec![Member { id: 1, address: network.meta_address().to_string() }];
        let place = ("default".to_owned(), "default".to_owned());
        Cluster::of_host("a".into(), place, members, network.clone()).save(&layout).unwrap();
        let token = Token { endpoint: network.join_address(), authority, secret: [5; 16] };
        let mut list = Invitations::load(&layout).unwrap();
        list.invite(&token.secret, 600, &Moment::now());
        list.save(&layout).unwrap();
        let stop = CancellationToken::new();
        tokio::spawn(serve(layout.clone(), network, stop.clone()));
        while TcpStream::connect(token.endpoint).await.is_err() {
            tokio::task::yield_now().await;
        }
        (layout, token, stop)
    }

    fn joining_host() -> JoiningHost {
        JoiningHost { node: "b".into(), address: Ipv4Addr::new(127, 0, 0, 2).into(), control_plane: false }
    }

    async fn join(token: &Token) -> Result<Admission, JoinError> {
        let folder = tempfile::tempdir().unwrap();
        let keys = EnrolmentRequest::joining(&Layout::at(folder.path()).unwrap(), false).unwrap();
        request_join(token, &joining_host(), keys).await
    }

    #[tokio::test]
    async fn before_the_first_quorum_the_first_host_signs_what_the_token_allows() {
        let folder = tempfile::tempdir().unwrap();
        let (layout, admin, stop) = first_host(&folder, "a").await;
        security::create(&layout, "a", false, SecurityMode::Enforced).unwrap();
        let token = Token { secret: [7; 16], ..admin.clone() };
        let invite = |list: &mut Invitations| {
            list.invite(&token.secret, 600, &Moment::now());
            list.limit(&token.secret, Trust::Node);
            Ok(())
        };
        Invitations::change(&layout, invite).unwrap();
        let own = Layout::at(&folder.path().join("b")).unwrap();
        let keys = EnrolmentRequest::joining(&own, true).unwrap();
        let enrolment = request_join(&token, &joining_host(), keys).await.unwrap().enrolment.unwrap();
        assert_eq!(enrolment.install(&own).unwrap(), [Role::Node]);
        let identity = security::own(&own).reload().unwrap().unwrap();
        assert_eq!(identity.principal().to_string(), "node:b");
        assert_eq!(identity.policy, security::own(&layout).reload().unwrap().unwrap().policy);

        let other_keys = join(&token).await.unwrap_err().to_string();
        assert!(other_keys.contains("cairn token forget b"), "{other_keys}");
        let tls = client_config(admin.authority).with_no_client_auth();
        let old_release = ask(admin.endpoint, tls, &admin.secret, &joining_host(), None).await.unwrap_err().to_string();
        assert!(old_release.contains("uses mutual TLS"), "{old_release}");
        stop.cancel();
    }

    #[tokio::test]
    async fn the_invited_are_let_in_and_strangers_told_why_not() {
        let folder = tempfile::tempdir().unwrap();
        let (layout, token, stop) = first_host(&folder, "a").await;
        let admission = join(&token).await.unwrap();
        assert_eq!(admission.members, Cluster::load(&layout).unwrap().unwrap().members);
        let guessed = Token { secret: [6; 16], ..token.clone() };
        let error = join(&guessed).await.unwrap_err();
        assert!(matches!(&error, JoinError::Refused(why) if why.contains("token create")), "{error}");
        stop.cancel();
    }

    #[tokio::test]
    async fn another_cluster_at_that_address_learns_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let (_, token, stop) = first_host(&folder, "a").await;
        let (_, other, other_stop) = first_host(&folder, "b").await;
        let misled = Token { endpoint: other.endpoint, ..token };
        let error = join(&misled).await.unwrap_err();
        assert!(matches!(error, JoinError::WrongCluster(_)), "{error}");
        stop.cancel();
        other_stop.cancel();
    }

    #[tokio::test]
    async fn a_door_that_is_not_there_is_named() {
        let endpoint = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap();
        let error = join(&Token { endpoint, authority: [0; 32], secret: [0; 16] }).await.unwrap_err();
        assert!(error.to_string().contains(&endpoint.to_string()), "{error}");
    }

    #[tokio::test]
    async fn a_request_of_another_format_is_refused_with_both_versions() {
        let folder = tempfile::tempdir().unwrap();
        let (layout, token, stop) = first_host(&folder, "a").await;
        let before = Invitations::load(&layout).unwrap();
        let stream = TcpStream::connect(token.endpoint).await.unwrap();
        let connector = TlsConnector::from(Arc::new(client_config(token.authority).with_no_client_auth()));
        let mut stream = connector.connect(ServerName::try_from(SERVER_NAME).unwrap(), stream).await.unwrap();
        protocol::write(&mut stream, &serde_json::json!({"format": 99, "host": "b"})).await.unwrap();
        let answer: JoinReply = protocol::read(&mut stream, "the reply").await.unwrap().unwrap();
        crate::format::assert_names_versions(answer.refused, FORMAT);
        assert_eq!((answer.welcome, Invitations::load(&layout).unwrap()), (None, before));
        stop.cancel();
    }
}
