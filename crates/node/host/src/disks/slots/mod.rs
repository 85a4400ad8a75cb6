//! The disks of the chart's OSD sets. A slot is one OSD container of a set on one node. It gets a disk once, and from then on
//! finds its OSD by the uuid on the disk, whatever the disk is called. Every function here blocks.

mod assign;
mod inventory;
mod record;
mod selector;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use cairn_disk::{FileDisk, OpenOptions};
use cairn_store::FormatOptions;
use uuid::Uuid;

pub use self::assign::Registered;
use self::assign::{Choice, History};
pub use self::inventory::{Device, State, inspect};
use self::record::{Record, Slot};
pub use self::selector::Request;
use self::selector::Selector;
use super::identify;
use super::search::children;

/// The most disks that one message describes.
const MAX_DESCRIBED: usize = 8;

/// Why disks cannot be assigned.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The directory of the records cannot be used.
    #[error("cannot use {0} for the records of the OSDs' disks: {1}")]
    File(PathBuf, std::io::Error),
    /// A record is damaged, or of a newer release.
    #[error("cannot read {0}: {1}; if it is damaged, delete it, and the OSDs are found again by their disks")]
    Record(PathBuf, String),
    /// Formatting failed.
    #[error("cannot format {0}: {1}")]
    Format(PathBuf, cairn_store::Error),
    /// The request is not carried out; the text gives the remedy.
    #[error("{0}")]
    Refused(String),
}

/// One OSD set on this node.
#[derive(Clone, Debug)]
pub struct Set {
    /// Where the records of the node's sets are, and their OSD files.
    pub dir: PathBuf,
    /// The set's name.
    pub name: String,
    /// By container; `None` for an OSD in a file.
    pub requests: Vec<Option<Request>>,
}

impl Set {
    /// The node's disks now, or `None` if the set's disks are assigned already.
    ///
    /// # Errors
    /// When a record cannot be read.
    pub fn unassigned(&self) -> Result<Option<Vec<Device>>, Error> {
        Ok((!self.is_recorded(&record::load_all(&self.dir)?)).then(|| inventory::list(self.selectors())))
    }

    /// Gives every slot its disk, unless another container has done so. Formats only disks that are also in `seen`, which
    /// [`Self::unassigned`] returned before the wait for the metadata service.
    ///
    /// # Errors
    /// When a record cannot be read or written.
    pub fn assign(&self, seen: &[Device], cluster: Uuid, mut registered: Vec<Registered>) -> Result<(), Error> {
        let _lock = record::lock(&self.dir)?;
        let records = record::load_all(&self.dir)?;
        if self.is_recorded(&records) {
            return Ok(());
        }
        let files = children(&self.dir).into_iter().filter(|file| file.extension().is_some_and(|end| end == "img"));
        let in_files = files.filter_map(|file| Some(identify(&file).identity()?.osd_uuid));
        let elsewhere: Vec<Uuid> = slots(&records).filter_map(|(_, slot)| slot.osd).chain(in_files).collect();
        registered.retain(|osd| !elsewhere.contains(&osd.uuid));
        let history =
            records.get(&self.name).map_or(History::Cluster(&registered), |old| History::Recorded(&old.slots));

        let mut devices = inventory::list(self.selectors());
        let is_selected = |device: &Device| self.selectors().any(|selector| selector.matches(device));
        inventory::read(&mut devices, |device| is_selected(device) || !registered.is_empty());
        let was_seen = |new: &Device| seen.iter().any(|old| (old.path(), &old.sequence) == (new.path(), &new.sequence));
        devices.retain(|device| device.osd().is_some() || (is_selected(device) && was_seen(device)));
        devices.iter_mut().for_each(inventory::probe_busy);

        let choices = assign::assign(&self.requests, &history, cluster, &devices);
        let slot = |(request, choice): (&Option<Request>, Choice)| {
            let selector = request.as_ref()?.selector.clone();
            let osd = match choice {
                Choice::Osd(uuid) => Some(uuid),
                // One bad disk does not keep the node's other OSDs from starting.
                Choice::Format(at) => format(&devices[at])
                    .inspect_err(|error| tracing::error!("cannot format a disk, so its OSD does not start: {error}"))
                    .ok(),
                Choice::Empty => None,
            };
            Some(Slot { selector, osd })
        };
        // After a crash before this write, the disks that were formatted are adopted.
        Record::new(cluster, self.requests.iter().zip(choices).map(slot).collect()).save(&self.dir, &self.name)
    }

    /// The device that holds the slot's OSD.
    ///
    /// # Errors
    /// [`Error::Refused`] while the slot has no disk.
    pub fn locate(&self, index: usize, node: &str) -> Result<PathBuf, Error> {
        let records = record::load_all(&self.dir)?;
        let found =
            records.get(&self.name).and_then(|record| Some((record.cluster, record.slots.get(index)?.as_ref()?)));
        let Some((cluster, slot)) = found else {
            return Err(Error::Refused("the record of this OSD set's disks was removed; restart the pod".to_owned()));
        };
        let mut devices = inventory::list(self.selectors());
        let holding = |devices: &[Device]| -> Vec<PathBuf> {
            let holds = |device: &&Device| slot.osd.is_some() && device.osd() == slot.osd;
            devices.iter().filter(holds).map(|device| device.path().to_owned()).collect()
        };
        inventory::read(&mut devices, |device| slot.selector.matches(device));
        if slot.osd.is_some() && holding(&devices).is_empty() {
            inventory::read(&mut devices, |_| true);
        }
        let problem = match (holding(&devices).as_slice(), slot.osd) {
            ([path], _) => return Ok(path.clone()),
            ([one, other, ..], _) => {
                let (one, other) = (one.display(), other.display());
                return Err(Error::Refused(format!("{one} and {other} hold the same OSD; detach the copy")));
            }
            ([], Some(uuid)) => format!("the disk of the OSD with uuid {uuid} is missing"),
            ([], None) => "no free disk matched when this slot first ran on the node".to_owned(),
        };
        let selected = devices.iter().filter(|device| slot.selector.matches(device)).take(MAX_DESCRIBED);
        let states: String =
            selected.map(|one| format!("; {} {}", one.path().display(), one.describe(cluster))).collect();
        Err(Error::Refused(format!(
            "{problem}{states}; to give it a blank disk, run `kubectl cairn --node {node} disk add DEVICE --slot {}-{index}`",
            self.name
        )))
    }

    fn selectors(&self) -> impl Iterator<Item = &Selector> + Clone {
        self.requests.iter().flatten().map(|request| &request.selector)
    }

    fn is_recorded(&self, records: &BTreeMap<String, Record>) -> bool {
        let wanted = self.requests.iter().map(|request| request.as_ref().map(|request| &request.selector));
        let Some(record) = records.get(&self.name) else { return false };
        record.slots.iter().map(|slot| slot.as_ref().map(|slot| &slot.selector)).eq(wanted)
    }
}

/// Every slot of the node, with its set and position.
fn slots(records: &BTreeMap<String, Record>) -> impl Iterator<Item = ((&str, usize), &Slot)> + Clone {
    records.iter().flat_map(|(set, record)| {
        record.slots.iter().enumerate().filter_map(move |(index, slot)| Some(((set.as_str(), index), slot.as_ref()?)))
    })
}

fn format(device: &Device) -> Result<Uuid, Error> {
    let path = device.path();
    tracing::info!(device = %path.display(), model = device.model, serial = device.serial, "formatting a blank disk as an OSD");
    let options = FormatOptions { osd_uuid: Uuid::new_v4(), ring_len: None, force: false };
    let disk = FileDisk::open(&OpenOptions { path: path.to_owned(), create_len: None, read_only: false });
    let done = disk.map_err(cairn_store::Error::Disk).and_then(|disk| cairn_store::format(&disk, &options));
    done.map(|()| options.osd_uuid).map_err(|error| Error::Format(path.to_owned(), error))
}

/// The node's disks and slots.
#[derive(Debug)]
pub struct Overview {
    /// Every device that could hold an OSD.
    pub devices: Vec<Device>,
    /// Each slot's name, and its OSD if it has ever had one.
    pub slots: Vec<(String, Option<Uuid>)>,
}

/// Reads every disk and the records in `dir`.
///
/// # Errors
/// When a record cannot be read.
pub fn overview(dir: &Path) -> Result<Overview, Error> {
    let records = record::load_all(dir)?;
    let slots = slots(&records).map(|((set, index), slot)| (format!("{set}-{index}"), slot.osd)).collect();
    Ok(Overview { devices: read_all(&records), slots })
}

fn read_all(records: &BTreeMap<String, Record>) -> Vec<Device> {
    let mut devices = inventory::list(slots(records).map(|(_, slot)| &slot.selector));
    inventory::read(&mut devices, |_| true);
    devices
}

/// What [`add`] did, or would do.
#[derive(Debug)]
pub struct Added {
    /// The slot that has the disk.
    pub slot: String,
    /// False if the disk holds an OSD already.
    pub formatted: bool,
    /// The slot's previous OSD.
    pub replaces: Option<Uuid>,
}

/// Gives a disk to a slot that has none, and formats it if it is blank.
///
/// # Errors
/// When the disk is in use or holds other data, or the slot is not clear.
pub fn add(dir: &Path, path: &Path, wanted: Option<&str>, dry_run: bool) -> Result<Added, Error> {
    let refuse = |rest: &str| Err(Error::Refused(format!("{} {rest}", path.display())));
    let _lock = record::lock(dir)?;
    let records = record::load_all(dir)?;
    let devices = read_all(&records);
    let real = std::fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let named = devices.iter().find(|device| device.names.iter().any(|name| *name == path || *name == real));
    let Some(mut device) = named.cloned() else {
        return refuse("is not a disk that can hold an OSD; `disk ls` lists those");
    };
    if let Some(((set, index), _)) = slots(&records).find(|(_, slot)| slot.osd.is_some() && slot.osd == device.osd()) {
        return refuse(&format!("is the disk of slot {set}-{index} already"));
    }
    let has_disk = |slot: &Slot| slot.osd.is_some() && devices.iter().any(|device| device.osd() == slot.osd);
    let mut open: Vec<_> = slots(&records).filter(|(_, slot)| !has_disk(slot)).collect();
    let name = |(set, index): (&str, usize)| format!("{set}-{index}");
    let names = open.iter().map(|(place, _)| name(*place)).collect::<Vec<_>>().join(", ");
    match wanted {
        Some(wanted) => open.retain(|(place, _)| name(*place) == wanted),
        None => open.retain(|(_, slot)| slot.selector.matches(&device)),
    }
    let ((set, index), slot) = match open.as_slice() {
        [one] => *one,
        _ if names.is_empty() => {
            return refuse("is not needed: every slot has its disk; add an entry to `osds[].disks`");
        }
        _ => return refuse(&format!("was not added; choose a slot without a disk with --slot: {names}")),
    };
    let mut record = records[set].clone();
    if device.state != State::Blank && !device.is_osd_of(record.cluster) {
        let state = device.describe(record.cluster);
        return refuse(&format!("{state}; if nothing on it is needed, overwrite its first MiB with zeros"));
    }
    inventory::probe_busy(&mut device);
    if device.busy {
        return refuse("is mounted, or in use by another process");
    }
    if !dry_run {
        let osd = Some(device.osd().map_or_else(|| format(&device), Ok)?);
        record.slots[index] = Some(Slot { osd, ..slot.clone() });
        record.save(dir, set)?;
    }
    Ok(Added { slot: name((set, index)), formatted: device.osd().is_none(), replaces: slot.osd })
}
