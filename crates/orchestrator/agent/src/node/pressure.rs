//! Detects memory and disk pressure, and picks the pod to evict. No I/O.

use std::cmp::Reverse;

const MIB: u64 = 1 << 20;
/// Memory pressure threshold. Below it, the kernel's OOM killer is about to act.
const MIN_FREE_MEMORY: u64 = 100 * MIB;
/// Disk pressure threshold, as a divisor of the disk's size.
const MIN_FREE_DISK_DIVISOR: u64 = 20;
/// Upper limit on the disk pressure threshold, for large disks.
const MIN_FREE_DISK_CAP: u64 = 1024 * MIB;
/// A pod is not evicted if that would free less than this.
const MIN_RECLAIM: u64 = 16 * MIB;

/// The node's free resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FreeResources {
    pub(crate) memory_bytes: u64,
    pub(crate) disk_bytes: u64,
    /// The whole disk.
    pub(crate) disk_size: u64,
}

/// A resource that can come under pressure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PressureResource {
    Memory,
    Disk,
}

impl PressureResource {
    pub(crate) const ALL: [PressureResource; 2] = [PressureResource::Memory, PressureResource::Disk];

    /// The Node's condition.
    pub(crate) fn condition(self) -> &'static str {
        match self {
            PressureResource::Memory => "MemoryPressure",
            PressureResource::Disk => "DiskPressure",
        }
    }

    /// The resource's name in container requests.
    pub(crate) fn resource(self) -> &'static str {
        match self {
            PressureResource::Memory => "memory",
            PressureResource::Disk => "ephemeral-storage",
        }
    }

    /// Reason and message of the condition.
    pub(crate) fn words(self, short: bool) -> (&'static str, &'static str) {
        match (self, short) {
            (PressureResource::Memory, false) => {
                ("KubeletHasSufficientMemory", "the node has sufficient memory available")
            }
            (PressureResource::Memory, true) => (
                "KubeletHasInsufficientMemory",
                "the node is short of memory: pods that exceed their requests are evicted one at a time",
            ),
            (PressureResource::Disk, false) => {
                ("KubeletHasNoDiskPressure", "the node has sufficient disk space available")
            }
            (PressureResource::Disk, true) => (
                "KubeletHasDiskPressure",
                "the node's disk is nearly full: pods that exceed their requests are evicted one at a time",
            ),
        }
    }
}

impl FreeResources {
    /// Whether the resource is under pressure. Pressure ends only when twice the threshold is free, so that evicted pods are
    /// not scheduled straight back.
    pub(crate) fn is_short(&self, of: PressureResource, before: bool) -> bool {
        let (free, least) = match of {
            PressureResource::Memory => (self.memory_bytes, MIN_FREE_MEMORY),
            PressureResource::Disk => {
                (self.disk_bytes, (self.disk_size / MIN_FREE_DISK_DIVISOR).min(MIN_FREE_DISK_CAP))
            }
        };
        free < if before { least * 2 } else { least }
    }
}

/// An eviction candidate, with its usage of the resource under pressure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Candidate<T> {
    pub(crate) pod: T,
    pub(crate) priority: i32,
    pub(crate) used: u64,
    pub(crate) asked: u64,
}

impl<T> Candidate<T> {
    fn excess(&self) -> u64 {
        self.used.saturating_sub(self.asked)
    }
}

/// Picks the pod to evict: among those that exceed their request, the lowest priority, then the largest excess. Pods without
/// requests therefore go first, and a pod within its request stays.
pub(crate) fn first_to_evict<T>(candidates: Vec<Candidate<T>>) -> Option<Candidate<T>> {
    let beyond = candidates.into_iter().filter(|tenant| tenant.excess() >= MIN_RECLAIM);
    beyond.min_by_key(|tenant| (tenant.priority, Reverse(tenant.excess())))
}

#[cfg(test)]
mod tests {
    use super::{Candidate, FreeResources, MIB, PressureResource, first_to_evict};

    #[test]
    fn pressure_begins_late_and_ends_later() {
        let resources_left = |memory: u64, disk: u64, size: u64| FreeResources {
            memory_bytes: memory * MIB,
            disk_bytes: disk * MIB,
            disk_size: size * MIB,
        };
        let memory = |free: u64, before: bool| resources_left(free, 0, 0).is_short(PressureResource::Memory, before);
        assert!(memory(99, false) && !memory(100, false) && memory(199, true) && !memory(200, true));
        let disk = |free: u64, size: u64| resources_left(0, free, size).is_short(PressureResource::Disk, false);
        assert!(disk(99, 2000) && !disk(100, 2000), "a twentieth");
        assert!(disk(1023, 4_000_000) && !disk(1024, 4_000_000), "of a large one, a gibibyte");
        assert!(!disk(0, 0), "a filesystem without a size, as in memory, is never full");
    }

    #[test]
    fn those_that_take_more_than_they_asked_for_go_first() {
        let tenant = |pod: &'static str, priority: i32, used: u64, asked: u64| Candidate {
            pod,
            priority,
            used: used * MIB,
            asked: asked * MIB,
        };
        let mut candidates = vec![
            tenant("has what it asked for", -5, 900, 1000),
            tenant("small", -5, 1, 0),
            tenant("important", 100, 800, 0),
            tenant("a bit beyond", 0, 300, 250),
            tenant("asked for nothing", 0, 200, 0),
        ];
        let mut order = Vec::new();
        while let Some(first) = first_to_evict(candidates.clone()) {
            candidates.retain(|tenant| tenant.pod != first.pod);
            order.push(first.pod);
        }
        assert_eq!(order, ["asked for nothing", "a bit beyond", "important"]);
    }
}
