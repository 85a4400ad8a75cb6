//! `cairn disk`: the disks of a Kubernetes node, from inside one of its OSD containers.

use std::path::PathBuf;

use cairn_host::disks::slots::{self, Device, Overview, State};
use clap::{Args, Subcommand};
use serde_json::json;

use crate::failure::{Code, Failure, Outcome};
use crate::output::{self, Format};
use crate::size;

/// Where the chart mounts the directory of a node's OSD sets.
pub(crate) const SLOTS_DIR: &str = "/data";

#[derive(Args)]
pub(crate) struct Disk {
    #[command(subcommand)]
    verb: DiskVerb,
    /// The directory that records which disk belongs to which slot.
    #[arg(long, value_name = "DIR", default_value = SLOTS_DIR, global = true)]
    slots_dir: PathBuf,
    /// Output format.
    #[arg(short, long, default_value = "table", global = true)]
    output: Format,
}

#[derive(Subcommand)]
enum DiskVerb {
    /// List the node's disks with their stable names and content, and the slots that have no disk.
    Ls,
    /// Give a disk to a slot that has none. A blank disk is formatted.
    Add {
        /// The disk's path on the node.
        device: PathBuf,
        /// The slot, as SET-NUMBER. By default the one whose entry in the chart's values selects the disk.
        #[arg(long)]
        slot: Option<String>,
        /// Show what would be done without changing anything.
        #[arg(long)]
        dry_run: bool,
    },
}

impl From<slots::Error> for Failure {
    fn from(error: slots::Error) -> Self {
        Self::new(Code::Failed, error.to_string())
    }
}

pub(crate) fn run(options: Disk) -> Outcome {
    let DiskVerb::Add { device, slot, dry_run } = options.verb else {
        list(&slots::overview(&options.slots_dir)?, options.output);
        return Ok(());
    };
    let slots::Added { slot, formatted, replaces } = slots::add(&options.slots_dir, &device, slot.as_deref(), dry_run)?;
    if options.output.is_structured() {
        let device = device.to_string_lossy();
        options.output.print(
            &json!({"device": device, "slot": slot, "formatted": formatted, "replaces": replaces, "dry_run": dry_run}),
        );
        return Ok(());
    }
    let (verb, action) =
        (if dry_run { "would be" } else { "is" }, if formatted { "formatted for" } else { "given to" });
    println!("{} {verb} {action} slot {slot}", device.display());
    if let Some(uuid) = replaces {
        println!("the slot's previous OSD (uuid {uuid}) stays in the cluster until `cairn osd remove`");
    }
    Ok(())
}

fn list(overview: &Overview, format: Format) {
    let slot_of = |device: &Device| {
        overview.slots.iter().find(|(_, osd)| osd.is_some() && *osd == device.osd()).map(|(name, _)| name.as_str())
    };
    let has_disk = |name: &str| overview.devices.iter().any(|device| slot_of(device) == Some(name));
    let waiting: Vec<&str> =
        overview.slots.iter().map(|(name, _)| name.as_str()).filter(|name| !has_disk(name)).collect();
    let content = |device: &Device| match device.state {
        State::Blank => "blank",
        State::Osd { .. } => "osd",
        State::OtherData => "other",
        State::Unread | State::Unreadable(_) => "unreadable",
    };
    let ids = |device: &Device| device.stable_names().map(|name| name.display().to_string()).collect::<Vec<_>>();
    if format.is_structured() {
        let disk = |device: &Device| {
            json!({
                "device": device.path().to_string_lossy(), "ids": ids(device), "size": device.size,
                "rotational": device.rotational, "model": device.model, "serial": device.serial, "wwid": device.wwid,
                "content": content(device), "osd_uuid": device.osd(), "slot": slot_of(device),
            })
        };
        format.print(&json!({"disks": overview.devices.iter().map(disk).collect::<Vec<_>>(), "waiting": waiting}));
        return;
    }
    let row = |device: &Device| {
        vec![
            device.path().display().to_string(),
            size::show(device.size),
            if device.rotational { "yes" } else { "no" }.to_owned(),
            content(device).to_owned(),
            slot_of(device).unwrap_or_default().to_owned(),
            device.model.clone(),
            ids(device).into_iter().min().unwrap_or_default(),
            output::or_dash(&device.serial),
            output::or_dash(&device.wwid),
            output::or_dash(device.osd().map(|uuid| uuid.to_string()).unwrap_or_default()),
        ]
    };
    format.table(
        &["DEVICE", "SIZE", "ROTATIONAL", "CONTENT", "SLOT", "MODEL", "ID"],
        &["SERIAL", "WWID", "OSD UUID"],
        overview.devices.iter().map(row),
    );
    if !waiting.is_empty() {
        println!("\nslots without a disk: {}", waiting.join(", "));
    }
}
