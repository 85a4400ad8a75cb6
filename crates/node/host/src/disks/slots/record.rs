//! `SET.disks.json`: which OSD each slot of a set runs on this node.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::Error;
use super::selector::Selector;
use crate::disks::search::children;

const FORMAT: u32 = 1;
const SUFFIX: &str = ".disks.json";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Slot {
    pub(super) selector: Selector,
    /// `None`: no usable disk was there when the slot first ran.
    pub(super) osd: Option<Uuid>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    format: u32,
    pub(super) cluster: Uuid,
    /// By container; `None` for an OSD in a file.
    pub(super) slots: Vec<Option<Slot>>,
}

impl Record {
    pub(super) fn new(cluster: Uuid, slots: Vec<Option<Slot>>) -> Self {
        Self { format: FORMAT, cluster, slots }
    }

    pub(super) fn save(&self, dir: &Path, set: &str) -> Result<(), Error> {
        let file = dir.join(format!("{set}{SUFFIX}"));
        let (beside, text) = (file.with_extension("new"), serde_json::to_vec_pretty(self).expect("plain data"));
        let written = std::fs::write(&beside, text).and_then(|()| cairn_attach::put_in_place(&beside, &file));
        written.map_err(|error| Error::File(file, error))
    }
}

/// The records of all sets, by name.
pub(super) fn load_all(dir: &Path) -> Result<BTreeMap<String, Record>, Error> {
    let named = |file: PathBuf| Some((file.file_name()?.to_str()?.strip_suffix(SUFFIX)?.to_owned(), file));
    let load = |(set, file): (String, PathBuf)| {
        let json = std::fs::read(&file).map_err(|error| Error::File(file.clone(), error))?;
        let record = crate::format::parse(&json, FORMAT..=FORMAT, file.display());
        Ok((set, record.map_err(|error| Error::Record(file, error.to_string()))?))
    };
    children(dir).into_iter().filter_map(named).map(load).collect()
}

/// Waits until no other container of the node is assigning disks.
pub(super) fn lock(dir: &Path) -> Result<File, Error> {
    let path = dir.join("disks.lock");
    File::create(&path).and_then(|file| file.lock().map(|()| file)).map_err(|error| Error::File(path, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_read_back_and_a_newer_format_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let slot = Slot { selector: Selector { min_size: Some(7), ..Selector::default() }, osd: Some(Uuid::new_v4()) };
        let record = Record::new(Uuid::new_v4(), vec![None, Some(slot)]);
        record.save(dir.path(), "fast").unwrap();
        assert_eq!(load_all(dir.path()).unwrap(), BTreeMap::from([("fast".to_owned(), record.clone())]));
        Record { format: 99, ..record }.save(dir.path(), "fast").unwrap();
        crate::format::assert_names_versions(load_all(dir.path()).unwrap_err(), FORMAT);
    }
}
