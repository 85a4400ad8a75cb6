//! Why two builds cannot talk to each other. Dialling again does not help: one of them has to be replaced.

use std::fmt;

use cairn_wire::{CloseReason, PROTOCOL, VersionRange, WireError};

const UPGRADE_HERE: &str = "upgrade Cairn on this host";
const UPGRADE_PEER: &str = "upgrade Cairn on the peer";

/// A difference between this build and the peer's, seen from this end of the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Mismatch {
    /// No protocol version is common to both.
    Versions {
        /// What this build offered.
        ours: VersionRange,
        /// What the peer speaks.
        theirs: VersionRange,
    },
    /// The peer requires these feature bits, and this build lacks them.
    FeaturesMissingHere(u64),
    /// This build requires these feature bits, and the peer lacks them.
    FeaturesMissingThere(u64),
    /// The peer sent an intact frame of an unknown version or kind, or an unknown operation.
    UnknownHere(WireError),
    /// The peer says the same of what this build sent.
    UnknownThere(CloseReason),
}

impl Mismatch {
    /// What the peer's close frame means, where it is a mismatch. This end offered `ours`.
    pub(crate) fn reported(reason: CloseReason, ours: VersionRange) -> Option<Self> {
        match reason {
            CloseReason::NoCommonVersion { min, max } => {
                Some(Self::Versions { ours, theirs: VersionRange { min, max } })
            }
            CloseReason::MissingFeatures { missing } => Some(Self::FeaturesMissingThere(missing)),
            CloseReason::UnknownVersion { .. } | CloseReason::UnknownOperation { .. } => {
                Some(Self::UnknownThere(reason))
            }
            _ => None,
        }
    }

    /// What a decoding error means, where it is a mismatch. Checksums are verified first, so these are not damage.
    pub(crate) fn received(error: WireError) -> Option<Self> {
        use WireError::{UnknownFrame, UnknownOperation, UnknownVersion};
        matches!(error, UnknownVersion { .. } | UnknownFrame { .. } | UnknownOperation { .. })
            .then_some(Self::UnknownHere(error))
    }
}

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unknown = |f: &mut fmt::Formatter<'_>, what: &dyn fmt::Display| {
            let ours = versions(PROTOCOL);
            write!(
                f,
                "{what} (this build speaks data-path protocol {ours}); run the same release of Cairn on both ends"
            )
        };
        match *self {
            Self::Versions { ours, theirs } => {
                let remedy = if theirs.max > ours.max { UPGRADE_HERE } else { UPGRADE_PEER };
                let (ours, theirs) = (versions(ours), versions(theirs));
                write!(f, "the peer speaks data-path protocol {theirs}, and this build speaks {ours}; {remedy}")
            }
            Self::FeaturesMissingHere(bits) => {
                write!(f, "the peer requires data-path features {bits:#x}, which this build lacks; {UPGRADE_HERE}")
            }
            Self::FeaturesMissingThere(bits) => {
                write!(f, "this build requires data-path features {bits:#x}, which the peer lacks; {UPGRADE_PEER}")
            }
            Self::UnknownHere(error) => unknown(f, &error),
            Self::UnknownThere(reason) => unknown(f, &reason),
        }
    }
}

fn versions(VersionRange { min, max }: VersionRange) -> String {
    if min == max { format!("version {min}") } else { format!("versions {min} to {max}") }
}
