//! The TLS 1.3 configurations of one certificate, and the verification of peers.
//!
//! A server completes the handshake with any client that proves its key, and verifies the chain right afterwards
//! ([`Identity::peer`]). So it can say why it refuses a certificate, which a TLS alert cannot, and it can let an expired
//! one be renewed. Nothing may be served before that call.

use std::sync::Arc;
use std::time::Duration;

use cairn_types::security::{Principal, Role};
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{
    CertificateError, ClientConfig, CommonState, DigitallySignedStruct, DistinguishedName, RootCertStore, ServerConfig,
    SignatureScheme,
};

use crate::certificate::{BACKDATE_S, der_of, now_s, timestamp};
use crate::{Certificate, IdentityError, Policy, Root};

/// The first byte of a TLS connection. No plaintext protocol of Cairn begins with it.
pub const TLS_HANDSHAKE_BYTE: u8 = 0x16;

/// The other end of an accepted connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Peer {
    /// It does not use TLS.
    Plain,
    /// It uses TLS without a certificate.
    Anonymous,
    /// Its certificate is valid. Whether it is revoked is in the cluster map.
    Verified(Certificate),
    /// Its certificate has expired, or is not valid yet. The text is the error for everything but a renewal.
    Expired(Certificate, String),
    /// Its certificate is invalid, for this reason.
    Rejected(String),
}

/// An enrolled process's certificate and policy, ready for handshakes.
pub struct Identity {
    /// Its own certificate.
    pub certificate: Certificate,
    /// What it trusts and requires.
    pub policy: Policy,
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
    grpc_server: Arc<ServerConfig>,
    verifier: Arc<dyn ClientCertVerifier>,
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Identity").field(self.principal()).finish()
    }
}

fn invalid(error: impl ToString) -> IdentityError {
    IdentityError::Invalid(error.to_string())
}

/// AES-128 comes first because it is the fastest of the three where the CPU has AES instructions.
fn provider() -> Arc<CryptoProvider> {
    use ring::cipher_suite::{TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256};
    let cipher_suites = vec![TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256];
    Arc::new(CryptoProvider { cipher_suites, ..ring::default_provider() })
}

fn root_store(roots: &[Root]) -> Result<Arc<RootCertStore>, IdentityError> {
    let mut store = RootCertStore::empty();
    roots.iter().try_for_each(|root| store.add(der_of(&root.certificate)?).map_err(invalid))?;
    Ok(Arc::new(store))
}

/// For a process that enrols: it verifies the server, and has no certificate yet.
pub(crate) fn anonymous_client(roots: &[Root]) -> Result<Arc<ClientConfig>, IdentityError> {
    let builder = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&rustls::version::TLS13]);
    Ok(Arc::new(builder.map_err(invalid)?.with_root_certificates(root_store(roots)?).with_no_client_auth()))
}

impl Identity {
    pub(crate) fn new(pem: &str, certificate: Certificate, key: &str, policy: Policy) -> Result<Self, IdentityError> {
        let (chain, roots, provider) = (vec![der_of(pem)?], root_store(&policy.roots)?, provider());
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|_| invalid("it has no PEM private key"))?;
        let mismatch = |_| invalid("it is not the key of cert.pem");
        let versions = [&rustls::version::TLS13];
        let mut client = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&versions)
            .map_err(invalid)?
            .with_root_certificates(Arc::clone(&roots))
            .with_client_auth_cert(chain.clone(), key.clone_key())
            .map_err(mismatch)?;
        // A resumed session would keep a certificate that has been replaced.
        client.resumption = rustls::client::Resumption::disabled();
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&provider)).build();
        let verifier = verifier.map_err(invalid)?;
        let mut server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&versions)
            .map_err(invalid)?
            .with_client_cert_verifier(Arc::new(ProofOfKey(Arc::clone(&verifier))))
            .with_single_cert(chain, key)
            .map_err(mismatch)?;
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        let mut grpc_server = server.clone();
        grpc_server.alpn_protocols = vec![b"h2".to_vec()];
        let (client, server, grpc_server) = (Arc::new(client), Arc::new(server), Arc::new(grpc_server));
        Ok(Self { certificate, policy, client, server, grpc_server, verifier })
    }

    /// Its own principal.
    #[must_use]
    pub fn principal(&self) -> &Principal {
        &self.certificate.caller.principal
    }

    /// For dialling, with [`server_name`].
    #[must_use]
    pub fn client_config(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.client)
    }

    /// For accepting. Call [`Self::peer`] when the handshake is complete: until then the client is not verified.
    #[must_use]
    pub fn server_config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.server)
    }

    pub(crate) fn grpc_server_config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.grpc_server)
    }

    /// Verifies the client of a completed handshake.
    #[must_use]
    pub fn peer(&self, connection: &CommonState) -> Peer {
        let Some(der) = connection.peer_certificates().and_then(<[_]>::first) else { return Peer::Anonymous };
        let certificate = match Certificate::from_der(der) {
            Ok(certificate) => certificate,
            Err(error) => return Peer::Rejected(format!("{error}; {ISSUE_REMEDY}")),
        };
        let verify_at = |seconds| {
            self.verifier.verify_client_cert(der, &[], UnixTime::since_unix_epoch(Duration::from_secs(seconds)))
        };
        let (now_s, subject) = (now_s(), format!("the certificate of {}", certificate.caller.principal));
        // The chain is verified at a time when it was valid, so a forged certificate is never reported as expired.
        let valid_from_s = certificate.issued_at_s - BACKDATE_S;
        match verify_at(now_s.min(certificate.expires_at_s).max(valid_from_s)) {
            Err(error) => Peer::Rejected(describe(&subject, "the server's", &error)),
            // It may have been issued while the clocks were ahead, so it can be renewed too.
            Ok(_) if now_s < valid_from_s => {
                let (from, now) = (timestamp(valid_from_s), timestamp(now_s));
                let error = format!(
                    "{subject} is valid from {from}, and the server's clock says {now}; check both clocks, and then run \
                     `cairn security renew` (a daemon renews by itself)"
                );
                Peer::Expired(certificate, error)
            }
            Ok(_) if now_s <= certificate.expires_at_s => Peer::Verified(certificate),
            Ok(_) => {
                let (expired, now) = (timestamp(certificate.expires_at_s), timestamp(now_s));
                let error = format!(
                    "{subject} expired at {expired}, and the server's clock says {now}; run `cairn security renew` \
                     (a daemon renews by itself), or correct the clock"
                );
                Peer::Expired(certificate, error)
            }
        }
    }
}

const ISSUE_REMEDY: &str = "use a credential of this cluster (`cairn security issue`), and check the address";

/// The name that a server of this role has in its certificate.
#[must_use]
pub fn server_name(role: Role) -> ServerName<'static> {
    ServerName::try_from(format!("{role}.cairn")).expect("the name of every role is a DNS label")
}

/// The certificate of the server of a completed handshake, which has verified it.
#[must_use]
pub fn server_principal(connection: &CommonState) -> Option<Certificate> {
    Certificate::from_der(connection.peer_certificates()?.first()?).ok()
}

/// Why a dialer's handshake failed, with the remedy.
#[must_use]
pub fn explain(error: &rustls::Error) -> String {
    describe("the server's certificate", "this host's", error)
}

fn describe(subject: &str, clock: &str, error: &rustls::Error) -> String {
    let rustls::Error::InvalidCertificate(cause) = error else { return format!("the TLS handshake failed: {error}") };
    match cause {
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            format!("{subject} is from another cluster, or from a CA that has been replaced; {ISSUE_REMEDY}")
        }
        CertificateError::ExpiredContext { time, not_after } => {
            let (expired, now) = (timestamp(not_after.as_secs()), timestamp(time.as_secs()));
            format!("{subject} expired at {expired}, and {clock} clock says {now}; check both clocks")
        }
        CertificateError::NotValidYetContext { time, not_before } => {
            let (from, now) = (timestamp(not_before.as_secs()), timestamp(time.as_secs()));
            format!("{subject} is valid from {from}, and {clock} clock says {now}; check both clocks")
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            format!("{subject} is that of another kind of daemon; check the address")
        }
        other => format!("{subject} is invalid ({other}); {ISSUE_REMEDY}"),
    }
}

/// Checks only that a client has the key of the certificate that it sends. [`Identity::peer`] checks the rest.
#[derive(Debug)]
struct ProofOfKey(Arc<dyn ClientCertVerifier>);

impl ClientCertVerifier for ProofOfKey {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}
