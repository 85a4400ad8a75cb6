//! Checks the kernel, and the programs that go with its features: block devices, filesystems, and pods.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use super::check::Check;
use super::modules::{Module, Modules};
use super::setup::{Profile, Setup};

/// The oldest kernel for each exporter; see `docs/operating/devices.md`.
const NBD_SINCE: [u32; 2] = [5, 14];
const FUSE_SINCE: [u32; 2] = [6, 9];
const UBLK_SINCE: [u32; 2] = [6, 12];

/// Each filesystem of the CSI driver, the default first, with the tools that the driver runs and their Debian package.
const FILESYSTEMS: [(&str, &[&str], &str); 3] = [
    ("ext4", &["mkfs.ext4", "e2fsck", "resize2fs", "debugfs"], "e2fsprogs"),
    ("xfs", &["mkfs.xfs", "xfs_growfs"], "xfsprogs"),
    ("btrfs", &["mkfs.btrfs", "btrfs"], "btrfs-progs"),
];
/// Programs that single features need: name, Debian package, feature, and whether only the orchestrator has it.
const OPTIONAL: [(&str, &str, &str, bool); 3] = [
    ("fstrim", "util-linux", "reclaiming the free space of filesystems", false),
    ("losetup", "mount", "read-only block claims", false),
    ("iptables", "iptables", "host ports of pods", true),
];
const POD_MODULES: [&str; 5] = ["overlay", "bridge", "veth", "nf_tables", "vxlan"];

const INSTALL_MODULES: &str = "install the distribution's package of extra kernel modules, or another kernel";
const FIND_MODULES: &str = "run this on the host, with the running kernel's modules installed in /lib/modules";

#[derive(Clone)]
pub(super) struct Facts {
    release: String,
    machine: String,
    modules: Modules,
    /// Whether FUSE can resend requests, if the kernel could be asked. A distribution may have backported that.
    fuse_resends: Option<bool>,
    /// `/dev/fuse` and `/dev/loop-control` exist, so opening them loads their modules.
    has_control_nodes: bool,
    /// The programs of the tables above that are not installed.
    missing: BTreeSet<&'static str>,
    /// The verdict of `cairn up` on the programs that pods need.
    runtime: Result<(), String>,
    has_cgroups: bool,
}

pub(super) fn gather(setup: &Setup) -> Facts {
    let uname = rustix::system::uname();
    let release = uname.release().to_string_lossy().into_owned();
    let modules = Modules::read(&release);
    let mut folders: Vec<PathBuf> = std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).collect();
    if !setup.profile.is_root {
        // The daemons will have root's PATH.
        folders.extend(["/usr/local/sbin", "/usr/sbin", "/sbin"].map(PathBuf::from));
    }
    let is_program =
        |file: PathBuf| file.metadata().is_ok_and(|it| it.is_file() && it.permissions().mode() & 0o111 != 0);
    let programs = FILESYSTEMS.iter().flat_map(|(_, tools, _)| tools.iter().copied()).chain(OPTIONAL.map(|one| one.0));
    let exists = |path: &str| Path::new(path).exists();
    // The probe would load the module, or create the node.
    let may_probe = modules.state("fuse").is_active() && exists("/dev/fuse");
    let mounts = cairn_mountinfo::read().unwrap_or_default();
    Facts {
        release,
        machine: uname.machine().to_string_lossy().into_owned(),
        modules,
        fuse_resends: may_probe.then(|| cairn_attach::fuse::can_resend().ok()).flatten(),
        has_control_nodes: exists("/dev/fuse") && exists("/dev/loop-control"),
        missing: programs.filter(|name| !folders.iter().any(|folder| is_program(folder.join(name)))).collect(),
        runtime: cairn_host::runtime::check(),
        has_cgroups: mounts.iter().any(|mount| mount.filesystem.starts_with("cgroup")),
    }
}

impl Facts {
    fn is_at_least(&self, version: [u32; 2]) -> bool {
        self.release.split(['.', '-']).map_while(|part| part.parse::<u32>().ok()).ge(version)
    }
}

pub(super) fn judge(facts: &Facts, profile: Profile) -> Vec<Check> {
    let mut checks = vec![version(facts), exporter(facts)];
    checks.extend((0..FILESYSTEMS.len()).map(|index| filesystem(facts, index, profile)));
    for (program, package, feature, is_for_pods) in OPTIONAL {
        if facts.missing.contains(program) && (profile.orchestrator || !is_for_pods) {
            let finding = format!("not installed; it is needed for {feature}");
            checks.push(Check::warning("program", finding, install(package)).about(program));
        }
    }
    if profile.orchestrator {
        checks.extend([pod_programs(facts, profile), pod_kernel(facts)]);
    }
    checks
}

fn install(package: &str) -> String {
    format!("on Debian: apt-get install {package}")
}

fn version(facts: &Facts) -> Check {
    let found = format!("Linux {} on {}", facts.release, facts.machine);
    if !facts.is_at_least(NBD_SINCE) {
        let remedy = "install Linux 6.9 or later, or 5.14 or later with the module nbd";
        Check::failed("kernel", format!("{found} is too old to attach volumes as block devices"), remedy)
    } else if facts.machine != "x86_64" {
        let finding = format!("{found}; Cairn is tested only on x86_64");
        Check::warning("kernel", finding, "test it with data that you can lose before you rely on it")
    } else {
        Check::ok("kernel", found)
    }
}

/// Follows the attach daemon's order of preference. Its own probes are not used, because they load modules.
fn exporter(facts: &Facts) -> Check {
    const NAME: &str = "block-devices";
    const MODULES: [&str; 4] = ["fuse", "loop", "nbd", "ublk_drv"];
    let [fuse, loop_, nbd, ublk] = MODULES.map(|module| facts.modules.state(module));
    let states = facts.modules.describe(&MODULES);
    let fuse_fits = facts.fuse_resends.unwrap_or(facts.is_at_least(FUSE_SINCE));
    let (nbd_fits, ublk_fits) = (facts.is_at_least(NBD_SINCE), facts.is_at_least(UBLK_SINCE));
    let is_installed = |module: Module| module.is_active() || module == Module::Loadable;
    let has_fuse_loop = fuse_fits && is_installed(fuse) && is_installed(loop_);
    let none = format!("volumes cannot be attached as block devices ({states})");
    let load =
        |modules: &str| format!("run `modprobe -a {modules}`, and list the modules in /etc/modules-load.d/cairn.conf");
    if has_fuse_loop && (facts.has_control_nodes || (fuse.is_active() && loop_.is_active())) {
        Check::ok(NAME, format!("exporter fuse-loop ({states})"))
    } else if nbd_fits && (nbd.is_active() || (nbd == Module::Loadable && !(ublk_fits && ublk.is_active()))) {
        Check::ok(NAME, format!("exporter kernel-nbd ({states})"))
    } else if ublk_fits && ublk.is_active() {
        let finding = format!("exporter ublk, whose devices do not grow while they are attached ({states})");
        Check::warning(NAME, finding, "install and load the modules fuse and loop, or nbd")
    } else if has_fuse_loop {
        Check::failed(NAME, none, load("fuse loop"))
    } else if ublk_fits && ublk == Module::Loadable {
        Check::failed(NAME, none, load("ublk_drv"))
    } else if (nbd_fits && nbd == Module::Unknown) || (fuse_fits && ![fuse, loop_].contains(&Module::Missing)) {
        Check::warning(NAME, format!("cannot tell whether volumes can be attached ({states})"), FIND_MODULES)
    } else {
        let needed = "fuse and loop on Linux 6.9 or later, or nbd on 5.14 or later";
        Check::failed(NAME, none, format!("Cairn needs {needed}; {INSTALL_MODULES}"))
    }
}

fn filesystem(facts: &Facts, index: usize, profile: Profile) -> Check {
    let (name, tools, package) = FILESYSTEMS[index];
    // Claims get the default filesystem, and a host that only stores data serves no claims.
    let is_fatal = index == 0 && (profile.orchestrator || profile.in_pod);
    let missing: Vec<&str> = tools.iter().copied().filter(|tool| facts.missing.contains(tool)).collect();
    let check = match facts.modules.state(name) {
        Module::Missing => {
            Check::problem(is_fatal, "filesystem", "the kernel lacks it, so claims cannot use it", INSTALL_MODULES)
        }
        _ if !missing.is_empty() => {
            let finding = format!("claims cannot use it without {}", missing.join(", "));
            Check::problem(is_fatal, "filesystem", finding, install(package))
        }
        Module::Unknown => Check::warning("filesystem", "cannot tell whether the kernel has it", FIND_MODULES),
        state => Check::ok("filesystem", format!("{state}, and its tools are installed")),
    };
    check.about(name)
}

fn pod_programs(facts: &Facts, profile: Profile) -> Check {
    const NAME: &str = "pod-programs";
    let Err(message) = &facts.runtime else { return Check::ok(NAME, "the programs that run pods are installed") };
    let (finding, remedy) = message.split_once("; ").unwrap_or((message, "install them"));
    match profile.is_root {
        true => Check::failed(NAME, finding, format!("{remedy}; a host that runs no pods can use --storage-only")),
        false => {
            Check::warning(NAME, finding, format!("run this as root, whose PATH may have them; otherwise, {remedy}"))
        }
    }
}

fn pod_kernel(facts: &Facts) -> Check {
    const NAME: &str = "pod-kernel";
    let states = facts.modules.describe(&POD_MODULES);
    let with =
        |state| POD_MODULES.into_iter().filter(|module| facts.modules.state(module) == state).collect::<Vec<_>>();
    match with(Module::Missing).as_slice() {
        _ if !facts.has_cgroups => {
            Check::failed(NAME, "no cgroup filesystem is mounted", "run `mount -t cgroup2 none /sys/fs/cgroup`")
        }
        [] if with(Module::Unknown).is_empty() => Check::ok(NAME, states),
        [] => Check::warning(NAME, format!("cannot tell whether pods can run ({states})"), FIND_MODULES),
        ["vxlan"] => {
            Check::warning(NAME, format!("pods cannot reach those of other hosts ({states})"), INSTALL_MODULES)
        }
        _ => Check::failed(NAME, format!("pods cannot run ({states})"), INSTALL_MODULES),
    }
}

#[cfg(test)]
mod tests {
    use super::super::check::Status::{Failed, Ok, Warning};
    use super::*;

    fn host(release: &str, built_in: &str, installed: &str) -> Facts {
        Facts {
            release: release.into(),
            machine: "x86_64".into(),
            modules: Modules::with(built_in, installed),
            fuse_resends: None,
            has_control_nodes: false,
            missing: BTreeSet::new(),
            runtime: Result::Ok(()),
            has_cgroups: true,
        }
    }

    #[test]
    fn versions_are_compared_as_numbers() {
        version(&host("5.14.0-427.el9", "", "")).assert(Ok, "5.14.0");
        version(&host("5.4.0", "", "")).assert(Failed, "too old");
        version(&Facts { machine: "aarch64".into(), ..host("10.0", "", "") }).assert(Warning, "only on x86_64");
    }

    #[test]
    fn the_exporter_is_the_one_that_the_attach_daemon_would_choose() {
        for (release, built_in, installed, status, words) in [
            ("6.9.0", "fuse loop nbd", "", Ok, "exporter fuse-loop"),
            ("6.8.0-45-generic", "fuse loop", "nbd", Ok, "exporter kernel-nbd"),
            ("6.8.0", "fuse loop ublk_drv", "", Failed, "extra kernel modules"),
            ("5.10.0", "fuse loop nbd", "", Failed, "5.14 or later"),
            ("6.12.1", "ublk_drv", "nbd", Warning, "do not grow"),
            ("6.12.1", "fuse", "loop", Failed, "modprobe -a fuse loop"),
            ("6.12.1", "", "ublk_drv", Failed, "modprobe -a ublk_drv"),
        ] {
            exporter(&host(release, built_in, installed)).assert(status, words);
        }
        exporter(&Facts { has_control_nodes: true, ..host("6.12", "", "fuse loop") }).assert(Ok, "fuse loadable");
        exporter(&Facts { fuse_resends: Some(true), ..host("5.14", "fuse loop", "") }).assert(Ok, "fuse-loop");
        exporter(&Facts { modules: Modules::default(), ..host("6.1", "", "") }).assert(Warning, "cannot tell");
    }

    #[test]
    fn only_the_default_filesystem_is_required_and_only_where_claims_are_served() {
        let facts = Facts { missing: ["resize2fs"].into(), ..host("6.9", "ext4", "xfs") };
        filesystem(&facts, 0, Profile::NODE).assert(Failed, "e2fsprogs");
        filesystem(&facts, 0, Profile::POD).assert(Failed, "resize2fs");
        filesystem(&facts, 0, Profile::STORAGE).assert(Warning, "resize2fs");
        filesystem(&facts, 1, Profile::NODE).assert(Ok, "loadable");
        filesystem(&facts, 2, Profile::NODE).assert(Warning, "the kernel lacks it");
        filesystem(&Facts { modules: Modules::default(), ..facts }, 1, Profile::NODE).assert(Warning, "cannot tell");
    }

    #[test]
    fn pods_need_programs_modules_and_cgroups() {
        let complete = host("6.9", "overlay bridge", "veth nf_tables vxlan");
        pod_kernel(&complete).assert(Ok, "veth loadable");
        pod_kernel(&Facts { has_cgroups: false, ..complete.clone() }).assert(Failed, "cgroup");
        pod_kernel(&Facts { modules: Modules::default(), ..complete.clone() }).assert(Warning, "cannot tell");
        pod_kernel(&host("6.9", "overlay bridge veth nf_tables", "")).assert(Warning, "other hosts");
        pod_kernel(&host("6.9", "overlay", "")).assert(Failed, "veth missing");
        pod_programs(&complete, Profile::NODE).assert(Ok, "installed");
        let runtime = Err("lacks nft; on Debian: apt-get install nftables".to_owned());
        let facts = Facts { runtime, missing: ["iptables", "fstrim"].into(), ..complete };
        pod_programs(&facts, Profile::NODE).assert(Failed, "install nftables");
        pod_programs(&facts, Profile::USER).assert(Warning, "as root");
        let count = |profile| judge(&facts, profile).iter().filter(|check| check.name.starts_with('p')).count();
        assert_eq!([count(Profile::NODE), count(Profile::STORAGE)], [4, 1]);
    }
}
