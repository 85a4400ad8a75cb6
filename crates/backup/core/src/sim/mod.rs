//! The simulation of the repository. Workers take the lease from each other, freeze, wake and die, and their requests are lost,
//! reordered and delivered long after they have timed out. The clock jumps. Another cluster reads meanwhile.
//!
//! After every change of the bucket:
//! 1. Every backup that it lists restores to the bytes of its snapshot.
//! 2. Every backup that was reported as made is listed, until a worker is asked to remove it.
//! 3. No backup that was reported as removed is listed.
//!
//! A reader gets the right bytes, or learns that the backup was deleted.

mod bucket;
mod scenarios;
mod volume;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::task::{Context, Waker};

use bytes::Bytes;
use cairn_proto::meta::BackupInfo;
use futures::FutureExt as _;
use futures::future::LocalBoxFuture;
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom as _;
use rand::{Rng as _, SeedableRng as _};

use self::bucket::{Pending, Process, Store};
use self::volume::{GEOMETRY, Snapshot, changed};
use crate::injected::{Bug, CHOSEN};
use crate::{CollectOptions, Error, Family, Progress, Reader};

const FAMILY: &str = "cluster/1";
const STEPS: usize = 1200;
const DAY_S: u64 = 86_400;
/// The sender that stands for another cluster.
const READER: u64 = u64::MAX;

/// What users have been told.
#[derive(Default)]
struct Ledger {
    snapshots: BTreeMap<String, Bytes>,
    made: BTreeSet<String>,
    removed: BTreeSet<String>,
    /// Backups that needed a pack when the bucket lost it, or that were under way then.
    harmed: BTreeSet<String>,
    violation: Option<String>,
    /// Backups, removals, deleted bytes and reads that succeeded.
    counts: [u64; 4],
}

type Shared = Rc<RefCell<Ledger>>;

fn now<T>(future: impl Future<Output = T>) -> T {
    future.now_or_never().expect("sender 0 never waits")
}

async fn back_up(process: &Process, id: &str, snapshot: &Snapshot, base: Option<&str>) -> Result<BackupInfo, Error> {
    let mut family = Family::open_or_create(process.environment(), FAMILY, GEOMETRY, process).await?;
    let draft = family.upload(snapshot, base, &Progress::default()).await?;
    family.commit(draft, BackupInfo { id: id.to_owned(), ..BackupInfo::default() }, Bytes::new(), process).await?;
    Ok(family.backup(id).unwrap().clone())
}

async fn restore(process: &Process, id: &str) -> Result<Bytes, Error> {
    let reader = Reader::open(process.environment(), FAMILY, id).await?;
    reader.read(0..reader.info().size).await
}

async fn work(process: &Process, ledger: &Shared, random: &mut SmallRng) -> Result<(), Error> {
    let choice = random.random_range(0..10);
    if choice < 4 {
        let (id, snapshot, base) = {
            let mut ledger = ledger.borrow_mut();
            let content = changed(&ledger.snapshots.values().last().cloned().unwrap_or_default(), random);
            let base = ledger.made.iter().choose(random).filter(|_| random.random_ratio(3, 4)).cloned();
            let id = format!("{:016x}", ledger.snapshots.len());
            ledger.snapshots.insert(id.clone(), content.clone());
            (
                id,
                Snapshot {
                    content,
                    base: base.as_ref().map(|base| ledger.snapshots[base].clone()).unwrap_or_default(),
                },
                base,
            )
        };
        back_up(process, &id, &snapshot, base.as_deref()).await?;
        let mut ledger = ledger.borrow_mut();
        ledger.counts[0] += 1;
        ledger.made.insert(id);
        return Ok(());
    }
    let mut family = Family::open_or_create(process.environment(), FAMILY, GEOMETRY, process).await?;
    if choice < 7 {
        let count = family.backups().count().saturating_sub(random.random_range(0..3));
        let chosen: BTreeSet<String> =
            family.backups().map(|backup| backup.id.clone()).choose_multiple(random, count).into_iter().collect();
        ledger.borrow_mut().removed.extend(chosen.iter().map(|id| format!("asked {id}")));
        family.retain(|backup| !chosen.contains(&backup.id));
        family.publish(process).await?;
        let mut ledger = ledger.borrow_mut();
        ledger.counts[1] += chosen.len() as u64;
        ledger.removed.extend(chosen);
        return Ok(());
    }
    let delay_s = if random.random() { 0 } else { DAY_S };
    let collected = family.collect(process, CollectOptions { delay_s, dry_run: false }).await?;
    ledger.borrow_mut().counts[2] += collected.deleted;
    Ok(())
}

async fn worker(process: Process, ledger: Shared, seed: u64) {
    let mut random = SmallRng::seed_from_u64(seed);
    // A worker learns late that it has lost the lease, if at all.
    while work(&process, &ledger, &mut random).await != Err(Error::Unavailable("the lease is lost".into()))
        || random.random()
    {}
}

async fn read_some(process: &Process, ledger: &Shared, random: &mut SmallRng) -> Result<(), Error> {
    let Some(family) = Family::open(process.environment(), FAMILY).await? else { return Ok(()) };
    let Some(id) = family.backups().map(|backup| backup.id.clone()).choose(random) else { return Ok(()) };
    let expected = ledger.borrow().snapshots[&id].clone();
    let reader = Reader::open(process.environment(), FAMILY, &id).await?;
    for start in (0..expected.len()).step_by(333) {
        let range = start..expected.len().min(start + 333);
        let read = reader.read(range.start as u64..range.end as u64).await;
        let mut ledger = ledger.borrow_mut();
        match read {
            Ok(data) if data == expected[range] => ledger.counts[3] += 1,
            Ok(_) => ledger.violation = Some(format!("a reader got wrong bytes of {id}")),
            Err(error @ Error::Damaged { .. }) if !ledger.harmed.contains(&id) => {
                ledger.violation = Some(format!("a reader of {id}: {error}"))
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

async fn other_cluster(process: Process, ledger: Shared, seed: u64) {
    let mut random = SmallRng::seed_from_u64(seed);
    loop {
        drop(read_some(&process, &ledger, &mut random).await);
    }
}

fn check(direct: &Process, ledger: &Ledger) -> Result<(), String> {
    let family = now(Family::open(direct.environment(), FAMILY)).map_err(|error| error.to_string())?;
    let listed: BTreeSet<String> = family.iter().flat_map(Family::backups).map(|backup| backup.id.clone()).collect();
    if let Some(id) =
        ledger.made.iter().find(|id| !listed.contains(*id) && !ledger.removed.contains(&format!("asked {id}")))
    {
        return Err(format!("{id} was made, and is not listed"));
    }
    for id in &listed {
        match now(restore(direct, id)) {
            _ if ledger.removed.contains(id) => return Err(format!("{id} was removed, and is listed")),
            Ok(data) if data == ledger.snapshots[id] => {}
            Ok(_) => return Err(format!("{id} restores to other bytes")),
            Err(Error::Damaged { .. }) if ledger.harmed.contains(id) => {}
            Err(error) => return Err(format!("{id} is listed: {error}")),
        }
    }
    ledger.violation.clone().map_or(Ok(()), Err)
}

fn run(seed: u64) -> Result<[u64; 4], String> {
    let (direct, ledger) = (Process::on(Store::default(), seed), Shared::default());
    let mut random = SmallRng::seed_from_u64(!seed);
    let mut tasks: BTreeMap<u64, LocalBoxFuture<'_, ()>> = BTreeMap::new();
    tasks.insert(READER, other_cluster(direct.another(READER), Rc::clone(&ledger), seed).boxed_local());
    // The step until which a sender is frozen, and the requests that have timed out, each with the step at which it arrives.
    let (mut frozen, mut late) = (BTreeMap::<u64, usize>::new(), Vec::<(usize, Pending)>::new());
    let (faults, loses_packs) = (random.random_range(0..30), seed.is_multiple_of(5));
    let mut seen = Vec::new();
    for step in 0..STEPS {
        let mut network = direct.network();
        let term = network.store.term;
        if term == 0 || random.random_ratio(1, 120) {
            match random.random_range(0..4) {
                0 => drop(tasks.remove(&term)),
                1 => {}
                _ => drop(frozen.insert(term, step + random.random_range(1..400))),
            }
            network.store.term += 1;
            tasks.insert(term + 1, worker(direct.another(term + 1), Rc::clone(&ledger), random.random()).boxed_local());
        }
        if random.random_ratio(1, 100) {
            network.store.now_s = (network.store.now_s + random.random_range(0..4 * DAY_S)).saturating_sub(DAY_S);
            frozen.insert(READER, step + random.random_range(0..100));
        }
        if loses_packs && random.random_ratio(1, 200) {
            let lost =
                network.store.objects.keys().filter(|path| path.starts_with("packs/")).choose(&mut random).cloned();
            network.store.objects.remove(&lost.unwrap_or_default());
            let ledger = &mut *ledger.borrow_mut();
            ledger.harmed.extend(ledger.snapshots.keys().cloned());
        }
        frozen.retain(|_, until| *until > step);
        for (_, request) in late.extract_if(.., |(at, _)| *at <= step) {
            (request.effect)(&mut network.store);
        }
        let awake = (0..network.pending.len()).filter(|at| !frozen.contains_key(&network.pending[*at].sender));
        if let Some(at) = awake.choose(&mut random) {
            let mut request = network.pending.remove(at);
            if random.random_ratio(faults, 1000) {
                request.answer = None;
                late.extend(random.random_ratio(3, 4).then(|| (step + random.random_range(0..300), request)));
            } else {
                (request.effect)(&mut network.store);
                request.answer.map(|answer| answer.send(()));
            }
        }
        let names: Vec<String> = network.store.objects.keys().cloned().collect();
        drop(network);
        let reported = ledger.borrow().counts;
        tasks.retain(|sender, task| {
            frozen.contains_key(sender) || task.poll_unpin(&mut Context::from_waker(Waker::noop())).is_pending()
        });
        if names != seen || reported[..2] != ledger.borrow().counts[..2] || step + 1 == STEPS {
            check(&direct, &ledger.borrow()).map_err(|violation| format!("seed {seed}, step {step}: {violation}"))?;
            seen = names;
        }
    }
    Ok(ledger.borrow().counts)
}

/// `CAIRN_BACKUP_SEEDS` runs more.
#[test]
fn the_invariants_hold_under_faults() {
    let seeds = std::env::var("CAIRN_BACKUP_SEEDS").map_or(60, |seeds| seeds.parse().unwrap());
    let mut total = [0; 4];
    for seed in 0..seeds {
        total.iter_mut().zip(run(seed).unwrap()).for_each(|(total, count)| *total += count);
    }
    assert!(total.iter().all(|count| *count > 3 * seeds), "too little has happened: {total:?}");
}

#[test]
fn every_injected_bug_is_found() {
    use Bug::{
        CommitBeforeUpload, DeleteBeforePublish, ForgetPages, InheritLostPacks, KeepZeroedChunk, NoConfirm,
        ReuseCondemned,
    };
    for bug in [
        NoConfirm,
        CommitBeforeUpload,
        ReuseCondemned,
        DeleteBeforePublish,
        ForgetPages,
        KeepZeroedChunk,
        InheritLostPacks,
    ] {
        CHOSEN.set(Some(bug));
        let found = (0..2000).find_map(|seed| run(seed).err());
        println!("{bug:?}: {}", found.unwrap_or_else(|| panic!("{bug:?} was not found")));
    }
}
