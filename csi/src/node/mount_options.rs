//! Mount options as mount(8) reads them: flags for the kernel, options for the filesystem, and those that only user space
//! cares about. A later option overrides an earlier one.
//!
//! Values may hold secrets, so errors give only an option's name.

use rustix::mount::{MountFlags, MountPropagationFlags};

/// mount(2) takes one page of options; a few bytes are left for the driver's own.
const MAX_BYTES: usize = 4000;
const MAX_OPTIONS: usize = 128;
/// Characters of an option's name in an error message.
const MAX_NAME: usize = 64;

/// `MS_I_VERSION`, which rustix does not name.
const I_VERSION: MountFlags = MountFlags::from_bits_retain(1 << 23);
/// At most one of these is in effect.
pub(super) const ATIME_MODES: MountFlags =
    MountFlags::NOATIME.union(MountFlags::RELATIME).union(MountFlags::STRICTATIME);

/// The option that sets each flag, and the one that clears it.
const FLAGS: [(&str, &str, MountFlags); 15] = [
    ("ro", "rw", MountFlags::RDONLY),
    ("nosuid", "suid", MountFlags::NOSUID),
    ("nodev", "dev", MountFlags::NODEV),
    ("noexec", "exec", MountFlags::NOEXEC),
    ("nosymfollow", "symfollow", MountFlags::NOSYMFOLLOW),
    ("noatime", "atime", MountFlags::NOATIME),
    ("nodiratime", "diratime", MountFlags::NODIRATIME),
    ("relatime", "norelatime", MountFlags::RELATIME),
    ("strictatime", "nostrictatime", MountFlags::STRICTATIME),
    ("lazytime", "nolazytime", MountFlags::LAZYTIME),
    ("sync", "async", MountFlags::SYNCHRONOUS),
    ("dirsync", "nodirsync", MountFlags::DIRSYNC),
    ("mand", "nomand", MountFlags::PERMIT_MANDATORY_FILE_LOCKING),
    ("silent", "loud", MountFlags::SILENT),
    ("iversion", "noiversion", I_VERSION),
];

/// Options for SELinux. mount(8) drops them on a kernel without it.
const SELINUX: [&str; 5] = ["context", "fscontext", "defcontext", "rootcontext", "seclabel"];

/// Why a list of mount options is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum OptionError {
    #[error("there may be at most {MAX_OPTIONS} mount options, of {MAX_BYTES} bytes together; shorten mountOptions")]
    TooMany,
    #[error(
        "the mount option `{name}` {reason}; correct or remove it in mountOptions of the PersistentVolume and its class"
    )]
    Wrong { name: String, reason: String },
}

impl OptionError {
    pub(super) fn wrong(option: &str, reason: impl Into<String>) -> Self {
        let name = option.split('=').next().unwrap_or_default();
        Self::Wrong { name: name.escape_debug().take(MAX_NAME).collect(), reason: reason.into() }
    }
}

/// Parsed options. Not `Debug`, because of the secrets.
#[derive(Clone)]
pub(super) struct MountOptions {
    set: MountFlags,
    cleared: MountFlags,
    /// For the filesystem, in the given order and with their quotes.
    pub(super) data: Vec<String>,
    /// For the mount at a target path.
    pub(super) propagation: Option<MountPropagationFlags>,
}

impl MountOptions {
    /// Each entry is one option, or several with commas between them.
    pub(super) fn parse(entries: &[String]) -> Result<Self, OptionError> {
        // The kernel registers this filesystem type only when SELinux is enabled.
        let selinux = || std::fs::read_to_string("/proc/filesystems").is_ok_and(|types| types.contains("selinuxfs"));
        Self::parse_with(entries, selinux)
    }

    fn parse_with(entries: &[String], selinux: impl Fn() -> bool) -> Result<Self, OptionError> {
        if entries.iter().map(|entry| entry.len() + 1).sum::<usize>() > MAX_BYTES {
            return Err(OptionError::TooMany);
        }
        let mut all = Vec::new();
        for entry in entries {
            all.extend(split(entry)?);
        }
        if all.len() > MAX_OPTIONS {
            return Err(OptionError::TooMany);
        }
        let none = MountFlags::empty();
        let mut options = Self { set: none, cleared: none, data: Vec::new(), propagation: None };
        all.into_iter().try_for_each(|option| options.add(option, &selinux))?;
        Ok(options)
    }

    fn add(&mut self, option: &str, selinux: impl Fn() -> bool) -> Result<(), OptionError> {
        if let Some((on, _, flag)) = FLAGS.iter().find(|(on, off, _)| [*on, *off].contains(&option)) {
            self.switch(*flag, *on == option);
            return Ok(());
        }
        let refuse = |reason: &str| Err(OptionError::wrong(option, reason));
        let (name, has_value) = option.split_once('=').map_or((option, false), |(name, _)| (name, true));
        match (name, has_value) {
            ("user" | "users", false) => self.switch(MountFlags::NOEXEC | MountFlags::NOSUID | MountFlags::NODEV, true),
            ("owner" | "group", false) => self.switch(MountFlags::NOSUID | MountFlags::NODEV, true),
            ("defaults" | "auto" | "noauto" | "_netdev" | "nofail" | "loop", false)
            | ("nouser" | "nousers" | "noowner" | "nogroup", false)
            | ("user" | "helper" | "uhelper", true)
            | ("comment", _) => {}
            ("shared" | "rshared", false) => self.propagation = Some(MountPropagationFlags::SHARED),
            ("slave" | "rslave", false) => self.propagation = Some(MountPropagationFlags::DOWNSTREAM),
            ("private" | "rprivate", false) => self.propagation = Some(MountPropagationFlags::PRIVATE),
            ("unbindable" | "runbindable", _) => return refuse("would keep the volume out of every container"),
            ("remount" | "bind" | "rbind" | "move", _) => return refuse("names another operation than a new mount"),
            ("loop" | "offset" | "sizelimit" | "encryption", _) => {
                return refuse("is for loop devices, not for volumes");
            }
            ("X-mount.subdir", _) => return refuse("is not supported (a pod's subPath does the same)"),
            ("X-mount.owner" | "X-mount.group" | "X-mount.mode" | "X-mount.idmap", _) => {
                return refuse("is not supported (a pod's fsGroup gives access to the files)");
            }
            _ if name.starts_with("x-") || name.starts_with("X-") => {}
            _ if SELINUX.contains(&name) && !selinux() => {}
            _ => self.data.push(option.to_owned()),
        }
        Ok(())
    }

    fn switch(&mut self, flags: MountFlags, on: bool) {
        if on && flags.intersects(ATIME_MODES) {
            self.switch(ATIME_MODES, false);
        }
        self.set.set(flags, on);
        self.cleared.set(flags, !on);
    }

    /// `flags` as these options change them.
    pub(super) fn applied_to(&self, flags: MountFlags) -> MountFlags {
        flags.difference(self.cleared) | self.set
    }

    pub(super) fn is_read_only(&self) -> bool {
        self.set.contains(MountFlags::RDONLY)
    }
}

/// Splits at the commas that are outside double quotes.
fn split(entry: &str) -> Result<Vec<&str>, OptionError> {
    let mut quoted = false;
    let parts = entry.split(|c| {
        quoted ^= c == '"';
        c == ',' && !quoted
    });
    let options: Vec<&str> = parts.map(str::trim).filter(|option| !option.is_empty()).collect();
    if let Some(option) = options.iter().find(|option| option.contains('\0')) {
        return Err(OptionError::wrong(option, "contains a NUL byte"));
    }
    match options.last() {
        Some(option) if quoted => Err(OptionError::wrong(option, "has no closing quote")),
        _ => Ok(options),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(entries: &[&str], selinux: bool) -> Result<MountOptions, OptionError> {
        MountOptions::parse_with(&entries.iter().map(ToString::to_string).collect::<Vec<_>>(), || selinux)
    }

    fn flags(entries: &[&str]) -> MountFlags {
        let options = parse(entries, false).unwrap();
        assert!(options.data.is_empty(), "{entries:?}");
        options.applied_to(MountFlags::empty())
    }

    #[test]
    fn options_for_user_space_reach_neither_the_kernel_nor_the_filesystem() {
        let all =
            ["defaults,_netdev, nofail,,noauto", "auto", "nouser", "user=a", "x-systemd.requires=b", "X-mount.mkdir"];
        assert_eq!(flags(&all), MountFlags::empty());
        assert_eq!(flags(&["comment=\"a,ro\"", "exec,async,suid,dev,atime,rw", ""]), MountFlags::empty());
    }

    #[test]
    fn a_later_option_overrides_an_earlier_one() {
        for (on, off, flag) in FLAGS {
            assert_eq!((flags(&[off, on]), flags(&[on, off])), (flag, MountFlags::empty()), "{on}");
        }
        assert_eq!(flags(&["noatime", "relatime"]), MountFlags::RELATIME);
        assert_eq!(flags(&["strictatime,noatime,norelatime"]), MountFlags::NOATIME);
        assert_eq!(flags(&["user,exec"]), MountFlags::NOSUID | MountFlags::NODEV);
        assert_eq!(flags(&["dev", "group", "suid"]), MountFlags::NODEV);
        assert_eq!(flags(&["ro,defaults"]), MountFlags::RDONLY);
        let staged = MountFlags::NOEXEC | MountFlags::NOSUID | MountFlags::RELATIME;
        let published = parse(&["exec,noatime"], false).unwrap().applied_to(staged);
        assert_eq!(published, MountFlags::NOSUID | MountFlags::NOATIME);
    }

    #[test]
    fn a_quoted_context_stays_whole_and_needs_selinux() {
        let given = ["data=journal,context=\"u:r:t:s0:c1,c2\",noexec", "user_xattr"];
        assert_eq!(parse(&given, true).unwrap().data, ["data=journal", "context=\"u:r:t:s0:c1,c2\"", "user_xattr"]);
        assert_eq!(parse(&given, false).unwrap().data, ["data=journal", "user_xattr"]);
    }

    #[test]
    fn a_refused_option_is_named_without_its_value() {
        for (option, name) in [("ro,bind", "`bind`"), ("context=\"secret", "`context`"), ("offset=secret", "`offset`")]
        {
            let error = parse(&[option], false).err().unwrap().to_string();
            assert!(error.contains(name) && !error.contains("secret"), "{error}");
        }
        assert_eq!(parse(&["a"; MAX_OPTIONS + 1], false).err(), Some(OptionError::TooMany));
        assert_eq!(parse(&[&"a".repeat(MAX_BYTES)], false).err(), Some(OptionError::TooMany));
    }
}
