//! CSI handles: the ids by which Kubernetes refers to volumes, snapshots and groups of either.
//!
//! A scoped handle is `<cluster uuid>-<number>`. A numeric handle is the number alone, so it does not say which cluster
//! issued it. Objects created before [`Feature::ScopedHandles`] was enabled keep their numeric handles permanently.

use std::fmt;

use uuid::Uuid;

use crate::version::{ClusterVersion, Feature, NotFinalized};

/// A parsed handle. Its text has at most 57 bytes, all of them in `[0-9a-f-]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Handle {
    /// The cluster that issued it; `None` in a numeric handle.
    pub cluster: Option<Uuid>,
    /// The object's id in that cluster.
    pub number: u64,
}

impl Handle {
    /// Accepts exactly what `Display` prints: a lower-case hyphenated UUID, and no sign or leading zero in the number.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let handle = match text.rsplit_once('-') {
            Some((cluster, number)) => {
                Self { cluster: Some(Uuid::try_parse(cluster).ok()?), number: number.parse().ok()? }
            }
            None => Self { cluster: None, number: text.parse().ok()? },
        };
        (handle.to_string() == text).then_some(handle)
    }

    /// The object's id in the cluster `ours`. A numeric handle passes in every cluster.
    ///
    /// # Errors
    /// When another cluster issued the handle.
    pub fn number_in(self, ours: Uuid) -> Result<u64, ForeignHandle> {
        match self.cluster {
            Some(theirs) if theirs != ours => Err(ForeignHandle { number: self.number, theirs, ours }),
            _ => Ok(self.number),
        }
    }
}

impl fmt::Display for Handle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.cluster {
            Some(cluster) => write!(f, "{}-{}", cluster.hyphenated(), self.number),
            None => write!(f, "{}", self.number),
        }
    }
}

/// A handle that another cluster issued. The caller adds the remedy, which depends on the operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("handle `{theirs}-{number}` belongs to Cairn cluster {theirs}, and this is cluster {ours}")]
pub struct ForeignHandle {
    /// The object's id in the other cluster.
    pub number: u64,
    /// The cluster that issued the handle.
    pub theirs: Uuid,
    /// The cluster that was asked.
    pub ours: Uuid,
}

/// Why a cluster does not accept a well-formed handle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HandleError {
    /// Another cluster issued it.
    #[error(transparent)]
    Foreign(#[from] ForeignHandle),
    /// It is scoped, and the cluster does not use scoped handles yet.
    #[error(transparent)]
    NotFinalized(#[from] NotFinalized),
}

/// The first ids that a cluster assigned at a cluster version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FirstIds {
    /// The cluster version.
    pub version: ClusterVersion,
    /// First id of volumes and volume groups.
    pub volume: u64,
    /// First id of snapshots and snapshot groups.
    pub snapshot: u64,
}

/// Prints and checks the handles of one cluster.
///
/// While [`Self::is_enabled`] is false, a value prints the right handle only for objects that existed before it was read
/// from the cluster: a later object may have been created after the upgrade was finalized.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HandleScope {
    cluster: Uuid,
    version: ClusterVersion,
    first_scoped: Option<FirstIds>,
}

impl HandleScope {
    /// `steps` are in ascending order of version.
    pub fn new(cluster: Uuid, version: ClusterVersion, steps: impl IntoIterator<Item = FirstIds>) -> Self {
        let first_scoped = steps.into_iter().find(|step| step.version.allows(Feature::ScopedHandles));
        Self { cluster, version, first_scoped }
    }

    /// The cluster's id.
    #[must_use]
    pub fn cluster(&self) -> Uuid {
        self.cluster
    }

    /// Whether the cluster issues and accepts scoped handles.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.version.allows(Feature::ScopedHandles)
    }

    /// The handle of a volume or a volume group.
    #[must_use]
    pub fn volume(&self, number: u64) -> Handle {
        Handle { cluster: self.first_scoped.filter(|first| number >= first.volume).map(|_| self.cluster), number }
    }

    /// The handle of a snapshot or a snapshot group.
    #[must_use]
    pub fn snapshot(&self, number: u64) -> Handle {
        Handle { cluster: self.first_scoped.filter(|first| number >= first.snapshot).map(|_| self.cluster), number }
    }

    /// The id that a handle refers to. Both spellings are accepted for every object, whichever is printed for it.
    ///
    /// # Errors
    /// [`HandleError`].
    pub fn resolve(&self, handle: Handle) -> Result<u64, HandleError> {
        let number = handle.number_in(self.cluster)?;
        if handle.cluster.is_some() {
            self.version.require(Feature::ScopedHandles)?;
        }
        Ok(number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "0b7e3c1a-52d4-4f6e-9a80-c3d2e1f00a17";
    const OURS: Uuid = Uuid::from_u128(0x0b7e_3c1a_52d4_4f6e_9a80_c3d2_e1f0_0a17);

    fn step(version: u32, volume: u64, snapshot: u64) -> FirstIds {
        FirstIds { version: ClusterVersion(version), volume, snapshot }
    }

    #[test]
    fn a_handle_parses_to_what_printed_it() {
        for number in [0, 1, 7, u64::MAX] {
            for (cluster, text) in [(None, number.to_string()), (Some(OURS), format!("{TEXT}-{number}"))] {
                assert_eq!(Handle { cluster, number }.to_string(), text);
                assert_eq!(Handle::parse(&text), Some(Handle { cluster, number }));
                assert!(text.len() <= 57);
            }
        }
    }

    #[test]
    fn a_handle_has_one_spelling() {
        for number in ["", "07", "+7", "-7", "7 ", " 7", "7-", "7-7", "x", "\u{667}", "18446744073709551616"] {
            assert_eq!(Handle::parse(number), None, "{number}");
            assert_eq!(Handle::parse(&format!("{TEXT}-{number}")), None, "{number}");
        }
        let (braced, urn) = (format!("{{{TEXT}}}"), format!("urn:uuid:{TEXT}"));
        for cluster in [&TEXT.to_uppercase(), &TEXT.replace('-', ""), &braced, &urn, &TEXT[1..], "vol"] {
            assert_eq!(Handle::parse(&format!("{cluster}-7")), None, "{cluster}");
        }
        assert_eq!(Handle::parse("11111111-1111-1111-1111-111111111111"), None, "a UUID alone");
    }

    #[test]
    fn objects_from_before_the_feature_keep_numeric_handles() {
        let before = HandleScope::new(OURS, ClusterVersion::FIRST, []);
        assert_eq!([before.volume(9).cluster, before.snapshot(9).cluster], [None, None]);
        // A later step moves nothing, and a cluster may skip the feature's own version.
        for steps in [vec![step(2, 5, 3)], vec![step(2, 5, 3), step(3, 9, 9)], vec![step(3, 5, 3)]] {
            let scope = HandleScope::new(OURS, steps[steps.len() - 1].version, steps);
            assert_eq!([4, 5].map(|id| scope.volume(id).cluster), [None, Some(OURS)]);
            assert_eq!([2, 3].map(|id| scope.snapshot(id).cluster), [None, Some(OURS)]);
        }
    }

    #[test]
    fn a_scoped_handle_needs_its_own_cluster_and_the_feature() {
        let before = HandleScope::new(OURS, ClusterVersion::FIRST, []);
        let after = HandleScope::new(OURS, ClusterVersion(2), [step(2, 9, 9)]);
        let handle = |cluster| Handle { cluster, number: 7 };
        assert_eq!(after.resolve(handle(Some(OURS))), Ok(7));
        assert!(before.resolve(handle(Some(OURS))).unwrap_err().to_string().contains("cairn upgrade finalize"));
        for scope in [before, after] {
            assert_eq!(scope.resolve(handle(None)), Ok(7));
            let foreign = ForeignHandle { number: 7, theirs: Uuid::max(), ours: OURS };
            assert_eq!(scope.resolve(handle(Some(Uuid::max()))), Err(foreign.into()));
        }
    }
}
