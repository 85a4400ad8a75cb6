//! `cairn osd lost`: shows which data is lost with OSDs that will not return, and with `--yes` accepts the loss.

use cairn_proto::meta::change_placement_request::Change;
use cairn_proto::meta::{LoseOsds, PgRescue};
use cairn_types::PgId;
use serde_json::{Value, json};

use super::Target;
use super::moving::names;
use super::pg::age;
use crate::failure::Outcome;
use crate::output;

/// The consequences, printed whenever a PG loses data.
const CONSEQUENCES: &str = "
Volumes in these pools lose some of the writes made since then. Stop their workloads first. Afterwards check their
filesystems, or restore them from backups. The OSDs that have the remaining copies are restarted.
";

pub(crate) async fn run(ids: Vec<u32>, yes: bool, target: &Target) -> Outcome {
    let metadata = target.connect()?;
    let change = Some(Change::Lose(LoseOsds { ids: ids.clone() }));
    let reply = if yes { metadata.change(change, false).await? } else { metadata.plan(change, false).await? };
    if target.output.is_structured() {
        let groups = reply.rescues.iter().map(rescue_json).collect::<Vec<_>>();
        target.output.print(&json!({ "lost": ids, "done": yes, "placement_groups": groups }));
        return Ok(());
    }
    println!("{}: {}", if yes { "declared lost" } else { "would be declared lost" }, names(&ids));
    if reply.rescues.is_empty() {
        println!("  no placement group loses data; those that wait for other OSDs keep waiting");
    } else {
        println!("  these placement groups have no other in-sync copy, and continue from an older one:");
        println!();
        output::table(&["PG", "LOST", "DOWN SINCE", "GOES ON WITH", "WHICH HAS"], reply.rescues.iter().map(row));
        println!("{CONSEQUENCES}");
    }
    if !yes {
        let numbers = ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
        println!("Nothing was changed. If these disks will never be used again: cairn osd lost {numbers} --yes");
    }
    Ok(())
}

fn row(rescue: &PgRescue) -> Vec<String> {
    let since = if rescue.since_s == 0 { "unknown".to_owned() } else { age(rescue.since_s) };
    let has = match rescue.until_s {
        0 => "partial data at most".to_owned(),
        until_s => format!("all data until {}", age(until_s)),
    };
    vec![pg_name(rescue), names(&rescue.lost), since, names(&[rescue.osd]), has]
}

fn rescue_json(rescue: &PgRescue) -> Value {
    json!({
        "pg": pg_name(rescue), "lost": rescue.lost, "since_s": rescue.since_s, "osd": rescue.osd,
        "has_all_until_s": (rescue.until_s > 0).then_some(rescue.until_s),
    })
}

fn pg_name(rescue: &PgRescue) -> String {
    PgId::from(rescue.pg.unwrap_or_default()).to_string()
}
