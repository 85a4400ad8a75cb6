//! A client's closed-loop workload: chooses the next operation and records its result.

use std::time::Duration;

use bytes::Bytes;
use cairn_client_core::{ABSENT, DATA, IoError, Op, OpId};
use cairn_types::{BLOCK_SIZE, SnapId, TraceId};

use super::{AttachState, BLOCKS, ClientHost, Flattens, Running, STATES};
use crate::bus::{Bus, Event, MS, SECOND};
use crate::history::{History, value_of};
use crate::osd::Directory;
use crate::plan::READER;
use crate::profile::Profile;

impl ClientHost {
    /// The next operation of the closed loop.
    pub(crate) fn handle_work(&mut self, bus: &mut Bus, history: &mut History, directory: &Directory) {
        if (self.resting || self.views) && self.sweep.is_empty() {
            return;
        }
        if let (Some(volume), true) = (self.volume, self.is_working() && !self.views && !self.resting)
            && (!self.shared || (self.index != READER && self.profile.shared_snapshots))
            && bus.rng.chance(self.profile.snapshots)
        {
            self.snapshot(bus, volume);
        }
        let superseded = self.is_superseded();
        let (AttachState::Working { core }, Some(volume)) = (&mut self.attach_state, self.volume) else { return };
        if !core.can_accept_op() || core.fatal().is_some() {
            return;
        }
        let blocks = core.size() / u64::from(BLOCK_SIZE);
        if self.inherits && !self.views && self.copying.is_none() && self.sweep.is_empty() && bus.rng.chance(10) {
            (self.copying, self.stays) = (Some(0), bus.rng.chance(500));
        }
        let copying = self.copying.filter(|_| self.sweep.is_empty());
        let copied = copying.is_some_and(|next| next >= blocks);
        if copied && !self.stays {
            // The last operation to finish continues the loop.
            if self.ops.is_empty() {
                self.detach_from_parents(bus, volume);
            }
            return;
        }
        // A clone that is flattened online also gets reads and writes during and after the copy.
        let copying = copying.filter(|_| !copied && (!self.stays || bus.rng.chance(500)));
        let lets_go = copied && !self.ops.values().any(|running| running.flattens == Some(Flattens::CopiesUp));
        if lets_go {
            (self.inherits, self.copying) = (false, None);
        }
        let reader = self.index == READER && self.shared;
        let quiet = bus.now >= self.profile.writes_until;
        let kind = if reader || quiet { 0 } else { bus.rng.below(1000) };
        let Profile { hot, hot_share, reads, .. } = &self.profile;
        let sweep = self.sweep.pop();
        let (first, count) = match sweep {
            Some(STATES) => (0, blocks),
            Some(block) => (block, 1),
            None if copying.is_some() => (copying.unwrap_or_default(), (blocks - copying.unwrap_or_default()).min(4)),
            // Read only from the PG that others write to, so that reads continue when no other PG answers.
            None if reader => (*bus.rng.pick(self.profile.same_object()), 1),
            None => {
                let first = if bus.rng.chance(*hot_share) { *bus.rng.pick(hot) } else { bus.rng.below(BLOCKS - 4) };
                (first, bus.rng.between(1, 3).min(BLOCKS - first))
            }
        };
        // The volume has not grown to this size yet.
        let (first, count) = if first + count > blocks { (first % blocks, 1) } else { (first, count) };
        let (offset, len) = (first * u64::from(BLOCK_SIZE), count * u64::from(BLOCK_SIZE));
        let mut values = vec![0; count as usize];
        let op = match kind {
            _ if sweep == Some(STATES) => {
                Op::Status { offset, len, since: self.since, parents: self.inherits && self.since == SnapId(0) }
            }
            _ if sweep.is_some() => Op::Read { offset, len },
            _ if lets_go => Op::LetGo,
            _ if copying.is_some() => {
                self.copying = Some(first + count);
                Op::CopyUp { offset, len }
            }
            _ if kind < *reads => Op::Read { offset, len },
            0..900 => {
                let mut data = Vec::new();
                for value in &mut values {
                    *value = history.fresh_value();
                    data.extend_from_slice(&history.payload(*value));
                }
                Op::Write { offset, data: Bytes::from(data) }
            }
            900..970 => Op::Zero { offset, len, unmap: bus.rng.chance(500) },
            _ => Op::Flush,
        };
        let is_read = matches!(op, Op::Read { .. } | Op::Status { .. });
        let states = if let Op::Status { since, .. } = op { Some(since) } else { None };
        let flattens = match op {
            Op::CopyUp { .. } => Some(Flattens::CopiesUp),
            Op::LetGo => Some(Flattens::LetsGo),
            _ => None,
        };
        let blocks = match op {
            Op::Flush | Op::CopyUp { .. } | Op::LetGo => Vec::new(),
            _ if self.views => (first..first + count).map(|block| ((volume, block), 0)).collect(),
            _ => values
                .iter()
                .enumerate()
                .map(|(index, value)| {
                    let block = (volume, first + index as u64);
                    (block, history.begin(block, *value, !is_read, bus.now, superseded))
                })
                .collect(),
        };
        bus.stats.begun += 1;
        let id = core.handle_op(Duration::from_nanos(bus.now), op, TraceId(0));
        self.ops.insert(id, Running { begun: bus.now, blocks, is_read, states, flattens });
        self.drain(bus, history, directory);
    }

    /// Records a finished operation and schedules the next.
    pub(super) fn done(&mut self, bus: &mut Bus, history: &mut History, op: OpId, result: Result<Bytes, IoError>) {
        if let Some(tenant) = &mut self.tenant {
            bus.stats.ops += 1;
            return tenant.handle_done(op, result);
        }
        let Some(running) = self.ops.remove(&op) else { return };
        bus.stats.ops += 1;
        if bus.now - running.begun > SECOND {
            bus.say(|| format!("client {} waited {} ms for {running:?}", self.index, (bus.now - running.begun) / MS));
        }
        bus.stats.slowest = bus.stats.slowest.max(bus.now - running.begun);
        match result {
            Ok(data) if running.states.is_some() => {
                let since = running.states.unwrap_or_default();
                for ((block, at), state) in running.blocks.iter().zip(&data) {
                    bus.note(&[block.1, u64::from(*state)]);
                    match *state {
                        // The block has data, and only a read can tell its value.
                        DATA => {}
                        ABSENT if since != SnapId(0) => self.unchanged.push((*block, since, self.view)),
                        _ if self.views => self.viewed.push((*block, self.view, 0)),
                        _ => history.end(*block, *at, Some(0), bus.now),
                    }
                }
            }
            Ok(data) => {
                for (index, (block, at)) in running.blocks.iter().enumerate() {
                    let start = index * BLOCK_SIZE as usize;
                    let value = running.is_read.then(|| value_of(&data[start..start + BLOCK_SIZE as usize]));
                    match value {
                        Some(None) => self.failure = Some(format!("a read of {block:?} gave a torn block")),
                        Some(Some(value)) if self.views => self.viewed.push((*block, self.view, value)),
                        value => history.end(*block, *at, value.flatten(), bus.now),
                    }
                    bus.note(&[block.1, value.flatten().unwrap_or(0)]);
                }
            }
            // A superseded session may still read after its successor has released the parents.
            Err(IoError::NoSnapshot) if !self.views && !self.is_superseded() => {
                self.failure = Some("the parents of an attached clone are gone".to_owned());
                return;
            }
            Err(IoError::Fenced | IoError::NoSnapshot) => return,
            Err(error) => self.failure = Some(format!("an operation failed: {error}")),
        }
        if running.flattens == Some(Flattens::LetsGo) {
            self.release_parents(bus);
        }
        let pause = if self.sweep.is_empty() { bus.rng.below(self.profile.think) } else { 0 };
        bus.after(pause, Event::Work { client: self.index });
    }
}
