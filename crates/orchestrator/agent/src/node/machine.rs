//! Reads the machine's CPUs, memory, disk, addresses and names from /proc, /etc and /sys.

use std::net::{IpAddr, UdpSocket};
use std::path::Path;

use super::pressure::FreeResources;

/// Pods that a node runs at most, as Kubernetes has it by default.
const PODS_MAX: u32 = 110;

/// The machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Machine {
    pub(crate) cpus: usize,
    pub(crate) memory_bytes: i64,
    pub(crate) disk_bytes: u64,
    pub(crate) pods: u32,
    pub(crate) hostname: String,
    pub(crate) machine_id: String,
    pub(crate) system_uuid: String,
    pub(crate) boot_id: String,
    pub(crate) kernel: String,
    pub(crate) os_image: String,
}

impl Machine {
    /// Inspects the machine. `root` is the directory for pod data.
    pub(crate) fn measure(root: &Path) -> Machine {
        let text = |path: &str| std::fs::read_to_string(path).map(|text| text.trim().to_owned()).unwrap_or_default();
        let system = rustix::system::uname();
        let disk_bytes = rustix::fs::statvfs(root).map_or(0, |stat| stat.f_blocks * stat.f_frsize);
        let machine_id = text("/etc/machine-id");
        let uuid = text("/sys/class/dmi/id/product_uuid");
        Machine {
            cpus: std::thread::available_parallelism().map_or(1, usize::from),
            memory_bytes: memory(&text("/proc/meminfo"), "MemTotal:"),
            disk_bytes,
            pods: PODS_MAX,
            hostname: system.nodename().to_string_lossy().into_owned(),
            system_uuid: if uuid.is_empty() { machine_id.clone() } else { uuid },
            machine_id,
            boot_id: text("/proc/sys/kernel/random/boot_id"),
            kernel: system.release().to_string_lossy().into_owned(),
            os_image: os_name(&text("/etc/os-release")),
        }
    }
}

impl FreeResources {
    /// Measures free memory and disk. A value that cannot be read counts as plentiful.
    pub(crate) fn measure(root: &Path, cgroup: &str) -> FreeResources {
        let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
        let memory_bytes = u64::try_from(memory(&meminfo, "MemAvailable:")).ok().filter(|bytes| *bytes > 0);
        let memory_bytes = memory_bytes.into_iter().chain(crate::cgroups::memory_left(cgroup)).min();
        // Pods may have a filesystem of their own.
        let (disk_bytes, disk_size) = rustix::fs::statvfs(root.join("pods"))
            .or_else(|_| rustix::fs::statvfs(root))
            .map_or((u64::MAX, 0), |stat| (stat.f_bavail * stat.f_frsize, stat.f_blocks * stat.f_frsize));
        FreeResources { memory_bytes: memory_bytes.unwrap_or(u64::MAX), disk_bytes, disk_size }
    }
}

/// Bytes, from a line of /proc/meminfo; 0 if there is none.
fn memory(meminfo: &str, name: &str) -> i64 {
    let line = meminfo.lines().find_map(|line| line.strip_prefix(name));
    line.and_then(|line| line.split_whitespace().next()?.parse::<i64>().ok()).map_or(0, |kib| kib * 1024)
}

fn os_name(release: &str) -> String {
    let name = release.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));
    name.map_or_else(|| "Linux".to_owned(), |name| name.trim_matches('"').to_owned())
}

/// The address by which this machine reaches others; loopback when it reaches none.
pub(crate) fn address() -> IpAddr {
    // Connecting a datagram socket sends nothing: it only makes the kernel choose a route. The address is reserved for
    // documentation.
    let chosen = UdpSocket::bind("0.0.0.0:0").and_then(|socket| {
        socket.connect("192.0.2.1:9")?;
        socket.local_addr()
    });
    chosen.map_or(IpAddr::from([127, 0, 0, 1]), |address| address.ip())
}

/// The resolver configuration that pods may inherit. A stub resolver on loopback is no use to them, so where
/// systemd-resolved keeps the real servers, those are taken.
pub(crate) fn resolv_conf() -> String {
    let own = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    if own.lines().any(|line| line.trim() == "nameserver 127.0.0.53") {
        return std::fs::read_to_string("/run/systemd/resolve/resolv.conf").unwrap_or(own);
    }
    own
}

#[cfg(test)]
mod tests {
    use super::{FreeResources, Machine, memory, os_name};

    #[test]
    fn the_machine_is_seen() {
        let machine = Machine::measure(std::path::Path::new("/tmp"));
        assert!(machine.cpus > 0 && machine.memory_bytes > 0 && machine.disk_bytes > 0);
        let resources_left = FreeResources::measure(std::path::Path::new("/tmp"), "/no-such-cgroup");
        assert!(resources_left.memory_bytes > 0 && resources_left.memory_bytes < machine.memory_bytes.unsigned_abs());
        assert_eq!(resources_left.disk_size, machine.disk_bytes);
        assert!(!machine.kernel.is_empty() && !machine.hostname.is_empty());
        assert_eq!(memory("MemTotal:       2048 kB\nMemFree: 1 kB", "MemTotal:"), 2 << 20);
        assert_eq!(os_name("NAME=x\nPRETTY_NAME=\"Debian 12\"\n"), "Debian 12");
    }
}
