//! Finds out whether the kernel has a module, without loading it.

use std::fmt;
use std::io::Read;
use std::path::Path;

/// The host's root directory, as this process sees it and as the chart's attach pod does.
const ROOTS: [&str; 2] = ["/", "/host/proc/1/root"];

/// The modules that are checked, each with its configuration option and its name in `/proc/{misc,devices,filesystems}`.
const KNOWN: [(&str, &str, &str); 12] = [
    ("fuse", "FUSE_FS", "fuse"),
    ("loop", "BLK_DEV_LOOP", "loop-control"),
    ("nbd", "BLK_DEV_NBD", "nbd"),
    ("ublk_drv", "BLK_DEV_UBLK", "ublk-control"),
    ("ext4", "EXT4_FS", "ext4"),
    ("xfs", "XFS_FS", "xfs"),
    ("btrfs", "BTRFS_FS", "btrfs"),
    ("overlay", "OVERLAY_FS", "overlay"),
    ("bridge", "BRIDGE", "bridge"),
    ("veth", "VETH", "veth"),
    ("nf_tables", "NF_TABLES", "nf_tables"),
    ("vxlan", "VXLAN", "vxlan"),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Module {
    BuiltIn,
    Loaded,
    /// Installed, and not loaded.
    Loadable,
    Missing,
    /// Not in the running kernel, and the installed modules cannot be listed.
    Unknown,
}

impl Module {
    pub(super) fn is_active(self) -> bool {
        matches!(self, Self::BuiltIn | Self::Loaded)
    }
}

impl fmt::Display for Module {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::BuiltIn => "built in",
            Self::Loaded => "loaded",
            Self::Loadable => "loadable",
            Self::Missing => "missing",
            Self::Unknown => "unknown",
        })
    }
}

/// The files that describe the kernel's modules. One that cannot be read is empty.
#[derive(Clone, Default)]
pub(super) struct Modules {
    /// `/proc/modules`.
    pub(super) loaded: String,
    /// The drivers and filesystems of the running kernel, and the names in `/sys/module`.
    pub(super) registered: String,
    /// `modules.builtin`.
    pub(super) built_in: String,
    /// `modules.dep`.
    pub(super) installed: String,
    /// The kernel's build configuration.
    pub(super) config: String,
}

impl Modules {
    pub(super) fn read(release: &str) -> Self {
        let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
        let on_host = |path: String| {
            ROOTS.iter().find_map(|root| std::fs::read_to_string(Path::new(root).join(&path)).ok()).unwrap_or_default()
        };
        let mut registered = ["/proc/misc", "/proc/devices", "/proc/filesystems"].map(read).join("\n");
        for entry in std::fs::read_dir("/sys/module").into_iter().flatten().flatten() {
            registered += &format!("\n{}", entry.file_name().to_string_lossy());
        }
        let mut config = String::new();
        let unpacked = std::fs::File::open("/proc/config.gz")
            .and_then(|file| flate2::read::GzDecoder::new(file).read_to_string(&mut config));
        Self {
            loaded: read("/proc/modules"),
            registered,
            built_in: on_host(format!("lib/modules/{release}/modules.builtin")),
            installed: on_host(format!("lib/modules/{release}/modules.dep")),
            config: if unpacked.is_ok() { config } else { on_host(format!("boot/config-{release}")) },
        }
    }

    pub(super) fn state(&self, module: &str) -> Module {
        let (_, option, driver) = KNOWN.iter().find(|known| known.0 == module).expect("the module is in the table");
        let is_set = |value: &str| self.config.contains(&format!("\nCONFIG_{option}={value}\n"));
        let is_registered = self.registered.split_whitespace().any(|word| word == *driver || word == module);
        if self.loaded.lines().any(|line| line.split(' ').next() == Some(module)) {
            Module::Loaded
        } else if is_registered || is_set("y") || lists(&self.built_in, module) {
            Module::BuiltIn
        } else if lists(&self.installed, module) {
            Module::Loadable
        } else if !self.installed.is_empty() || (!self.config.is_empty() && !is_set("m")) {
            Module::Missing
        } else {
            Module::Unknown
        }
    }

    /// Such as `fuse built in, nbd missing`.
    pub(super) fn describe(&self, modules: &[&str]) -> String {
        modules.iter().map(|module| format!("{module} {}", self.state(module))).collect::<Vec<_>>().join(", ")
    }

    /// A kernel with these modules built in and installed, and no others.
    #[cfg(test)]
    pub(super) fn with(built_in: &str, installed: &str) -> Self {
        let list = |names: &str| names.split(' ').map(|name| format!("kernel/{name}.ko\n")).collect();
        Self { built_in: list(built_in), installed: list(installed), ..Self::default() }
    }
}

/// A line is a module's path, such as `kernel/fs/xfs/xfs.ko.xz`, and may go on with a colon and its dependencies.
fn lists(index: &str, module: &str) -> bool {
    let mut files = index.lines().filter_map(|line| line.split(':').next()?.rsplit('/').next()?.split_once(".ko"));
    files.any(|(name, _)| name == module)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_distribution_kernel_has_modules_in_every_state() {
        let modules = Modules {
            loaded: "loop 45056 0 - Live 0x0\nnbd_other 1 0 - Live 0x0\n".into(),
            registered: "237 loop-control\n229 fuse\n".into(),
            built_in: "kernel/fs/ext4/ext4.ko\n".into(),
            installed: "kernel/drivers/block/nbd.ko.zst:\nkernel/fs/other.ko: kernel/fs/xfs/xfs.ko\n".into(),
            config: "#\nCONFIG_XFS_FS=m\n".into(),
        };
        assert_eq!(
            modules.describe(&["loop", "fuse", "ext4", "nbd", "xfs"]),
            "loop loaded, fuse built in, ext4 built in, nbd loadable, xfs missing"
        );
    }

    #[test]
    fn without_the_module_directory_only_the_configuration_can_tell() {
        let config = "#\nCONFIG_VETH=y\nCONFIG_XFS_FS=m\n# CONFIG_BLK_DEV_NBD is not set\n".to_owned();
        let modules = Modules { config, ..Modules::default() };
        assert_eq!(modules.describe(&["veth", "xfs", "nbd"]), "veth built in, xfs unknown, nbd missing");
        assert_eq!(Modules::default().state("nbd"), Module::Unknown);
    }
}
