//! The handshake: identities, version and feature negotiation, and close reasons.
//!
//! These three bodies have format version 0. New fields are only appended, and a reader skips trailing bytes it does not know.

use bytes::{BufMut, BytesMut};
use cairn_types::{Epoch, Generation, Incarnation, OsdId, SessionId, VolumeId};
use uuid::Uuid;

use crate::WireError;
use crate::body::{Fields, PutFields};

/// An inclusive range of protocol versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VersionRange {
    /// The oldest supported version.
    pub min: u16,
    /// The newest supported version.
    pub max: u16,
}

impl VersionRange {
    /// The newest version that both sides support.
    #[must_use]
    pub fn newest_common(self, other: Self) -> Option<u16> {
        let max = self.max.min(other.max);
        (max >= self.min.max(other.min)).then_some(max)
    }
}

/// A bit of [`Hello::features`]: the client knows that its volume is encrypted, and will not take ciphertext for data.
pub const FEATURE_ENCRYPTION: u64 = 1;

/// A bit of [`Hello::features`]: the dialler's build has TLS. An OSD that requires TLS reports this bit as missing to an
/// earlier build, which does not know [`CloseReason::TlsRequired`] and would retry silently.
pub const FEATURE_TLS: u64 = 2;

/// The identity of the dialling side.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Identity {
    /// A client that has a volume attached.
    Client {
        /// Its data session.
        session: SessionId,
        /// The attached volume.
        volume: VolumeId,
        /// The attachment generation.
        generation: Generation,
    },
    /// Another OSD.
    Osd {
        /// The OSD's id.
        id: OsdId,
        /// The OSD's incarnation.
        incarnation: Incarnation,
    },
}

/// The first frame, from the side that dials.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The protocol versions that the dialling side supports.
    pub versions: VersionRange,
    /// Optional features it has, one bit each.
    pub features: u64,
    /// Features that it requires of the other side.
    pub required: u64,
    /// Its cluster.
    pub cluster: Uuid,
    /// Its identity.
    pub identity: Identity,
    /// The OSD it wants to reach. Any other OSD closes the connection.
    pub to: OsdId,
    /// The shard of that OSD it wants.
    pub shard: u16,
}

/// The accepting side's reply to a [`Hello`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Welcome {
    /// The negotiated protocol version.
    pub version: u16,
    /// The features that both have.
    pub features: u64,
    /// Its cluster.
    pub cluster: Uuid,
    /// Its OSD id.
    pub osd: OsdId,
    /// Its incarnation.
    pub incarnation: Incarnation,
    /// How many shards it has.
    pub shards: u16,
    /// The map epoch it knows.
    pub epoch: Epoch,
}

/// Why a side closes the connection. Sent as its last frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CloseReason {
    /// The closing side supports only these versions.
    #[error("no common protocol version: the other side supports {min} to {max}")]
    NoCommonVersion {
        /// The oldest supported version.
        min: u16,
        /// The newest supported version.
        max: u16,
    },
    /// The closing side lacks required features.
    #[error("the other side lacks required features {missing:#x}")]
    MissingFeatures {
        /// The missing feature bits.
        missing: u64,
    },
    /// It belongs to another cluster.
    #[error("the other side belongs to another cluster")]
    WrongCluster,
    /// It is not the OSD that was dialled.
    #[error("wrong OSD: {found} is listening at this address")]
    WrongOsd {
        /// The OSD that answered.
        found: OsdId,
    },
    /// The dialler's incarnation is proven dead.
    #[error("the other side knows a newer process of this OSD: this OSD incarnation is known to be dead")]
    DeadIncarnation,
    /// The closing side has reached its connection limit.
    #[error("the other side has too many connections")]
    TooManyConnections,
    /// A frame had a version other than the negotiated one.
    #[error("the other side does not know frame version {found}")]
    UnknownVersion {
        /// The frame's version.
        found: u16,
    },
    /// An operation code was unknown.
    #[error("the other side does not know operation {kind}")]
    UnknownOperation {
        /// The operation's number.
        kind: u16,
    },
    /// A frame was malformed or failed its checksum.
    #[error("the other side received an invalid frame")]
    BadFrame,
    /// A newer connection from the same peer replaced this one.
    #[error("a newer connection replaced this one")]
    Replaced,
    /// The closing side is shutting down.
    #[error("the other side is shutting down")]
    ShuttingDown,
    /// The OSD is in enforced mode, and the dialler has sent no certificate.
    #[error(
        "the cluster requires TLS with a certificate; pass --credentials, or enrol this host (`cairn security enrol`)"
    )]
    TlsRequired,
    /// The dialler's certificate has expired.
    #[error("the certificate has expired by the OSD's clock; run `cairn security renew` (a daemon renews by itself)")]
    CertificateExpired,
    /// The dialler's certificate is invalid, or does not belong to the OSD that the dialler claims to be.
    #[error(
        "the certificate is from another cluster, from a CA that has been replaced, for another host or not valid yet; \
         use a credential of this cluster (`cairn security issue`), and check the clocks"
    )]
    CertificateRejected,
    /// An administrator has revoked the dialler's certificate.
    #[error("the certificate is revoked; ask an administrator for a new one")]
    CertificateRevoked,
    /// The connection does not fit the security policy any more. A new one may.
    #[error("the security policy has changed")]
    PolicyChanged,
    /// A reason that this build does not know.
    #[error("the other side closed the connection with unknown reason code {code}")]
    Unknown {
        /// The reason's number.
        code: u16,
    },
}

impl From<WireError> for CloseReason {
    fn from(error: WireError) -> Self {
        match error {
            WireError::UnknownVersion { found, .. } => Self::UnknownVersion { found },
            WireError::UnknownOperation { kind } => Self::UnknownOperation { kind },
            WireError::UnknownFrame { .. }
            | WireError::Corrupt { .. }
            | WireError::NotAFrame { .. }
            | WireError::TooLong { .. }
            | WireError::OutOfPlace { .. }
            | WireError::Malformed { .. } => Self::BadFrame,
        }
    }
}

impl Hello {
    pub(crate) fn put(&self, out: &mut BytesMut) {
        out.put_u16_le(self.versions.min);
        out.put_u16_le(self.versions.max);
        out.put_u64_le(self.features);
        out.put_u64_le(self.required);
        out.put_uuid(self.cluster);
        out.put_u32_le(self.to.0);
        out.put_u16_le(self.shard);
        match self.identity {
            Identity::Client { session, volume, generation } => {
                out.put_u8(1);
                out.put_u128_le(session.0);
                out.put_u64_le(volume.0);
                out.put_u64_le(generation.0);
            }
            Identity::Osd { id, incarnation } => {
                out.put_u8(2);
                out.put_u32_le(id.0);
                out.put_u64_le(incarnation.0);
            }
        }
    }

    pub(crate) fn take(bytes: &[u8]) -> Result<Self, WireError> {
        let mut fields = Fields::new(bytes, "hello");
        let versions = VersionRange { min: fields.u16()?, max: fields.u16()? };
        let (features, required) = (fields.u64()?, fields.u64()?);
        let cluster = fields.uuid()?;
        let (to, shard) = (OsdId(fields.u32()?), fields.u16()?);
        let identity = match fields.u8()? {
            1 => Identity::Client {
                session: SessionId(fields.u128()?),
                volume: VolumeId(fields.u64()?),
                generation: Generation(fields.u64()?),
            },
            2 => Identity::Osd { id: OsdId(fields.u32()?), incarnation: Incarnation(fields.u64()?) },
            _ => return Err(WireError::Malformed { what: "hello" }),
        };
        Ok(Self { versions, features, required, cluster, identity, to, shard })
    }
}

impl Welcome {
    pub(crate) fn put(&self, out: &mut BytesMut) {
        out.put_u16_le(self.version);
        out.put_u64_le(self.features);
        out.put_uuid(self.cluster);
        out.put_u32_le(self.osd.0);
        out.put_u64_le(self.incarnation.0);
        out.put_u16_le(self.shards);
        out.put_u64_le(self.epoch.0);
    }

    pub(crate) fn take(bytes: &[u8]) -> Result<Self, WireError> {
        let mut fields = Fields::new(bytes, "welcome");
        Ok(Self {
            version: fields.u16()?,
            features: fields.u64()?,
            cluster: fields.uuid()?,
            osd: OsdId(fields.u32()?),
            incarnation: Incarnation(fields.u64()?),
            shards: fields.u16()?,
            epoch: Epoch(fields.u64()?),
        })
    }
}

impl CloseReason {
    pub(crate) fn put(self, out: &mut BytesMut) {
        let (code, detail) = match self {
            Self::NoCommonVersion { min, max } => (1, u64::from(min) | u64::from(max) << 16),
            Self::MissingFeatures { missing } => (2, missing),
            Self::WrongCluster => (3, 0),
            Self::WrongOsd { found } => (4, u64::from(found.0)),
            Self::DeadIncarnation => (5, 0),
            Self::TooManyConnections => (6, 0),
            Self::UnknownVersion { found } => (7, u64::from(found)),
            Self::UnknownOperation { kind } => (8, u64::from(kind)),
            Self::BadFrame => (9, 0),
            Self::Replaced => (10, 0),
            Self::ShuttingDown => (11, 0),
            Self::TlsRequired => (12, 0),
            Self::CertificateExpired => (13, 0),
            Self::CertificateRejected => (14, 0),
            Self::CertificateRevoked => (15, 0),
            Self::PolicyChanged => (16, 0),
            Self::Unknown { code } => (code, 0),
        };
        out.put_u16_le(code);
        out.put_u64_le(detail);
    }

    pub(crate) fn take(bytes: &[u8]) -> Result<Self, WireError> {
        let mut fields = Fields::new(bytes, "close");
        let (code, detail) = (fields.u16()?, fields.u64()?);
        Ok(match code {
            1 => Self::NoCommonVersion { min: detail as u16, max: (detail >> 16) as u16 },
            2 => Self::MissingFeatures { missing: detail },
            3 => Self::WrongCluster,
            4 => Self::WrongOsd { found: OsdId(detail as u32) },
            5 => Self::DeadIncarnation,
            6 => Self::TooManyConnections,
            7 => Self::UnknownVersion { found: detail as u16 },
            8 => Self::UnknownOperation { kind: detail as u16 },
            9 => Self::BadFrame,
            10 => Self::Replaced,
            11 => Self::ShuttingDown,
            12 => Self::TlsRequired,
            13 => Self::CertificateExpired,
            14 => Self::CertificateRejected,
            15 => Self::CertificateRevoked,
            16 => Self::PolicyChanged,
            code => Self::Unknown { code },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::VersionRange;

    #[test]
    fn the_newest_common_version_is_chosen() {
        let range = |min, max| VersionRange { min, max };
        assert_eq!(range(1, 3).newest_common(range(2, 9)), Some(3));
        assert_eq!(range(2, 9).newest_common(range(1, 3)), Some(3));
        assert_eq!(range(1, 1).newest_common(range(1, 1)), Some(1));
        assert_eq!(range(1, 1).newest_common(range(2, 4)), None);
    }
}
