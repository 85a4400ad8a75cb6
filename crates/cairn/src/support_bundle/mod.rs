//! `cairn support-bundle`: collects the cluster's state, logs and metrics into one archive, without secrets.
//!
//! Only what `cluster`, `host` and `kubernetes` list is collected, and `redact` filters all of it. Each item has a time limit
//! and a size limit. One that fails is named in the manifest, and does not fail the command.

mod archive;
mod cluster;
mod destination;
mod host;
mod item;
mod kubernetes;
mod metrics;
mod redact;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use serde_json::json;

use self::archive::{Collector, Entry};
use self::destination::Destination;
pub(crate) use self::kubernetes::Kubectl;
use crate::admin::Target;
use crate::failure::{Code, Failure, Outcome};
use crate::output::printable;
use crate::{duration, size};

const MAX_TIMEOUT_S: u64 = 3600;
/// Directories with missing items that the summary shows, and how much of each reason. The manifest has everything.
const MAX_SHOWN: usize = 8;
const MAX_REASON_LINES: usize = 3;
const MAX_REASON_WIDTH: usize = 240;

/// Flags of `cairn support-bundle`.
#[derive(Args)]
pub(crate) struct SupportBundle {
    /// The .tar.gz file to write, or `-` for standard output. By default cairn-support-TIME.tar.gz.
    file: Option<PathBuf>,
    /// Replace the file if it exists.
    #[arg(long)]
    force: bool,
    /// Time limit for each item, such as 30s or 2m.
    #[arg(long, default_value = "30s", value_parser = |text: &str| duration::up_to(MAX_TIMEOUT_S, text))]
    timeout: u64,
    /// Print only the cluster map. The bundle runs this as one of its items.
    #[arg(long, hide = true, conflicts_with = "file")]
    print_map: bool,
    #[command(flatten)]
    target: Target,
}

/// Collects from this host, and from the cluster that `--dir` or `--meta` names.
pub(crate) async fn run(options: SupportBundle) -> Outcome {
    let target = &options.target;
    if options.print_map {
        return cluster::print_map(target).await;
    }
    let layout = host::layout(&target.dir);
    if layout.is_none() && target.meta.is_empty() && host::is_forbidden(&target.dir) {
        let message = format!("this user cannot read {}; run the command with sudo", target.dir.display());
        return Err(Failure::new(Code::Failed, message));
    }
    if layout.is_none() && target.meta.is_empty() {
        let message = format!(
            "there is no cluster in {}; name one with --dir or --meta, or on Kubernetes run `kubectl cairn support-bundle`",
            target.dir.display()
        );
        return Err(Failure::new(Code::NotFound, message));
    }
    write(&options, async |collector| {
        let of_cluster = cluster::collect(collector, |args| Ok(host::cluster_command(target, args)));
        tokio::join!(of_cluster, collector.collect(host::items(&target.dir, layout.as_ref())));
        Ok(())
    })
    .await
}

/// Collects from the chart's pods.
pub(crate) async fn run_with_kubectl(options: SupportBundle, kubectl: Kubectl) -> Outcome {
    write(&options, async |collector| kubernetes::collect(collector, &kubectl).await).await
}

/// A signal or a failure leaves no file.
async fn write(options: &SupportBundle, collect: impl AsyncFnOnce(&Collector) -> Outcome) -> Outcome {
    let now = jiff::Timestamp::now();
    let name = format!("cairn-support-{}", now.strftime("%Y%m%dT%H%M%SZ"));
    let path = options.file.clone().unwrap_or_else(|| format!("{name}.tar.gz").into());
    let work = async {
        let (destination, file) = Destination::open(&path, options.force)?;
        let (collector, writer) = archive::start(file, name, now, Duration::from_secs(options.timeout));
        let collected = async move { collect(&collector).await.map(|()| collector.close()) };
        let written = async { writer.await.map_err(Failure::while_(format!("cannot write {}", path.display()))) };
        let ((), entries) = tokio::try_join!(collected, written)?;
        Ok((destination.finish()?, entries))
    };
    let (bytes, entries) = crate::until_signal(work).await?;
    let missing: Vec<&Entry> = entries.iter().filter(|entry| entry.error.is_some()).collect();
    let collected = entries.len() - missing.len();
    match bytes {
        None => eprint!("{}", summary("standard output", collected, &missing)),
        Some(bytes) if options.target.output.is_structured() => {
            let missing: Vec<_> =
                missing.iter().map(|entry| json!({"name": entry.name, "error": entry.error})).collect();
            let file = path.to_string_lossy();
            options
                .target
                .output
                .print(&json!({"file": file, "bytes": bytes, "collected": collected, "missing": missing}));
        }
        Some(bytes) => {
            print!("{}", summary(&format!("{} ({})", path.display(), size::show(bytes)), collected, &missing))
        }
    }
    Ok(())
}

fn summary(destination: &str, collected: usize, missing: &[&Entry]) -> String {
    let mut text = format!("wrote {collected} items to {}\n", printable(destination));
    if !missing.is_empty() {
        text += &format!("{} could not be collected; manifest.json lists them with the reasons:\n", missing.len());
    }
    // The items of one directory mostly fail for one reason.
    let groups: Vec<_> = missing.chunk_by(|a, b| Path::new(&a.name).parent() == Path::new(&b.name).parent()).collect();
    for group in groups.iter().take(MAX_SHOWN) {
        let entry = group.iter().find(|entry| entry.name == cluster::path("status")).unwrap_or(&group[0]);
        let others = if group.len() > 1 { format!(" and {} more", group.len() - 1) } else { String::new() };
        text += &format!("  {}{others}:\n", entry.name);
        for line in entry.error.iter().flat_map(|error| error.lines()).take(MAX_REASON_LINES) {
            text += &format!("    {}\n", printable(&console::truncate_str(line.trim(), MAX_REASON_WIDTH, "...")));
        }
    }
    if groups.len() > MAX_SHOWN {
        text += &format!("  and items of {} more directories\n", groups.len() - MAX_SHOWN);
    }
    text + "It has no keys, tokens or volume data. It has names, labels and addresses: review it before you share it.\n"
}
