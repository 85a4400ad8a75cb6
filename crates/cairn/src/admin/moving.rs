//! Shared code of the commands that move data: the plan, the progress and the result. Each makes one change in the metadata
//! service, and progress is computed from the cluster map.

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use cairn_proto::meta::change_placement_request::Change;
use cairn_proto::meta::{self, ChangePlacementReply, ChangePlacementRequest, PgMove};
use cairn_types::PgId;
use cairn_types::map::WEIGHT_ONE;
use cairn_view::progress::Progress;
pub(crate) use cairn_view::text::duration as format_duration;
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};

use super::{Metadata, Target};
use crate::failure::{Code, Failure, Outcome};
use crate::output::{self, Format};
use crate::size;

/// Poll interval with `--wait`.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum interval between progress lines when there is no terminal.
pub(crate) const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of PGs in the plan's table.
const MAX_LISTED: usize = 20;

/// Flags of the commands that move data.
#[derive(Args, Clone)]
pub(crate) struct MoveArgs {
    /// Show what would move and which placement groups would lack copies meanwhile, without changing anything.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Wait until all data has moved, and show progress.
    #[arg(long, visible_alias = "watch", conflicts_with = "dry_run")]
    pub(crate) wait: bool,
    /// With --wait: stop waiting after this long, such as 90s or 1h30m (exit code 6). The data keeps moving.
    #[arg(long, value_name = "DURATION", requires = "wait", value_parser = crate::duration::timeout)]
    pub(crate) timeout: Option<u64>,
    /// Proceed even if a pool could then not place all its copies. Those copies stay where they are until it can.
    #[arg(long)]
    pub(crate) force: bool,
    #[command(flatten)]
    pub(crate) target: Target,
}

/// An OSD's number: `3` or `osd-3`.
///
/// # Errors
/// If the text has neither form.
pub(crate) fn osd_number(text: &str) -> Result<u32, String> {
    let digits = text.strip_prefix("osd-").or_else(|| text.strip_prefix("osd.")).unwrap_or(text);
    digits.parse().map_err(|_| format!("`{text}` is not an OSD; write its number, as in 3 or osd-3"))
}

/// Parses a weight; 1.0 corresponds to one TiB.
///
/// # Errors
/// If the text is not a positive number in range.
pub(crate) fn weight(text: &str) -> Result<u32, String> {
    let wrong = || format!("`{text}` is not a weight; write a number above 0, 1.0 for each TiB");
    let number: f64 = text.parse().map_err(|_| wrong())?;
    let scaled = (number * f64::from(WEIGHT_ONE)).round();
    if scaled >= 1.0 && scaled <= f64::from(u32::MAX) { Ok(scaled as u32) } else { Err(wrong()) }
}

/// A placement change and the messages that describe it.
pub(crate) struct PlacementChange {
    /// `None` only shows the pending moves.
    pub(crate) change: Option<Change>,
    /// "osd-3 is out of placement".
    pub(crate) done: String,
    /// "osd-3 would go out of placement".
    pub(crate) would: String,
    /// The OSD that must become empty. With `None`, `--wait` waits until all PGs are in place.
    pub(crate) empties: Option<u32>,
}

/// Applies the change, or with `--dry-run` shows its plan.
pub(crate) async fn apply_change(placement_change: PlacementChange, move_args: &MoveArgs) -> Outcome {
    let metadata = move_args.target.connect()?;
    let format = move_args.target.output;
    let begun = Instant::now();
    if move_args.dry_run || placement_change.change.is_none() {
        let plan = metadata.plan(placement_change.change.clone(), move_args.force).await?;
        if !move_args.wait {
            return shown(&placement_change.would, &plan, format, None);
        }
    } else {
        metadata.change(placement_change.change.clone(), move_args.force).await?;
    }
    let plan = metadata.plan(None, false).await?;
    if !move_args.wait {
        return shown(&placement_change.done, &plan, format, None);
    }
    if !format.is_structured() {
        println!("{}", placement_change.done);
    }
    wait(&metadata, &placement_change, &plan, move_args.timeout.map(Duration::from_secs)).await?;
    let after = metadata.plan(None, false).await?;
    if format.is_structured() {
        return shown(&placement_change.done, &after, format, Some(begun.elapsed()));
    }
    println!("moved: {} copied in {}", size::show(plan.bytes), format_duration(begun.elapsed().as_secs()));
    if let Some(osd) = placement_change.empties {
        println!("osd-{osd} no longer holds any needed data; to remove it: cairn osd remove {osd}");
    }
    Ok(())
}

impl Metadata {
    pub(crate) async fn change(&self, change: Option<Change>, force: bool) -> Result<ChangePlacementReply, Failure> {
        Ok(self.0.change_placement(ChangePlacementRequest { change, force, ..Default::default() }).await?)
    }

    /// The moves that this change would cause or, without a change, the pending moves.
    pub(crate) async fn plan(&self, change: Option<Change>, force: bool) -> Result<ChangePlacementReply, Failure> {
        let request = ChangePlacementRequest { change, force, dry_run: true, ..Default::default() };
        Ok(self.0.change_placement(request).await?)
    }
}

// -------------------------------------------------------------------------------------------------------------- output

fn shown(head: &str, plan: &ChangePlacementReply, format: Format, took: Option<Duration>) -> Outcome {
    if format.is_structured() {
        format.print(&plan_json(head, plan, took));
        return Ok(());
    }
    println!("{head}");
    if plan.to_come > 0 {
        println!(
            "  to split    {} more placement groups come from the split; their moves are planned afterwards",
            plan.to_come
        );
    }
    if plan.moves.is_empty() {
        println!("  nothing to move{}", if plan.to_come > 0 { " yet" } else { "" });
        print_notes(&plan.notes);
        return Ok(());
    }
    let (groups, eta) = (plan.moves.len(), format_duration(plan.eta_s));
    println!(
        "  to copy     about {} for {groups} placement groups, {eta} at 64 MiB/s for each OSD",
        size::show(plan.bytes)
    );
    if plan.bytes_before > 0 {
        println!("  before      {} were already waiting to be copied", size::show(plan.bytes_before));
    }
    print_notes(&plan.notes);
    println!("  spread      {} of an OSD's share at most", percent(plan.spread));
    println!();
    output::table(&["PG", "FROM", "TO", "BYTES", "COPIES"], plan.moves.iter().take(MAX_LISTED).map(row));
    if groups > MAX_LISTED {
        println!("and {} more; -o json shows all", groups - MAX_LISTED);
    }
    Ok(())
}

fn print_notes(notes: &[String]) {
    for (index, note) in notes.iter().enumerate() {
        println!("  {:<11} {note}", if index == 0 { "redundancy" } else { "" });
    }
}

pub(crate) fn names(osds: &[u32]) -> String {
    osds.iter().map(|osd| format!("osd-{osd}")).collect::<Vec<_>>().join(" ")
}

fn pg_name(one: &PgMove) -> String {
    PgId::from(one.pg.unwrap_or_default()).to_string()
}

fn row(one: &PgMove) -> Vec<String> {
    let copies = format!("{} of {}", one.copies, one.wanted);
    vec![pg_name(one), names(&one.from), names(&one.to), size::show(one.bytes), copies]
}

fn percent(permille: u32) -> String {
    format!("{:.1} %", f64::from(permille) / 10.0)
}

fn plan_json(head: &str, plan: &ChangePlacementReply, took: Option<Duration>) -> Value {
    let moves: Vec<Value> = plan
        .moves
        .iter()
        .map(|one| {
            json!({
                "pg": pg_name(one), "from": one.from, "to": one.to, "bytes": one.bytes,
                "copies": one.copies, "wanted": one.wanted, "degraded": one.copies < one.wanted,
            })
        })
        .collect();
    json!({
        "what": head, "epoch": plan.epoch, "bytes": plan.bytes, "bytes_before": plan.bytes_before,
        "eta_s": plan.eta_s, "notes": plan.notes, "exceptions": plan.exceptions, "to_come": plan.to_come,
        "spread_percent": f64::from(plan.spread) / 10.0, "spread_percent_before": f64::from(plan.spread_before) / 10.0,
        "moves": moves, "took_s": took.map(|took| took.as_secs_f64()),
    })
}

// ------------------------------------------------------------------------------------------------------------ waiting

async fn wait(
    metadata: &Metadata,
    placement_change: &PlacementChange,
    first: &ChangePlacementReply,
    timeout: Option<Duration>,
) -> Result<(), Failure> {
    let begun = Instant::now();
    let start = Progress::of(first, placement_change.empties);
    let bar = bar(start.bytes.max(1));
    let (mut told, mut notes) = (None::<Instant>, Vec::new());
    loop {
        let plan = metadata.plan(None, false).await?;
        let now = Progress::of(&plan, placement_change.empties);
        let words = now.words(&start, begun.elapsed());
        bar.set_position(start.bytes.saturating_sub(now.bytes));
        bar.set_message(words.clone());
        if bar.is_hidden() && told.is_none_or(|at| at.elapsed() >= PROGRESS_INTERVAL) {
            eprintln!("{words}");
            told = Some(Instant::now());
        }
        // Print each reason for a delay once.
        for note in plan.notes.iter().filter(|note| !note.starts_with("every")) {
            if !notes.contains(note) {
                bar.suspend(|| eprintln!("{note}"));
                notes.push(note.clone());
            }
        }
        if now.done {
            bar.finish_and_clear();
            return Ok(());
        }
        if timeout.is_some_and(|timeout| begun.elapsed() >= timeout) {
            bar.abandon();
            let message = format!(
                "not done after {}: {words}; the data keeps moving (see `cairn osd moves`)",
                format_duration(begun.elapsed().as_secs())
            );
            return Err(Failure::new(Code::Unfinished, message));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Drawn on a terminal, hidden elsewhere.
pub(crate) fn bar(all: u64) -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let bar = ProgressBar::new(all);
    let style = ProgressStyle::with_template("{spinner} [{bar:32}] {percent:>3} %  {msg}");
    bar.set_style(style.expect("the template is well-formed").progress_chars("=> "));
    bar.enable_steady_tick(Duration::from_millis(120));
    bar
}

/// Changes the cluster-wide settings.
pub(crate) async fn change_settings(request: meta::ChangeSettingsRequest, target: &Target) -> Outcome {
    let settings = target.connect()?.0.change_settings(request).await?.settings.unwrap_or_default();
    let rows = [
        ("noout", settings.noout.to_string()),
        ("norebalance", settings.norebalance.to_string()),
        ("noin", settings.noin.to_string()),
        ("nobalance", settings.nobalance.to_string()),
        ("noautoscale", settings.noautoscale.to_string()),
        ("down-out-after", crate::duration::show(settings.down_out_s.into())),
        ("backfills", settings.backfills.to_string()),
        ("client-latency", format!("{} ms", settings.client_latency_ms)),
    ];
    if target.output.is_structured() {
        target.output.print(&json!({
            "noout": settings.noout, "norebalance": settings.norebalance, "noin": settings.noin,
            "nobalance": settings.nobalance,
            "noautoscale": settings.noautoscale, "down_out_s": settings.down_out_s, "backfills": settings.backfills,
            "client_latency_ms": settings.client_latency_ms,
        }));
    } else {
        output::table(&["SETTING", "VALUE"], rows.map(|(name, value)| vec![name.to_owned(), value]));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn osds_and_weights_read_as_people_write_them() {
        assert_eq!([osd_number("3"), osd_number("osd-3"), osd_number("osd.3")], [Ok(3), Ok(3), Ok(3)]);
        assert!(osd_number("three").unwrap_err().contains("osd-3"));
        assert_eq!((weight("1"), weight("0.5")), (Ok(65536), Ok(32768)));
        assert!(["0", "-1", "heavy", "NaN"].iter().all(|wrong| weight(wrong).is_err()));
    }
}
