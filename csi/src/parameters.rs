//! Parses the parameters of StorageClasses and VolumeAttributesClasses. An unknown parameter is an error that names it, and
//! is never ignored.

use std::collections::{BTreeMap, HashMap};

use cairn_keys::Provider;
use cairn_types::map::{FailureDomain, UnknownFailureDomain};
use cairn_units::{parse_count, parse_duration_in, parse_period, parse_rate};

/// The parameters of a StorageClass.
const KNOWN: &str =
    "pool, replicas, failureDomain, deviceClass, deleteRetention, sectorSize, freezeFilesystem, encryption";
/// Whether a mounted filesystem is frozen for a snapshot or clone. All classes that take snapshots have it.
const FREEZE: &str = "freezeFilesystem";
/// The backup target of a VolumeSnapshotClass whose snapshots are backups.
const BACKUP_TARGET: &str = "backupTarget";
/// The parameters of a VolumeAttributesClass.
const MUTABLE: &str = "iops, bandwidth, burst, pool, replicas, failureDomain, deviceClass";
/// The value that removes a limit.
const NONE: &str = "none";
/// Prefix of the parameters that Kubernetes adds.
const KUBERNETES: &str = "csi.storage.k8s.io/";

/// Requirements for a volume's pool. Both kinds of class can set them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Placement {
    /// The pool's name.
    pub(crate) pool: Option<String>,
    /// The pool must keep this many copies.
    pub(crate) replicas: Option<u32>,
    /// The pool must have this failure domain.
    pub(crate) failure_domain: Option<FailureDomain>,
    /// The pool must use only OSDs of this class.
    pub(crate) device_class: Option<String>,
}

impl Placement {
    /// Whether no requirement is set.
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Parses a placement parameter. Returns `false` for any other parameter.
    fn take(&mut self, name: &str, value: &str) -> Result<bool, ParameterError> {
        match name {
            "pool" | "deviceClass" if value.is_empty() => return Err(ParameterError::Empty(name.to_owned())),
            "pool" => self.pool = Some(value.to_owned()),
            "replicas" => self.replicas = Some(replicas(value)?),
            "failureDomain" => self.failure_domain = Some(value.parse()?),
            "deviceClass" => self.device_class = Some(value.to_owned()),
            _ => return Ok(false),
        }
        Ok(true)
    }
}

/// What a StorageClass asks for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Parameters {
    pub(crate) placement: Placement,
    /// How long a deleted volume stays in the trash, in seconds. Default: the pool's retention.
    pub(crate) retention_s: Option<u64>,
    /// Logical sector size in bytes, 512 or 4096. Default: that of the source, or else 4096.
    pub(crate) sector_size: Option<u32>,
    /// A volume is cloned without freezing its filesystem.
    pub(crate) skip_freeze: bool,
    /// The provider that wraps the volume's data key. Default: the volume is not encrypted.
    pub(crate) encryption: Option<Provider>,
    /// Labels for the volume, which name its claim.
    pub(crate) labels: BTreeMap<String, String>,
}

/// What a VolumeSnapshotClass or a VolumeGroupSnapshotClass asks for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SnapshotParameters {
    /// The snapshot is a backup in this target.
    pub(crate) backup_target: Option<String>,
    /// The snapshot is taken without freezing the filesystem.
    pub(crate) skip_freeze: bool,
}

impl SnapshotParameters {
    /// Parses them. `class` is the kind that an error names.
    pub(crate) fn parse(class: &'static str, given: &HashMap<String, String>) -> Result<Self, ParameterError> {
        if let Some(name) =
            given.keys().filter(|name| *name != FREEZE && *name != BACKUP_TARGET && !name.starts_with(KUBERNETES)).min()
        {
            return Err(ParameterError::Snapshot { class, name: name.clone() });
        }
        let backup_target = given.get(BACKUP_TARGET).cloned();
        if backup_target.as_ref().is_some_and(String::is_empty) {
            return Err(ParameterError::Empty(BACKUP_TARGET.to_owned()));
        }
        Ok(Self { backup_target, skip_freeze: given.get(FREEZE).map_or(Ok(false), |value| skip_freeze(value))? })
    }

    /// Parses those of a VolumeGroupSnapshotClass. Kubernetes' external storage suite repeats the class's field
    /// `deletionPolicy` among the parameters, where it has no effect.
    pub(crate) fn parse_for_group(given: &HashMap<String, String>) -> Result<Self, ParameterError> {
        let mut given = given.clone();
        given.remove("deletionPolicy");
        if given.contains_key(BACKUP_TARGET) {
            return Err(ParameterError::GroupBackup);
        }
        Self::parse("VolumeGroupSnapshotClass", &given)
    }
}

/// A parameter that cannot be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ParameterError {
    #[error("the StorageClass parameter `{}` is unknown; known are: {KNOWN}", .0.escape_debug())]
    Unknown(String),
    #[error("the parameter `replicas` is `{}`; write a number from 1 to 16", .0.escape_debug())]
    Replicas(String),
    #[error("the parameter `failureDomain`: {0}")]
    FailureDomain(#[from] UnknownFailureDomain),
    #[error("the parameter `{0}` is empty; give a name, or leave it out")]
    Empty(String),
    #[error("the {class} parameter `{}` is unknown; known are: {FREEZE}, {BACKUP_TARGET}", name.escape_debug())]
    Snapshot { class: &'static str, name: String },
    #[error(
        "a VolumeGroupSnapshotClass cannot have `{BACKUP_TARGET}`; back a volume group up with a policy or `cairn backup create`"
    )]
    GroupBackup,
    #[error("the parameter `{FREEZE}` is `{}`; write \"true\" or \"false\"", .0.escape_debug())]
    Freeze(String),
    #[error("the StorageClass parameter `sectorSize` is `{}`; write \"512\" or \"4096\"", .0.escape_debug())]
    SectorSize(String),
    #[error("the StorageClass parameter `encryption` is `{}`; write secret or vault, or leave it out", .0.escape_debug())]
    Encryption(String),
    #[error("the {class} parameter `{}` is unknown; there are none", name.escape_debug())]
    Class { class: &'static str, name: String },
    #[error(
        "the StorageClass parameter `deleteRetention` is `{}`; write a number with s, m, h or d (24h), or 0", .0.escape_debug()
    )]
    Retention(String),
    #[error("the mutable parameter `{}` is unknown; known are: {MUTABLE}", .0.escape_debug())]
    UnknownMutable(String),
    #[error("the mutable parameter `{name}` is `{}`; write {should}, or none", value.escape_debug())]
    Mutable { name: String, value: String, should: &'static str },
}

/// The changes that a VolumeAttributesClass requests. Omitted settings are unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Changes {
    /// Reads, writes and discards per second; 0: no limit.
    pub(crate) iops: Option<u64>,
    /// Bytes per second; 0: no limit.
    pub(crate) bandwidth: Option<u64>,
    /// Seconds of unused quota that an idle client can accumulate for a burst.
    pub(crate) burst_s: Option<u32>,
    pub(crate) placement: Placement,
}

impl Changes {
    /// Parses the parameters, and reports the alphabetically first error. The metadata service checks the range of each limit.
    pub(crate) fn parse(given: &HashMap<String, String>) -> Result<Self, ParameterError> {
        let mut parsed = Self::default();
        for (name, value) in given.iter().collect::<BTreeMap<_, _>>() {
            let wrong = |should| ParameterError::Mutable { name: name.clone(), value: value.clone(), should };
            let lifted = value == NONE;
            match name.as_str() {
                _ if lifted && name == "iops" => parsed.iops = Some(0),
                _ if lifted && name == "bandwidth" => parsed.bandwidth = Some(0),
                _ if lifted && name == "burst" => parsed.burst_s = Some(0),
                "iops" => {
                    parsed.iops = Some(parse_count(value).ok_or_else(|| wrong("a number of operations per second"))?)
                }
                "bandwidth" => {
                    parsed.bandwidth = Some(parse_rate(value).map_err(|_| wrong("bytes per second (50Mi)"))?);
                }
                "burst" => parsed.burst_s = Some(burst(value).ok_or_else(|| wrong("a number of seconds"))?),
                name if parsed.placement.take(name, value)? => {}
                // external-resizer may add the names of the claim and the PersistentVolume.
                name if name.starts_with(KUBERNETES) => {}
                name => return Err(ParameterError::UnknownMutable(name.to_owned())),
            }
        }
        Ok(parsed)
    }
}

impl Parameters {
    /// Parses the parameters, and reports the alphabetically first error.
    pub(crate) fn parse(given: &HashMap<String, String>) -> Result<Self, ParameterError> {
        let mut parsed = Self::default();
        for (name, value) in given.iter().collect::<BTreeMap<_, _>>() {
            match name.as_str() {
                name if parsed.placement.take(name, value)? => {}
                "deleteRetention" => parsed.retention_s = Some(period(value)?),
                "sectorSize" => parsed.sector_size = Some(sector_size(value)?),
                "encryption" => {
                    parsed.encryption = Some(value.parse().map_err(|_| ParameterError::Encryption(value.clone()))?)
                }
                FREEZE => parsed.skip_freeze = skip_freeze(value)?,
                name => match name.strip_prefix(KUBERNETES) {
                    Some("pvc/name" | "pvc/namespace" | "pv/name") => {
                        parsed.labels.insert(name.to_owned(), value.clone());
                    }
                    Some(_) => {}
                    None => return Err(ParameterError::Unknown(name.to_owned())),
                },
            }
        }
        Ok(parsed)
    }

    /// Cairn defines no parameters for CSI-Addons classes. Those that the CSI-Addons controllers add have a `/` in their name.
    pub(crate) fn check_class(class: &'static str, given: &HashMap<String, String>) -> Result<(), ParameterError> {
        let unknown = given.keys().filter(|name| !name.contains('/')).min();
        unknown.map_or(Ok(()), |name| Err(ParameterError::Class { class, name: name.clone() }))
    }
}

/// Seconds: `24h`, `7d`, `90s`; `0` needs no unit.
fn period(value: &str) -> Result<u64, ParameterError> {
    parse_period(value).map_err(|_| ParameterError::Retention(value.to_owned()))
}

/// Seconds: `10` or `1m30s`.
fn burst(value: &str) -> Option<u32> {
    parse_duration_in(value, std::time::Duration::from_secs(1)).ok()?.try_into().ok()
}

fn sector_size(value: &str) -> Result<u32, ParameterError> {
    match value {
        "512" => Ok(512),
        "4096" => Ok(4096),
        _ => Err(ParameterError::SectorSize(value.to_owned())),
    }
}

fn skip_freeze(value: &str) -> Result<bool, ParameterError> {
    value.parse().map(|freeze: bool| !freeze).map_err(|_| ParameterError::Freeze(value.to_owned()))
}

fn replicas(value: &str) -> Result<u32, ParameterError> {
    let number = value.parse().ok().filter(|number| (1..=16).contains(number));
    number.ok_or_else(|| ParameterError::Replicas(value.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(pairs: &[(&str, &str)]) -> Result<Parameters, String> {
        let given = pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        Parameters::parse(&given).map_err(|error| error.to_string())
    }

    #[test]
    fn what_is_known_is_taken() {
        let parsed = parse(&[
            ("pool", "fast"),
            ("replicas", "3"),
            ("failureDomain", "rack"),
            ("deviceClass", "nvme"),
            ("deleteRetention", "24h"),
            ("sectorSize", "512"),
            ("freezeFilesystem", "false"),
            ("encryption", "vault"),
            ("csi.storage.k8s.io/fstype", "ext4"),
            ("csi.storage.k8s.io/pvc/name", "data"),
        ]);
        let expected = Parameters {
            placement: Placement {
                pool: Some("fast".into()),
                replicas: Some(3),
                failure_domain: Some(FailureDomain::Rack),
                device_class: Some("nvme".into()),
            },
            labels: BTreeMap::from([("csi.storage.k8s.io/pvc/name".into(), "data".into())]),
            retention_s: Some(86_400),
            sector_size: Some(512),
            skip_freeze: true,
            encryption: Some(Provider::Vault),
        };
        assert_eq!(parsed, Ok(expected));
        assert_eq!(parse(&[]), Ok(Parameters::default()));
    }

    #[test]
    fn only_a_group_snapshot_class_may_repeat_its_deletion_policy() {
        let given = HashMap::from([("deletionPolicy".to_owned(), "Retain".to_owned())]);
        assert_eq!(SnapshotParameters::parse_for_group(&given), Ok(SnapshotParameters::default()));
        assert!(SnapshotParameters::parse("VolumeSnapshotClass", &given).is_err());
    }

    #[test]
    fn what_is_not_known_is_refused_by_name() {
        let refused = |pairs: &[(&str, &str)], words: &str| assert_eq!(parse(pairs).unwrap_err(), words);
        refused(
            &[("replica", "3"), ("pool", "a")],
            &format!("the StorageClass parameter `replica` is unknown; known are: {KNOWN}"),
        );
        for number in ["0", "17", "-1", "three", "3 ", ""] {
            refused(
                &[("replicas", number)],
                &format!("the parameter `replicas` is `{number}`; write a number from 1 to 16"),
            );
        }
        refused(
            &[("failureDomain", "node")],
            "the parameter `failureDomain`: `node` is not a failure domain; use one of osd, host, rack, zone",
        );
        refused(
            &[("sectorSize", "1024")],
            r#"the StorageClass parameter `sectorSize` is `1024`; write "512" or "4096""#,
        );
        refused(&[("freezeFilesystem", "no")], r#"the parameter `freezeFilesystem` is `no`; write "true" or "false""#);
        refused(
            &[("encryption", "true")],
            "the StorageClass parameter `encryption` is `true`; write secret or vault, or leave it out",
        );
        assert_eq!(parse(&[("pool", "")]).unwrap_err(), ParameterError::Empty("pool".into()).to_string());
    }

    #[test]
    fn a_time_has_a_unit() {
        let parsed = |value| parse(&[("deleteRetention", value)]).map(|parameters| parameters.retention_s);
        for (value, seconds) in
            [("0", 0), ("0h", 0), ("90s", 90), ("15m", 900), ("24H", 86_400), ("1w", 604_800), ("1h30m", 5400)]
        {
            assert_eq!(parsed(value), Ok(Some(seconds)), "{value}");
        }
        for wrong in ["", "24", "h", "1.5s", "-1h", "1M", "99999999999999999999d", "1h30"] {
            assert!(parsed(wrong).unwrap_err().contains("(24h)"), "{wrong}");
        }
    }

    #[test]
    fn limits_are_set_lifted_and_left_alone() {
        let parse = |pairs: &[(&str, &str)]| {
            let given = pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
            Changes::parse(&given).map_err(|error| error.to_string())
        };
        assert_eq!(parse(&[]), Ok(Changes::default()));
        let placement = Placement { pool: Some("fast".to_owned()), ..Placement::default() };
        let all = Changes { iops: Some(100), bandwidth: Some(50 << 20), burst_s: Some(5), placement };
        assert_eq!(parse(&[("iops", "100"), ("bandwidth", "50Mi"), ("burst", "5"), ("pool", "fast")]), Ok(all));
        let lifted = Changes { iops: Some(0), bandwidth: Some(0), ..Changes::default() };
        assert_eq!(parse(&[("iops", "none"), ("bandwidth", "0")]), Ok(lifted));
        let refused = |name: &str, value: &str, words: &str| assert_eq!(parse(&[(name, value)]).unwrap_err(), words);
        refused("size", "1", &format!("the mutable parameter `size` is unknown; known are: {MUTABLE}"));
        refused("size", "none", &format!("the mutable parameter `size` is unknown; known are: {MUTABLE}"));
        let spelled = Changes { iops: Some(1500), bandwidth: Some(3 << 29), burst_s: Some(90), ..Changes::default() };
        assert_eq!(parse(&[("iops", "1.5k"), ("bandwidth", "1.5Gi/s"), ("burst", "1m30s")]), Ok(spelled));
        refused(
            "iops",
            "1.5",
            "the mutable parameter `iops` is `1.5`; write a number of operations per second, or none",
        );
        refused(
            "bandwidth",
            "fast",
            "the mutable parameter `bandwidth` is `fast`; write bytes per second (50Mi), or none",
        );
        refused("pool", "", "the parameter `pool` is empty; give a name, or leave it out");
        refused("burst", "-1", "the mutable parameter `burst` is `-1`; write a number of seconds, or none");
    }
}
