//! Changes the replication of a pool that is in use: more copies, fewer copies, or another device class.
//!
//! The command only changes the placement of the pool's PGs. Their primaries backfill new members and drop surplus ones, as
//! in any move. A lower `min_size` applies at once. A higher one applies only when every PG has that many copies in sync, so
//! raising it never stops a PG from serving I/O.

use std::collections::BTreeMap;

use cairn_proto::meta::{ErrorCode, PoolRules, SetCopies};
use cairn_types::map::{ClusterMap, PgConfig, Pool};
use cairn_types::{OsdId, PoolId};

use crate::capacity::{self, FULL_PERCENT};
use crate::machine::{ApplyCtx, Machine};
use crate::pg::is_up;
use crate::query::pgs_of;
use crate::refusal::Refusal;
use crate::{plan, pool};

impl Machine {
    /// Changes a pool's copies. `force`: even if some of them cannot be placed.
    pub(crate) fn set_copies(&mut self, ctx: &mut ApplyCtx<'_>, set: &SetCopies, force: bool) -> Result<(), Refusal> {
        let now = pool::named(&self.map, &set.pool)?.clone();
        let rules = self.rules.get(&now.id).copied().unwrap_or_default();
        let device_class = match &set.device_class {
            Some(class) => Some(class.clone()).filter(|class| !class.is_empty()),
            None => now.device_class.clone(),
        };
        let wanted = Pool {
            size: set.size.unwrap_or(now.size),
            min_size: set.min_size.unwrap_or(now.min_size.max(rules.min_size)),
            device_class,
            ..now.clone()
        };
        pool::check_numbers(&wanted).map_err(|refusal| match (1..wanted.min_size).contains(&wanted.size) {
            true => refusal.remedy(format!("say --min-size too, {} at most", wanted.size)),
            false => refusal,
        })?;
        let new_places = wanted.size > now.size || wanted.device_class != now.device_class;
        if new_places && !force {
            self.check_places(&wanted)?;
        }
        let rises_to = if wanted.min_size > now.min_size { wanted.min_size } else { 0 };
        self.write_rules(ctx, now.id, PoolRules { min_size: rises_to, ..rules });
        let next = Pool { min_size: wanted.min_size.min(now.min_size), ..wanted };
        if next != now {
            self.write_pool(ctx, next);
            self.place_pgs(ctx);
        }
        self.raise_min_sizes(ctx);
        Ok(())
    }

    /// Refuses a change for which the existing OSDs are not enough.
    fn check_places(&self, wanted: &Pool) -> Result<(), Refusal> {
        let remedy = "add OSDs first; with --force copies stay where they are until there is a place for them";
        self.check_domains(wanted).map_err(|refusal| refusal.remedy(remedy))?;
        // As if all of its PGs were new to these OSDs.
        let empty_record = Pool { pg_target: 0, ..wanted.clone() };
        pool::check_load(&self.map, &empty_record, wanted.pg_target).map_err(|refusal| refusal.remedy(remedy))?;
        let (placer, sizes) = (self.placer(wanted), plan::sizes(&self.map));
        let mut coming: BTreeMap<OsdId, u64> = BTreeMap::new();
        for (id, pg) in pgs_of(&self.map, wanted.id) {
            for osd in placer.place_what_fits(id.index).into_iter().filter(|osd| !pg.acting.contains(osd)) {
                *coming.entry(osd).or_default() += sizes[id];
            }
        }
        let free_space = |id: OsdId| {
            let osd = &self.map.osds[&id];
            (osd.capacity / 100 * FULL_PERCENT).saturating_sub(osd.used)
        };
        match coming.into_iter().find(|(osd, bytes)| *bytes > free_space(*osd)) {
            None => Ok(()),
            Some((osd, bytes)) => {
                let (bytes, free_space) = (capacity::human(bytes), capacity::human(free_space(osd)));
                let message = format!("{osd} would be given about {bytes}, and has room for {free_space}");
                Err(Refusal::new(ErrorCode::NoSpace, message).remedy(remedy))
            }
        }
    }

    /// Applies a pending higher `min_size` to pools whose PGs all have that many copies in sync.
    pub(crate) fn raise_min_sizes(&mut self, ctx: &mut ApplyCtx<'_>) {
        // After a restore, the in-sync sets are not known yet.
        if self.cluster.restoring.is_some() {
            return;
        }
        // A down OSD may still be in the in-sync set, and could no longer be dropped from it.
        let living = |pg: &PgConfig| pg.isr.iter().filter(|osd| is_up(&self.map, **osd)).count();
        let has = |id: PoolId, copies: u32| pgs_of(&self.map, id).all(|(_, pg)| living(pg) >= copies as usize);
        let due = |(id, rules): &(&PoolId, &PoolRules)| rules.min_size > 0 && has(**id, rules.min_size);
        let due: Vec<(PoolId, PoolRules)> = self.rules.iter().filter(due).map(|(id, rules)| (*id, *rules)).collect();
        for (id, rules) in due {
            let Some(pool) = self.map.pools.get(&id).cloned() else { continue };
            self.write_pool(ctx, Pool { min_size: rules.min_size, ..pool });
            self.write_rules(ctx, id, PoolRules { min_size: 0, ..rules });
        }
    }
}

/// Describes the pools whose redundancy a change reduces.
pub(crate) fn reduced_redundancy(before: &ClusterMap, after: &ClusterMap) -> Vec<String> {
    let mut words = Vec::new();
    for (now, then) in before.pools.iter().filter_map(|(id, now)| Some((now, after.pools.get(id)?))) {
        let name = &now.name;
        if then.size < now.size {
            words.push(format!(
                "pool {name} is to keep {} of everything, and keeps {} now",
                copies(then.size),
                now.size
            ));
        }
        if then.min_size < now.min_size {
            let (then, now) = (copies(then.min_size), now.min_size);
            words.push(format!("pool {name} is to take writes with {then} in sync, and wants {now} now"));
        }
    }
    words
}

fn copies(n: u32) -> String {
    if n == 1 { "1 copy".to_owned() } else { format!("{n} copies") }
}
