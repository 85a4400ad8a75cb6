//! The fault plan, drawn from the seed before a run begins. Two thirds of the runs contain a script: a sequence with random
//! timing that leads to a situation in which other systems have lost data. All runs also get random faults at random times.

use crate::Options;
use crate::bus::{MS, Nanos, SECOND};
use crate::faults::{Direction, DiskFault, Fault, Peers, Pick, Step, Trigger};
use crate::rng::Rng;

/// Faults, each with its offset from the start.
pub(crate) type Plan = Vec<(Nanos, Fault)>;

/// The size of the simulated cluster.
#[derive(Clone, Copy, Debug)]
struct Shape {
    osds: usize,
    members: usize,
}

/// The exclusively attached volume, and its client.
pub(crate) const ALONE: (usize, usize) = (0, 0);
/// The shared volume, and its two clients.
pub(crate) const SHARED: (usize, [usize; 2]) = (1, [1, READER]);
/// A client that only reads the shared volume. It keeps running while writes hang, so it can observe stale data.
pub(crate) const READER: usize = 3;

/// Minimum number of faults in a plan.
const MIN_FAULTS: usize = 5;

/// The time at which clients are running and faults begin.
pub(crate) const START: Nanos = 5 * SECOND;

/// Draws the plan of a seed.
pub(crate) fn of_seed(seed: u64, options: &Options) -> Plan {
    let shape = Shape { osds: options.osds, members: options.members };
    draw(&mut Rng::new(seed).fork(2), shape, START, START + options.safety)
}

/// Draws all faults between two times.
fn draw(rng: &mut Rng, shape: Shape, from: Nanos, to: Nanos) -> Plan {
    let mut plan = Vec::new();
    let noise = if rng.chance(650) {
        let at = rng.between(from + SECOND, (from + to) / 2);
        plan.extend(script(rng, at));
        rng.between(0, 5)
    } else {
        // Ensure at least one failover: a primary is killed or paused.
        let at = rng.between(from, (from + to) / 2);
        let osd = Pick::PrimaryOf(rng.below(8) as u32);
        let lasts = rng.between(2500 * MS, 8 * SECOND);
        plan.push((at, if rng.chance(700) { kill(rng, osd) } else { Fault::Pause { osd, lasts } }));
        rng.between(5, 8)
    };
    let certain = |plan: &Plan| plan.iter().filter(|(_, fault)| !matches!(fault, Fault::When { .. })).count();
    let noise = noise.max(MIN_FAULTS.saturating_sub(certain(&plan)) as u64);
    for _ in 0..noise {
        let at = rng.between(from, to);
        plan.push((at, any(rng, shape)));
    }
    plan.sort_by_key(|(at, _)| *at);
    plan
}

fn kill(rng: &mut Rng, osd: Pick) -> Fault {
    let exited = if rng.chance(700) { Some(rng.between(2 * MS, 60 * MS)) } else { None };
    let back = if rng.chance(300) { rng.between(50 * MS, 600 * MS) } else { rng.between(SECOND, 12 * SECOND) };
    Fault::Kill { osd, power: rng.chance(500), back, exited }
}

fn quick(rng: &mut Rng, osd: Pick) -> Fault {
    let back = rng.between(30 * MS, 500 * MS);
    Fault::Kill { osd, power: rng.chance(500), back, exited: Some(rng.between(2 * MS, 20 * MS)) }
}

/// A restart that is too quick to be detected, and that the supervisor does not report.
fn blink(rng: &mut Rng, osd: Pick) -> Fault {
    Fault::Kill { osd, power: rng.chance(500), back: rng.between(5 * MS, 120 * MS), exited: None }
}

/// A power cut with an immediate restart. Peers get no refusal or reset, only silence.
fn outage(rng: &mut Rng, osd: Pick, at: Nanos) -> (Plan, Nanos) {
    let lasts = rng.between(10 * MS, 150 * MS);
    let silence = Fault::Isolate { osd, with: None, from: Peers::Everybody, direction: Direction::Both, lasts };
    let death = Fault::Kill { osd, power: rng.chance(500), back: lasts, exited: None };
    (vec![(at, silence), (at, death)], at + lasts)
}

fn lag(rng: &mut Rng, osd: Pick) -> Fault {
    let from = *rng.pick(&[Peers::Osds, Peers::Osds, Peers::Members, Peers::Clients, Peers::Everybody]);
    let direction = *rng.pick(&[Direction::Both, Direction::Inbound, Direction::Outbound]);
    Fault::Lag {
        osd,
        from,
        direction,
        delay: rng.between(20 * MS, 3 * SECOND),
        lasts: rng.between(100 * MS, 4 * SECOND),
    }
}

fn when(moment: Trigger, volume: usize, fault: Fault) -> Fault {
    Fault::When { moment, volume, then: Box::new(fault) }
}

fn pick(rng: &mut Rng, osds: usize) -> Pick {
    match rng.below(5) {
        0 => Pick::PrimaryOf(rng.below(8) as u32),
        1 => Pick::ReplicaOf(rng.below(8) as u32),
        2 => *rng.pick(&[Pick::HotPrimary(0), Pick::HotReplica(0), Pick::HotPrimary(1), Pick::HotReplica(1)]),
        _ => Pick::Index(rng.below(osds as u64) as usize),
    }
}

fn lasts(rng: &mut Rng) -> Nanos {
    match rng.below(10) {
        0..3 => rng.between(100 * MS, SECOND),
        9 => rng.between(10 * SECOND, 60 * SECOND),
        _ => rng.between(SECOND, 10 * SECOND),
    }
}

fn any(rng: &mut Rng, shape: Shape) -> Fault {
    let osd = pick(rng, shape.osds);
    match rng.below(125) {
        122..125 => Fault::Renew { client: rng.below(4) as usize },
        118..120 => lag(rng, osd),
        120..122 => blink(rng, osd),
        116..118 => Fault::Refuse { osd },
        100..112 => disk_fault(rng, osd),
        112..114 => Fault::Drift { osd, rate: rng.between(976_000, 1_024_000) },
        114 => Fault::Jump { osd, seconds: rng.between(0, 200_000) as i64 - 100_000 },
        115 => {
            let one = rng.below(shape.osds as u64) as usize;
            Fault::Swap { one, other: (one + 1 + rng.below(shape.osds as u64 - 1) as usize) % shape.osds }
        }
        0..22 => kill(rng, osd),
        22..31 => Fault::Pause { osd, lasts: lasts(rng) },
        31..33 => Fault::PauseClient { client: rng.below(4) as usize, lasts: lasts(rng) },
        33 => {
            let (leader, member) = (rng.chance(600), rng.below(shape.members as u64) as usize);
            Fault::PauseMember { leader, member, lasts: lasts(rng) }
        }
        34..44 => {
            let (leader, member) = (rng.chance(600), rng.below(shape.members as u64) as usize);
            let at = match rng.below(4) {
                0 | 1 => Step::Now,
                2 => Step::After(rng.below(12) as u32),
                _ => Step::Sync,
            };
            Fault::KillMember { leader, member, at, back: rng.between(200 * MS, 6 * SECOND) }
        }
        44..64 => {
            let from = match rng.below(7) {
                0 => Peers::Osds,
                1 => Peers::Members,
                2 => Peers::Clients,
                3 => Peers::OsdsAndMembers,
                4 => Peers::Everybody,
                5 => Peers::OneClient(rng.below(4) as usize),
                _ => Peers::OneOsd(rng.below(shape.osds as u64) as usize),
            };
            let direction = *rng.pick(&[Direction::Both, Direction::Both, Direction::Inbound, Direction::Outbound]);
            let with = rng.chance(250).then(|| rng.below(4) as usize);
            Fault::Isolate { osd, with, from, direction, lasts: lasts(rng) }
        }
        64..70 => {
            let one = rng.below(shape.members as u64) as usize;
            let direction = *rng.pick(&[Direction::Both, Direction::Inbound, Direction::Outbound]);
            Fault::SplitMembers { one, other: (one + 1) % shape.members, direction, lasts: lasts(rng) }
        }
        70..77 => Fault::SlowDisk { osd, delay: rng.between(100 * MS, 2 * SECOND), lasts: lasts(rng) },
        77..85 => network_faults(rng),
        85..89 => Fault::Lose { osd },
        89..97 => Fault::Steal { volume: rng.below(2) as usize, shared: rng.chance(400) },
        _ => Fault::Blackout { back: rng.between(500 * MS, 4 * SECOND) },
    }
}

fn disk_fault(rng: &mut Rng, osd: Pick) -> Fault {
    let blocks = rng.between(1, 8) as u32;
    let what = match rng.below(9) {
        0 => DiskFault::Rot(blocks),
        1 => DiskFault::Unreadable(blocks),
        2 => DiskFault::Misdirected,
        3 => DiskFault::Dropped,
        4 => DiskFault::WriteError,
        5 => DiskFault::SyncError,
        6 => match rng.between(SECOND, 5 * SECOND) {
            lasts if lasts.is_multiple_of(2) => DiskFault::Crowded(lasts),
            lasts => DiskFault::Full(lasts),
        },
        7 => DiskFault::RottenLog,
        _ => DiskFault::RolledBack(rng.between(200 * MS, 6 * SECOND)),
    };
    Fault::Disk { osd, what }
}

fn network_faults(rng: &mut Rng) -> Fault {
    Fault::Weather {
        drop: rng.below(300),
        twice: rng.below(300),
        reorder: rng.chance(500),
        delay: rng.below(200),
        delay_max: rng.between(5 * MS, 5 * SECOND),
        lasts: rng.between(500 * MS, 6 * SECOND),
    }
}

/// Picks a script that starts at about `at`. Every script includes a failover.
fn script(rng: &mut Rng, at: Nanos) -> Plan {
    match rng.below(17) {
        16 => cut_while_away(rng, at),
        15 => fenced_after_a_join(rng, at),
        14 => succeeded_on_its_node(rng, at),
        10 => rot_is_read(rng, at),
        11 => late_grants(rng, at),
        12 => log_forgets_first(rng, at),
        13 => divergent_tail(rng, at),
        0 => island(rng, at),
        1 => taken_over_while_cut_off(rng, at),
        2 => deaf(rng, at),
        3 => reply_lost(rng, at),
        4 => open_entries(rng, at),
        5 => long_absence(rng, at),
        6 => restarted_grantor(rng, at),
        7 => joins_under_unknown_outcomes(rng, at),
        8 => filled_under_load(rng, at),
        _ => inherited_and_fenced(rng, at),
    }
}

fn sharer(rng: &mut Rng) -> usize {
    if rng.chance(750) { READER } else { *rng.pick(&SHARED.1) }
}

/// The old primary is cut off from all nodes but one client of the shared volume. The other client continues at the new primary.
fn island(rng: &mut Rng, at: Nanos) -> Plan {
    let (osd, with) = (Pick::HotPrimary(SHARED.0), Some(sharer(rng)));
    let cut = Fault::Isolate {
        osd,
        with,
        from: Peers::Everybody,
        direction: Direction::Both,
        lasts: rng.between(2, 6) * SECOND,
    };
    let mut plan = vec![(at, cut)];
    if rng.chance(500) {
        // Its disk is slow too, so it learns late that it may no longer serve.
        plan.push((at, Fault::SlowDisk { osd, delay: rng.between(100 * MS, 800 * MS), lasts: 3 * SECOND }));
    }
    plan
}

/// As `island`, while another client takes the volume over.
fn taken_over_while_cut_off(rng: &mut Rng, at: Nanos) -> Plan {
    let osd = Pick::HotPrimary(ALONE.0);
    if rng.chance(350) {
        // Or it is paused with writes in flight, and resends them after another client has written to the same blocks.
        let lasts = rng.between(2 * SECOND, 9 * SECOND);
        let sleep = Fault::PauseClient { client: ALONE.1, lasts };
        let steal = Fault::Steal { volume: ALONE.0, shared: rng.chance(200) };
        let wakes = at + lasts;
        return vec![
            (at, sleep),
            (at + rng.between(50 * MS, SECOND), steal),
            (wakes - rng.below(SECOND), quick(rng, osd)),
        ];
    }
    let from = *rng.pick(&[Peers::Everybody, Peers::Members, Peers::Members]);
    let lasts = rng.between(4 * SECOND, 9 * SECOND);
    let cut = Fault::Isolate { osd, with: Some(ALONE.1), from, direction: Direction::Both, lasts };
    let steal = Fault::Steal { volume: ALONE.0, shared: rng.chance(300) };
    vec![(at, cut), (at + rng.between(50 * MS, 2 * SECOND), steal), (at + lasts + SECOND, quick(rng, osd))]
}

/// A client restarts with writes in flight, which arrive after those of its next session.
fn succeeded_on_its_node(rng: &mut Rng, at: Nanos) -> Plan {
    let network_faults = Fault::Weather {
        drop: rng.below(50),
        twice: rng.below(300),
        reorder: true,
        delay: rng.between(100, 500),
        delay_max: rng.between(200 * MS, 5 * SECOND),
        lasts: rng.between(300 * MS, 2 * SECOND),
    };
    let client = if rng.chance(700) { ALONE.1 } else { SHARED.1[0] };
    let mut plan = vec![(at, network_faults), (at + rng.between(50 * MS, SECOND), Fault::Renew { client })];
    if rng.chance(500) {
        plan.push((at + rng.below(SECOND), kill(rng, Pick::HotPrimary(ALONE.0))));
    }
    plan
}

/// The primary and a client are cut off from the metadata service, but not from the other OSDs.
fn deaf(rng: &mut Rng, at: Nanos) -> Plan {
    let (osd, with) = (Pick::HotPrimary(SHARED.0), Some(sharer(rng)));
    let direction = *rng.pick(&[Direction::Both, Direction::Inbound]);
    vec![(at, Fault::Isolate { osd, with, from: Peers::Members, direction, lasts: rng.between(7, 11) * SECOND })]
}

/// Lease grants are delayed, and the primary is cut off together with a client before they arrive.
fn late_grants(rng: &mut Rng, at: Nanos) -> Plan {
    let (osd, with) = (Pick::HotPrimary(SHARED.0), Some(sharer(rng)));
    let (delay, lasts) = (rng.between(500 * MS, 3 * SECOND), rng.between(300 * MS, 900 * MS));
    let slow = Fault::Lag { osd, from: Peers::Osds, direction: Direction::Inbound, delay, lasts };
    let away = rng.between(4, 7) * SECOND;
    let cut = Fault::Isolate { osd, with, from: Peers::Everybody, direction: Direction::Both, lasts: away };
    vec![(at, slow), (at + rng.between(50 * MS, lasts), cut)]
}

/// One client's replies are lost. Meanwhile members rejoin, and become primary before it gets a reply.
fn reply_lost(rng: &mut Rng, at: Nanos) -> Plan {
    let osd = Pick::HotPrimary(SHARED.0);
    let from = Peers::OneClient(SHARED.1[0]);
    let cut =
        Fault::Isolate { osd, with: None, from, direction: Direction::Outbound, lasts: rng.between(4, 8) * SECOND };
    let away = at.saturating_sub(rng.between(0, 2 * SECOND));
    let returns = at + rng.between(300 * MS, 2 * SECOND);
    let back = returns - away;
    let power = rng.chance(500);
    let heir = if rng.chance(700) { Pick::HotHeir(SHARED.0) } else { Pick::HotReplica(SHARED.0) };
    let replica = Fault::Kill { osd: heir, power, back, exited: Some(5 * MS) };
    let dies = returns + rng.between(500 * MS, 3 * SECOND);
    let mut plan = vec![(away, replica), (at, cut), (dies, kill(rng, osd))];
    if rng.chance(500) {
        plan.push((dies + rng.between(0, SECOND), kill(rng, osd)));
    }
    plan
}

/// One client's replies are lost while another keeps writing to the same PG, until its requests are trimmed from every log.
/// The next primary then knows only what is on its disk.
fn log_forgets_first(rng: &mut Rng, at: Nanos) -> Plan {
    let (osd, heir) = (Pick::HotPrimary(SHARED.0), Pick::HotHeir(SHARED.0));
    let from = Peers::OneClient(SHARED.1[0]);
    let cut =
        Fault::Isolate { osd, with: None, from, direction: Direction::Outbound, lasts: rng.between(5, 9) * SECOND };
    let mut plan = vec![(at - SECOND, Fault::Steal { volume: SHARED.0, shared: true }), (at, cut)];
    let later = at + rng.between(1500 * MS, 4 * SECOND);
    if rng.chance(400) {
        plan.push((later, Fault::Blackout { back: rng.between(300 * MS, SECOND) }));
    } else {
        plan.extend(outage(rng, heir, later).0);
        plan.push((later + rng.between(400 * MS, 1500 * MS), kill(rng, osd)));
    }
    plan
}

/// A primary logs entries that reach no replica, for a client that is fenced before it can resend them. The primary then
/// dies, and returns with a divergent log tail.
fn divergent_tail(rng: &mut Rng, at: Nanos) -> Plan {
    let osd = Pick::HotPrimary(ALONE.0);
    let direction = *rng.pick(&[Direction::Both, Direction::Outbound]);
    let cut =
        Fault::Isolate { osd, with: None, from: Peers::Osds, direction, lasts: rng.between(600 * MS, 3 * SECOND) };
    let dies = at + rng.between(40 * MS, 500 * MS);
    let (power, back) = (rng.chance(300), rng.between(500 * MS, 4 * SECOND));
    let death = Fault::Kill { osd, power, back, exited: Some(rng.between(2 * MS, 20 * MS)) };
    let steal = Fault::Steal { volume: ALONE.0, shared: rng.chance(200) };
    vec![(at, cut), (dies, death), (dies.saturating_sub(30 * MS) + rng.below(40 * MS), steal)]
}

/// Entries are uncommitted on slow disks when their primary dies.
fn open_entries(rng: &mut Rng, at: Nanos) -> Plan {
    let volume = *rng.pick(&[ALONE.0, SHARED.0]);
    let lasts = rng.between(SECOND, 3 * SECOND);
    let delay = rng.between(100 * MS, 900 * MS);
    let slow = Fault::SlowDisk { osd: Pick::HotReplica(volume), delay, lasts };
    let dies = at + rng.between(100 * MS, lasts);
    let osd = if rng.chance(600) { Pick::HotPrimary(volume) } else { Pick::HotReplica(volume) };
    let mut plan = vec![(at, slow), (dies, kill(rng, osd))];
    if rng.chance(500) {
        plan.push((dies + rng.between(0, 2 * SECOND), kill(rng, Pick::HotPrimary(volume))));
    }
    plan
}

/// A member is away while much is written, and the OSDs that track its dirty blocks restart.
fn long_absence(rng: &mut Rng, at: Nanos) -> Plan {
    let volume = *rng.pick(&[ALONE.0, SHARED.0]);
    let back = rng.between(6 * SECOND, 10 * SECOND);
    let away = Fault::Kill { osd: Pick::HotReplica(volume), power: rng.chance(500), back, exited: Some(5 * MS) };
    let mut plan = vec![(at, away)];
    for osd in [Pick::HotPrimary(volume), Pick::HotReplica(volume), Pick::HotPrimary(volume)] {
        plan.push((at + rng.between(3 * SECOND, back + SECOND), quick(rng, osd)));
    }
    plan
}

/// A lease grantor restarts unnoticed, just as the lease holder is cut off together with a client.
fn restarted_grantor(rng: &mut Rng, at: Nanos) -> Plan {
    let (osd, with) = (Pick::HotPrimary(SHARED.0), Some(sharer(rng)));
    let lasts = rng.between(2, 5) * SECOND;
    let cut = Fault::Isolate { osd, with, from: Peers::Everybody, direction: Direction::Both, lasts };
    if rng.chance(650) {
        let (mut plan, back) = outage(rng, Pick::HotHeir(SHARED.0), at);
        plan.push((at.saturating_sub(100 * MS) + rng.below(back + 100 * MS - at), cut));
        // A middlebox refuses connections to the lease holder, so it is replaced at once.
        plan.push((back + rng.between(20 * MS, 600 * MS), Fault::Refuse { osd }));
        return plan;
    }
    let mut plan = vec![(at, quick(rng, Pick::HotReplica(SHARED.0)))];
    plan.push((at + rng.below(700 * MS), cut));
    if rng.chance(500) {
        plan.push((at + rng.below(700 * MS), quick(rng, Pick::HotReplica(SHARED.0))));
    }
    plan
}

/// Members come back while the metadata service loses answers, and a primary dies in the middle of it.
fn joins_under_unknown_outcomes(rng: &mut Rng, at: Nanos) -> Plan {
    let volume = *rng.pick(&[ALONE.0, SHARED.0]);
    let (primary, replica) = (Pick::HotPrimary(volume), Pick::HotReplica(volume));
    let mut plan = vec![(at, quick(rng, replica))];
    if rng.chance(600) {
        // The primary, a client and the other member stay in the old configuration, because none learns the outcome of the
        // proposal that adds a member. Any node that learned it would refuse to continue.
        let lasts = rng.between(SECOND, 3 * SECOND);
        let holder = if volume == ALONE.0 { ALONE.1 } else { SHARED.1[0] };
        for (osd, with) in [(Pick::Source, Some(holder)), (replica, None)] {
            let cut = Fault::Isolate { osd, with, from: Peers::Members, direction: Direction::Inbound, lasts };
            plan.push((at, when(Trigger::Joins, volume, cut)));
        }
        if rng.chance(500) {
            let delay = rng.between(400 * MS, 1400 * MS);
            plan.push((at, when(Trigger::Joins, volume, Fault::SlowDisk { osd: Pick::Joiner, delay, lasts })));
        }
        if rng.chance(500) {
            plan.push((at + rng.between(2 * SECOND, 4 * SECOND), kill(rng, primary)));
        }
        return plan;
    }
    for _ in 0..2 {
        let direction = *rng.pick(&[Direction::Both, Direction::Inbound, Direction::Inbound]);
        let lasts = rng.between(300 * MS, 3 * SECOND);
        let cut = Fault::Isolate { osd: primary, with: None, from: Peers::Members, direction, lasts };
        let when = at + rng.between(100 * MS, 2 * SECOND);
        plan.push((when, cut));
        if rng.chance(500) {
            // Another member does not hear of it either, and goes on in the old configuration.
            plan.push((when, Fault::Isolate { osd: replica, with: None, from: Peers::Members, direction, lasts }));
        }
        let back = rng.between(200 * MS, SECOND);
        plan.push((at + rng.below(3 * SECOND), Fault::KillMember { leader: true, member: 0, at: Step::Now, back }));
    }
    let delay = rng.between(50 * MS, 500 * MS);
    plan.push((at + rng.below(SECOND), Fault::SlowDisk { osd: replica, delay, lasts: 3 * SECOND }));
    plan.push((at + rng.between(SECOND, 4 * SECOND), kill(rng, primary)));
    plan
}

/// A lost disk is backfilled elsewhere while messages are lost and duplicated, and the target or another OSD restarts.
fn filled_under_load(rng: &mut Rng, at: Nanos) -> Plan {
    let volume = *rng.pick(&[ALONE.0, SHARED.0]);
    let osd = if rng.chance(500) { Pick::HotPrimary(volume) } else { Pick::HotReplica(volume) };
    let bad = Fault::Weather {
        drop: rng.below(200),
        twice: rng.below(300),
        reorder: rng.chance(300),
        delay: rng.below(200),
        delay_max: rng.between(5 * MS, 400 * MS),
        lasts: rng.between(SECOND, 4 * SECOND),
    };
    let mut plan = vec![(at, Fault::Lose { osd })];
    if rng.chance(600) {
        plan.push((at, when(Trigger::Fills, volume, bad)));
    } else {
        plan.push((at + rng.between(0, 4 * SECOND), bad));
    }
    if rng.chance(500) {
        plan.push((at + rng.between(3 * SECOND, 7 * SECOND), quick(rng, Pick::HotPrimary(volume))));
    } else {
        // Briefly, or for longer than the log covers.
        let (power, back) = if volume == ALONE.0 { (true, 300 * MS) } else { (false, 3 * SECOND) };
        let interrupted = Fault::Kill { osd: Pick::Joiner, power, back, exited: Some(5 * MS) };
        plan.push((at, when(Trigger::Copied, volume, interrupted)));
    }
    plan
}

/// Blocks rot on a primary, which then becomes the source of a recovery.
fn rot_is_read(rng: &mut Rng, at: Nanos) -> Plan {
    let volume = *rng.pick(&[ALONE.0, SHARED.0]);
    let osd = if rng.chance(700) { Pick::HotPrimary(volume) } else { Pick::HotReplica(volume) };
    let blocks = rng.between(4, 16) as u32;
    let what =
        *rng.pick(&[DiskFault::Rot(blocks), DiskFault::Unreadable(blocks), DiskFault::Misdirected, DiskFault::Dropped]);
    let dies = at + rng.between(SECOND, 4 * SECOND);
    let mut plan = vec![(at, Fault::Disk { osd, what }), (dies, kill(rng, Pick::HotReplica(volume)))];
    if rng.chance(500) {
        plan.push((dies + rng.between(SECOND, 3 * SECOND), kill(rng, Pick::HotPrimary(volume))));
    }
    plan
}

/// A primary has merged a deleted snapshot, and its report is delayed. Meanwhile the volume is taken over: the old client's
/// uncommitted entries are cut, and the new client writes.
fn fenced_after_a_join(rng: &mut Rng, at: Nanos) -> Plan {
    let volume = ALONE.0;
    let (delay, lasts) = (rng.between(100 * MS, 1200 * MS), rng.between(SECOND, 3 * SECOND));
    let late = Fault::Lag { osd: Pick::Source, from: Peers::Members, direction: Direction::Outbound, delay, lasts };
    let open = Fault::SlowDisk { osd: Pick::HotReplica(volume), delay: rng.between(50 * MS, 400 * MS), lasts };
    let steal = Fault::Steal { volume, shared: rng.chance(300) };
    let mut plan: Plan =
        [late, open, steal].into_iter().map(|fault| (at, when(Trigger::Joined, volume, fault))).collect();
    plan.push((at + rng.between(SECOND, 5 * SECOND), kill(rng, Pick::HotPrimary(volume))));
    plan
}

/// A member has entries of a fenced client, and is away while the others cut them off and then lose that part of the log.
fn cut_while_away(rng: &mut Rng, at: Nanos) -> Plan {
    let volume = ALONE.0;
    let osd = Pick::HotReplica(volume);
    let away = rng.between(4, 7) * SECOND;
    // Its link to the metadata service is slow, so it cannot return before the others have restarted.
    let mute = Fault::Isolate { osd, with: None, from: Peers::Members, direction: Direction::Both, lasts: away };
    let still = Fault::Pause { osd, lasts: rng.between(1500 * MS, 2500 * MS) };
    let steal = Fault::Steal { volume, shared: rng.chance(300) };
    let restart = at + rng.between(2500 * MS, away - 500 * MS);
    vec![
        (at, still),
        (at, mute),
        (at + rng.between(50 * MS, 1500 * MS), steal),
        (restart, Fault::Blackout { back: rng.between(200 * MS, SECOND) }),
    ]
}

/// A client's writes are acknowledged, their primary dies, and the volume is taken over at once.
fn inherited_and_fenced(rng: &mut Rng, at: Nanos) -> Plan {
    let osd = Pick::HotPrimary(ALONE.0);
    let steal = Fault::Steal { volume: ALONE.0, shared: rng.chance(300) };
    let when = at.saturating_sub(50 * MS) + rng.below(400 * MS);
    let mut plan = vec![(at, kill(rng, osd)), (when, steal)];
    if rng.chance(400) {
        let delay = rng.between(100 * MS, 600 * MS);
        plan.push((
            at.saturating_sub(SECOND),
            Fault::SlowDisk { osd: Pick::HotReplica(ALONE.0), delay, lasts: 2 * SECOND },
        ));
    }
    plan
}
