//! The supported filesystem types and their constraints. The node plugin creates, checks and grows them.

/// A supported filesystem type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Filesystem {
    Ext4,
    Xfs,
    Btrfs,
}

impl Filesystem {
    /// Used when the request names no filesystem.
    pub(crate) const DEFAULT: Self = Self::Ext4;

    /// Parses the name that StorageClasses, volume capabilities and the kernel use.
    pub(crate) fn named(name: &str) -> Option<Self> {
        [Self::Ext4, Self::Xfs, Self::Btrfs].into_iter().find(|filesystem| filesystem.as_str() == name)
    }

    /// Whether it grows only while it is mounted.
    pub(crate) fn grows_only_mounted(self) -> bool {
        matches!(self, Self::Xfs | Self::Btrfs)
    }

    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Ext4 => "ext4",
            Self::Xfs => "xfs",
            Self::Btrfs => "btrfs",
        }
    }

    /// The minimum volume size, in bytes. Below it ext4 gets no journal, mkfs.xfs fails, and the kernel does not resize btrfs.
    pub(crate) fn least(self) -> u64 {
        match self {
            Self::Ext4 => 8 << 20,
            Self::Xfs => 300 << 20,
            Self::Btrfs => 256 << 20,
        }
    }
}

impl std::fmt::Display for Filesystem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.as_str())
    }
}
