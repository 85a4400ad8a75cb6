//! `cairn top`: its options, and the plain output. `screen` has the full-screen view.

mod names;
mod render;
mod report;
mod roster;
mod screen;
mod terminal;

use std::time::Duration;

use cairn_activity::Sampler;
use cairn_meta_client::MetaClient;
use cairn_proto::meta::ListPoolsRequest;

use self::names::Names;
use self::report::{By, Report, Sample, Selection};
use self::roster::Roster;
use crate::admin::Target;
use crate::failure::{Code, Failure, Outcome};
use crate::output::Format;

/// A member reuses a poll for 250 ms, so a shorter interval could get the same counters twice.
const MIN_INTERVAL: Duration = Duration::from_millis(500);
const MAX_INTERVAL: Duration = Duration::from_secs(3600);

#[derive(clap::Args)]
pub(crate) struct Top {
    #[command(flatten)]
    selection: Selection,
    /// Time between samples, from 500ms to 1h. Rates are means over it.
    #[arg(long, default_value = "2s", value_name = "TIME", value_parser = interval)]
    interval: Duration,
    /// Print this many samples and exit, instead of the full-screen view. Without a terminal the default is 1.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    #[command(flatten)]
    pub(crate) target: Target,
}

fn interval(text: &str) -> Result<Duration, String> {
    match crate::duration::interval(text).map_err(|error| error.to_string())? {
        interval if (MIN_INTERVAL..=MAX_INTERVAL).contains(&interval) => Ok(interval),
        _ => Err(format!("`{text}` is not a duration from 500ms to 1h")),
    }
}

pub(crate) async fn run(Top { selection, interval, count, target }: Top) -> Outcome {
    if selection.by == By::Osd && selection.is_filtered() {
        let message =
            "OSDs do not count requests by pool or namespace; omit --pool and --namespace, or use --by volume";
        return Err(Failure::new(Code::Failed, message));
    }
    let client = target.connect()?.0;
    let (sampler, names) = (Sampler::new(client.clone()), Names::new(client.clone()));
    let mut source = Source { client, sampler, names, roster: Roster::default(), interval };
    // The baseline of the first rates. A cluster that is unreachable or too old fails here, before the screen is taken.
    source.sampler.sample().await?;
    if let Some(pool) = &selection.pool {
        check_pool(&source.client, pool).await?;
    }
    let format = target.output;
    if count.is_none() && !format.is_structured() && terminal::is_interactive() {
        return screen::run(source, selection, format == Format::Wide).await;
    }
    for number in 0..count.unwrap_or(1) {
        let sample = source.next(selection.by != By::Osd).await?;
        print(format, &Report::new(&sample, &selection), number > 0);
    }
    Ok(())
}

async fn check_pool(client: &MetaClient, name: &str) -> Outcome {
    let pools = client.list_pools(ListPoolsRequest {}).await?.pools;
    if pools.iter().filter_map(|status| status.pool.as_ref()).any(|pool| pool.name == name) {
        return Ok(());
    }
    Err(Failure::new(Code::NotFound, format!("there is no pool `{}`; `cairn pool ls` lists them", name.escape_debug())))
}

/// The cluster's activity, and what is needed to show it.
struct Source {
    client: MetaClient,
    sampler: Sampler,
    names: Names,
    roster: Roster,
    interval: Duration,
}

impl Source {
    /// Waits for one interval, and returns the rates since the last successful sample.
    async fn next(&mut self, needs_names: bool) -> Result<Sample, Failure> {
        tokio::join!(tokio::time::sleep(self.interval), self.roster.refresh(&self.client));
        let activity = self.sampler.sample().await?.expect("the baseline was taken at the start");
        let time = jiff::Timestamp::now();
        if needs_names {
            self.names.look_up(&activity).await;
        }
        Ok(Sample { time, missing: self.roster.missing_from(&activity), names: self.names.known().clone(), activity })
    }
}

fn print(format: Format, report: &Report, follows_another: bool) {
    match format {
        Format::Yaml if follows_another => println!("---"),
        Format::Table | Format::Wide if follows_another => println!(),
        _ => {}
    }
    if format.is_structured() {
        return format.print(report);
    }
    let table = render::table(report, format == Format::Wide, usize::MAX);
    for line in [render::summary(report)].into_iter().chain(table).chain(render::notes(report)) {
        println!("{line}");
    }
}
