//! Placement under random commands. Administrative commands change where data should be, never which OSDs have it. After any
//! interrupted or reverted move, data ends up where placement wants it. Reservations hold at both ends.

use std::collections::BTreeMap;

use crate::cluster::{Cluster, primaries};
use cairn_meta_core::query;
use cairn_proto::meta::change_placement_request::Change;
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::{
    BalancePgs, ChangePlacementRequest, ChangeSettingsRequest, CreatePoolRequest, DownEvidence, DropOsd, Location,
    OutSilentOsds, PlaceOsd, Pool, ReplaceOsd, ReportDownRequest, SetCopies,
};
use cairn_types::PgId;
use cairn_types::map::PgConfig;
use proptest::collection::vec;
use proptest::prelude::{ProptestConfig, Strategy, any, prop_assert, prop_assert_eq, prop_oneof, proptest};

const OSDS: u8 = 7;

#[derive(Clone, Debug)]
enum Deed {
    Place(u8, Option<bool>, Option<u32>, bool),
    Replace(u8, u8),
    Remove(u8),
    Copies(Option<u32>, Option<u32>, bool),
    Balance(u8),
    Settings(Option<bool>, Option<bool>, u8),
    Down(u8),
    Up(u8),
    Later(u16),
    Rounds(u8),
}

fn deed() -> impl Strategy<Value = Deed> {
    let osd = || 0u8..OSDS;
    let maybe = || proptest::option::of(any::<bool>());
    let count = || proptest::option::of(1u32..5);
    let weight = || proptest::option::of((1u32..4).prop_map(|part| part * 32768));
    prop_oneof![
        4 => (osd(), maybe(), weight(), any::<bool>()).prop_map(|(osd, placed, w, force)| Deed::Place(osd, placed, w, force)),
        1 => (osd(), osd()).prop_map(|(old, new)| Deed::Replace(old, new)),
        1 => osd().prop_map(Deed::Remove),
        2 => (count(), count(), any::<bool>()).prop_map(|(size, min, force)| Deed::Copies(size, min, force)),
        2 => (1u8..9).prop_map(Deed::Balance),
        1 => (maybe(), maybe(), 1u8..5).prop_map(|(noout, norebalance, most)| Deed::Settings(noout, norebalance, most)),
        1 => osd().prop_map(Deed::Down),
        2 => osd().prop_map(Deed::Up),
        1 => (1u16..700).prop_map(Deed::Later),
        4 => (1u8..4).prop_map(Deed::Rounds),
    ]
}

fn disk(osd: u8) -> String {
    format!("disk{osd}")
}

fn furnished() -> Cluster {
    let mut cluster = Cluster::new();
    for osd in 0..OSDS {
        let place = Location { host: format!("h{}", osd % 5), ..Default::default() };
        cluster.add_disk(&disk(osd), place, 1 << 40);
        cluster.register(&disk(osd)).unwrap();
    }
    let pool = Pool { name: "p".into(), size: 3, min_size: 2, pg_count: 16, ..Default::default() };
    cluster.run(Payload::CreatePool(CreatePoolRequest { pool: Some(pool), ..Default::default() })).unwrap();
    cluster
}

fn pool(cluster: &Cluster) -> &cairn_types::map::Pool {
    cluster.machine.map().pools.values().next().expect("one was made")
}

type Members = BTreeMap<PgId, PgConfig>;

fn members(cluster: &Cluster) -> Members {
    let of = |pg: &PgConfig| PgConfig { up: Vec::new(), older: Vec::new(), ..pg.clone() };
    cluster.machine.map().pgs.iter().map(|(id, pg)| (*id, of(pg))).collect()
}

/// A change of placement; it must leave every group's members alone.
fn change(cluster: &mut Cluster, change: Change, force: bool) -> Result<(), String> {
    let before = members(cluster);
    let request = ChangePlacementRequest { change: Some(change), force, ..ChangePlacementRequest::default() };
    let _refused_or_not = cluster.run(Payload::ChangePlacement(request));
    if members(cluster) == before { Ok(()) } else { Err("a change of placement changed who has what".to_owned()) }
}

fn act(cluster: &mut Cluster, deed: &Deed) -> Result<(), String> {
    let number = |cluster: &Cluster, osd: u8| cluster.osd(&disk(osd));
    match *deed {
        Deed::Place(osd, placed, weight, force) => {
            let id = number(cluster, osd);
            return change(cluster, Change::Place(PlaceOsd { id, placed, weight }), force);
        }
        Deed::Replace(old, with) => {
            let (old, with) = (number(cluster, old), number(cluster, with));
            return change(cluster, Change::Replace(ReplaceOsd { old, with }), false);
        }
        Deed::Remove(osd) => {
            let id = number(cluster, osd);
            return change(cluster, Change::Remove(DropOsd { id }), false);
        }
        Deed::Copies(size, min_size, force) => {
            let set = SetCopies { pool: "p".into(), size, min_size, device_class: None };
            return change(cluster, Change::SetCopies(set), force);
        }
        Deed::Balance(most) => {
            return change(cluster, Change::Balance(BalancePgs { most: most.into(), automatic: false }), false);
        }
        Deed::Settings(noout, norebalance, most) => {
            let backfills = Some(most.into());
            let request = ChangeSettingsRequest { noout, norebalance, backfills, ..ChangeSettingsRequest::default() };
            cluster.run(Payload::ChangeSettings(request)).unwrap();
        }
        Deed::Down(osd) => {
            let incarnation = cluster.disks[&disk(osd)].incarnation;
            let evidence = DownEvidence::Exited.into();
            let (id, reporter) = (number(cluster, osd), None);
            let request = ReportDownRequest { mutation: None, reporter, osd: id, incarnation, evidence };
            let _removed_perhaps = cluster.run(Payload::ReportDown(request));
        }
        // One that was removed is refused.
        Deed::Up(osd) => drop(cluster.register(&disk(osd))),
        Deed::Later(seconds) => {
            cluster.now_s += u64::from(seconds);
            return change(cluster, Change::OutSilent(OutSilentOsds {}), false);
        }
        Deed::Rounds(rounds) => {
            for _ in 0..rounds {
                primaries::round(cluster);
            }
        }
    }
    Ok(())
}

/// No OSD receives, and no primary sends, more backfills than are allowed.
fn reserved(cluster: &Cluster, most: u32) -> Result<(), String> {
    let map = cluster.machine.map();
    let (mut at, mut led): (BTreeMap<_, u32>, BTreeMap<_, u32>) = Default::default();
    for pg in map.pgs.values().filter(|pg| pg.primary.is_some() && !pg.backfill.is_empty()) {
        *led.entry(pg.primary).or_default() += 1;
        pg.backfill.iter().for_each(|osd| *at.entry(*osd).or_default() += 1);
    }
    match at.values().chain(led.values()).any(|count| *count > most) {
        true => Err(format!("more than {most} fills at once: {at:?} {led:?}")),
        false => Ok(()),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn whatever_is_asked_data_ends_where_placement_wants_it(deeds in vec(deed(), 1..40)) {
        let mut cluster = furnished();
        // The limit may be lowered while more are under way.
        let most = deeds.iter().filter_map(|deed| if let Deed::Settings(_, _, most) = deed { Some(*most) } else { None });
        let most = most.map(u32::from).chain([8]).max().unwrap_or(8);
        for deed in &deeds {
            if let Err(wrong) = act(&mut cluster, deed).and_then(|()| reserved(&cluster, most)) {
                prop_assert!(false, "{deed:?}: {wrong}");
            }
            let min_size = pool(&cluster).min_size as usize;
            for pg in cluster.machine.map().pgs.values() {
                prop_assert!(pg.isr.len() >= min_size, "{deed:?}: below min_size: {pg:?}");
            }
        }
        for osd in 0..OSDS {
            act(&mut cluster, &Deed::Up(osd)).unwrap();
        }
        let off = ChangeSettingsRequest { norebalance: Some(false), ..ChangeSettingsRequest::default() };
        cluster.run(Payload::ChangeSettings(off)).unwrap();
        primaries::settle(&mut cluster);
        let map = cluster.machine.map();
        let hosts = map.osds.values().filter(|osd| osd.placed).map(|osd| &osd.location.host);
        let hosts = hosts.collect::<std::collections::BTreeSet<_>>().len();
        let size = pool(&cluster).size as usize;
        for (id, pg) in &map.pgs {
            prop_assert_eq!(pg.up.len(), hosts.min(size), "{}", id);
            prop_assert!(pg.up.iter().all(|osd| pg.isr.contains(osd)), "{id} is not where it belongs: {pg:?}");
            prop_assert!(hosts < size || pg.acting.len() == size, "{id} is elsewhere too: {pg:?}");
        }
        let awaited = query::pools(&cluster.machine)[0].rules.unwrap_or_default().min_size;
        prop_assert!(hosts < size || awaited == 0, "every copy is there, and min_size is not yet {awaited}");
    }
}
