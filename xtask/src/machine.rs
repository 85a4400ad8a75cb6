//! Prerequisites of the machine. Missing Debian packages are listed and then installed.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

/// A Debian package, and files whose presence shows that it is installed.
pub(crate) struct Package {
    pub(crate) name: &'static str,
    pub(crate) shown_by: &'static [&'static str],
    pub(crate) purpose: &'static str,
}

const BUILD: &[Package] = &[
    Package { name: "build-essential", shown_by: &["/usr/bin/g++"], purpose: "the linker, and the C++ library" },
    Package {
        name: "libclang-dev",
        shown_by: &[
            "/usr/lib/llvm-14/lib/libclang.so",
            "/usr/lib/llvm-19/lib/libclang.so",
            "/usr/lib/llvm-16/lib/libclang.so",
        ],
        purpose: "bindings of RocksDB",
    },
    Package { name: "clang", shown_by: &["/usr/bin/clang"], purpose: "compiles RocksDB" },
];

const RUN: &[Package] = &[
    Package { name: "containerd", shown_by: &["/usr/bin/containerd"], purpose: "runs the pods' containers" },
    Package { name: "runc", shown_by: &["/usr/sbin/runc", "/usr/bin/runc"], purpose: "starts containers" },
    Package { name: "containernetworking-plugins", shown_by: &["/usr/lib/cni/bridge"], purpose: "the pods' network" },
    Package { name: "iptables", shown_by: &["/usr/sbin/iptables"], purpose: "used by the pods' network" },
    Package { name: "nftables", shown_by: &["/usr/sbin/nft"], purpose: "routes Service traffic to pods" },
    Package { name: "iproute2", shown_by: &["/usr/sbin/ip", "/sbin/ip", "/bin/ip"], purpose: "network namespaces" },
    Package {
        name: "busybox-static",
        shown_by: &["/bin/busybox", "/usr/bin/busybox"],
        purpose: "the demo's container image",
    },
    Package { name: "e2fsprogs", shown_by: &["/sbin/mkfs.ext4", "/usr/sbin/mkfs.ext4"], purpose: "ext4 on volumes" },
];

const TEST: &[Package] = &[
    Package { name: "etcd-client", shown_by: &["/usr/bin/etcdctl"], purpose: "drives the etcd API" },
    Package {
        name: "etcd-server",
        shown_by: &["/usr/bin/etcd"],
        purpose: "the API server is tested on a real etcd too",
    },
    Package { name: "fio", shown_by: &["/usr/bin/fio"], purpose: "verifies block devices" },
    Package { name: "libnbd-bin", shown_by: &["/usr/bin/nbdinfo"], purpose: "drives the NBD server" },
    Package { name: "btrfs-progs", shown_by: &["/usr/bin/btrfs", "/sbin/mkfs.btrfs"], purpose: "btrfs on volumes" },
    Package { name: "xfsprogs", shown_by: &["/usr/sbin/mkfs.xfs", "/sbin/mkfs.xfs"], purpose: "xfs on volumes" },
    Package { name: "ca-certificates", shown_by: &["/usr/share/ca-certificates/mozilla"], purpose: "for the image" },
    Package { name: "tzdata", shown_by: &["/usr/share/zoneinfo/Etc/UTC"], purpose: "for the image" },
    Package { name: "man-db", shown_by: &["/usr/bin/man"], purpose: "renders the package's man pages" },
    Package { name: "systemd", shown_by: &["/usr/bin/systemd-analyze"], purpose: "checks the package's unit" },
    Package { name: "qemu-utils", shown_by: &["/usr/bin/qemu-img"], purpose: "drives the NBD server" },
    Package { name: PROMETHEUS, shown_by: &["/usr/bin/prometheus"], purpose: "tests the alerts and the Grafana board" },
    Package { name: "curl", shown_by: &["/usr/bin/curl"], purpose: "reads metrics, and queries Prometheus" },
    Package { name: "chromium", shown_by: &["/usr/bin/chromium"], purpose: "loads the dashboard's pages" },
    Package {
        name: POSTGRESQL,
        shown_by: &["/usr/lib/postgresql/15/bin/initdb"],
        purpose: "a database that is backed up and restored",
    },
    Package { name: "openssl", shown_by: &["/usr/bin/openssl"], purpose: "makes a certificate for the dashboard" },
];

/// These packages would start a server, now and at every boot.
const SERVERS: [&str; 2] = [PROMETHEUS, POSTGRESQL];
const PROMETHEUS: &str = "prometheus";
const POSTGRESQL: &str = "postgresql";

/// Only for the benchmark of backups.
pub(crate) const RESTIC: Package =
    Package { name: "restic", shown_by: &["/usr/bin/restic"], purpose: "is compared with" };

/// Only where csi-sanity has to be built.
pub(crate) const GO: Package = Package { name: "golang-go", shown_by: &["/usr/bin/go"], purpose: "builds csi-sanity" };

/// What a task needs beyond the compiler.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Need {
    /// Only to build.
    Build,
    /// To build and run a cluster.
    Run,
    /// To run a cluster and the tests.
    Test,
}

/// Makes sure that every needed package is installed; installs what is missing through apt-get.
pub(crate) fn prepare(need: Need) -> Result<()> {
    let mut wanted: Vec<&Package> = BUILD.iter().collect();
    if need != Need::Build {
        wanted.extend(RUN);
    }
    if need == Need::Test {
        wanted.extend(TEST);
    }
    install(&wanted)
}

/// Lists and installs those of `wanted` that are missing.
pub(crate) fn install(wanted: &[&Package]) -> Result<()> {
    let missing: Vec<&Package> = wanted.iter().copied().filter(|package| !is_there(package)).collect();
    if missing.is_empty() {
        return Ok(());
    }
    println!("This machine lacks some Debian packages; installing them with apt-get:");
    for package in &missing {
        println!("  {:<28} {}", package.name, package.purpose);
    }
    if cairn_tests::find_program("apt-get").is_none() {
        bail!("apt-get is not available: install the packages above by hand, then run the command again");
    }
    cairn_tests::run(Command::new("apt-get").args(["update", "-qq"]).env("DEBIAN_FRONTEND", "noninteractive"))
        .context("apt-get cannot reach the package lists; check the network and /etc/apt")?;
    let names = missing.iter().map(|package| package.name);
    let mut apt = Command::new("apt-get");
    apt.args(["install", "-y", "-qq", "--no-install-recommends"]).env("DEBIAN_FRONTEND", "noninteractive");
    let servers: Vec<&str> = names.clone().filter(|name| SERVERS.contains(name)).collect();
    without_services(&servers, || cairn_tests::run(apt.args(names)))
}

/// Installs packages whose services must not run, now or after a boot.
fn without_services(names: &[&str], install: impl FnOnce() -> Result<()>) -> Result<()> {
    let each = |program: &str, before: &[&str], after: &[&str]| {
        names.iter().try_for_each(|name| cairn_tests::run(Command::new(program).args(before).arg(name).args(after)))
    };
    if !Path::new("/run/systemd/system").exists() {
        install()?;
        each("invoke-rc.d", &["--quiet"], &["stop"])?;
        return each("update-rc.d", &[], &["disable"]);
    }
    // The packages' scripts start no unit that is masked.
    each("systemctl", &["mask", "--runtime"], &[])?;
    let installed = install();
    each("systemctl", &["unmask", "--runtime"], &[])?;
    installed.and_then(|()| each("systemctl", &["disable", "--now"], &[]))
}

fn is_there(package: &Package) -> bool {
    package.shown_by.iter().any(|file| Path::new(file).exists()) || dpkg_says_installed(package.name)
}

fn dpkg_says_installed(name: &str) -> bool {
    Command::new("dpkg-query")
        .args(["-W", "-f", "${db:Status-Status}", name])
        .output()
        .is_ok_and(|output| output.status.success() && output.stdout == b"installed")
}

/// The user's cache directory.
pub(crate) fn cache() -> Result<PathBuf> {
    let set = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    set("XDG_CACHE_HOME")
        .or_else(|| set("HOME").map(|home| home.join(".cache")))
        .context("neither XDG_CACHE_HOME nor HOME is set; set one of them")
}

/// Checks the kernel features and privileges that a cluster with pods needs.
pub(crate) fn check_host() -> Result<()> {
    let status = std::fs::read_to_string("/proc/self/status").context("cannot read /proc/self/status")?;
    let uid = status.lines().find_map(|line| line.strip_prefix("Uid:")).and_then(|ids| ids.split_whitespace().nth(1));
    if uid != Some("0") {
        bail!("mounting volumes and running containers needs root: run the command again as root");
    }
    for (device, why) in [("/dev/fuse", "FUSE, which carries the block device"), ("/dev/loop-control", "loop devices")]
    {
        if !Path::new(device).exists() {
            bail!("{device} is missing: this kernel lacks {why}");
        }
    }
    Ok(())
}
