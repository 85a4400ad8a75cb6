//! `cairn gc`: removes orphans, which are objects on the OSDs whose volume is not in the metadata. A light scrub of all PGs
//! counts them, and they are removed like the objects of a deleted volume.

use std::collections::BTreeMap;
use std::time::Instant;

use cairn_meta_client::MetaClient;
use cairn_proto::meta;
use cairn_types::map::ClusterMap;
use cairn_types::{PgId, PoolId};
use clap::Args;
use serde_json::{Value, json};

use super::Target;
use super::moving::{PROGRESS_INTERVAL, bar};
use super::pg::{newest, wait};
use crate::failure::{Code, Failure, Outcome};
use crate::output::{self, Format};

/// Flags of `cairn gc`.
#[derive(Args)]
pub(crate) struct Gc {
    /// List the orphans without removing them.
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Remove the orphans. This cannot be undone.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    target: Target,
}

pub(crate) async fn run(options: Gc) -> Outcome {
    let client = options.target.connect()?.0;
    let map = client.map_once().await?;
    let found = Orphans::of(&scrub_all(&client, &map).await?);
    let removing = match options.yes && found.orphans > 0 {
        true => client.purge_orphans(meta::PurgeOrphansRequest { mutation: None }).await?.volumes,
        false => 0,
    };
    match options.target.output {
        Format::Json | Format::Yaml => options.target.output.print(&found.to_json(&map, removing)),
        Format::Table | Format::Wide => found.print(&map, removing),
    }
    if options.dry_run || options.yes || found.orphans == 0 {
        return Ok(());
    }
    let message = "nothing was removed; if the metadata was restored from a backup, these objects may belong to volumes \
         created after it, and removing them destroys that data; to remove them, pass --yes";
    Err(Failure::new(Code::Failed, message))
}

/// Scrubs every PG and shows the progress.
async fn scrub_all(client: &MetaClient, map: &ClusterMap) -> Result<Vec<meta::PgScrub>, Failure> {
    let pgs = map.pgs.keys().copied().collect::<Vec<PgId>>();
    let ids = pgs.iter().map(|pg| (*pg).into()).collect();
    client.order_scrub(meta::OrderScrubRequest { mutation: None, pgs: ids, deep: false }).await?;
    let bar = bar(pgs.len() as u64);
    let mut told = None::<Instant>;
    let say = |open: usize| {
        let done = pgs.len().saturating_sub(open);
        let words = format!("{done} of {} placement groups scanned", pgs.len());
        if bar.is_hidden() && told.is_none_or(|at| at.elapsed() >= PROGRESS_INTERVAL) {
            eprintln!("{words}");
            told = Some(Instant::now());
        }
        bar.set_position(done as u64);
        bar.set_message(words);
    };
    let scrubs = wait(client, &pgs, say).await?;
    bar.finish_and_clear();
    Ok(scrubs)
}

/// The combined results of the scrubs.
#[derive(Default)]
struct Orphans {
    groups: usize,
    objects: u64,
    orphans: u64,
    /// Pool and orphan count of each volume that the scrubs list.
    volumes: BTreeMap<u64, (PoolId, u64)>,
}

impl Orphans {
    fn of(scrubs: &[meta::PgScrub]) -> Self {
        let mut all = Self { groups: scrubs.len(), ..Self::default() };
        for scrub in scrubs {
            let pool = PgId::from(scrub.pg.unwrap_or_default()).pool;
            let Some(findings) = newest(scrub) else { continue };
            all.objects += findings.objects;
            all.orphans += findings.orphaned;
            for one in &findings.orphans {
                all.volumes.entry(one.volume).or_insert((pool, 0)).1 += one.objects;
            }
        }
        all
    }

    /// Orphans of volumes that did not fit into any scrub's list.
    fn unnamed(&self) -> u64 {
        self.orphans.saturating_sub(self.volumes.values().map(|(_, objects)| objects).sum())
    }

    fn print(&self, map: &ClusterMap, removing: u64) {
        let Self { groups, objects, orphans, .. } = self;
        println!("{orphans} orphans among {objects} objects in {groups} placement groups");
        if *orphans == 0 {
            return;
        }
        let row = |(id, (pool, objects)): (&u64, &(PoolId, u64))| {
            vec![format!("id:{id}"), pool_name(map, *pool), objects.to_string()]
        };
        output::table(&["VOLUME", "POOL", "OBJECTS"], self.volumes.iter().map(row));
        if self.unnamed() > 0 {
            println!("and {} objects of other volumes", self.unnamed());
        }
        if removing > 0 {
            println!("the objects of {removing} of these volumes are being removed in the background");
        }
        if removing > 0 && (self.unnamed() > 0 || removing < self.volumes.len() as u64) {
            println!("when they are removed, run this command again for the rest");
        }
    }

    fn to_json(&self, map: &ClusterMap, removing: u64) -> Value {
        let one = |(id, (pool, objects)): (&u64, &(PoolId, u64))| {
            let pool = pool_name(map, *pool);
            json!({"volume": id, "pool": pool, "objects": objects})
        };
        json!({
            "placement_groups": self.groups, "objects": self.objects, "orphans": self.orphans,
            "volumes": self.volumes.iter().map(one).collect::<Vec<_>>(), "volumes_being_removed": removing,
        })
    }
}

fn pool_name(map: &ClusterMap, pool: PoolId) -> String {
    map.pools.get(&pool).map(|pool| pool.name.clone()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orphans_are_summed_up_by_volume_over_all_groups() {
        let scrub = |index, objects, orphaned, orphans: &[(u64, u64)]| {
            let orphans = orphans.iter().map(|(volume, objects)| meta::Orphans { volume: *volume, objects: *objects });
            let light = meta::ScrubFindings { objects, orphaned, orphans: orphans.collect(), ..Default::default() };
            let pg = PgId { pool: PoolId(2), index };
            meta::PgScrub { pg: Some(pg.into()), light: Some(light), ..Default::default() }
        };
        let found = Orphans::of(&[scrub(0, 10, 3, &[(7, 2), (8, 1)]), scrub(1, 5, 0, &[]), scrub(2, 9, 6, &[(7, 4)])]);
        assert_eq!((found.groups, found.objects, found.orphans, found.unnamed()), (3, 24, 9, 2));
        assert_eq!(found.volumes, [(7, (PoolId(2), 6)), (8, (PoolId(2), 1))].into());
    }
}
