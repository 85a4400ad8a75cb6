//! Finds the cause of a failed mount, for which mount(2) gives only an errno. All of it blocks.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::io::Errno;
use rustix::mount::{FsOpenFlags, fsconfig_create, fsconfig_set_flag, fsconfig_set_string, fsopen};

use super::NodeError;
use super::mount_options::{MountOptions, OptionError};
use crate::filesystem::Filesystem;

/// The mount that failed.
pub(super) struct Attempt<'a> {
    pub(super) device: &'a Path,
    pub(super) kind: Filesystem,
    pub(super) options: &'a MountOptions,
    /// The device takes no writes.
    pub(super) device_read_only: bool,
    pub(super) read_only: bool,
}

impl Attempt<'_> {
    pub(super) fn explain(&self, error: io::Error) -> NodeError {
        let errno = Errno::from_io_error(&error);
        // How a journal that cannot be replayed is reported.
        let unreplayed = errno == Some(Errno::ROFS) || (self.kind == Filesystem::Btrfs && errno == Some(Errno::IO));
        if self.device_read_only && unreplayed {
            return NodeError::Unreplayed(error);
        }
        let device = self.device.to_owned();
        if matches!(errno, Some(Errno::UCLEAN | Errno::BADMSG)) {
            let tool = match self.kind {
                Filesystem::Ext4 => "e2fsck",
                Filesystem::Xfs => "xfs_repair",
                Filesystem::Btrfs => "btrfs check",
            };
            return NodeError::Damaged { device, tool, report: format!("mount: {error}") };
        }
        if matches!(errno, Some(Errno::BUSY | Errno::IO | Errno::PERM | Errno::NOMEM)) {
            return NodeError::system("mounting the volume", self.device)(error);
        }
        match self.unparsable_option().or_else(|| self.unusable_option()) {
            Some(wrong) => wrong.into(),
            None => NodeError::NotMountable { device, kind: self.kind, source: error },
        }
    }

    fn context(&self) -> Option<OwnedFd> {
        fsopen(self.kind.as_str(), FsOpenFlags::FSOPEN_CLOEXEC).ok()
    }

    /// The first option that the filesystem's parser rejects.
    fn unparsable_option(&self) -> Option<OptionError> {
        let context = self.context()?;
        let (option, errno) =
            self.options.data.iter().find_map(|option| Some((option, set(&context, option).err()?)))?;
        Some(OptionError::wrong(option, format!("is rejected by {} ({})", self.kind, message(&context, errno))))
    }

    /// The first option with which the filesystem no longer opens, if it opens without any. This finds options that need
    /// a missing feature or contradict each other, and unknown ones on kernels that parse options only at the end.
    fn unusable_option(&self) -> Option<OptionError> {
        let data = &self.options.data;
        // Opening the filesystem without such an option would replay the journal against the user's request.
        let skips_replay =
            |option: &String| ["noload", "norecovery", "nologreplay"].iter().any(|word| option.contains(word));
        let (kept, tried): (Vec<&String>, Vec<&String>) = data.iter().partition(|option| skips_replay(option));
        let opens = |count: usize| {
            let context = self.context()?;
            let own = [self.read_only.then_some("ro"), (self.kind == Filesystem::Xfs).then_some("nouuid")];
            let given = kept.iter().chain(&tried[..count]).map(|option| option.as_str());
            fsconfig_set_string(&context, "source", self.device).ok()?;
            own.into_iter().flatten().chain(given).try_for_each(|option| set(&context, option)).ok()?;
            // Nothing is attached to a path, and closing the descriptor releases the filesystem.
            fsconfig_create(&context).ok()
        };
        if data.is_empty() {
            return None;
        }
        match (0..=tried.len()).find(|count| opens(*count).is_none())? {
            0 if !self.read_only && self.kind != Filesystem::Ext4 => {
                Some(OptionError::wrong(kept.first()?, "needs a read-only mount"))
            }
            0 => None,
            count => {
                let reason =
                    format!("cannot be used with this {} filesystem, this kernel or the options before it", self.kind);
                Some(OptionError::wrong(tried[count - 1], reason))
            }
        }
    }
}

fn set(context: &OwnedFd, option: &str) -> Result<(), Errno> {
    match option.split_once('=') {
        Some((name, value)) => fsconfig_set_string(context, name, value.trim_matches('"')),
        None => fsconfig_set_flag(context, option),
    }
}

/// The first error in the context's log, whose entries start with a letter for their level (fsopen(2)).
fn message(context: &OwnedFd, errno: Errno) -> String {
    let mut buffer = [0; 512];
    while let Ok(len @ 1..) = rustix::io::read(context, &mut buffer) {
        if let Some(text) = buffer[..len].strip_prefix(b"e ") {
            return String::from_utf8_lossy(text).trim().to_owned();
        }
    }
    errno.to_string()
}
