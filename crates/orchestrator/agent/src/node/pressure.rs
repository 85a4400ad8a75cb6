//! Whether the node runs short of memory or disk, and which pod leaves it then. Pure.

use std::cmp::Reverse;

const MIB: u64 = 1 << 20;
/// With less memory than this to give, the kernel soon kills whom it likes.
const MEMORY_LEAST: u64 = 100 * MIB;
/// This part of the disk must be free.
const DISK_LEAST_PART: u64 = 20;
/// Of a large disk, a smaller part is enough.
const DISK_LEAST_MOST: u64 = 1024 * MIB;
/// A pod that would give back less than this is left alone.
const WORTH: u64 = 16 * MIB;

/// What the node has left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Room {
    pub(crate) memory_bytes: u64,
    pub(crate) disk_bytes: u64,
    /// The whole disk.
    pub(crate) disk_size: u64,
}

/// What can run short.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Supply {
    Memory,
    Disk,
}

impl Supply {
    pub(crate) const ALL: [Supply; 2] = [Supply::Memory, Supply::Disk];

    /// The Node's condition.
    pub(crate) fn condition(self) -> &'static str {
        match self {
            Supply::Memory => "MemoryPressure",
            Supply::Disk => "DiskPressure",
        }
    }

    /// As containers ask for it.
    pub(crate) fn resource(self) -> &'static str {
        match self {
            Supply::Memory => "memory",
            Supply::Disk => "ephemeral-storage",
        }
    }

    /// Reason and message of the condition.
    pub(crate) fn words(self, short: bool) -> (&'static str, &'static str) {
        match (self, short) {
            (Supply::Memory, false) => ("KubeletHasSufficientMemory", "the node has memory to give"),
            (Supply::Memory, true) => (
                "KubeletHasInsufficientMemory",
                "the node is short of memory: pods that use more than they asked for leave it one by one",
            ),
            (Supply::Disk, false) => ("KubeletHasNoDiskPressure", "the node has disk to give"),
            (Supply::Disk, true) => (
                "KubeletHasDiskPressure",
                "the node's disk is nearly full: pods that use more than they asked for leave it one by one",
            ),
        }
    }
}

impl Room {
    /// Whether too little is left. A node that was short stays so until twice as much is free, so that it does not call pods
    /// back that it has just sent away.
    pub(crate) fn is_short(&self, of: Supply, before: bool) -> bool {
        let (free, least) = match of {
            Supply::Memory => (self.memory_bytes, MEMORY_LEAST),
            Supply::Disk => (self.disk_bytes, (self.disk_size / DISK_LEAST_PART).min(DISK_LEAST_MOST)),
        };
        free < if before { least * 2 } else { least }
    }
}

/// A pod that may leave, with what it uses of the supply that is short.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Tenant<T> {
    pub(crate) pod: T,
    pub(crate) priority: i32,
    pub(crate) used: u64,
    pub(crate) asked: u64,
}

impl<T> Tenant<T> {
    fn excess(&self) -> u64 {
        self.used.saturating_sub(self.asked)
    }
}

/// Who leaves first: of those that use more than they asked for, the least important, and of these the one that is most
/// beyond it. So pods that asked for nothing go first, and one that has what it asked for stays.
pub(crate) fn first_to_leave<T>(tenants: Vec<Tenant<T>>) -> Option<Tenant<T>> {
    let beyond = tenants.into_iter().filter(|tenant| tenant.excess() >= WORTH);
    beyond.min_by_key(|tenant| (tenant.priority, Reverse(tenant.excess())))
}

#[cfg(test)]
mod tests {
    use super::{MIB, Room, Supply, Tenant, first_to_leave};

    #[test]
    fn pressure_begins_late_and_ends_later() {
        let room = |memory: u64, disk: u64, size: u64| Room {
            memory_bytes: memory * MIB,
            disk_bytes: disk * MIB,
            disk_size: size * MIB,
        };
        let memory = |free: u64, before: bool| room(free, 0, 0).is_short(Supply::Memory, before);
        assert!(memory(99, false) && !memory(100, false) && memory(199, true) && !memory(200, true));
        let disk = |free: u64, size: u64| room(0, free, size).is_short(Supply::Disk, false);
        assert!(disk(99, 2000) && !disk(100, 2000), "a twentieth");
        assert!(disk(1023, 4_000_000) && !disk(1024, 4_000_000), "of a large one, a gibibyte");
        assert!(!disk(0, 0), "a filesystem without a size, as in memory, is never full");
    }

    #[test]
    fn those_that_take_more_than_they_asked_for_go_first() {
        let tenant = |pod: &'static str, priority: i32, used: u64, asked: u64| Tenant {
            pod,
            priority,
            used: used * MIB,
            asked: asked * MIB,
        };
        let mut tenants = vec![
            tenant("has what it asked for", -5, 900, 1000),
            tenant("small", -5, 1, 0),
            tenant("important", 100, 800, 0),
            tenant("a bit beyond", 0, 300, 250),
            tenant("asked for nothing", 0, 200, 0),
        ];
        let mut order = Vec::new();
        while let Some(first) = first_to_leave(tenants.clone()) {
            tenants.retain(|tenant| tenant.pod != first.pod);
            order.push(first.pod);
        }
        assert_eq!(order, ["asked for nothing", "a bit beyond", "important"]);
    }
}
