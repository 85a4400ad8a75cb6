//! Builds what the guest boots: a kernel from Debian's package, and an initramfs with the test programs and their libraries.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use cairn_tests::{capture, find_program};

use super::Suite;

/// The first of these that exists is this Debian release's newest kernel. Debian 12's default kernel has no ublk.
const KERNELS: [&str; 2] = ["linux-image-6.12-amd64", "linux-image-amd64"];
/// In this order, each after what it depends on. ext4 asks for crc32c by another name than its module's.
const MODULES: &[&str] = &["crc32c_generic", "virtio_pci", "virtio_blk", "ext4", "fuse", "loop"];
/// Modules that the scenario loads itself.
const DRIVERS: [&str; 2] = ["nbd", "ublk_drv"];
/// Programs needed in addition to busybox.
const PROGRAMS: &[&str] = &["mkfs.ext4", "e2fsck", "resize2fs", "blkdiscard"];

/// Modules for mounting the host's files, and for pods and their network.
const HOST_ACCESS_MODULES: &str = "9pnet_virtio 9p overlay veth br_netfilter nft_compat nft_chain_nat nft_ct nft_nat nft_masq \
    nft_numgen nft_hash nft_fib_ipv4 nft_reject_ipv4 xt_comment xt_MASQUERADE xt_conntrack nf_conntrack_netlink";

/// What the guest runs.
#[derive(Clone, Copy)]
pub(super) enum Workload<'a> {
    /// A suite, with this binary.
    Suite(Suite, &'a Path),
    /// A line of shell, in the checkout.
    Line(&'a str),
}

/// Files for QEMU.
pub(super) struct Image {
    /// The kernel's version.
    pub(super) release: String,
    pub(super) kernel: PathBuf,
    pub(super) initramfs: PathBuf,
}

/// Builds the files in `folder`, with the kernel from `package` or else from this Debian release.
pub(super) fn make(folder: &Path, workload: Workload<'_>, package: Option<&Path>) -> Result<Image> {
    let unpacked = folder.join("kernel");
    // Debian 12's default kernel is older than 6.4, so its nbd driver answers only in the host's network namespace.
    let kernels = if matches!(workload, Workload::Suite(Suite::Pod, _)) { &KERNELS[1..] } else { &KERNELS[..] };
    let package = package.map_or_else(|| fetch_kernel(folder, kernels), |package| Ok(package.to_owned()))?;
    capture(Command::new("dpkg-deb").arg("-x").arg(&package).arg(&unpacked))?;
    let booted = fs::read_dir(unpacked.join("boot")).with_context(|| format!("{} has no kernel", package.display()))?;
    let names = booted.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
    let release = names.into_iter().find_map(|name| name.strip_prefix("vmlinuz-").map(str::to_owned));
    let release = release.with_context(|| format!("{} has no kernel", package.display()))?;
    let root = folder.join("root");
    for name in ["bin", "dev", "modules", "proc", "sys", "tmp", "var/tmp"] {
        fs::create_dir_all(root.join(name)).context("cannot make the guest's folders")?;
    }
    // The path at which the harness expects the checkout.
    let checkout = cairn_tests::root();
    fs::create_dir_all(root.join(checkout.strip_prefix("/").unwrap_or(&checkout)))?;
    let busybox = find_program("busybox").context("busybox is missing; Debian's package busybox-static has it")?;
    fs::copy(busybox, root.join("bin/busybox"))?;
    let (first, more) = match workload {
        Workload::Suite(suite, cairn) => {
            fs::write(root.join("suite"), format!("{suite:?}").to_lowercase())?;
            programs(cairn, &root)?;
            (include_str!("init.sh"), "")
        }
        Workload::Line(line) => {
            fs::write(
                root.join("story"),
                format!("cd '{}'\n({line})\necho '{}'\n", checkout.display(), super::guest::PASSED),
            )?;
            (include_str!("borrow.sh"), HOST_ACCESS_MODULES)
        }
    };
    modules(&unpacked, &root, more)?;
    let init = root.join("init");
    fs::write(&init, first).context("cannot write the guest's init script")?;
    fs::set_permissions(&init, Permissions::from_mode(0o755))?;
    let initramfs = folder.join("initramfs");
    let pack = format!("find . | busybox cpio -o -H newc > '{}'", initramfs.display());
    capture(Command::new("sh").args(["-c", &pack]).current_dir(&root))?;
    Ok(Image { kernel: unpacked.join("boot").join(format!("vmlinuz-{release}")), release, initramfs })
}

/// The package of the first of these kernels that apt knows. It is never installed.
fn fetch_kernel(folder: &Path, kernels: &[&str]) -> Result<PathBuf> {
    let depends = |name: &&str| capture(Command::new("apt-cache").args(["depends", name])).unwrap_or_default();
    let depends: String = kernels.iter().map(depends).collect();
    let name = depends.lines().find_map(|line| line.trim().strip_prefix("Depends: ")?.strip_prefix("linux-image-"));
    let name = format!("linux-image-{}", name.context("apt knows no kernel; `apt-get update` may help")?);
    println!("fetching {name}, which is unpacked and not installed");
    capture(Command::new("apt-get").args(["download", "-q", &name]).current_dir(folder))
        .context("apt-get cannot fetch the kernel's package; `apt-get update` may help")?;
    let files = fs::read_dir(folder)?.flatten().map(|entry| entry.path());
    let fetched = files.into_iter().find(|path| path.extension().is_some_and(|extension| extension == "deb"));
    fetched.context("apt-get fetched nothing")
}

/// Copies the modules, and records their load order.
fn modules(tree: &Path, root: &Path, more: &str) -> Result<()> {
    let listed = capture(Command::new("find").arg(tree).args(["-name", "*.ko*"]))?;
    let files: Vec<&Path> = listed.lines().map(Path::new).collect();
    let mut order = Vec::new();
    for name in MODULES.iter().copied().chain(more.split_whitespace()) {
        load_after_needs(name, &files, root, &mut order)?;
    }
    fs::write(root.join("modules/order"), order.join("\n") + "\n")?;
    DRIVERS.iter().try_for_each(|name| load_after_needs(name, &files, root, &mut order))
}

/// Copies a module and what it needs, unless they are there.
fn load_after_needs(name: &str, files: &[&Path], root: &Path, order: &mut Vec<String>) -> Result<()> {
    if order.iter().any(|there| there == name) {
        return Ok(());
    }
    let Some(module) = module(name, files)? else { return Ok(()) };
    for need in needs(&module) {
        load_after_needs(&need, files, root, order)?;
    }
    fs::write(root.join(format!("modules/{name}.ko")), module)?;
    order.push(name.to_owned());
    Ok(())
}

/// Reads a module, decompressing it if needed. `None` if it is built in or not built.
fn module(name: &str, files: &[&Path]) -> Result<Option<Vec<u8>>> {
    let named = |file: &&&Path| {
        let file = file.file_name().unwrap_or_default().to_string_lossy().replace('-', "_");
        file.split('.').next() == Some(name)
    };
    let Some(file) = files.iter().find(named) else { return Ok(None) };
    if file.extension().is_some_and(|extension| extension == "xz") {
        return Ok(Some(cairn_tests::output(Command::new("xz").arg("-dc").arg(file))?.stdout));
    }
    fs::read(file).map(Some).with_context(|| format!("cannot read {}", file.display()))
}

/// A module carries the names of those that it depends on: `depends=jbd2,mbcache`, between two zeros.
fn needs(module: &[u8]) -> Vec<String> {
    let line = module.split(|byte| *byte == 0).find_map(|line| line.strip_prefix(b"depends="));
    let names = String::from_utf8_lossy(line.unwrap_or_default()).replace('-', "_");
    names.split(',').filter(|name| !name.is_empty()).map(str::to_owned).collect()
}

/// The cluster's binary, this one and csi-sanity, without their symbols, a few tools, and the libraries of all of them.
fn programs(cairn: &Path, root: &Path) -> Result<()> {
    let own = std::env::current_exe().context("cannot find this binary")?;
    let mut linked = BTreeSet::new();
    let suite = crate::conformance::installed()?;
    for (program, name) in [(cairn, "cairn"), (&own, "xtask"), (&suite, "csi-sanity")] {
        capture(Command::new("strip").arg("-o").arg(root.join("bin").join(name)).arg(program))?;
        linked.extend(libraries(program)?);
    }
    for name in PROGRAMS {
        let program = find_program(name).with_context(|| format!("{name} is missing"))?;
        fs::copy(&program, root.join("bin").join(name))?;
        linked.extend(libraries(&program)?);
    }
    for library in linked {
        let to = root.join(library.strip_prefix("/").unwrap_or(&library));
        fs::create_dir_all(to.parent().context("a library without a folder")?)?;
        fs::copy(&library, &to).with_context(|| format!("cannot copy {}", library.display()))?;
    }
    Ok(())
}

/// The paths in `ldd`'s lines: `libm.so.6 => /lib/libm.so.6 (0x7f..)`, `/lib64/ld-linux-x86-64.so.2 (0x7f..)`.
fn libraries(program: &Path) -> Result<Vec<PathBuf>> {
    let listed = capture(Command::new("ldd").arg(program))?;
    Ok(listed.split_whitespace().filter(|word| word.starts_with('/')).map(PathBuf::from).collect())
}

#[cfg(test)]
mod tests {
    use super::needs;

    #[test]
    fn a_module_says_what_it_depends_on() {
        assert_eq!(needs(b"\x7fELF\0license=GPL\0depends=jbd2,crc32c-x\0name=ext4\0"), ["jbd2", "crc32c_x"]);
        assert!(needs(b"\x7fELF\0depends=\0").is_empty());
    }
}
