//! `cairn osd`: lists OSDs and changes their placement. `moving` applies the changes that move data.

use std::collections::BTreeMap;
use std::path::PathBuf;

use cairn_proto::meta::change_placement_request::Change;
use cairn_proto::meta::{BalancePgs, ChangeSettingsRequest, DropOsd, PlaceOsd, ReplaceOsd};
use cairn_types::OsdId;
use cairn_types::map::{ClusterMap, Osd, WEIGHT_ONE};
use cairn_view::osd::{by_host, state, weight};
use clap::{Subcommand, ValueEnum};
use serde_json::{Value, json};

use super::moving::{self, MoveArgs, PlacementChange, osd_number, weight as parse_weight};
use super::{Target, lost, ok_to_stop, verify};
use crate::failure::{Code, Failure, Outcome};
use crate::form::{OsdCreate, create_osd, forget_disk};
use crate::output::Format;
use crate::{duration, size};

/// Subcommands of `cairn osd`.
#[derive(Subcommand)]
pub(crate) enum OsdVerb {
    /// Format a disk of this host as an OSD and start its daemon.
    Create(OsdCreate),
    /// List OSDs.
    Ls(Target),
    /// Show OSDs by zone, rack and host.
    Tree(Target),
    /// Scrub every placement group that has a copy on an OSD.
    Scrub {
        /// The OSD, as 3 or osd-3.
        #[arg(value_parser = osd_number)]
        id: u32,
        #[command(flatten)]
        scrub_args: super::pg::ScrubArgs,
        #[command(flatten)]
        target: Target,
    },
    /// Check a stopped OSD's device without writing to it: superblocks, log, index and all block checksums.
    Verify {
        /// A block device or a file.
        path: PathBuf,
        /// Output format.
        #[arg(short, long, default_value = "table")]
        output: Format,
    },
    /// Check that every PG keeps min_size in-sync copies if these OSDs stop together. Exit code 1 if not.
    OkToStop {
        /// The OSDs, each as 3 or osd-3.
        #[arg(value_parser = osd_number, required = true)]
        ids: Vec<u32>,
        #[command(flatten)]
        target: Target,
    },
    /// Move all data off an OSD. It keeps serving until other OSDs have its data.
    Drain {
        /// The OSD, as 3 or osd-3.
        #[arg(value_parser = osd_number)]
        id: u32,
        #[command(flatten)]
        move_args: MoveArgs,
    },
    /// Take an OSD out of placement. This is Ceph's name for `drain`.
    Out {
        /// The OSD, as 3 or osd-3.
        #[arg(value_parser = osd_number)]
        id: u32,
        #[command(flatten)]
        move_args: MoveArgs,
    },
    /// Put an OSD into placement, so that data moves onto it.
    In {
        /// The OSD, as 3 or osd-3.
        #[arg(value_parser = osd_number)]
        id: u32,
        #[command(flatten)]
        move_args: MoveArgs,
    },
    /// Change an OSD's weight, which determines its share of the data.
    Reweight {
        /// The OSD, as 3 or osd-3.
        #[arg(value_parser = osd_number)]
        id: u32,
        /// New weight, above 0; 1.0 corresponds to one TiB.
        #[arg(value_parser = parse_weight)]
        weight: u32,
        #[command(flatten)]
        move_args: MoveArgs,
    },
    /// Replace an OSD with another. Only the old OSD's data moves, and all of it goes to the new one.
    Replace {
        /// The OSD to replace, as 3 or osd-3.
        #[arg(value_parser = osd_number)]
        id: u32,
        /// The new OSD; it must have joined the cluster already.
        #[arg(long, value_parser = osd_number)]
        with: u32,
        #[command(flatten)]
        move_args: MoveArgs,
    },
    /// Declare OSDs permanently lost. A placement group with no other in-sync copy continues from an older copy, if one
    /// exists, and loses all later writes. Without --yes, only show the affected placement groups.
    Lost {
        /// All lost OSDs, each as 3 or osd-3.
        #[arg(value_parser = osd_number, required = true)]
        ids: Vec<u32>,
        /// Accept the data loss, and confirm that these disks will never be used again.
        #[arg(long)]
        yes: bool,
        /// Only show what would be lost; the same as omitting --yes.
        #[arg(long, conflicts_with = "yes")]
        dry_run: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Remove a drained or lost OSD from the cluster. Refused while it is still needed.
    Remove {
        /// The OSD, as 3 or osd-3.
        #[arg(value_parser = osd_number)]
        id: u32,
        #[command(flatten)]
        move_args: MoveArgs,
    },
    /// Show the pending data moves.
    Moves {
        #[command(flatten)]
        move_args: MoveArgs,
    },
    /// Even out placement groups across OSDs with placement exceptions. The cluster also does this automatically, a few at a
    /// time.
    Balance {
        /// Maximum number of copies to move.
        #[arg(long, default_value_t = 16)]
        most: u32,
        #[command(flatten)]
        move_args: MoveArgs,
    },
    /// Set a cluster-wide maintenance flag or value. Without a name, show the current settings.
    Set {
        /// The flag or value to set.
        #[arg(value_enum)]
        name: Option<Setting>,
        /// New value of down-out-after (10m, or seconds), backfills (count) or client-latency (20ms, or milliseconds).
        value: Option<String>,
        #[command(flatten)]
        target: Target,
    },
    /// Clear a cluster-wide flag, or reset a value to its default.
    Unset {
        /// The flag or value to reset.
        #[arg(value_enum)]
        name: Setting,
        #[command(flatten)]
        target: Target,
    },
}

/// Cluster-wide settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Setting {
    /// Keep an OSD in placement even if it stays down.
    Noout,
    /// Do not move placement groups that have all their copies.
    Norebalance,
    /// Keep new OSDs out of placement.
    Noin,
    /// Do not balance placement groups automatically.
    Nobalance,
    /// Do not split a pool's placement groups automatically when it has too few for its OSDs.
    Noautoscale,
    /// Seconds until a down OSD is taken out; by default 600.
    DownOutAfter,
    /// Concurrent backfills per OSD; by default 8.
    Backfills,
    /// Client latency in milliseconds above which recovery slows down; by default 20.
    ClientLatency,
}

impl Setting {
    /// The value in the unit of this setting.
    fn parse(self, text: &str) -> Result<u32, String> {
        let value = match self {
            Self::DownOutAfter => duration::timeout(text).map_err(|error| error.to_string())?,
            Self::ClientLatency => duration::millis(text).map_err(|error| error.to_string())?,
            _ => text.parse().map_err(|_| format!("`{text}` is not a number; write one, or no value for a flag"))?,
        };
        value.try_into().map_err(|_| format!("`{text}` is too large; write a smaller value"))
    }

    fn request(self, on: bool, value: Option<u32>) -> Result<ChangeSettingsRequest, Failure> {
        let mut request = ChangeSettingsRequest::default();
        let (flag, number) = match self {
            Self::Noout => (Some(&mut request.noout), None),
            Self::Norebalance => (Some(&mut request.norebalance), None),
            Self::Noin => (Some(&mut request.noin), None),
            Self::Nobalance => (Some(&mut request.nobalance), None),
            Self::Noautoscale => (Some(&mut request.noautoscale), None),
            Self::DownOutAfter => (None, Some(&mut request.down_out_s)),
            Self::Backfills => (None, Some(&mut request.backfills)),
            Self::ClientLatency => (None, Some(&mut request.client_latency_ms)),
        };
        let usual = cairn_types::map::Settings::default();
        match (flag, number, value) {
            (Some(flag), _, None) => *flag = Some(on),
            (_, Some(number), Some(value)) if on => *number = Some(value),
            // `unset` restores a value's default.
            (_, Some(number), None) if !on => {
                *number = Some(match self {
                    Self::DownOutAfter => usual.down_out_s,
                    Self::Backfills => usual.backfills,
                    _ => usual.client_latency_ms,
                });
            }
            (Some(_), _, Some(_)) => {
                return Err(Failure::new(
                    Code::Failed,
                    "this flag takes no value; use `cairn osd set NAME` or `cairn osd unset NAME`",
                ));
            }
            _ => return Err(Failure::new(Code::Failed, "this setting needs a value: cairn osd set NAME NUMBER")),
        }
        Ok(request)
    }
}

pub(crate) async fn run(verb: OsdVerb) -> Outcome {
    match verb {
        OsdVerb::Create(options) => return create_osd(options).await,
        OsdVerb::Ls(target) => {
            let map = target.connect()?.map().await?;
            match target.output {
                Format::Json | Format::Yaml => target.output.print(&map.osds.values().map(to_json).collect::<Vec<_>>()),
                Format::Table | Format::Wide => list(&map, target.output),
            }
        }
        OsdVerb::Tree(target) => {
            let map = target.connect()?.map().await?;
            match target.output {
                Format::Json | Format::Yaml => target.output.print(&tree_json(&map)),
                Format::Table | Format::Wide => tree(&map),
            }
        }
        OsdVerb::Scrub { id, scrub_args, target } => return super::pg::scrub_osd(id, &scrub_args, &target).await,
        OsdVerb::OkToStop { ids, target } => return ok_to_stop::run(ids, &target).await,
        OsdVerb::Verify { path, output } => return verify::run(&path, output),
        OsdVerb::Set { name: None, target, .. } => {
            return moving::change_settings(ChangeSettingsRequest::default(), &target).await;
        }
        OsdVerb::Set { name: Some(name), value, target } => {
            let usage = |message| clap::Error::raw(clap::error::ErrorKind::InvalidValue, format!("{message}\n"));
            let value = value.map(|text| name.parse(&text).unwrap_or_else(|message| usage(message).exit()));
            return moving::change_settings(name.request(true, value)?, &target).await;
        }
        OsdVerb::Unset { name, target } => return moving::change_settings(name.request(false, None)?, &target).await,
        OsdVerb::Lost { ids, yes, dry_run, target } => return lost::run(ids, yes && !dry_run, &target).await,
        verb => return move_data(verb).await,
    }
    Ok(())
}

/// Runs the subcommands that move data.
async fn move_data(verb: OsdVerb) -> Outcome {
    let placed = |id, placed| Some(Change::Place(PlaceOsd { id, placed: Some(placed), weight: None }));
    let placement_change =
        |change, done: String, would: String, empties| PlacementChange { change, done, would, empties };
    let (placement_change, move_args) = match verb {
        OsdVerb::Drain { id, move_args } | OsdVerb::Out { id, move_args } => {
            let (done, would) = ("is out of placement: its data moves to other OSDs", "would go out of placement");
            (
                placement_change(placed(id, false), format!("osd-{id} {done}"), format!("osd-{id} {would}"), Some(id)),
                move_args,
            )
        }
        OsdVerb::In { id, move_args } => {
            let (done, would) = ("is in placement: its share of the data moves to it", "would come into placement");
            (
                placement_change(placed(id, true), format!("osd-{id} {done}"), format!("osd-{id} {would}"), None),
                move_args,
            )
        }
        OsdVerb::Reweight { id, weight, move_args } => {
            let change = Some(Change::Place(PlaceOsd { id, placed: None, weight: Some(weight) }));
            let share = f64::from(weight) / f64::from(WEIGHT_ONE);
            let done = format!("osd-{id} has weight {share:.4}");
            (placement_change(change, done, format!("osd-{id} would have weight {share:.4}"), None), move_args)
        }
        OsdVerb::Replace { id, with, move_args } => {
            let change = Some(Change::Replace(ReplaceOsd { old: id, with }));
            let done = format!("osd-{with} has replaced osd-{id}");
            (placement_change(change, done, format!("osd-{with} would replace osd-{id}"), Some(id)), move_args)
        }
        OsdVerb::Remove { id, move_args } => return remove(id, move_args).await,
        OsdVerb::Balance { most, move_args } => {
            let change = Some(Change::Balance(BalancePgs { most, automatic: false }));
            (placement_change(change, "balanced".to_owned(), "balancing would move".to_owned(), None), move_args)
        }
        OsdVerb::Moves { move_args } => {
            let words = "pending moves".to_owned();
            (placement_change(None, words.clone(), words, None), move_args)
        }
        OsdVerb::Create(_)
        | OsdVerb::Ls(_)
        | OsdVerb::Tree(_)
        | OsdVerb::Scrub { .. }
        | OsdVerb::Verify { .. }
        | OsdVerb::OkToStop { .. }
        | OsdVerb::Lost { .. }
        | OsdVerb::Set { .. }
        | OsdVerb::Unset { .. } => unreachable!("done by `run`"),
    };
    moving::apply_change(placement_change, &move_args).await
}

/// Removes an OSD from the cluster and, if its disk is on this host, from `cluster.json`.
async fn remove(id: u32, move_args: MoveArgs) -> Outcome {
    let known = move_args.target.connect()?.map().await?.osds.get(&OsdId(id)).cloned();
    let change = Some(Change::Remove(DropOsd { id }));
    let (done, would) = (format!("osd-{id} is removed"), format!("osd-{id} would be removed"));
    moving::apply_change(PlacementChange { change, done, would, empties: None }, &move_args).await?;
    let Some(osd) = known.filter(|_| !move_args.dry_run) else { return Ok(()) };
    // Standard error, because standard output may be JSON.
    match forget_disk(&move_args.target.dir, &osd)? {
        Some(disk) => eprintln!("its daemon stops; {} is left unchanged", disk.device.display()),
        None => eprintln!(
            "the cluster now rejects its daemon on host {}; when run on that host, this command also stops the daemon",
            osd.location.host
        ),
    }
    Ok(())
}

fn to_json(osd: &Osd) -> Value {
    json!({
        "id": osd.id.0, "uuid": osd.uuid, "incarnation": osd.incarnation.0, "up": osd.up, "placed": osd.placed,
        "weight": weight(osd), "zone": osd.location.zone, "rack": osd.location.rack, "host": osd.location.host,
        "device_class": osd.device_class, "capacity": osd.capacity, "used": osd.used, "addresses": osd.addresses,
    })
}

fn list(map: &ClusterMap, format: Format) {
    let mut pgs = BTreeMap::<OsdId, usize>::new();
    for osd in map.pgs.values().flat_map(|pg| &pg.acting) {
        *pgs.entry(*osd).or_default() += 1;
    }
    let rows = map.osds.values().map(|osd| {
        vec![
            osd.id.to_string(),
            state(osd),
            osd.location.host.clone(),
            osd.device_class.clone(),
            format!("{:.4}", weight(osd)),
            format!("{} of {}", size::show(osd.used), size::show(osd.capacity)),
            osd.addresses.join(" "),
            size::percent(osd.used, osd.capacity),
            pgs.get(&osd.id).unwrap_or(&0).to_string(),
            osd.location.zone.clone(),
            osd.location.rack.clone(),
            osd.uuid.to_string(),
        ]
    });
    let heading = ["OSD", "STATE", "HOST", "CLASS", "WEIGHT", "USED", "ADDRESS"];
    format.table(&heading, &["USED%", "PGS", "ZONE", "RACK", "UUID"], rows);
}

fn tree(map: &ClusterMap) {
    let (mut zone, mut rack) = (None, None);
    println!("root");
    for ((z, r, host), osds) in by_host(map) {
        if zone != Some(z) {
            println!("  zone {z}");
            (zone, rack) = (Some(z), None);
        }
        if rack != Some(r) {
            println!("    rack {r}");
            rack = Some(r);
        }
        println!("      host {host}");
        for osd in osds {
            println!(
                "        {:<8} {:<10} weight {:.4}  {}",
                osd.id.to_string(),
                state(osd),
                weight(osd),
                osd.device_class
            );
        }
    }
}

fn tree_json(map: &ClusterMap) -> Value {
    let hosts: Vec<Value> = by_host(map)
        .into_iter()
        .map(|((zone, rack, host), osds)| {
            json!({"zone": zone, "rack": rack, "host": host, "osds": osds.into_iter().map(to_json).collect::<Vec<_>>()})
        })
        .collect();
    json!({ "hosts": hosts })
}
