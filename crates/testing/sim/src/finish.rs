//! The end of a run: the liveness conditions after healing, and the final comparisons once the cluster is idle.

use std::sync::Arc;

use cairn_types::map::{ClusterMap, PgConfig, Pool, SnapPhase};
use cairn_types::peer::PgState;
use cairn_types::{ObjectId, OsdId, PgId};

use crate::bus::{Event, MS};
use crate::check::{Check, Violation, linear, lost, replicas};
use crate::client::{ClientHost, STATES};
use crate::rebalance;
use crate::world::{DOOMED, World};

impl World {
    /// Whether every PG serves with all the members that placement selects, and every client is making progress.
    pub(crate) fn is_recovered(&self) -> bool {
        let map = self.newest_map();
        let whole = |config: &PgConfig| {
            let whole = config.primary.is_some() && config.isr.len() == self.options.size as usize;
            whole && config.backfill.is_empty() && rebalance::is_settled(config)
        };
        let purged = self.volumes.get(&DOOMED).is_some_and(|volume| !map.volumes.contains_key(volume));
        let rests = |phase: &SnapPhase| !matches!(phase, SnapPhase::Going | SnapPhase::Halting);
        let joined = map.volumes.values().all(|fence| fence.snapshots.values().all(rests));
        let divided = !map.pools.values().any(Pool::is_splitting);
        !map.pgs.is_empty()
            && map.pgs.values().all(whole)
            && divided
            && purged
            && joined
            && self.clients.iter().all(|client| client.tenant.is_none())
            && self.primaries_serve()
            && self.sessions_settle()
    }

    fn primaries_serve(&self) -> bool {
        let active = self.osds.iter().filter_map(|osd| osd.core.as_ref()).flat_map(|core| core.status());
        let active = active.filter(|status| status.state == PgState::Active && status.missing_blocks == 0).count();
        active == self.newest_map().pgs.len()
    }

    fn sessions_settle(&self) -> bool {
        self.clients.iter().all(|client| client.is_working() || client.is_detached())
            && self.clients.iter().any(|client| client.is_working() && !client.views)
    }

    /// Clients stop making operations and read everything once more.
    pub(crate) fn sweep(&mut self) {
        let map = Arc::clone(self.newest_map());
        let all = map.volumes.iter().flat_map(|(volume, fence)| fence.snapshots.iter().map(|s| (*volume, s)));
        let ready = all.filter(|(_, (_, phase))| **phase == SnapPhase::Ready).map(|(volume, (id, _))| (volume, *id));
        // A deleted volume that is only retained for its clones cannot be read directly.
        self.update_lineage();
        let lineage = &self.clients[self.options.clients].lineage;
        let ready = ready.filter(|(_, id)| lineage.contains_key(id)).collect::<Vec<_>>();
        for index in 0..self.clients.len() {
            self.clients[index].resting = true;
            if self.clients[index].views {
                self.clients[index].to_view.clone_from(&ready);
            } else if self.clients[index].is_working() {
                let blocks = 0..self.clients[index].blocks();
                self.clients[index].sweep = blocks.chain([STATES]).collect();
                for _ in 0..4 {
                    self.bus.after(MS, Event::Work { client: index });
                }
            }
        }
    }

    pub(crate) fn is_swept(&self) -> bool {
        let done = |client: &ClientHost| client.is_detached() || (client.sweep.is_empty() && client.is_idle());
        self.clients.iter().all(|client| done(client) && client.to_view.is_empty())
    }

    pub(crate) fn diagnostics(&self) -> String {
        let map = self.newest_map();
        let mut lines = vec![format!("map {}", map.epoch)];
        for (pg, config) in &map.pgs {
            let osds = |set: &[OsdId]| set.iter().map(|osd| osd.0.to_string()).collect::<Vec<_>>().join(",");
            lines.push(format!(
                "{pg} {} primary {:?} isr [{}] acting [{}] backfill [{}] up [{}]",
                config.c,
                config.primary,
                osds(&config.isr),
                osds(&config.acting),
                osds(&config.backfill),
                osds(&config.up)
            ));
        }
        for osd in &self.osds {
            let Some(core) = &osd.core else {
                lines.push(format!("osd {} has no core", osd.index));
                continue;
            };
            let (id, epoch, unreachable) = (osd.id(), core.map().epoch, core.unreachable());
            lines.push(format!("osd {} {id:?} at {epoch}, unreachable {unreachable:?}", osd.index));
            for status in core.status().iter().filter(|status| status.state != PgState::Replica) {
                lines.push(format!("  {status:?}"));
            }
        }
        let doomed = self.volumes.get(&DOOMED).map(|volume| map.volumes.get(volume));
        lines.push(format!("the volume that is to be deleted: {doomed:?}"));
        let on_their_way = |phase: &SnapPhase| *phase != SnapPhase::Ready;
        for (volume, fence) in map.volumes.iter().filter(|(_, fence)| fence.snapshots.values().any(on_their_way)) {
            lines.push(format!("{volume} has snapshots {:?}", fence.snapshots));
        }
        for client in self.clients.iter().filter(|client| !client.is_working() && !client.is_detached()) {
            lines.push(format!("client {} is stuck: {}", client.index, client.attach_state()));
        }
        lines.extend(self.clients.iter().filter_map(|client| Some(format!("{:?}", client.tenant.as_ref()?))));
        lines.join("\n  ")
    }

    /// Checks that no OSD keeps data of a deleted volume, or of a PG that has moved away.
    fn check_cleared(&mut self, map: &ClusterMap) -> Result<(), Violation> {
        let is_deleted = |object: &ObjectId| !map.volumes.contains_key(&object.volume);
        for host in self.osds.iter_mut().filter(|osd| osd.core.is_some()) {
            let Some(id) = host.id() else { continue };
            for (pg, config) in &map.pgs {
                let content = host.medium.content(*pg, map.parts(*pg));
                let member = config.isr.contains(&id);
                let known = |object: &ObjectId| {
                    let fence = map.volumes.get(&object.volume);
                    object.snapshot.0 == 0 || fence.is_some_and(|fence| fence.snapshots.contains_key(&object.snapshot))
                };
                if let Some((left, _)) = content.blocks.keys().find(|(object, _)| !known(object)) {
                    return Err(Violation::new(
                        Check::Cleared,
                        format!("{id} has {left:?} of {pg}, a layer that belongs to no snapshot"),
                    ));
                }
                if let Some(left) = content.blocks.keys().find(|(object, _)| !member || is_deleted(object)) {
                    return Err(Violation::new(Check::Cleared, format!("{id} still has {left:?} of {pg}")));
                }
            }
        }
        Ok(())
    }

    pub(crate) fn check_end(&mut self) {
        if self.failure.is_some() {
            return;
        }
        let map = Arc::clone(self.newest_map());
        let (directory, osds) = (&self.directory, &mut self.osds);
        let content = |id: OsdId, pg: PgId| {
            let host = directory.index.get(&id).map(|index| &mut osds[*index]);
            host.map(|host| host.medium.content(pg, map.parts(pg))).unwrap_or_default()
        };
        let equal = replicas::check(&map, content);
        self.settle_inheritance();
        let (lost, linear) = (lost::check(&self.history), linear::check(&self.history));
        let cleared = self.check_cleared(&map);
        let states = self.states.check();
        self.demand(lost.and(linear).and(states).and(equal).and(cleared));
    }
}
