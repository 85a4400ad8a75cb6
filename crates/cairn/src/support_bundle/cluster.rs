//! The cluster's state: the JSON output of read-only commands, which run on this host or in a metadata member's pod.

use serde_json::{Map, Value};
use tokio::process::Command;

use super::archive::Collector;
use super::item::{self, DOCUMENT, Item};
use crate::admin::Target;
use crate::failure::{Failure, Outcome};

/// File names and commands that are always tried. The first two show whether the metadata service answers.
const FIRST: [(&str, &str); 5] = [
    ("status", "status"),
    ("map", "support-bundle --print-map"),
    ("version", "version"),
    ("health", "health detail"),
    ("members", "meta ls"),
];
/// Each of these would wait for its timeout if the service does not answer.
const REST: [(&str, &str); 18] = [
    ("df", "df"),
    ("osds", "osd ls"),
    ("osd-tree", "osd tree"),
    ("osd-moves", "osd moves"),
    ("pools", "pool ls"),
    ("pgs", "pg ls"),
    ("volumes", "volume ls"),
    ("volume-groups", "volume-group ls"),
    ("snapshots", "snapshot ls"),
    ("snapshot-groups", "snapshot-group ls"),
    ("trash", "trash list"),
    ("nodes", "node ls"),
    ("fences", "node fences"),
    ("tenants", "tenant ls"),
    ("key-versions", "key ls"),
    ("upgrade", "upgrade status"),
    ("security", "security status"),
    ("audit", "security audit"),
];

pub(super) fn path(name: &str) -> String {
    format!("cluster/{name}.json")
}

/// `cairn` builds the command line that runs `cairn` with the given arguments.
pub(super) async fn collect(collector: &Collector, cairn: impl Fn(&[&str]) -> Result<Command, String>) {
    let item = |(name, line): (&str, &str)| {
        let command = cairn(&line.split(' ').chain(["--output=json"]).collect::<Vec<_>>());
        Item::new(path(name), async { item::output(command?, DOCUMENT).await })
    };
    let fetched = collector.collect(FIRST.map(&item).into()).await;
    let is_answering = FIRST[..2].iter().any(|(name, _)| fetched.contains(&path(name)));
    let skipped = |(name, _)| Item::ready(path(name), Err(format!("not tried, because {} failed", path("status"))));
    collector.collect(if is_answering { REST.map(&item) } else { REST.map(skipped) }.into()).await;
}

/// The map has no key material: every OSD and client receives it.
pub(super) async fn print_map(target: &Target) -> Outcome {
    let mut map = target.connect()?.map().await?;
    // A PG's id is a pair, which cannot be a key in JSON.
    let pgs = std::mem::take(&mut map.pgs);
    let convert = || {
        let pgs = pgs.iter().map(|(id, config)| Ok((id.to_string(), serde_json::to_value(config)?)));
        let mut value = serde_json::to_value(&map)?;
        value["pgs"] = Value::Object(pgs.collect::<serde_json::Result<Map<_, _>>>()?);
        serde_json::Result::Ok(value)
    };
    target.output.print(&convert().map_err(Failure::while_("cannot convert the cluster map to JSON"))?);
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[test]
    fn every_command_exists_and_takes_the_cluster_options() {
        for (_, line) in FIRST.iter().chain(&REST) {
            let line = format!("cairn {line} --output=json --dir=/d --meta=h:1 --credentials=/c");
            assert!(crate::Cli::try_parse_from(line.split(' ')).is_ok(), "{line}");
        }
    }
}
