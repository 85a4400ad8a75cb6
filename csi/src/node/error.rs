//! Errors of the node service, and their gRPC codes.

use std::io;
use std::path::PathBuf;

use cairn_meta_client::MetaError;
use cairn_types::VolumeId;
use cairn_types::handle::Handle;
use tonic::Code;
use uuid::Uuid;

use super::mount_options::OptionError;
use super::probe::ProbeError;
use super::tool::ToolError;
use crate::filesystem::Filesystem;
use crate::keys::EncryptionError;

/// Why a volume could not be staged, published, or the reverse.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NodeError {
    #[error("the attach daemon does not answer at {} ({reason}); is `cairn attach` running on this node?", socket.display())]
    AttachUnreachable { socket: PathBuf, reason: String },
    /// An error from the attach daemon, with its message unchanged.
    #[error("{message}")]
    Attach { code: Code, message: String },
    #[error("the attach daemon answered without an {0}")]
    Unreadable(&'static str),
    #[error("the volume is exported as {0}, which is not a block device; run `cairn volume detach` on this node first")]
    NotADevice(String),
    #[error("the volume was published in the unknown mode `{}`; run the same version of the controller and \
        node plugins", .0.escape_debug())]
    AttachMode(String),
    #[error(
        "cannot check that handle `{0}` belongs to this cluster: the volume was not published and staged with it, and the node \
         plugin has no answer from the metadata service; start the plugin with `--meta`, and see `cairn health`"
    )]
    UncheckedHandle(Handle),
    #[error(
        "handle `{handle}` has the same number as a volume of Cairn cluster {other} that is staged on this node; nothing was \
         changed; check the handle, or stop the pods that use that volume"
    )]
    NumberInUse { handle: Handle, other: Uuid },
    #[error(transparent)]
    Probe(ProbeError),
    #[error("{} holds {what}; it was not formatted; use another volume, or wipe this one by hand", device.display())]
    Foreign { device: PathBuf, what: String },
    #[error("{kind} needs at least {} bytes, and the volume has {size}; grow it, or use a smaller filesystem", kind.least())]
    TooSmall { kind: Filesystem, size: u64 },
    #[error("the volume is to be used read-only and holds no filesystem yet; write to it first")]
    NothingToRead,
    #[error(
        "the filesystem cannot be mounted from a read-only volume ({0}): one that was copied while in use has a journal to \
         replay, which needs cluster version 4; finish the upgrade (`cairn upgrade finalize`), or restore into a ReadWriteOnce \
         claim and set `readOnly` in the pod, or skip the journal's contents with the mount option `norecovery`"
    )]
    Unreplayed(io::Error),
    #[error("the filesystem on {} is damaged and needs a decision; run {tool} on it by hand ({report})", device.display())]
    Damaged { device: PathBuf, tool: &'static str, report: String },
    #[error(
        "{} holds {has}, but {asked} was requested; request {has} (`csi.storage.k8s.io/fstype` of the StorageClass), or \
         use another volume", device.display()
    )]
    OtherFilesystem { device: PathBuf, has: Filesystem, asked: Filesystem },
    #[error("cannot reclaim space on the volume: {0}")]
    NothingToReclaim(&'static str),
    #[error(transparent)]
    Tool(#[from] ToolError),
    #[error(transparent)]
    MountOption(#[from] OptionError),
    #[error(transparent)]
    Meta(MetaError),
    #[error(
        "the kernel cannot mount the {kind} filesystem on {} ({source}); it may lack support for {kind} or for one of its \
         features; the node's kernel log (`dmesg`) has the reason", device.display()
    )]
    NotMountable { device: PathBuf, kind: Filesystem, source: io::Error },
    #[error(
        "the {kind} filesystem has {unit}-byte {}, smaller than the device's {of_device}-byte sectors, so it cannot be \
         mounted; run `cairn volume set {volume} --sector-size 512`, and repeat that if a mount attempt has the \
         volume attached at that moment",
        if *kind == Filesystem::Ext4 { "blocks" } else { "sectors" }
    )]
    SectorSize { volume: String, kind: Filesystem, unit: u32, of_device: u32 },
    #[error(
        "the filesystem stopped after an error, and is still published at {}; it is checked and mounted again once the pods \
         that use it on this node have ended; the kernel log has the error", .0.display()
    )]
    Stopped(PathBuf),
    #[error(
        "cannot take the snapshot that protects the filesystem during a repair or resize, so it was left unchanged: {0}"
    )]
    NoSafetySnapshot(MetaError),
    #[error("cannot {step} safety snapshot of the volume: {source}")]
    SafetySnapshot { step: &'static str, source: MetaError },
    #[error("{0}; the volume was rolled back to its state before the attempt")]
    RolledBack(Box<Self>),
    #[error(
        "a repair or resize did not finish, and neither did the rollback to snapshot `{snapshot}` ({reason}); the snapshot has \
         the data, and the next attempt continues the rollback; see `cairn health`"
    )]
    RollbackFailed { snapshot: String, reason: String },
    #[error(
        "a repair or resize of volume {volume} was interrupted, and the volume is read-only here or may have been written \
         since; stop its pods, then either return to the state before the interruption with `cairn volume rollback {volume} \
         --to {snapshot}` or keep the present state; finish with `cairn snapshot rm {snapshot}`"
    )]
    Interrupted { volume: String, snapshot: String },
    #[error("`debugfs` did not enable the feature meta_bg, which growth to this size needs: {0}")]
    NotConverted(String),
    #[error("the filesystem is mounted at its old size, and growth is tried again when the volume is staged next: {0}")]
    NotGrown(String),
    #[error(
        "this ext filesystem cannot grow beyond {limit} bytes, and the volume has {size}; to use the rest, copy the files to a \
         new volume"
    )]
    FormatLimit { limit: u64, size: u64 },
    #[error(
        "the device has grown, and its filesystem is mounted read-only; it grows when it is next staged for writing"
    )]
    ReadOnlyGrowth,
    #[error("`losetup` did not name the loop device that it made; check the version of util-linux")]
    NoLoopDevice,
    #[error("the volume is not staged at {}; call NodeStageVolume first", .0.display())]
    NotStaged(PathBuf),
    #[error("{volume} is not published at {}; call NodePublishVolume first", path.display())]
    NotPublished { volume: VolumeId, path: PathBuf },
    #[error("{} is taken: {what} is mounted there; unmount it first", path.display())]
    Occupied { path: PathBuf, what: String },
    #[error("{} is mounted already, {}; unpublish it first", path.display(), access(*read_only))]
    OtherAccess { path: PathBuf, read_only: bool },
    #[error("the volume is for a single writer and published at {} already; unpublish it there first", .0.display())]
    SingleWriter(PathBuf),
    #[error("{} is still in use; stop what uses it first", .0.display())]
    Busy(PathBuf),
    #[error(
        "the device has grown, but its mounted filesystem cannot: this process lacks CAP_SYS_RESOURCE; it grows when \
         the volume is staged next"
    )]
    CannotGrow,
    #[error(transparent)]
    Encryption(#[from] EncryptionError),
    #[error("{step}, {}: {source}", path.display())]
    System { step: &'static str, path: PathBuf, source: io::Error },
}

fn access(read_only: bool) -> &'static str {
    if read_only { "read-only" } else { "for writing" }
}

impl NodeError {
    /// The gRPC code that the CSI specification prescribes.
    pub(crate) fn code(&self) -> Code {
        match self {
            Self::AttachUnreachable { .. } | Self::Probe(_) => Code::Unavailable,
            // `Aborted` would mean that the same operation is in progress; here the caller should only retry.
            Self::Attach { code: Code::Aborted, .. } => Code::Unavailable,
            Self::Attach { code, .. } => *code,
            Self::OtherAccess { .. } => Code::AlreadyExists,
            Self::NotPublished { .. } => Code::NotFound,
            Self::MountOption(_) => Code::InvalidArgument,
            Self::Tool(error) => error.code(),
            Self::Encryption(error) => error.code(),
            Self::RolledBack(cause) => cause.code(),
            Self::NoSafetySnapshot(error) if error.is_decided() => Code::FailedPrecondition,
            Self::Meta(_) | Self::NoSafetySnapshot(_) | Self::SafetySnapshot { .. } | Self::RollbackFailed { .. } => {
                Code::Unavailable
            }
            Self::FormatLimit { .. } => Code::OutOfRange,
            Self::NothingToReclaim(_) => Code::Unimplemented,
            Self::Foreign { .. }
            | Self::NothingToRead
            | Self::Unreplayed(_)
            | Self::Damaged { .. }
            | Self::OtherFilesystem { .. }
            | Self::TooSmall { .. }
            | Self::NotMountable { .. }
            | Self::SectorSize { .. }
            | Self::Stopped(_)
            | Self::Interrupted { .. }
            | Self::NotGrown(_)
            | Self::ReadOnlyGrowth
            | Self::NotADevice(_)
            | Self::AttachMode(_)
            | Self::UncheckedHandle(_)
            | Self::NumberInUse { .. }
            | Self::NotStaged(_)
            | Self::Occupied { .. }
            | Self::SingleWriter(_)
            | Self::Busy(_)
            | Self::CannotGrow => Code::FailedPrecondition,
            Self::Unreadable(_) | Self::NotConverted(_) | Self::NoLoopDevice | Self::System { .. } => Code::Internal,
        }
    }

    /// For `map_err`: adds the failed step and its path to an OS error.
    pub(crate) fn system<E: Into<io::Error>>(step: &'static str, path: &std::path::Path) -> impl FnOnce(E) -> Self {
        move |source| Self::System { step, path: path.to_owned(), source: source.into() }
    }
}
