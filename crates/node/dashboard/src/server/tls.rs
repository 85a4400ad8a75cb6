//! HTTPS with the operator's certificate. A client may present a certificate of the cluster instead of logging in.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use cairn_identity::{Certificate, Credentials, Peer, TLS_HANDSHAKE_BYTE};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::{Error, TlsFiles, lock};

const NEEDS_TLS: &[u8] = b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\n\
                           This dashboard uses TLS. Write https:// instead of http://.\n";

/// The modification times of the certificate and the key.
type Stamp = [Option<SystemTime>; 2];

pub(super) struct Tls {
    files: TlsFiles,
    /// The dashboard's own. They verify clients.
    credentials: Option<Arc<Credentials>>,
    loaded: Mutex<(Stamp, Arc<ServerConfig>)>,
}

fn stamp(files: &TlsFiles) -> Stamp {
    [&files.certificate, &files.key].map(|file| file.metadata().and_then(|found| found.modified()).ok())
}

fn load(files: &TlsFiles) -> Result<Arc<ServerConfig>, Error> {
    let unusable = |file: &Path, cause: &dyn std::fmt::Display| Error::Tls(file.to_owned(), cause.to_string());
    let chain = CertificateDer::pem_file_iter(&files.certificate).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let chain = chain.map_err(|error| unusable(&files.certificate, &error))?;
    if chain.is_empty() {
        return Err(unusable(&files.certificate, &"it has no certificate"));
    }
    let key = PrivateKeyDer::from_pem_file(&files.key).map_err(|error| unusable(&files.key, &error))?;
    let config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key));
    config.map(Arc::new).map_err(|error| unusable(&files.key, &error))
}

impl Tls {
    pub(super) fn new(files: TlsFiles, credentials: Option<Arc<Credentials>>) -> Result<Self, Error> {
        Ok(Self { loaded: Mutex::new((stamp(&files), load(&files)?)), files, credentials })
    }

    /// While a renewal has replaced only one of the files, the previous pair stays in use.
    fn config(&self) -> Arc<ServerConfig> {
        let (mut loaded, now) = (lock(&self.loaded), stamp(&self.files));
        if std::mem::replace(&mut loaded.0, now) != now {
            match load(&self.files) {
                Ok(config) => loaded.1 = config,
                Err(error) => tracing::warn!(%error, "keeping the previous TLS certificate"),
            }
        }
        Arc::clone(&loaded.1)
    }

    /// Completes the handshake. Returns the client's certificate if the cluster's CA has signed it, and it is in date.
    pub(super) async fn accept(&self, mut tcp: TcpStream) -> io::Result<(TlsStream<TcpStream>, Option<Certificate>)> {
        let mut first = [0];
        if tcp.peek(&mut first).await? == 0 || first[0] != TLS_HANDSHAKE_BYTE {
            tcp.write_all(NEEDS_TLS).await?;
            tcp.shutdown().await?;
            // Closing with unread input would reset the connection, and the client might lose the answer.
            tokio::io::copy(&mut tcp.take(1 << 16), &mut tokio::io::sink()).await?;
            return Err(io::ErrorKind::InvalidData.into());
        }
        let identity = self.credentials.as_ref().and_then(|own| own.current().ok().flatten());
        let mut config = self.config();
        if let Some(identity) = &identity {
            let mut mutual = ServerConfig::clone(&identity.server_config());
            mutual.cert_resolver = Arc::clone(&config.cert_resolver);
            config = Arc::new(mutual);
        }
        let stream = TlsAcceptor::from(config).accept(tcp).await?;
        match identity.map(|identity| identity.peer(stream.get_ref().1)) {
            Some(Peer::Verified(certificate)) => Ok((stream, Some(certificate))),
            _ => Ok((stream, None)),
        }
    }
}
