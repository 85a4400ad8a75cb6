//! Connections that fail for a certificate: what to tell the user, and when retrying has become pointless.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_client_core::TlsFailure;
use cairn_rpc::{ConnectionError, LinkError, TlsError};
use cairn_types::OsdId;
use cairn_wire::CloseReason;

/// A failure may pass within this time: the map or the policy may be about to arrive, or the OSD about to be replaced.
const RETRY_TIMEOUT: Duration = Duration::from_secs(3);

/// The cause is logged at most this often.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The OSDs whose last handshake failed for a certificate.
#[derive(Debug, Default)]
pub(crate) struct Rejections {
    /// Since when, and the latest error.
    by_osd: BTreeMap<OsdId, (Duration, String)>,
    next_log: Duration,
}

impl Rejections {
    /// Records why a link is down. Returns the cause if it is a certificate that will not be accepted.
    pub(crate) fn record(&mut self, now: Duration, osd: OsdId, error: &LinkError) -> Option<TlsFailure> {
        let failure = match error {
            LinkError::Connection(ConnectionError::ClosedByPeer(reason)) => match reason {
                CloseReason::CertificateRevoked => return Some(TlsFailure::Revoked),
                CloseReason::CertificateRejected => Some(TlsFailure::Rejected),
                CloseReason::TlsRequired => Some(TlsFailure::NoCertificate),
                // A daemon renews its certificate by itself.
                CloseReason::CertificateExpired => None,
                _ => return self.forget(osd),
            },
            LinkError::Connection(ConnectionError::Tls(error)) => match error {
                TlsError::Untrusted(_) => Some(TlsFailure::UntrustedOsd),
                TlsError::Credentials(_) => Some(TlsFailure::NoCertificate),
                TlsError::Expired(_) | TlsError::Protocol(_) => None,
            },
            _ => return self.forget(osd),
        };
        if now >= self.next_log {
            self.next_log = now + LOG_INTERVAL;
            tracing::warn!(%osd, %error, "cannot connect to an OSD with TLS; retrying");
        }
        let (since, cause) = self.by_osd.entry(osd).or_insert((now, String::new()));
        *cause = error.to_string();
        failure.filter(|_| now >= *since + RETRY_TIMEOUT)
    }

    fn forget(&mut self, osd: OsdId) -> Option<TlsFailure> {
        self.clear(osd);
        None
    }

    pub(crate) fn clear(&mut self, osd: OsdId) {
        self.by_osd.remove(&osd);
    }

    pub(crate) fn cause(&self, osd: OsdId) -> Option<&str> {
        self.by_osd.get(&osd).map(|(_, cause)| cause.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revocation_fails_at_once_a_rejection_when_it_lasts_and_an_expiry_never() {
        let outcomes = |reason| {
            let (mut rejections, error) = (Rejections::default(), ConnectionError::ClosedByPeer(reason).into());
            [0, 2, 3, 100].map(|s| rejections.record(Duration::from_secs(s), OsdId(1), &error).is_some())
        };
        assert_eq!(outcomes(CloseReason::CertificateRevoked), [true; 4]);
        assert_eq!(outcomes(CloseReason::CertificateRejected), [false, false, true, true]);
        assert_eq!(outcomes(CloseReason::CertificateExpired), [false; 4]);
        assert_eq!(outcomes(CloseReason::PolicyChanged), [false; 4]);
    }
}
