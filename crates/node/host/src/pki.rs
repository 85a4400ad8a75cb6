//! The cluster's CA and the certificates that it signs: for the API server, the agent, each daemon that calls the API server,
//! and the administrator's kubeconfig. Also the key that signs service account tokens.
//!
//! An agent gives its clients access to every pod, so it trusts a second CA that signs only for API servers.
//!
//! The CA keys stay on the first host, which issues each node's credentials when it joins. Keys are files of mode 0600 in a
//! directory of mode 0700.

use std::collections::BTreeMap;
use std::io::Write;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::Layout;
use crate::orchestrator::{Networks, Orchestrator};

/// Why the certificates could not be made.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    /// A key or certificate could not be generated.
    #[error("cannot generate a certificate: {0}")]
    Generate(#[from] rcgen::Error),
    /// A file could not be written or read.
    #[error("cannot use {0}: {1}")]
    Write(PathBuf, std::io::Error),
}

/// The key of service accounts' tokens.
pub(crate) const TOKEN_KEY: &str = "tokens.key";

/// The file names of the two CAs.
const CLUSTER: &str = "ca";
const AGENT_CLIENTS: &str = "agent-clients-ca";

/// The control plane's clients of the API: their files, and the users that the API server sees.
const MASTERS: [(&str, &str); 3] =
    [("admin", "cairn-admin"), ("controllers", "system:cairn-controllers"), ("scheduler", "system:cairn-scheduler")];

/// The user name of a control-plane host's controllers.
pub(crate) const CONTROLLERS_USER: &str = MASTERS[1].1;

/// Certificates and keys (PEM) for one host, by the names of their files.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credentials(BTreeMap<String, String>);

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

/// Creates the CAs, the token key and this host's credentials, unless they exist.
///
/// # Errors
/// When a key cannot be generated or a file not written.
pub fn ensure(layout: &Layout, node: &str, orchestrator: &Orchestrator) -> Result<(), PkiError> {
    let token_key = layout.pki().join(TOKEN_KEY);
    if !layout.kubeconfig().exists() || !token_key.exists() {
        write_private(&token_key, &KeyPair::generate_for(&rcgen::PKCS_ED25519)?.serialize_pem())?;
    }
    if layout.kubeconfig().exists() {
        return Ok(());
    }
    // In a multi-host cluster `create_multi_host_ca` has created it.
    if orchestrator.relay_port.is_none() {
        make_authority(layout, CLUSTER)?;
    }
    make_authority(layout, AGENT_CLIENTS)?;
    Credentials::issue(layout, node, orchestrator.address, &orchestrator.networks, true)?.install(layout, orchestrator)
}

/// Creates the CA of a multi-host cluster and the join endpoint's certificate. Returns the hash of the CA certificate, which
/// tokens contain.
///
/// # Errors
/// When a key cannot be generated or a file not written.
pub fn create_multi_host_ca(layout: &Layout) -> Result<[u8; 32], PkiError> {
    // Left by an interrupted attempt; `ensure` would conclude from it that everything exists.
    let _ = std::fs::remove_file(layout.kubeconfig());
    make_authority(layout, CLUSTER)?;
    let mut endpoint = Credentials::default();
    endpoint.sign("door", server("cairn-join", vec!["cairn-join".to_owned()])?, &authority(layout, CLUSTER)?)?;
    endpoint.write(layout)?;
    authority_hash(layout)
}

impl Credentials {
    /// Issues a node's credentials. Runs on the host that has the CA keys.
    pub(crate) fn issue(
        layout: &Layout,
        node: &str,
        address: IpAddr,
        networks: &Networks,
        control_plane: bool,
    ) -> Result<Self, PkiError> {
        let (mut files, cluster, user) = (Self::default(), authority(layout, CLUSTER)?, format!("system:node:{node}"));
        for file in [CLUSTER, AGENT_CLIENTS].map(|name| format!("{name}.crt")) {
            files.0.insert(file.clone(), read(layout, &file)?);
        }
        files.sign("agent", server(&user, vec![address.to_string()])?, &cluster)?;
        files.sign("node", client(&user, &["system:nodes"])?, &cluster)?;
        if !control_plane {
            return Ok(files);
        }
        let mut names = vec![node.to_owned(), address.to_string()];
        names.extend(["localhost", "127.0.0.1", "::1"].map(str::to_owned));
        names.extend(
            ["", ".default", ".default.svc", ".default.svc.cluster.local"].map(|rest| format!("kubernetes{rest}")),
        );
        names.extend(networks.services.hosts().next().map(|service| service.to_string()));
        files.sign("apiserver", server("cairn-apiserver", names)?, &cluster)?;
        files.sign("apiserver-agent", client("system:cairn-apiserver", &[])?, &authority(layout, AGENT_CLIENTS)?)?;
        for (file, user) in MASTERS {
            files.sign(file, client(user, &["system:masters"])?, &cluster)?;
        }
        files.0.insert(TOKEN_KEY.to_owned(), read(layout, TOKEN_KEY)?);
        Ok(files)
    }

    /// Writes the files, and a kubeconfig for each client. The administrator's is written last, and marks completion.
    ///
    /// # Errors
    /// When a file cannot be written.
    pub fn install(&self, layout: &Layout, orchestrator: &Orchestrator) -> Result<(), PkiError> {
        self.write(layout)?;
        let authority = read(layout, "ca.crt")?;
        for client in ["node", "controllers", "scheduler", "admin"] {
            let [Some(certificate), Some(key)] = ["crt", "key"].map(|kind| self.0.get(&format!("{client}.{kind}")))
            else {
                continue;
            };
            let text =
                kubeconfig(orchestrator.api_endpoint(), &authority, &format!("cairn-{client}"), certificate, key);
            let file =
                if client == "admin" { layout.kubeconfig() } else { layout.pki().join(format!("{client}.kubeconfig")) };
            write_private(&file, &text)?;
        }
        Ok(())
    }

    /// Only the certificates that name the host's address, and their keys.
    pub(crate) fn server_certificates(mut self) -> Self {
        self.0.retain(|file, _| file.starts_with("agent.") || file.starts_with("apiserver."));
        self
    }

    pub(crate) fn write(&self, layout: &Layout) -> Result<(), PkiError> {
        let mut files = self.0.iter().filter(|(name, _)| !name.contains('/'));
        files.try_for_each(|(name, text)| write_private(&layout.pki().join(name), text))
    }

    /// Adds `<file>.crt` and `<file>.key`.
    fn sign(&mut self, file: &str, params: CertificateParams, authority: &Issuer<'_, KeyPair>) -> Result<(), PkiError> {
        let key = KeyPair::generate()?;
        self.0.insert(format!("{file}.crt"), params.signed_by(&key, authority)?.pem());
        self.0.insert(format!("{file}.key"), key.serialize_pem());
        Ok(())
    }
}

/// Reads the CA certificate and returns its hash.
///
/// # Errors
/// When there is none that can be read.
pub fn authority_hash(layout: &Layout) -> Result<[u8; 32], PkiError> {
    let file = layout.pki().join("ca.crt");
    let certificate = CertificateDer::from_pem_file(&file)
        .map_err(|error| PkiError::Write(file, std::io::Error::other(error.to_string())))?;
    Ok(Sha256::digest(&certificate).into())
}

fn make_authority(layout: &Layout, name: &str) -> Result<(), PkiError> {
    let authority = CertifiedIssuer::self_signed(authority_params(name)?, KeyPair::generate()?)?;
    write_private(&layout.pki().join(format!("{name}.key")), &authority.key().serialize_pem())?;
    write_private(&layout.pki().join(format!("{name}.crt")), &authority.pem())
}

fn authority(layout: &Layout, name: &str) -> Result<Issuer<'static, KeyPair>, PkiError> {
    Ok(Issuer::new(authority_params(name)?, KeyPair::from_pem(&read(layout, &format!("{name}.key"))?)?))
}

fn authority_params(name: &str) -> Result<CertificateParams, PkiError> {
    let mut params = params(Vec::new(), &format!("cairn-{name}"), &[])?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

/// For a server that is called by these names and addresses.
fn server(common_name: &str, names: Vec<String>) -> Result<CertificateParams, PkiError> {
    let mut params = params(names, common_name, &[])?;
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    Ok(params)
}

/// For the user (CN) and the groups (O) that the API server sees.
fn client(user: &str, groups: &[&str]) -> Result<CertificateParams, PkiError> {
    let mut params = params(Vec::new(), user, groups)?;
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    Ok(params)
}

fn read(layout: &Layout, name: &str) -> Result<String, PkiError> {
    let file = layout.pki().join(name);
    std::fs::read_to_string(&file).map_err(|error| PkiError::Write(file, error))
}

fn params(names: Vec<String>, common_name: &str, groups: &[&str]) -> Result<CertificateParams, PkiError> {
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name.push(DnType::CommonName, common_name);
    for group in groups {
        params.distinguished_name.push(DnType::OrganizationName, *group);
    }
    // Valid whatever the clock says: a host without a battery boots in 1970.
    params.not_before = rcgen::date_time_ymd(1970, 1, 1);
    params.not_after = rcgen::date_time_ymd(9999, 12, 31);
    Ok(params)
}

/// A kubeconfig with everything inside, so that one file is all a client needs.
fn kubeconfig(api_address: SocketAddr, authority: &str, user: &str, certificate: &str, key: &str) -> String {
    let data = serde_json::json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "cairn", "cluster": {
            "server": format!("https://{api_address}"),
            "certificate-authority-data": base64(authority),
        }}],
        "users": [{"name": user, "user": {
            "client-certificate-data": base64(certificate),
            "client-key-data": base64(key),
        }}],
        "contexts": [{"name": "cairn", "context": {"cluster": "cairn", "user": user}}],
        "current-context": "cairn",
    });
    serde_json::to_string_pretty(&data).expect("a kubeconfig is plain data") + "\n"
}

fn base64(text: &str) -> String {
    use base64::Engine;
    base64::engine::general_purpose::STANDARD.encode(text)
}

/// A file that only its owner reads.
pub(crate) fn write_private(file: &Path, text: &str) -> Result<(), PkiError> {
    let open = std::fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(file);
    open.and_then(|mut open| open.write_all(text.as_bytes()).and_then(|()| open.sync_all()))
        .map_err(|error| PkiError::Write(file.into(), error))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn orchestrator() -> Orchestrator {
        let network = crate::cluster::Network {
            address: [192, 0, 2, 1].into(),
            base_port: 7400,
            insecure_listen: true,
            door: true,
        };
        let networks = Networks { pods: "10.244.0.0/16".parse().unwrap(), services: "10.96.0.0/16".parse().unwrap() };
        Orchestrator::first(&network, networks, None)
    }

    #[test]
    fn a_worker_gets_its_own_keys_only_and_no_agent_believes_it() {
        let folder = tempfile::tempdir().unwrap();
        let layout = Layout::at(&folder.path().join("c")).unwrap();
        create_multi_host_ca(&layout).unwrap();
        ensure(&layout, "a", &orchestrator()).unwrap();
        let worker = Credentials::issue(&layout, "b", [192, 0, 2, 2].into(), &orchestrator().networks, false).unwrap();
        assert_eq!(
            worker.0.keys().filter(|file| file.ends_with(".key")).collect::<Vec<_>>(),
            ["agent.key", "node.key"]
        );
        assert!(!format!("{worker:?}").contains("PRIVATE"));

        let parsed = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        let mut roots = rustls::RootCertStore::empty();
        roots.add(parsed(&worker.0["agent-clients-ca.crt"])).unwrap();
        let provider = rustls::crypto::ring::default_provider().into();
        let agent =
            rustls::server::WebPkiClientVerifier::builder_with_provider(roots.into(), provider).build().unwrap();
        let believes =
            |pem: &str| agent.verify_client_cert(&parsed(pem), &[], rustls::pki_types::UnixTime::now()).is_ok();
        assert!(believes(&read(&layout, "apiserver-agent.crt").unwrap()) && !believes(&worker.0["node.crt"]));

        let certificate = parsed(&read(&layout, "apiserver-agent.crt").unwrap());
        for years in [0, 200] {
            let clock =
                rustls::pki_types::UnixTime::since_unix_epoch(std::time::Duration::from_secs(years * 31_557_600));
            assert!(agent.verify_client_cert(&certificate, &[], clock).is_ok(), "{years} years after 1970");
        }
    }

    #[test]
    fn the_kubeconfig_is_private_and_made_once() {
        use std::os::unix::fs::PermissionsExt;
        let folder = tempfile::tempdir().unwrap();
        let layout = Layout::at(&folder.path().join("c")).unwrap();
        create_multi_host_ca(&layout).unwrap();
        ensure(&layout, "node-1", &orchestrator()).unwrap();
        let first = std::fs::read(layout.kubeconfig()).unwrap();
        let mode = std::fs::metadata(layout.kubeconfig()).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let tokens = std::fs::read(layout.pki().join(TOKEN_KEY)).unwrap();
        ensure(&layout, "node-1", &orchestrator()).unwrap();
        assert_eq!(first, std::fs::read(layout.kubeconfig()).unwrap());
        assert_eq!(tokens, std::fs::read(layout.pki().join(TOKEN_KEY)).unwrap(), "tokens outlive a restart");
        let text: serde_json::Value = serde_json::from_slice(&first).unwrap();
        assert_eq!(text["clusters"][0]["cluster"]["server"], "https://127.0.0.1:7404");
    }
}
