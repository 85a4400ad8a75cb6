//! The cluster version, and the table of features that each version enables.
//!
//! A build writes and sends only what the cluster version allows, so the previous release can still read it.
//! `cairn upgrade finalize` raises the version. `docs/design/upgrades.md` says how to add a feature.

use std::fmt;

use serde::{Deserialize, Serialize};

macro_rules! features {
    ($($variant:ident = $version:literal, $name:literal, $description:literal;)*) => {
        /// Behaviour or a format that an earlier release does not understand.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        pub enum Feature {
            $(#[doc = $description] $variant,)*
        }

        impl Feature {
            /// Every feature of this build.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// The cluster version that enables it.
            #[must_use]
            pub const fn version(self) -> ClusterVersion {
                match self {
                    $(Self::$variant => ClusterVersion($version),)*
                }
            }

            /// Its stable name in the CLI's output.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }

            /// What it is, as a noun phrase.
            #[must_use]
            pub const fn description(self) -> &'static str {
                match self {
                    $(Self::$variant => $description,)*
                }
            }
        }
    };
}

// Rows are in ascending order of version. A version that has been on the main branch gets no further rows.
features! {
    ScopedHandles = 2, "scoped-handles", "CSI handles that carry the cluster's id";
    MuteNewChecks = 2, "mute-new-checks", "mutes of health checks that release 0.1.0 does not have";
    MaskedWal = 3, "masked-wal", "an OSD write-ahead log format that volume data cannot imitate";
    SectorSize = 4, "sector-size", "volumes with 512-byte sectors";
    SnapshotNamesPerVolume = 4, "snapshot-names-per-volume", "the same snapshot name on several volumes";
    FreezeOptions = 4, "freeze-options", "snapshots that skip the filesystem freeze, and a record of its outcome";
    DeepClones = 4, "deep-clones", "restores of every snapshot, however many clones precede it";
    ObservedRetention = 4, "observed-retention", "trash retention that is counted across restarts";
    ReadOnlyReplay = 4, "read-only-replay", "read-only mounts of filesystems whose journal needs a replay";
    GrowingOsds = 4, "growing-osds", "OSDs that grow with their disks";
    Encryption = 5, "encryption", "encrypted volumes";
    MutualTls = 6, "mutual-tls", "mutual TLS, roles and tenants";
    Backups = 7, "backups", "backups to S3 or a directory, and their schedules";
}

/// The replicated number that gates every new format and behaviour. It never goes down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterVersion(pub u32);

impl ClusterVersion {
    /// The version of release 0.1.0.
    pub const FIRST: Self = Self(1);
    /// The newest version that this build supports, and the version of a new cluster.
    pub const NEWEST: Self = Feature::ALL[Feature::ALL.len() - 1].version();

    /// From a protobuf field or header that release 0.1.0 does not send: 0 means the first version.
    #[must_use]
    pub fn from_wire(number: u32) -> Self {
        Self(number).max(Self::FIRST)
    }

    /// For such a field. The first version is left out, so the message has the bytes that release 0.1.0 writes.
    #[must_use]
    pub fn to_wire(self) -> u32 {
        if self == Self::FIRST { 0 } else { self.0 }
    }

    /// Whether a cluster at this version may use `feature`.
    #[must_use]
    pub fn allows(self, feature: Feature) -> bool {
        self >= feature.version()
    }

    /// Like [`Self::allows`], but returns an error that names the required version.
    ///
    /// # Errors
    /// When the upgrade that enables `feature` is not finalized.
    pub fn require(self, feature: Feature) -> Result<(), NotFinalized> {
        if self.allows(feature) {
            return Ok(());
        }
        Err(NotFinalized { what: feature.description(), needed: feature.version(), cluster: self })
    }
}

impl Default for ClusterVersion {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Something was used before the cluster version that enables it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}; {}", self.cause(), Self::REMEDY)]
pub struct NotFinalized {
    /// What was used, as a noun phrase.
    pub what: &'static str,
    /// The version that enables it.
    pub needed: ClusterVersion,
    /// The cluster's version.
    pub cluster: ClusterVersion,
}

impl NotFinalized {
    /// What the administrator has to do.
    pub const REMEDY: &str = "upgrade every daemon, then run `cairn upgrade finalize`";

    /// The message without the remedy.
    #[must_use]
    pub fn cause(&self) -> String {
        let Self { what, needed, cluster } = self;
        format!("cannot use {what}: that needs cluster version {needed}, and the cluster is at version {cluster}")
    }
}

/// A file, record or message has a format version that this build does not read. This is not damage: the reader
/// stops and changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct UnsupportedFormat {
    /// What was read, with its path or sender.
    pub what: String,
    /// Its version.
    pub found: u32,
    /// The oldest version that this build reads.
    pub oldest: u32,
    /// The newest version that this build reads.
    pub newest: u32,
}

impl UnsupportedFormat {
    /// Checks a version that was read. `what` is called only for the error.
    ///
    /// # Errors
    /// When `found` is not among the `supported` versions.
    pub fn check(
        found: u32,
        supported: std::ops::RangeInclusive<u32>,
        what: impl FnOnce() -> String,
    ) -> Result<(), Self> {
        if supported.contains(&found) {
            return Ok(());
        }
        Err(Self { what: what(), found, oldest: *supported.start(), newest: *supported.end() })
    }
}

impl fmt::Display for UnsupportedFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { what, found, oldest, newest } = self;
        write!(f, "{what} has format version {found}, and this build supports ")?;
        match oldest == newest {
            true => write!(f, "version {newest}")?,
            false => write!(f, "versions {oldest} to {newest}")?,
        }
        match found > newest {
            true => f.write_str("; run the newer release of Cairn that wrote it, or a later one"),
            false => f.write_str("; it is older than release 0.1.0, so run the build that wrote it"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_ordered_and_has_no_gaps() {
        let mut previous = ClusterVersion::FIRST;
        for feature in Feature::ALL {
            assert!([previous.0, previous.0 + 1].contains(&feature.version().0), "{feature:?}");
            assert!(!ClusterVersion::FIRST.allows(*feature) && ClusterVersion::NEWEST.allows(*feature));
            previous = feature.version();
        }
    }

    #[test]
    fn the_first_version_is_absent_on_the_wire() {
        assert_eq!([1, 2].map(|number| ClusterVersion(number).to_wire()), [0, 2]);
        assert_eq!([0, 1, 2].map(|number| ClusterVersion::from_wire(number).0), [1, 1, 2]);
    }

    #[test]
    fn a_feature_used_too_early_names_the_command() {
        let error = ClusterVersion::FIRST.require(Feature::ScopedHandles).unwrap_err().to_string();
        assert!(error.contains("cluster version 2") && error.contains("at version 1"), "{error}");
        assert!(error.contains("`cairn upgrade finalize`"), "{error}");
    }

    #[test]
    fn an_unsupported_format_names_both_versions_and_the_remedy() {
        let check = |found| UnsupportedFormat::check(found, 2..=3, || "/a/file".to_owned());
        assert_eq!([2, 3].map(check), [Ok(()), Ok(())]);
        let newer = check(4).unwrap_err().to_string();
        assert!(
            newer.starts_with("/a/file has format version 4, and this build supports versions 2 to 3; run the newer")
        );
        assert!(check(1).unwrap_err().to_string().contains("run the build that wrote it"));
    }
}
