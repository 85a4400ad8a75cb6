//! An OSD's storage, which outlives its process: the real engine on a simulated disk, or an in-memory model of it. Jobs take
//! virtual time, and the simulation completes them.

use std::collections::{BTreeMap, BTreeSet};

use cairn_osd_core::{LoadedPg, ReadFailure, Transaction};
use cairn_types::io::{BlockState, ReadData};
use cairn_types::peer::{ObjectKey, Room};
use cairn_types::scrub::BlockCopy;
use cairn_types::{Epoch, ObjectId, PgId};

use crate::engine::{Engine, WriteFault};
use crate::faults::DiskFault;
use crate::model::Model;
use crate::rng::Rng;

/// A completed job, identified by its caller's token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Done {
    Persisted(u64),
    Read(u64, Result<ReadData, ReadFailure>),
    Listed(u64, Vec<ObjectId>),
    Inspected(u64, Vec<BlockCopy>),
    /// The store has failed: the process must end.
    Failed(String),
}

/// Every block of a PG, for the checker.
#[derive(Clone, Debug, Default)]
pub(crate) struct Content {
    /// The checksum of each; 0: explicit zeros.
    pub(crate) blocks: BTreeMap<(ObjectId, u32), u32>,
    /// Blocks known to be bad, which are never returned to a reader.
    pub(crate) bad: BTreeSet<(ObjectId, u32)>,
}

impl Content {
    pub(crate) fn note(&mut self, object: ObjectId, at: u32, state: BlockState) {
        match state {
            BlockState::Absent => None,
            BlockState::Zero => self.blocks.insert((object, at), 0),
            BlockState::Data { checksum } => self.blocks.insert((object, at), checksum),
        };
    }
}

/// The real engine or its model.
pub(crate) enum Medium {
    Model(Box<Model>),
    Engine(Box<Engine>),
}

/// A point-in-time copy of a disk.
#[derive(Clone, Debug)]
pub(crate) enum Image {
    Model(Box<Model>),
    Engine(cairn_disk::SimDisk),
}

impl Medium {
    pub(crate) fn submit(&mut self, tag: u64, transaction: Transaction) {
        match self {
            Self::Model(model) => model.submit(tag, transaction),
            Self::Engine(engine) => engine.submit(tag, transaction),
        }
    }

    pub(crate) fn submit_epoch(&mut self, tag: u64, epoch: Epoch) {
        match self {
            Self::Model(model) => model.submit_epoch(tag, epoch),
            Self::Engine(engine) => engine.submit_epoch(tag, epoch),
        }
    }

    pub(crate) fn read(&mut self, tag: u64, pg: PgId, object: ObjectId, offset: u32, len: u32) {
        match self {
            Self::Model(model) => model.read(tag, object, offset, len),
            Self::Engine(engine) => engine.read(tag, pg, object, offset, len),
        }
    }

    pub(crate) fn inspect(&mut self, tag: u64, pg: PgId, object: ObjectId, (offset, len): (u32, u32), deep: bool) {
        match self {
            Self::Model(model) => model.inspect(tag, object, (offset, len)),
            Self::Engine(engine) => engine.inspect(tag, pg, object, (offset, len), deep),
        }
    }

    pub(crate) fn list(&mut self, tag: u64, pg: PgId, pg_count: u32, after: Option<ObjectKey>, limit: usize) {
        match self {
            Self::Model(model) => model.list(tag, pg, pg_count, after, limit),
            Self::Engine(engine) => engine.list(tag, pg, pg_count, after, limit),
        }
    }

    /// Jobs that were not handed to the disk yet; true for those that take as long as a flush.
    pub(crate) fn take_jobs(&mut self) -> Vec<(u64, bool)> {
        match self {
            Self::Model(model) => model.take_jobs(),
            Self::Engine(engine) => engine.take_jobs(),
        }
    }

    /// The disk has finished a job.
    pub(crate) fn finish(&mut self, job: u64) {
        match self {
            Self::Model(model) => model.finish(job),
            Self::Engine(engine) => engine.finish(job),
        }
    }

    pub(crate) fn take_done(&mut self) -> Option<Done> {
        match self {
            Self::Model(model) => model.take_done(),
            Self::Engine(engine) => engine.take_done(),
        }
    }

    /// The process dies. A power cut takes what was not flushed; a kill takes nothing that reached the disk.
    pub(crate) fn crash(&mut self, power: bool, rng: &mut Rng) {
        match self {
            Self::Model(model) => model.crash(power, rng),
            Self::Engine(engine) => engine.crash(power, rng),
        }
    }

    /// Loads the state at startup.
    pub(crate) fn load(&mut self) -> Result<(Epoch, Vec<(PgId, LoadedPg)>), String> {
        match self {
            Self::Model(model) => Ok(model.load()),
            Self::Engine(engine) => engine.load(),
        }
    }

    /// Injects a disk fault. The model of the store ignores it.
    pub(crate) fn inject_disk_fault(&mut self, what: DiskFault, rng: &mut Rng) {
        let Self::Engine(engine) = self else { return };
        match what {
            DiskFault::Rot(blocks) => engine.rot(rng, blocks),
            DiskFault::Unreadable(blocks) => engine.make_unreadable(rng, blocks),
            DiskFault::Misdirected => engine.misdirect_next_write(WriteFault::Elsewhere),
            DiskFault::Dropped => engine.misdirect_next_write(WriteFault::Nowhere),
            DiskFault::WriteError => engine.fail_next_write(),
            DiskFault::SyncError => engine.fail_next_sync(),
            DiskFault::Full(_) => engine.set_full(true),
            DiskFault::Crowded(_) => engine.set_crowded(true),
            DiskFault::Garbled => engine.garble_at_next_start(rng),
            DiskFault::RottenLog => engine.rot_log(rng),
            DiskFault::RolledBack(_) => {}
        }
    }

    /// Probes for free space, as a full OSD does periodically. Only a checkpoint detects that space is available again.
    pub(crate) fn look_for_room(&mut self) {
        if let Self::Engine(engine) = self {
            engine.look_for_room();
        }
    }

    /// Ends a disk-full fault.
    pub(crate) fn clear_disk_full(&mut self) {
        if let Self::Engine(engine) = self {
            engine.set_full(false);
            engine.set_crowded(false);
        }
    }

    /// The current free-space level, given the previous one.
    pub(crate) fn room(&self, before: Room) -> Room {
        match self {
            Self::Model(_) => Room::ForData,
            Self::Engine(engine) => engine.room(before),
        }
    }

    /// An imitator of the store's structures, while a real store is open.
    pub(crate) fn imitator(&self) -> Option<cairn_store::Imitator> {
        match self {
            Self::Model(_) => None,
            Self::Engine(engine) => engine.imitator(),
        }
    }

    /// Copies the current state.
    pub(crate) fn image(&self) -> Image {
        match self {
            Self::Model(model) => Image::Model(model.clone()),
            Self::Engine(engine) => Image::Engine(engine.image()),
        }
    }

    /// Restores the state from an image.
    pub(crate) fn restore(&mut self, image: &Image) {
        match (self, image) {
            (Self::Model(model), Image::Model(image)) => model.restore(image),
            (Self::Engine(engine), Image::Engine(image)) => engine.restore(image),
            _ => {}
        }
    }

    /// Every block of a PG, pending entries included, for the checker.
    pub(crate) fn content(&mut self, pg: PgId, pg_count: u32) -> Content {
        match self {
            Self::Model(model) => Content { blocks: model.content(pg, pg_count), bad: BTreeSet::new() },
            Self::Engine(engine) => engine.content(pg, pg_count),
        }
    }
}
