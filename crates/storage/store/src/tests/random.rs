//! Random transactions that a replication core could order.

use bytes::Bytes;
use cairn_types::peer::{EntryOp, LogPoint, Logged, Run, RunContent};
use cairn_types::{BLOCK_SIZE, ConfVersion, ObjectId, PgId, SnapId, Version, VolumeId};

use super::harness::{Rng, appended, bytes, checksums, data_run, entry, object, object_of, write, zero};
use super::model::{Cell, PgModel};
use crate::{Imitator, Transaction};

const BLOCKS: u64 = 150;
/// A layer is joined in parts of so many blocks.
const SLICE: u32 = 50;

/// What a PG's transactions are about: three layers of one object, lowest first, another object, and two layers of an
/// object of a second volume, as a clone is one. The snapshots are the PG's own, or another PG would cover up a layer
/// that opening forgets; both volumes use one number, or confusing the volumes would not show.
pub(super) fn objects(pg: PgId) -> [ObjectId; 6] {
    let (first, clone) = (object(pg, 0), object_of(VolumeId(2), pg, 0));
    let [base, older, newer] = [0, 2 * pg.index + 1, 2 * pg.index + 2].map(|id| SnapId(id.into()));
    [first.at(base), first.at(older), first.at(newer), object(pg, 1), clone.at(base), clone.at(older)]
}

/// The layers that can go, each with the one that it is joined with.
pub(super) fn joins(pg: PgId) -> [(ObjectId, ObjectId); 3] {
    let [base, older, newer, _, clone_base, clone_older] = objects(pg);
    [(newer, older), (older, base), (clone_older, clone_base)]
}

pub(super) fn any_object(rng: &mut Rng, pg: PgId) -> ObjectId {
    let all = objects(pg);
    all[rng.below(all.len() as u64) as usize]
}

/// The next transaction of a PG in this state.
pub(super) fn transaction(rng: &mut Rng, pg: PgId, model: &PgModel) -> Transaction {
    if rng.chance(10) {
        let (layer, below) = joins(pg)[rng.below(3) as usize];
        return appended(pg, model.end, join_slice(model, layer, below));
    }
    let mut t = Transaction::new(pg, model.commit);
    let mut end = model.end;
    if rng.chance(8) && !model.pending.is_empty() {
        let to = model.commit + rng.below(model.end - model.commit + 1);
        t.rewind = Some(if rng.chance(10) { 0 } else { to });
        end = if t.rewind == Some(0) { model.commit } else { to };
    }
    if rng.chance(70) {
        t.commit = model.commit + rng.below(end - model.commit + 1);
    }
    if rng.chance(2) {
        end = t.commit.max(end) + rng.below(5);
        t.restart = Some(LogPoint { version: Version { c: ConfVersion(1), seq: end }, hash: rng.next() });
    }
    for _ in 0..rng.below(4) {
        end += 1;
        t.append.push(logged(rng, pg, end));
    }
    if rng.chance(15) {
        for _ in 0..=rng.below(2) {
            let object = any_object(rng, pg);
            if t.content.iter().all(|(o, _)| *o != object) {
                t.content.push((object, runs(rng)));
            }
        }
    }
    if rng.chance(4) {
        t.remove.push(any_object(rng, pg));
    }
    if rng.chance(20) {
        t.trim = Some(t.commit.saturating_sub(rng.below(10)));
    }
    for _ in 0..rng.below(3) {
        let name = vec![b'a' + rng.below(5) as u8];
        let len = if rng.chance(20) { 5000 } else { 40 };
        let value = rng.chance(70).then(|| Bytes::from(vec![rng.next() as u8; rng.below(len) as usize]));
        t.attributes.retain(|(n, _)| *n != name);
        t.attributes.push((name, value));
    }
    t
}

/// Replaces about one block of data in four with an imitation of a record, an index node or a superblock. The choice
/// depends on the data alone and draws no random number.
pub(super) fn imitate(t: &mut Transaction, imitator: &Imitator) {
    let entries = t.append.iter_mut().filter_map(|logged| match &mut logged.entry.op {
        EntryOp::Write { checksums, .. } => Some((&mut logged.data, checksums)),
        _ => None,
    });
    let runs = t.content.iter_mut().flat_map(|(_, runs)| runs).filter_map(|run| match &mut run.content {
        RunContent::Data { data, checksums } => Some((data, checksums)),
        _ => None,
    });
    for (data, sums) in entries.chain(runs) {
        let mut blocks = data.to_vec();
        for (block, sum) in blocks.chunks_mut(4096).zip(sums.iter()).filter(|(_, sum)| **sum % 4 == 0) {
            block.copy_from_slice(&imitator.block((sum / 4).into(), (*sum).into()));
        }
        *sums = checksums(&blocks);
        *data = blocks.into();
    }
}

/// The next entries with which a deleted snapshot's layer goes, as `osd-core` orders them (`pg/join.rs`): a slice's runs
/// are written below, the slice is unmapped above, and after the last one the layer is removed.
pub(super) fn join_slice(model: &PgModel, layer: ObjectId, below: ObjectId) -> Vec<Logged> {
    let mut blocks = model.tip().remove(&layer).unwrap_or_default();
    let start = blocks.keys().next().map_or(0, |block| block / SLICE * SLICE);
    let rest = blocks.split_off(&(start + SLICE));
    let slice: Vec<(u32, Cell)> = blocks.into_iter().collect();
    let mut entries = Vec::new();
    let next = |entries: &[Logged]| model.end + 1 + entries.len() as u64;
    for run in slice.chunk_by(|a, b| a.0 + 1 == b.0 && a.1.data().is_some() == b.1.data().is_some()) {
        let data: Option<Vec<&[u8]>> = run.iter().map(|(_, cell)| cell.data()).collect();
        entries.push(match data {
            Some(data) => write(next(&entries), below, run[0].0, data.concat().into()),
            None => zero(next(&entries), below, run[0].0, run.len() as u32, false),
        });
    }
    if !entries.is_empty() {
        entries.push(zero(next(&entries), layer, start, SLICE, true));
    }
    if rest.is_empty() {
        entries.push(Logged { entry: entry(next(&entries), EntryOp::Remove { object: layer }), data: Bytes::new() });
    }
    entries
}

fn logged(rng: &mut Rng, pg: PgId, seq: u64) -> Logged {
    let object = any_object(rng, pg);
    let block = rng.below(BLOCKS) as u32;
    match rng.below(20) {
        0..=11 => write(seq, object, block, bytes(rng.next(), 1 + rng.below(3) as u32)),
        12..=15 => write(seq, object, block, bytes(rng.next(), 17 + rng.below(30) as u32)),
        16 => zero(seq, object, block, 1 + rng.below(40) as u32, false),
        17 | 18 => zero(seq, object, block, 1 + rng.below(40) as u32, true),
        _ => Logged { entry: entry(seq, EntryOp::Remove { object }), data: Bytes::new() },
    }
}

fn runs(rng: &mut Rng) -> Vec<Run> {
    let mut runs = Vec::new();
    let mut block = rng.below(20) as u32;
    for _ in 0..=rng.below(3) {
        let len = if rng.chance(20) { 17 + rng.below(20) } else { 1 + rng.below(4) } as u32;
        runs.push(match rng.below(5) {
            0 => Run { offset: block * BLOCK_SIZE, len: len * BLOCK_SIZE, content: RunContent::Absent },
            1 => Run { offset: block * BLOCK_SIZE, len: len * BLOCK_SIZE, content: RunContent::Zero },
            _ => data_run(block, bytes(rng.next(), len)),
        });
        block += len + rng.below(9) as u32;
    }
    runs
}
