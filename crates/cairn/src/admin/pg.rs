//! `cairn pg`: placement groups, their OSDs and their scrubs.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use cairn_meta_client::MetaClient;
use cairn_proto::meta;
use cairn_types::map::{ClusterMap, PgConfig};
use cairn_types::{OsdId, PgId, PoolId};
use cairn_view::pg::state;
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::Target;
use crate::duration;
use crate::failure::{Code, Failure, Outcome};
use crate::output::{Format, or_dash};

/// Subcommands of `cairn pg`.
#[derive(Subcommand)]
pub(crate) enum PgVerb {
    /// List placement groups.
    Ls {
        /// List only the placement groups of this pool.
        #[arg(long)]
        pool: Option<String>,
    },
    /// Show the full state of a placement group as JSON.
    Query {
        /// The placement group, as shown by `cairn pg ls`: 1.3.
        #[arg(value_parser = parse_pg)]
        pg: PgId,
    },
    /// Scrub a placement group: compare all its copies.
    Scrub {
        /// The placement group, as shown by `cairn pg ls`: 1.3.
        #[arg(value_parser = parse_pg)]
        pg: PgId,
        #[command(flatten)]
        scrub_args: ScrubArgs,
    },
    /// Set the schedule of automatic scrubs. Without options, show it.
    Schedule {
        /// Interval between light scrubs of each placement group, such as 12h or 1d; 0 restores the default.
        #[arg(long, value_name = "DURATION", value_parser = duration::seconds)]
        light: Option<u64>,
        /// Interval between deep scrubs of each placement group, such as 7d or 4w; 0 restores the default.
        #[arg(long, value_name = "DURATION", value_parser = duration::seconds)]
        deep: Option<u64>,
        /// Stop starting automatic scrubs.
        #[arg(long, conflicts_with = "resume")]
        pause: bool,
        /// Resume automatic scrubs.
        #[arg(long)]
        resume: bool,
    },
}

/// Flags of the scrub commands.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct ScrubArgs {
    /// Also read all data and verify its checksums.
    #[arg(long)]
    deep: bool,
    /// Wait until the scrub ends, and fail if a block has no good copy.
    #[arg(long)]
    wait: bool,
}

pub(crate) async fn run(verb: PgVerb, target: &Target) -> Outcome {
    let metadata = target.connect()?;
    match verb {
        PgVerb::Ls { pool } => list(&metadata.0, &metadata.map().await?, pool.as_deref(), target).await,
        PgVerb::Query { pg } => query(&metadata.0, &metadata.map().await?, pg, target.output).await,
        PgVerb::Scrub { pg, scrub_args } => scrub(&metadata.0, vec![pg], scrub_args, target).await,
        PgVerb::Schedule { light, deep, pause, resume } => {
            let paused = (pause || resume).then_some(pause);
            let request = meta::ScheduleScrubsRequest { mutation: None, light_s: light, deep_s: deep, paused };
            let set = metadata.0.schedule_scrubs(request).await?.schedule.unwrap_or_default();
            show_schedule(&set, target);
            Ok(())
        }
    }
}

/// `cairn osd scrub`.
pub(crate) async fn scrub_osd(id: u32, scrub_args: &ScrubArgs, target: &Target) -> Outcome {
    let metadata = target.connect()?;
    let map = metadata.map().await?;
    if !map.osds.contains_key(&OsdId(id)) {
        return Err(Failure::new(Code::NotFound, format!("there is no {}", OsdId(id))));
    }
    let pgs = map.pgs.iter().filter(|(_, config)| config.isr.contains(&OsdId(id))).map(|(pg, _)| *pg).collect();
    scrub(&metadata.0, pgs, *scrub_args, target).await
}

/// `cairn pool scrub`.
pub(crate) async fn scrub_pool(name: &str, scrub_args: &ScrubArgs, target: &Target) -> Outcome {
    let metadata = target.connect()?;
    let map = metadata.map().await?;
    let pool = pool_named(&map, name)?;
    let pgs = map.pgs.keys().filter(|pg| pg.pool == pool).copied().collect();
    scrub(&metadata.0, pgs, *scrub_args, target).await
}

fn pool_named(map: &ClusterMap, name: &str) -> Result<PoolId, Failure> {
    let pool = map.pools.values().find(|pool| pool.name == name).map(|pool| pool.id);
    pool.ok_or_else(|| Failure::new(Code::NotFound, format!("there is no pool `{name}`")))
}

fn parse_pg(text: &str) -> Result<PgId, String> {
    let parsed = text.split_once('.').and_then(|(pool, index)| {
        Some(PgId { pool: PoolId(pool.parse().ok()?), index: u32::from_str_radix(index, 16).ok()? })
    });
    parsed.ok_or_else(|| format!("`{text}` is not a placement group; write it as in `cairn pg ls`: 1.3"))
}

// ------------------------------------------------------------------------------------------------------------ scrub

async fn scrub(client: &MetaClient, pgs: Vec<PgId>, scrub_args: ScrubArgs, target: &Target) -> Outcome {
    let ids = pgs.iter().map(|pg| (*pg).into()).collect();
    client.order_scrub(meta::OrderScrubRequest { mutation: None, pgs: ids, deep: scrub_args.deep }).await?;
    let kind = if scrub_args.deep { "deep" } else { "light" };
    if !scrub_args.wait {
        match target.output {
            Format::Json | Format::Yaml => target.output.print(
                &json!({"ordered": pgs.iter().map(ToString::to_string).collect::<Vec<_>>(), "deep": scrub_args.deep}),
            ),
            Format::Table | Format::Wide => {
                println!("{kind} scrub of {} placement groups requested; `cairn pg ls` shows the results", pgs.len())
            }
        }
        return Ok(());
    }
    let scrubs = wait(client, &pgs, |_| {}).await?;
    let findings = scrubs.iter().filter_map(|scrub| if scrub_args.deep { scrub.deep.as_ref() } else { newest(scrub) });
    let total = findings.fold(Total::default(), Total::add);
    match target.output {
        Format::Json | Format::Yaml => target.output.print(&json!({
            "placement_groups": pgs.len(), "deep": scrub_args.deep, "objects": total.objects, "blocks": total.blocks,
            "bad_copies": total.found, "repaired": total.repaired, "damaged_blocks": total.damaged,
        })),
        Format::Table | Format::Wide => println!(
            "{kind} scrub of {} placement groups: {} blocks of {} objects compared, {} bad copies, {} repaired, {} blocks \
             without a good copy",
            pgs.len(),
            total.blocks,
            total.objects,
            total.found,
            total.repaired,
            total.damaged
        ),
    }
    if total.damaged == 0 {
        return Ok(());
    }
    let message = format!("{} blocks have no good copy; `cairn health` names them", total.damaged);
    Err(Failure::new(Code::Unhealthy, message))
}

/// Waits until all requested scrubs have ended, and reports the progress at each poll.
pub(crate) async fn wait(
    client: &MetaClient,
    pgs: &[PgId],
    mut say: impl FnMut(usize),
) -> Result<Vec<meta::PgScrub>, Failure> {
    loop {
        let known = client.list_pgs(meta::ListPgsRequest {}).await?;
        let of_ours = |scrub: &meta::PgScrub| pgs.contains(&scrub.pg.unwrap_or_default().into());
        let scrubs = known.scrubs.into_iter().filter(of_ours).collect::<Vec<_>>();
        let open = scrubs.iter().filter(|scrub| scrub.ordered.is_some()).count();
        say(open);
        if open == 0 {
            return Ok(scrubs);
        }
        let stuck = known.pgs.iter().filter(|pg| pg.primary.is_none() && of_ours_id(pgs, pg)).count();
        if stuck > 0 {
            let message =
                format!("the scrub cannot finish: {stuck} of the placement groups have no primary; see `cairn health`");
            return Err(Failure::new(Code::Failed, message));
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

fn of_ours_id(pgs: &[PgId], pg: &meta::Pg) -> bool {
    pgs.contains(&pg.id.unwrap_or_default().into())
}

#[derive(Default)]
struct Total {
    objects: u64,
    blocks: u64,
    found: u64,
    repaired: u64,
    damaged: u64,
}

impl Total {
    fn add(self, one: &meta::ScrubFindings) -> Self {
        Self {
            objects: self.objects + one.objects,
            blocks: self.blocks + one.blocks,
            found: self.found + bad_copies(one),
            repaired: self.repaired + one.repaired,
            damaged: self.damaged + one.damaged,
        }
    }
}

fn bad_copies(findings: &meta::ScrubFindings) -> u64 {
    findings.found.iter().map(|bad| bad.copies).sum()
}

/// What the last scrub of either kind found.
pub(crate) fn newest(scrub: &meta::PgScrub) -> Option<&meta::ScrubFindings> {
    scrub.light.as_ref().or(scrub.deep.as_ref())
}

// ------------------------------------------------------------------------------------------------------------ output

fn show_schedule(set: &meta::ScrubSchedule, target: &Target) {
    if target.output.is_structured() {
        target.output.print(&json!({"light_s": set.light_s, "deep_s": set.deep_s, "paused": set.paused}));
        return;
    }
    let paused = if set.paused { "; paused" } else { "" };
    println!(
        "each placement group: light every {}, deep every {}{paused}",
        duration::show(set.light_s),
        duration::show(set.deep_s)
    );
}

async fn list(client: &MetaClient, map: &ClusterMap, pool: Option<&str>, target: &Target) -> Outcome {
    let pool = pool.map(|name| pool_named(map, name)).transpose()?;
    let known = scrubs(client).await?;
    let pgs = map.pgs.iter().filter(|(pg, _)| pool.is_none_or(|pool| pg.pool == pool));
    if target.output.is_structured() {
        let all = pgs.map(|(pg, config)| to_json(map, *pg, config, known.get(pg))).collect::<Vec<_>>();
        target.output.print(&all);
        return Ok(());
    }
    let rows = pgs.map(|(pg, config)| {
        let scrub = known.get(pg).cloned().unwrap_or_default();
        vec![
            pg.to_string(),
            map.pools.get(&pg.pool).map(|pool| pool.name.clone()).unwrap_or_default(),
            state(map, *pg, config),
            config.primary.map(|osd| osd.0.to_string()).unwrap_or_else(|| "-".to_owned()),
            osds(&config.isr),
            osds(&config.up),
            age(scrub.light_s),
            age(scrub.deep_s),
            errors(&scrub),
            or_dash(osds(&config.acting)),
            or_dash(osds(&config.backfill)),
        ]
    });
    let heading = ["PG", "POOL", "STATE", "PRIMARY", "IN SYNC", "WANTED", "SCRUBBED", "DEEP", "SCRUB ERRORS"];
    target.output.table(&heading, &["ACTING", "BACKFILL"], rows);
    Ok(())
}

async fn query(client: &MetaClient, map: &ClusterMap, pg: PgId, format: Format) -> Outcome {
    let none = || Failure::new(Code::NotFound, format!("there is no placement group {pg}"));
    let config = map.pgs.get(&pg).ok_or_else(none)?;
    // Too much for a table.
    format.print(&to_json(map, pg, config, scrubs(client).await?.get(&pg)));
    Ok(())
}

async fn scrubs(client: &MetaClient) -> Result<BTreeMap<PgId, meta::PgScrub>, Failure> {
    let known = client.list_pgs(meta::ListPgsRequest {}).await?.scrubs;
    Ok(known.into_iter().map(|scrub| (scrub.pg.unwrap_or_default().into(), scrub)).collect())
}

fn osds(set: &[OsdId]) -> String {
    set.iter().map(|osd| osd.0.to_string()).collect::<Vec<_>>().join(",")
}

/// Formats the time since `at_s`; 0 means never.
pub(crate) fn age(at_s: u64) -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
    cairn_view::text::age(now, at_s)
}

fn errors(scrub: &meta::PgScrub) -> String {
    let total = scrub.light.iter().chain(&scrub.deep).fold(Total::default(), Total::add);
    match (total.found, total.damaged) {
        (0, 0) => "none".to_owned(),
        (found, 0) => format!("{found} found, {} repaired", total.repaired),
        (found, damaged) => format!("{found} found, {} repaired, {damaged} blocks lost", total.repaired),
    }
}

fn to_json(map: &ClusterMap, pg: PgId, config: &PgConfig, scrub: Option<&meta::PgScrub>) -> Value {
    let ids = |set: &[OsdId]| set.iter().map(|osd| osd.0).collect::<Vec<_>>();
    let scrub = scrub.cloned().unwrap_or_default();
    json!({
        "pg": pg.to_string(), "pool": pg.pool.0, "index": pg.index, "state": state(map, pg, config), "c": config.c.0,
        "interval": config.interval.0, "primary": config.primary.map(|osd| osd.0), "in_sync": ids(&config.isr),
        "acting": ids(&config.acting), "backfill": ids(&config.backfill), "wanted": ids(&config.up),
        "older": config.older.iter().map(|copy| json!({"osd": copy.osd.0, "until_s": copy.until_s})).collect::<Vec<_>>(),
        "scrub": {
            "last_s": scrub.light_s, "last_deep_s": scrub.deep_s,
            "ordered": scrub.ordered.map(|order| if order.deep { "deep" } else { "light" }),
            "light": scrub.light.as_ref().map(findings_json), "deep": scrub.deep.as_ref().map(findings_json),
        },
    })
}

fn findings_json(findings: &meta::ScrubFindings) -> Value {
    let found = findings.found.iter().map(|bad| json!({"osd": bad.osd, "copies": bad.copies})).collect::<Vec<_>>();
    let damaged = findings.damaged_blocks.iter().map(|block| {
        json!({
            "volume": block.volume, "object": block.object, "offset": block.offset,
            "damage": if block.copies_differ { "copies differ" } else { "no good copy" },
        })
    });
    json!({
        "objects": findings.objects, "blocks": findings.blocks, "bad_copies": bad_copies(findings), "by_osd": found,
        "repaired": findings.repaired, "damaged": findings.damaged, "damaged_blocks": damaged.collect::<Vec<_>>(),
        "orphans": findings.orphaned,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pg_is_read_as_it_is_shown() {
        let pg = PgId { pool: PoolId(2), index: 0x1f };
        assert_eq!(parse_pg(&pg.to_string()), Ok(pg));
        assert!(parse_pg("17").unwrap_err().contains("1.3"));
    }
}
