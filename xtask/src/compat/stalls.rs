//! The longest request during each restart of a daemon, and the verdicts against the targets.

use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use cairn_tests::against_target;

use super::writer::Writer;

const OSD_TARGET: Duration = Duration::from_millis(500);
const ATTACH_TARGET: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Stalls(Vec<Row>);

/// The restart of one host.
struct Row {
    what: String,
    member: Duration,
    osd: Duration,
    /// None where the host has no writer.
    attach: Option<Duration>,
}

impl Stalls {
    /// Call it once the cluster has recovered. `restarts` has each restarted role of `host`, and the time of its step.
    ///
    /// Writers on other hosts measure the member and the OSD. The OSD's period lasts until now, because PGs move back to it
    /// after it is ready, so a request can count for both. The writer on this host measures the attach daemon.
    pub(super) fn record(
        &mut self,
        what: &str,
        host: usize,
        restarts: &[(String, Range<Instant>)],
        writers: &[Writer<'_>],
    ) -> Result<()> {
        let step = |prefix: &str| {
            let restart = restarts.iter().find(|(role, _)| role.starts_with(prefix));
            restart
                .map(|(_, step)| step)
                .with_context(|| format!("`cairn upgrade host` reported no restart of {prefix}"))
        };
        let (member, osd, attach, now) = (step("meta")?, step("osd")?, step("attach")?, Instant::now());
        let longest = |local: bool, from, to| {
            writers.iter().filter(|writer| (writer.host == host) == local).map(|writer| writer.longest(from, to)).max()
        };
        self.0.push(Row {
            what: what.to_owned(),
            member: longest(false, member.start, member.end).context("no writer is on another host")?,
            osd: longest(false, osd.start, now).context("no writer is on another host")?,
            attach: longest(true, attach.start, now),
        });
        Ok(())
    }

    /// Prints all rows, and compares the longest of each column with its target.
    pub(super) fn report(&self) -> Result<()> {
        let Some(member) = self.0.iter().map(|row| row.member).max() else { return Ok(()) };
        println!("\n{:<24} {:>10} {:>10} {:>10}", "longest request, ms", "member", "OSD", "attach");
        for row in &self.0 {
            let attach = row.attach.map_or("-".to_owned(), |took| took.as_millis().to_string());
            println!("{:<24} {:>10} {:>10} {attach:>10}", row.what, row.member.as_millis(), row.osd.as_millis());
        }
        println!("figure: longest request per metadata member restart: {member:.1?} (no target)");
        let judge = |daemon: &str, longest: Option<Duration>, target| {
            longest
                .map_or(Ok(()), |took| against_target(&format!("longest request per {daemon} restart"), took, target))
        };
        let osd = judge("OSD", self.0.iter().map(|row| row.osd).max(), OSD_TARGET);
        let attach = judge("attach", self.0.iter().filter_map(|row| row.attach).max(), ATTACH_TARGET);
        osd.and(attach)
    }
}
