//! Which block devices a slot may use: a path or pattern, and filters.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::inventory::{Device, Kind};
use crate::cluster::check_osd_size;

/// The most disks of one set, as in the chart's schema.
const MAX_SLOTS: usize = 64;
/// The only directory in which a pattern selects partitions. Elsewhere `nvme-*` would also match `nvme-x-part1`.
const PARTITION_LABELS: &str = "/dev/disk/by-partlabel";

/// Every field that is set has to match. Texts may contain `*` and `?`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Selector {
    pub(super) path: Option<String>,
    pub(super) min_size: Option<u64>,
    pub(super) max_size: Option<u64>,
    pub(super) rotational: Option<bool>,
    pub(super) model: Option<String>,
    pub(super) serial: Option<String>,
    pub(super) wwid: Option<String>,
}

/// What one container of an OSD set asks for on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    pub(super) selector: Selector,
    pub(super) class: String,
}

/// An entry of the chart's `osds[].disks`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    device: Option<String>,
    #[serde(default, rename = "match")]
    filters: Filters,
    #[serde(default)]
    nodes: BTreeMap<String, String>,
    class: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Filters {
    min_size: Option<String>,
    max_size: Option<String>,
    rotational: Option<bool>,
    model: Option<String>,
    serial: Option<String>,
    wwid: Option<String>,
}

impl Request {
    /// Reads a JSON list of the chart's disk entries, with `null` for a file, as it applies to `node`.
    ///
    /// # Errors
    /// When the list is malformed or has more than 64 entries.
    pub fn parse_all(json: &str, node: &str) -> Result<Vec<Option<Self>>, String> {
        let entries: Vec<Option<Entry>> = serde_json::from_str(json).map_err(|error| error.to_string())?;
        if entries.len() > MAX_SLOTS {
            return Err(format!("an OSD set has at most {MAX_SLOTS} disks"));
        }
        entries.into_iter().map(|entry| entry.map(|entry| entry.on(node)).transpose()).collect()
    }
}

impl Entry {
    fn on(mut self, node: &str) -> Result<Request, String> {
        let size = |text: Option<String>| {
            text.map(|text| cairn_units::parse_size(&text).map_err(|error| error.to_string())).transpose()
        };
        let Filters { min_size, max_size, rotational, model, serial, wwid } = self.filters;
        let (min_size, max_size) = (size(min_size)?, size(max_size)?);
        let selector = match self.nodes.remove(node) {
            Some(path) => Selector { path: Some(path), ..Selector::default() },
            None => Selector { path: self.device, min_size, max_size, rotational, model, serial, wwid },
        };
        if let Some(directory) = selector.directory().filter(|directory| is_pattern(&directory.to_string_lossy())) {
            return Err(format!("{} has a wildcard; only the last part of a path may", directory.display()));
        }
        Ok(Request { selector, class: self.class.unwrap_or_else(|| crate::cluster::DEFAULT_CLASS.to_owned()) })
    }
}

impl Selector {
    /// The path, if it has no wildcard.
    pub(super) fn exact_path(&self) -> Option<&Path> {
        self.path.as_deref().filter(|path| !is_pattern(path)).map(Path::new)
    }

    pub(super) fn directory(&self) -> Option<&Path> {
        Path::new(self.path.as_ref()?).parent()
    }

    /// Lower for a selector that names one disk. Such slots choose first.
    pub(super) fn breadth(&self) -> u8 {
        let names_one = |text: &Option<String>| text.as_deref().is_some_and(|text| !is_pattern(text));
        u8::from(![&self.path, &self.serial, &self.wwid].into_iter().any(names_one))
    }

    /// An empty selector, which is that of a node missing from `nodes`, matches nothing.
    pub(super) fn matches(&self, device: &Device) -> bool {
        let is_named = match (self.exact_path(), &self.path) {
            (Some(path), _) => device.names.iter().any(|name| name == path),
            (None, Some(pattern)) => {
                let in_directory = |name: &&std::path::PathBuf| name.parent() == self.directory();
                (device.kind != Kind::Partition || self.directory() == Some(Path::new(PARTITION_LABELS)))
                    && device.names.iter().filter(in_directory).any(|name| glob(pattern, &name.to_string_lossy()))
            }
            (None, None) => device.kind == Kind::Disk && *self != Self::default(),
        };
        let text = |pattern: &Option<String>, value: &str| {
            pattern.as_deref().is_none_or(|pattern| !value.is_empty() && glob(pattern, value))
        };
        is_named
            && (self.exact_path().is_some() || (device.discoverable && check_osd_size(device.size).is_ok()))
            && (self.min_size.unwrap_or(0)..=self.max_size.unwrap_or(u64::MAX)).contains(&device.size)
            && self.rotational.is_none_or(|rotational| rotational == device.rotational)
            && text(&self.model, &device.model)
            && text(&self.serial, &device.serial)
            && text(&self.wwid, &device.wwid)
    }
}

fn is_pattern(text: &str) -> bool {
    text.contains(['*', '?'])
}

/// `*` stands for any text and `?` for one character.
fn glob(pattern: &str, text: &str) -> bool {
    let text: Vec<char> = text.chars().collect();
    // Entry n: the pattern so far matches the first n characters.
    let mut matched = vec![false; text.len() + 1];
    matched[0] = true;
    for symbol in pattern.chars() {
        if symbol == '*' {
            (1..matched.len()).for_each(|n| matched[n] |= matched[n - 1]);
            continue;
        }
        for n in (1..matched.len()).rev() {
            matched[n] = matched[n - 1] && (symbol == '?' || symbol == text[n - 1]);
        }
        matched[0] = false;
    }
    matched[text.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selects(entry: &str, device: &Device) -> bool {
        Request::parse_all(&format!("[{entry}]"), "n1").unwrap()[0].as_ref().unwrap().selector.matches(device)
    }

    #[test]
    fn wildcards() {
        assert!(glob("a*c?", "abbcd") && glob("*", "") && glob("a**b", "ab") && glob("*a*a", "aaa"));
        assert!(!glob("a*c", "abcd") && !glob("?", "") && !glob("", "a") && !glob("b*", "ab"));
    }

    #[test]
    fn every_filter_has_to_match() {
        let mut disk = Device::for_test("/dev/sdb");
        disk.names.push("/dev/disk/by-id/ata-ACME_7".into());
        (disk.model, disk.serial) = ("ACME 2000".into(), "7".into());
        for (entry, expected) in [
            (r#"{"device": "/dev/sdb"}"#, true),
            (r#"{"device": "/dev/disk/by-id/ata-ACME_*", "match": {"minSize": "1Ti", "maxSize": "1Ti"}}"#, true),
            (r#"{"device": "/dev/*ACME*"}"#, false),
            (r#"{"device": "/dev/sdb", "match": {"minSize": "2Ti"}}"#, false),
            (r#"{"match": {"model": "ACME*", "serial": "7", "rotational": false}}"#, true),
            (r#"{"match": {"model": "ACME*", "rotational": true}}"#, false),
            (r#"{"match": {"wwid": "*"}}"#, false),
            (r#"{"device": "/dev/sdc", "match": {"maxSize": "1Gi"}, "nodes": {"n1": "/dev/sdb"}}"#, true),
            (r#"{"nodes": {"n2": "/dev/sdb"}}"#, false),
        ] {
            assert_eq!(selects(entry, &disk), expected, "{entry}");
        }
    }

    #[test]
    fn partitions_and_virtual_devices_have_to_be_named() {
        let mut partition = Device { kind: Kind::Partition, ..Device::for_test("/dev/sdb1") };
        partition.names.push("/dev/disk/by-partlabel/cairn-1".into());
        let looped = Device { kind: Kind::Virtual, ..Device::for_test("/dev/loop1") };
        let any = r#"{"match": {"minSize": "1Gi"}}"#;
        assert!(!selects(any, &partition) && !selects(any, &looped));
        assert!(!selects(r#"{"device": "/dev/sd*"}"#, &partition));
        assert!(selects(r#"{"device": "/dev/sdb1"}"#, &partition));
        assert!(selects(r#"{"device": "/dev/disk/by-partlabel/cairn-*"}"#, &partition));
        assert!(selects(r#"{"device": "/dev/loop*"}"#, &looped));
        assert!(!selects(r#"{"device": "/dev/loop*"}"#, &Device { discoverable: false, ..looped }));
    }

    #[test]
    fn bad_lists_are_refused() {
        let refusal = |json: &str| Request::parse_all(json, "n1").unwrap_err();
        assert!(refusal(r#"[{"device": "/dev/*/x"}]"#).contains("only the last part"));
        assert!(refusal(r#"[{"match": {"modle": "x"}}]"#).contains("modle"));
        assert!(refusal(r#"[{"match": {"minSize": "big"}}]"#).contains("big"));
        assert!(refusal(&format!("[{}null]", "null,".repeat(64))).contains("at most 64"));
    }
}
