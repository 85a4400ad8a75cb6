//! The storage CA: its roots with their keys, and signing.
//!
//! It is a directory that only metadata members have, with the files `ID.crt` and `ID.key` for each root. There are two
//! roots during a rotation.

use std::path::{Path, PathBuf};
use std::time::Duration;

use cairn_types::Epoch;
use cairn_types::security::{Principal, SecurityMode};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData, SerialNumber, SignatureAlgorithm,
};
use sha2::{Digest, Sha256};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::certificate::{BACKDATE_S, ROOT_NAME, der_of, is_root_id, now_s};
use crate::{Credentials, IdentityError, Policy, files};

/// The CA's directory within a member's credential directory.
pub const AUTHORITY_DIR: &str = "authority";

/// The lifetime of certificates unless the administrator sets another: 30 days.
pub const DEFAULT_LIFETIME_S: u64 = 30 * 86_400;

/// The length of an uncompressed P-256 point.
const PUBLIC_KEY_LEN: usize = 65;

/// A root certificate. It does not expire.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Root {
    /// The first 8 bytes of the SHA-256 of its public key, in hex.
    pub id: String,
    /// The certificate (PEM).
    pub certificate: String,
}

impl Root {
    /// # Errors
    /// When the text is not a certificate.
    pub fn from_pem(pem: &str) -> Result<Self, IdentityError> {
        let der = der_of(pem)?;
        let unreadable = |_| IdentityError::Invalid("the root certificate cannot be parsed".to_owned());
        let (_, parsed) = X509Certificate::from_der(&der).map_err(unreadable)?;
        Ok(Self { id: id_of(&parsed.public_key().subject_public_key.data), certificate: format!("{}\n", pem.trim()) })
    }

    /// Reads concatenated certificates.
    ///
    /// # Errors
    /// When there is none, or one is damaged.
    pub fn all_from_pem(pem: &str) -> Result<Vec<Self>, IdentityError> {
        let blocks = pem.split_inclusive("-----END CERTIFICATE-----").filter(|block| !block.trim().is_empty());
        let roots = blocks.map(Self::from_pem).collect::<Result<Vec<_>, _>>()?;
        match roots.is_empty() {
            true => Err(IdentityError::Invalid("there is no root certificate".to_owned())),
            false => Ok(roots),
        }
    }
}

/// What a certificate is to say.
#[derive(Clone, Debug)]
pub struct Grant<'a> {
    /// Its subject.
    pub principal: &'a Principal,
    /// An uncompressed P-256 point.
    pub public_key: &'a [u8],
    /// The current map epoch; 0 before the cluster exists.
    pub epoch: Epoch,
    /// The time of issue, in seconds since 1970.
    pub now_s: u64,
    /// Seconds until it expires.
    pub lifetime_s: u64,
}

/// The directory of a storage CA.
#[derive(Clone, Debug)]
pub struct Authority {
    dir: PathBuf,
}

impl Authority {
    /// Nothing is read or created yet.
    #[must_use]
    pub fn at(dir: &Path) -> Self {
        Self { dir: dir.to_owned() }
    }

    /// The directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The roots whose keys are here, ordered by id.
    ///
    /// # Errors
    /// When a file cannot be read.
    pub fn roots(&self) -> Result<Vec<Root>, IdentityError> {
        let entries = match std::fs::read_dir(&self.dir) {
            Err(cause) if cause.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(|cause| IdentityError::File { path: self.dir.clone(), cause })?,
        };
        let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
        let mut ids: Vec<String> = names.filter_map(|name| Some(name.strip_suffix(".key")?.to_owned())).collect();
        ids.retain(|id| is_root_id(id));
        ids.sort();
        ids.iter().map(|id| Root::from_pem(&files::read_required(&self.dir.join(format!("{id}.crt")))?)).collect()
    }

    /// Generates a root, in addition to those that exist.
    ///
    /// # Errors
    /// When its files cannot be written.
    pub fn create_root(&self) -> Result<Root, IdentityError> {
        let key = KeyPair::generate()?;
        let root = Root::from_pem(&root_params(&id_of(key.public_key_raw())).self_signed(&key)?.pem())?;
        self.store(&root, &key.serialize_pem())?;
        Ok(root)
    }

    /// Stores a root whose key came from another member.
    ///
    /// # Errors
    /// When the key is not the root's, or cannot be written.
    pub fn store(&self, root: &Root, private_key: &str) -> Result<(), IdentityError> {
        if id_of(KeyPair::from_pem(private_key)?.public_key_raw()) != root.id {
            return Err(IdentityError::Invalid(format!("the key does not belong to the storage CA {}", root.id)));
        }
        let dir = files::lock(&self.dir)?;
        dir.write(&format!("{}.crt", root.id), &root.certificate)?;
        dir.write(&format!("{}.key", root.id), private_key)
    }

    /// Deletes a root that is no longer trusted.
    ///
    /// # Errors
    /// When its files cannot be removed.
    pub fn remove(&self, root: &Root) -> Result<(), IdentityError> {
        let dir = files::lock(&self.dir)?;
        dir.remove(&format!("{}.key", root.id))?;
        dir.remove(&format!("{}.crt", root.id))
    }

    /// The private key of a root (PEM).
    ///
    /// # Errors
    /// When it is not here.
    pub fn private_key(&self, id: &str) -> Result<String, IdentityError> {
        let missing = || IdentityError::NoRootKey(id.escape_debug().take(32).collect());
        if !is_root_id(id) {
            return Err(missing());
        }
        files::read(&self.dir.join(format!("{id}.key")))?.ok_or_else(missing)
    }

    /// Signs a certificate (PEM) with the root of this id.
    ///
    /// # Errors
    /// When the root's key is not here, or the public key is invalid.
    pub fn sign(&self, root: &str, grant: &Grant<'_>) -> Result<String, IdentityError> {
        if grant.public_key.len() != PUBLIC_KEY_LEN || grant.public_key[0] != 4 {
            let message = format!("the public key must be an uncompressed P-256 point of {PUBLIC_KEY_LEN} bytes");
            return Err(IdentityError::Invalid(message));
        }
        let issuer = Issuer::new(root_params(root), KeyPair::from_pem(&self.private_key(root)?)?);
        let role = grant.principal.role();
        // Dialers verify the role's name instead of an address. Only daemons can be servers.
        let names =
            if role.is_daemon() { vec![format!("{role}.cairn"), "metrics.cairn".to_owned()] } else { Vec::new() };
        let mut params = CertificateParams::new(names)?;
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::OrganizationName, role.as_str());
        params.distinguished_name.push(DnType::CommonName, grant.principal.name());
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        params.extended_key_usages.extend(role.is_daemon().then_some(ExtendedKeyUsagePurpose::ServerAuth));
        params.use_authority_key_identifier_extension = true;
        let at = |seconds| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds);
        params.not_before = at(grant.now_s.saturating_sub(BACKDATE_S));
        params.not_after = at(grant.now_s + grant.lifetime_s);
        let unique = Sha256::new().chain_update(grant.public_key).chain_update(grant.now_s.to_be_bytes()).finalize();
        let serial = [&[1][..], &grant.epoch.0.to_be_bytes(), &unique[..8]].concat();
        params.serial_number = Some(SerialNumber::from_slice(&serial));
        Ok(params.signed_by(&PublicKey(grant.public_key), &issuer)?.pem())
    }

    /// Enrols a directory on this host without the metadata service: for a new cluster, or to enable security. It uses the
    /// CA's first root, and creates one if there is none. A certificate that the directory has is replaced.
    ///
    /// # Errors
    /// When a file cannot be read or written.
    pub fn enrol_locally(&self, dir: &Path, principal: &Principal, mode: SecurityMode) -> Result<Root, IdentityError> {
        let root = match self.roots()?.into_iter().next() {
            Some(root) => root,
            None => self.create_root()?,
        };
        let credentials = Credentials::unloaded(dir);
        let key = credentials.key()?;
        let (public_key, lifetime_s) = (key.public_key(), DEFAULT_LIFETIME_S);
        let grant = Grant { principal, public_key, epoch: Epoch(0), now_s: now_s(), lifetime_s };
        let policy = Policy { serial: 0, mode, roots: vec![root.clone()], signer: root.id.clone(), lifetime_s };
        credentials.enrol(&self.sign(&root.id, &grant)?, &policy)?;
        Ok(root)
    }
}

fn id_of(public_key: &[u8]) -> String {
    Sha256::digest(public_key)[..8].iter().map(|byte| format!("{byte:02x}")).collect()
}

/// These depend only on the id, so signing need not parse the root's certificate.
fn root_params(id: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, format!("{ROOT_NAME}{id}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}

struct PublicKey<'a>(&'a [u8]);

impl PublicKeyData for PublicKey<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &rcgen::PKCS_ECDSA_P256_SHA256
    }
}
