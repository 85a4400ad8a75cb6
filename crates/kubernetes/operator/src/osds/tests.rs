//! Unit tests of the drain budget, the rollout, and the placement of OSDs whose node has left.

use cairn_availability::below_min_size;
use cairn_types::map::{FailureDomain, Location, Osd, PgConfig, Pool};
use cairn_types::{Epoch, Incarnation, PgId, PoolId};
use serde_json::{from_value, json};

use super::placement::{Entries, Entry};
use super::view::{Guard, GuardPhase, NodeState, OsdPod, osds_where};
use super::*;

/// OSD `i` runs alone in the pod `osd-i` on `hosts[i]`. Every node has a guard. The pool has size 3 and min_size 2.
fn cluster(hosts: &[&str], pgs: &[&[u32]]) -> (View, ClusterMap) {
    let (mut view, mut map) = (View { protected: true, ..View::default() }, ClusterMap::default());
    for (id, host) in (0..).zip(hosts.iter().map(|host| (*host).to_owned())) {
        let osd = Osd {
            id: OsdId(id),
            uuid: format!("{id:032}").parse().unwrap(),
            incarnation: Incarnation(1),
            dead_through: Incarnation(0),
            addresses: vec![format!("tcp:[10.0.0.{id}]:7410")],
            up: true,
            placed: true,
            weight: 1,
            location: Location { zone: "z".into(), rack: "r".into(), host: host.clone() },
            device_class: "ssd".into(),
            capacity: 1,
            used: 0,
            acked_epoch: Epoch(0),
        };
        map.osds.insert(osd.id, osd);
        let (name, ip) = (format!("osd-{id}"), format!("10.0.0.{id}"));
        view.osd_pods.push(OsdPod { name, node: host.clone(), ip, ready: true, ..OsdPod::default() });
        if view.nodes.insert(host.clone(), NodeState { ready: true, cordoned: false }).is_none() {
            view.guards.push(Guard {
                name: format!("guard-{host}"),
                node: host,
                phase: GuardPhase::Running,
                current: true,
            });
        }
    }
    let pool = Pool {
        id: PoolId(1),
        name: "p".into(),
        size: 3,
        min_size: 2,
        failure_domain: FailureDomain::Host,
        device_class: None,
        object_size: 4 << 20,
        pg_count: 1,
        pg_target: 1,
    };
    for (index, osds) in (0..).zip(pgs) {
        let osds: Vec<OsdId> = osds.iter().copied().map(OsdId).collect();
        let pg = PgConfig { isr: osds.clone(), acting: osds.clone(), up: osds, ..PgConfig::default() };
        map.pgs.insert(PgId { pool: pool.id, index }, pg);
    }
    map.pools.insert(pool.id, pool);
    (view, map)
}

fn three_nodes() -> (View, ClusterMap) {
    cluster(&["a", "b", "c"], &[&[0, 1, 2]])
}

fn drain(view: &mut View, node: &str) {
    view.nodes.get_mut(node).unwrap().cordoned = true;
    view.guards.retain(|guard| guard.node != node);
}

/// As the metadata service does it: the OSD stays in an in-sync set that is at `min_size`.
fn stop(map: &mut ClusterMap, id: u32) {
    map.osds.get_mut(&OsdId(id)).unwrap().up = false;
    map.pgs.values_mut().filter(|pg| pg.isr.len() > 2).for_each(|pg| pg.isr.retain(|osd| osd.0 != id));
}

/// How many evictions Kubernetes allows once every guard that exists or is planned is ready.
fn allowed(view: &View, map: &ClusterMap) -> i32 {
    let plan = budget::plan(view, Some(map), false);
    (view.guards.len() + plan.create.len()) as i32 - plan.min_available
}

#[test]
fn the_second_drain_waits_until_the_first_node_is_back() {
    let (mut view, map) = three_nodes();
    view.nodes.values_mut().for_each(|node| node.cordoned = true);
    assert_eq!(allowed(&view, &map), 1, "a cordon alone stops nothing");
    drain(&mut view, "a");
    let plan = budget::plan(&view, Some(&map), false);
    assert!(plan.create.is_empty() && plan.min_available == 2);
    assert!(plan.blocked.unwrap().contains("below min_size 2 without node c; drained, unguarded or down: a"));

    view.nodes.get_mut("a").unwrap().cordoned = false;
    let plan = budget::plan(&view, Some(&map), false);
    assert_eq!((plan.create, plan.min_available), (vec!["a".to_owned()], 3));
    view.guards.push(Guard { name: "new".into(), node: "a".into(), phase: GuardPhase::Pending, current: true });
    assert_eq!(allowed(&view, &map), 0);
    view.guards[2].phase = GuardPhase::Running;
    assert_eq!(allowed(&view, &map), 1);
}

#[test]
fn the_budget_is_open_exactly_when_every_guarded_node_is_ok_to_stop() {
    let hosts = ["a", "a", "b", "c", "d"];
    let nodes = ["a", "b", "c", "d"];
    let mut outcomes = [0, 0];
    for case in 0..32 * 16 * 6 * 3 {
        let (members, drained, down, min_size) = (case % 32, case / 32 % 16, case / 512 % 6, case / 3072 + 1);
        let members: Vec<u32> = (0..5).filter(|osd| members >> osd & 1 == 1).collect();
        let (mut view, mut map) = cluster(&hosts, &[&members]);
        map.pools.values_mut().for_each(|pool| pool.min_size = min_size);
        map.osds.values_mut().for_each(|osd| osd.up = osd.id.0 != down);
        (0..4).filter(|node| drained >> node & 1 == 1).for_each(|node| drain(&mut view, nodes[node]));
        let ok_to_stop = nodes.iter().all(|node| {
            let osds = osds_where(&map, |osd| osd.location.host == *node || view.is_drained(&osd.location.host));
            below_min_size(&map, &osds).is_empty()
        });
        assert_eq!(budget::plan(&view, Some(&map), false).blocked.is_none(), ok_to_stop, "case {case}");
        outcomes[usize::from(ok_to_stop)] += 1;
    }
    assert!(outcomes[0] > 100 && outcomes[1] > 100, "{outcomes:?}");
}

#[test]
fn the_budget_is_closed_without_metadata_and_during_a_restart() {
    let (mut view, map) = three_nodes();
    let unknown = budget::plan(&view, None, false);
    assert!(unknown.min_available == 3 && unknown.delete.is_empty());
    assert_eq!(budget::plan(&view, Some(&map), true).min_available, 3);
    view.osd_pods[0].terminating = true;
    assert_eq!(allowed(&view, &map), 0);
}

#[test]
fn a_dead_node_loses_its_guard_unless_a_pg_needs_it() {
    let (mut view, mut map) = three_nodes();
    view.nodes.get_mut("a").unwrap().ready = false;
    assert!(budget::plan(&view, Some(&map), false).delete.is_empty(), "only its kubelet is down");
    stop(&mut map, 0);
    assert_eq!(budget::plan(&view, Some(&map), false).delete, ["guard-a"]);
    view.nodes.get_mut("b").unwrap().ready = false;
    stop(&mut map, 1);
    assert!(budget::plan(&view, Some(&map), false).delete.is_empty());
}

#[test]
fn an_outdated_guard_stays_until_its_successor_runs() {
    let (mut view, map) = three_nodes();
    view.guards[0].current = false;
    let plan = budget::plan(&view, Some(&map), false);
    assert!(plan.create == ["a"] && plan.delete.is_empty() && plan.min_available == 4);
    view.guards.push(Guard { name: "new".into(), node: "a".into(), phase: GuardPhase::Running, current: true });
    let plan = budget::plan(&view, Some(&map), false);
    assert!(plan.create.is_empty() && plan.delete == ["guard-a"] && plan.min_available == 4);
}

#[test]
fn a_guard_is_ready_on_one_node_but_not_without_the_spare_copy() {
    let (_, mut map) = cluster(&["a", "a", "a", "b"], &[&[0, 1, 2]]);
    assert!(guard::keeps_spare_copies(&map));
    map.pgs.values_mut().for_each(|pg| pg.up[0] = OsdId(3));
    assert!(guard::keeps_spare_copies(&map), "a PG that only moves has all of its copies");
    stop(&mut map, 1);
    assert!(!guard::keeps_spare_copies(&map));
}

fn outdated(hosts: &[&str], pgs: &[&[u32]]) -> (View, ClusterMap) {
    let (mut view, map) = cluster(hosts, pgs);
    view.osd_pods.iter_mut().for_each(|pod| pod.outdated = true);
    (view, map)
}

fn restart(pods: &[&str]) -> Step {
    Step::Restart(pods.iter().map(|pod| (*pod).to_owned()).collect())
}

#[test]
fn two_sets_restart_one_node_at_a_time() {
    let (mut view, map) = outdated(&["a", "a", "b", "b", "c", "c"], &[&[0, 3, 4], &[1, 2, 5]]);
    let waits = |view: &View| matches!(rollout::plan(view, &map), Step::Wait(_));
    assert_eq!(rollout::plan(&view, &map), restart(&["osd-0", "osd-1"]));
    view.osd_pods[..2].iter_mut().for_each(|pod| pod.terminating = true);
    assert!(waits(&view), "the map does not show the stop yet");
    view.osd_pods[..2].iter_mut().for_each(|pod| (pod.terminating, pod.outdated) = (false, false));
    assert!(waits(&View { pods_missing: true, ..view.clone() }));
    view.osd_pods[1].ready = false;
    assert!(waits(&view));
    view.osd_pods[1].ready = true;
    assert_eq!(rollout::plan(&view, &map), restart(&["osd-2", "osd-3"]));
    drain(&mut view, "c");
    assert_eq!(rollout::plan(&view, &map), restart(&["osd-4", "osd-5"]));
    drain(&mut view, "a");
    assert!(waits(&view));
}

#[test]
fn a_degraded_cluster_restarts_only_pods_that_are_down() {
    let (mut view, mut map) = outdated(&["a", "b", "c"], &[&[0, 1, 2]]);
    stop(&mut map, 2);
    view.osd_pods[2].ready = false;
    assert_eq!(rollout::plan(&view, &map), restart(&["osd-2"]));
    view.nodes.get_mut("c").unwrap().ready = false;
    assert!(matches!(rollout::plan(&view, &map), Step::Wait(_)));
}

#[test]
fn copies_on_one_node_restart_one_pod_at_a_time() {
    let (view, mut map) = outdated(&["a", "a", "a"], &[&[0, 1, 2]]);
    assert_eq!(rollout::plan(&view, &map), restart(&["osd-0"]));
    map.pools.values_mut().for_each(|pool| pool.min_size = 3);
    assert_eq!(rollout::plan(&view, &map), restart(&["osd-0"]), "waiting would not help");
}

#[test]
fn a_pod_is_outdated_by_the_newest_revision_of_an_observed_on_delete_set() {
    let metadata = |hash: &str| {
        let owner = json!({"apiVersion": "apps/v1", "kind": "DaemonSet", "name": "set", "uid": "u"});
        json!({"labels": {"controller-revision-hash": hash}, "ownerReferences": [owner]})
    };
    let pod = |hash| Arc::new(from_value(json!({"metadata": metadata(hash), "spec": {"nodeName": "a"}})).unwrap());
    let revision = |hash, number: i64| from_value(json!({"metadata": metadata(hash), "revision": number})).unwrap();
    let outdated = |strategy: &str, observed: i64| {
        let status = json!({"observedGeneration": observed, "currentNumberScheduled": 2, "desiredNumberScheduled": 2});
        let spec = json!({"updateStrategy": {"type": strategy}});
        let set = json!({"metadata": {"uid": "u", "generation": 3}, "spec": spec, "status": status});
        let view = View::of(
            &[],
            &[pod("x"), pod("y")],
            &[from_value(set).unwrap()],
            &[revision("x", 3), revision("y", 2)],
            None,
        );
        (view.osd_pods[0].outdated, view.osd_pods[1].outdated, view.pods_missing)
    };
    assert_eq!(outdated("OnDelete", 3), (false, true, false));
    assert_eq!(outdated("OnDelete", 2), (false, false, true));
    assert_eq!(outdated("RollingUpdate", 3), (false, false, false));
}

fn moves(view: &View, map: &ClusterMap, entries: &mut Entries, now_s: i64) -> Vec<(u32, Move)> {
    let drained = view.nodes.keys().filter(|node| view.is_drained(node));
    let drained_for = drained.map(|node| (node.as_str(), Duration::from_secs(now_s as u64))).collect();
    let (next, moves) = placement::plan(view, map, entries, &drained_for, now_s);
    *entries = next;
    moves.into_iter().map(|(osd, what)| (osd.0, what)).collect()
}

#[test]
fn the_osds_of_a_deleted_node_go_out_once_their_copies_have_a_place() {
    let deleted = Move::Out("its Node was deleted");
    let (mut view, mut map) = cluster(&["a", "a", "b", "b", "c", "c", "d"], &[&[0, 2, 4]]);
    let entries = &mut Entries::new();
    view.nodes.remove("a");
    assert_eq!(moves(&view, &map, entries, 0), [], "they still run");
    stop(&mut map, 0);
    stop(&mut map, 1);
    let mut changed = map.clone();
    changed.osds.remove(&OsdId(6));
    assert_eq!(moves(&view, &changed, entries, 0), [], "two hosts are left for three copies");
    changed = map.clone();
    changed.settings.noout = true;
    assert_eq!(moves(&view, &changed, entries, 0), []);
    changed = map.clone();
    [2, 3].into_iter().for_each(|osd| stop(&mut changed, osd));
    assert_eq!(moves(&view, &changed, entries, 0), [], "most OSDs are down");
    assert_eq!(moves(&view, &map, entries, 0), [(0, deleted), (1, deleted)]);

    map.osds.values_mut().for_each(|osd| osd.placed = osd.up);
    assert_eq!(moves(&view, &map, entries, 86_400), [], "a PG still lacks a copy");
    map.pgs.values_mut().for_each(|pg| (pg.up, pg.isr) = ([2, 4, 6].map(OsdId).into(), [2, 4, 6].map(OsdId).into()));
    assert_eq!(moves(&view, &map, entries, 86_399), []);
    assert_eq!(moves(&view, &map, entries, 86_400), [(0, Move::Remove), (1, Move::Remove)]);
    map.osds.retain(|_, osd| osd.up);
    assert!(moves(&view, &map, entries, 86_400).is_empty() && entries.is_empty());
}

#[test]
fn a_node_that_stays_drained_is_emptied_and_refilled_when_uncordoned() {
    let (mut view, mut map) = cluster(&["a", "b", "c", "d", "e"], &[&[0, 1, 2]]);
    let entries = &mut Entries::new();
    map.osds.get_mut(&OsdId(4)).unwrap().placed = false;
    drain(&mut view, "a");
    assert_eq!(moves(&view, &map, entries, 599), []);
    assert_eq!(moves(&view, &map, entries, 600), [(0, Move::Out("its node stays drained"))]);
    assert_eq!(Vec::from_iter(entries.values().copied()), [Entry { taken_out: true, gone_since: None }]);
    map.osds.get_mut(&OsdId(0)).unwrap().placed = false;
    assert_eq!(moves(&view, &map, entries, 0), [], "a new leader has no timer yet");
    view.nodes.get_mut("a").unwrap().cordoned = false;
    assert_eq!(moves(&view, &map, entries, 0), [(0, Move::In)], "an admin took the other one out");
    map.osds.get_mut(&OsdId(0)).unwrap().placed = true;
    assert!(moves(&view, &map, entries, 0).is_empty() && entries.is_empty());
}

#[test]
fn an_osd_is_gone_when_its_rebuilt_node_runs_another_one() {
    let replaced = [(0, Move::Out("its node runs other OSDs now"))];
    let (mut view, mut map) = cluster(&["a", "b", "c", "a"], &[&[0, 1, 2]]);
    let entries = &mut Entries::new();
    stop(&mut map, 0);
    assert_eq!(moves(&view, &map, entries, 0), [], "its pod is still there");
    view.osd_pods[0] = OsdPod { node: "a".into(), ..OsdPod::default() };
    assert_eq!(moves(&view, &map, entries, 0), [], "its pod is restarting");
    view.osd_pods.remove(0);
    assert_eq!(moves(&View { pods_missing: true, ..view.clone() }, &map, entries, 0), []);
    assert_eq!(moves(&view, &map, entries, 0), replaced);
    map.osds.get_mut(&OsdId(0)).unwrap().addresses = map.osds[&OsdId(3)].addresses.clone();
    assert_eq!(moves(&view, &map, entries, 0), replaced, "the new pod has the old address");
}
