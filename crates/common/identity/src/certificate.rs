//! Reads the fields of Cairn's certificates. Parsing verifies nothing.
//!
//! The subject has the name as CN and the role as O. The serial number is the byte 1, the epoch of issue (8 bytes, big
//! endian) and 8 bytes that make it unique. The issuer's CN ends with the root's id.

use std::time::{SystemTime, UNIX_EPOCH};

use cairn_types::Epoch;
use cairn_types::security::{Caller, Principal};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::prelude::{AttributeTypeAndValue, FromDer, X509Certificate};

use crate::IdentityError;

/// A certificate is valid from this many seconds before it was issued, so that a slow clock accepts it.
pub(crate) const BACKDATE_S: u64 = 3600;

/// The CN of a root, before its id.
pub(crate) const ROOT_NAME: &str = "Cairn storage CA ";

/// The system clock, in seconds since 1970.
#[must_use]
pub fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

/// A time for a message.
pub(crate) fn timestamp(seconds: u64) -> String {
    let time = i64::try_from(seconds).ok().and_then(|seconds| jiff::Timestamp::from_second(seconds).ok());
    time.map_or_else(|| format!("{seconds} s after 1970"), |time| time.to_string())
}

/// The fields of a principal's certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// Its subject, epoch and root.
    pub caller: Caller,
    /// When it was issued, in seconds since 1970.
    pub issued_at_s: u64,
    /// When it expires.
    pub expires_at_s: u64,
    /// Its public key: an uncompressed P-256 point.
    pub public_key: Vec<u8>,
}

impl Certificate {
    /// # Errors
    /// When it is not a certificate of a Cairn principal.
    pub fn from_pem(pem: &str) -> Result<Self, IdentityError> {
        Self::from_der(&der_of(pem)?)
    }

    /// # Errors
    /// When it is not a certificate of a Cairn principal.
    pub fn from_der(der: &[u8]) -> Result<Self, IdentityError> {
        let foreign = || IdentityError::Invalid("the certificate was not issued by a Cairn storage CA".to_owned());
        let (_, parsed) = X509Certificate::from_der(der).map_err(|_| foreign())?;
        let root = first(parsed.issuer().iter_common_name()).and_then(|name| name.strip_prefix(ROOT_NAME));
        let root = root.filter(|id| is_root_id(id)).ok_or_else(foreign)?.to_owned();
        let role = first(parsed.subject().iter_organization()).ok_or_else(foreign)?;
        let name = first(parsed.subject().iter_common_name()).ok_or_else(foreign)?;
        let principal = role.parse().and_then(|role| Principal::new(role, name));
        let principal = principal.map_err(|error| IdentityError::Invalid(error.to_string()))?;
        let issued = parsed.raw_serial().get(1..9).and_then(|bytes| bytes.try_into().ok()).ok_or_else(foreign)?;
        let seconds = |time: i64| u64::try_from(time).unwrap_or(0);
        Ok(Self {
            caller: Caller { principal, issued: Epoch(u64::from_be_bytes(issued)), root },
            issued_at_s: seconds(parsed.validity().not_before.timestamp()) + BACKDATE_S,
            expires_at_s: seconds(parsed.validity().not_after.timestamp()),
            public_key: parsed.public_key().subject_public_key.data.to_vec(),
        })
    }

    /// Whether it was issued by a clock that was ahead of this one, by more than half of what is tolerated.
    #[must_use]
    pub fn is_from_the_future(&self) -> bool {
        self.issued_at_s > now_s() + BACKDATE_S / 2
    }

    /// When to renew it, given the lifetime of new certificates: after a third of the shorter lifetime.
    #[must_use]
    pub fn renew_at_s(&self, lifetime_s: u64) -> u64 {
        self.issued_at_s + self.expires_at_s.saturating_sub(self.issued_at_s).min(lifetime_s) / 3
    }
}

/// An id is used as a file name, so only this form is accepted.
pub(crate) fn is_root_id(id: &str) -> bool {
    id.len() == 16 && id.bytes().all(|byte| byte.is_ascii_hexdigit())
}

pub(crate) fn der_of(pem: &str) -> Result<CertificateDer<'static>, IdentityError> {
    CertificateDer::from_pem_slice(pem.as_bytes())
        .map_err(|error| IdentityError::Invalid(format!("there is no PEM certificate ({error})")))
}

fn first<'a, 'b: 'a>(mut values: impl Iterator<Item = &'a AttributeTypeAndValue<'b>>) -> Option<&'a str> {
    values.next()?.as_str().ok()
}
