//! `cairn osd ok-to-stop`: whether every PG stays at or above `min_size` without the given OSDs.

use cairn_availability::{ShortPg, below_min_size, current_map, describe};
use cairn_types::OsdId;
use serde_json::json;

use super::Target;
use crate::failure::{Code, Failure, Outcome};
use crate::output::Format;

pub(super) async fn run(mut ids: Vec<u32>, target: &Target) -> Outcome {
    ids.sort_unstable();
    ids.dedup();
    let osds: Vec<OsdId> = ids.iter().copied().map(OsdId).collect();
    let map = current_map(&target.connect()?.0).await?;
    if let Some(unknown) = osds.iter().find(|osd| !map.osds.contains_key(osd)) {
        return Err(Failure::new(Code::NotFound, format!("there is no {unknown}; `cairn osd ls` lists the OSDs")));
    }
    let short = below_min_size(&map, &osds);
    let names = osds.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    match target.output {
        Format::Json | Format::Yaml => {
            let pg = |ShortPg { pg, pool, remaining, min_size, .. }: &ShortPg| {
                let pg = pg.to_string();
                json!({"pg": pg, "pool": pool, "remaining": remaining, "min_size": min_size})
            };
            let pgs: Vec<_> = short.iter().map(pg).collect();
            target
                .output
                .print(&json!({"ok_to_stop": short.is_empty(), "osds": ids, "epoch": map.epoch.0, "pgs": pgs}));
        }
        Format::Table | Format::Wide if short.is_empty() => {
            println!("ok to stop {names}: every PG stays at or above min_size")
        }
        Format::Table | Format::Wide => {}
    }
    if short.is_empty() {
        return Ok(());
    }
    let remedy = match short.iter().all(|pg| pg.unavoidable) {
        true => "they have no spare copy, so raise the pool's size or accept that their I/O pauses",
        false => "stop fewer OSDs at once, or start those that are down and wait for recovery (`cairn health`)",
    };
    Err(Failure::new(Code::Failed, format!("stopping {names} would leave {}; {remedy}", describe(&short))))
}
