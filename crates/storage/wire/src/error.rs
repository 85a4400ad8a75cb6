//! Errors in bytes received from the network.

/// The received bytes are not a valid frame. The connection must be closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// A checksum does not match.
    #[error("corrupt {what}: checksum is {found:#010x}, expected {expected:#010x}")]
    Corrupt {
        /// Header, fields or payload.
        what: &'static str,
        /// The checksum that the sender computed.
        expected: u32,
        /// The checksum of the received bytes.
        found: u32,
    },
    /// The frame does not start with the magic number.
    #[error("not a Cairn data frame: bad magic number {found:#010x}")]
    NotAFrame {
        /// The first four bytes.
        found: u32,
    },
    /// A frame of a version other than the one the handshake chose.
    #[error("unexpected frame version {found}; version {expected} was negotiated")]
    UnknownVersion {
        /// The version in the frame.
        found: u16,
        /// The negotiated version, or 0 during the handshake.
        expected: u16,
    },
    /// A frame of an unknown kind.
    #[error("unknown frame kind {kind}")]
    UnknownFrame {
        /// The frame kind.
        kind: u8,
    },
    /// An operation of an unknown kind.
    #[error("unknown operation {kind}")]
    UnknownOperation {
        /// The operation code.
        kind: u16,
    },
    /// A declared length exceeds its limit.
    #[error("{what}: length {len} exceeds the limit of {limit}")]
    TooLong {
        /// The name of the length field.
        what: &'static str,
        /// The declared length.
        len: usize,
        /// The maximum.
        limit: usize,
    },
    /// A frame that is not allowed in the connection's current state.
    #[error("unexpected frame: {what}")]
    OutOfPlace {
        /// Describes the frame.
        what: &'static str,
    },
    /// Fields that contradict each other.
    #[error("malformed {what} in a data-path message")]
    Malformed {
        /// The structure that is malformed.
        what: &'static str,
    },
}
