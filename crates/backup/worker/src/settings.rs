//! Checks the targets and policies that a user writes, before they go to the metadata service.

use std::path::PathBuf;

use cairn_cron::Schedule;
use cairn_proto::meta::{BackupPolicy, BackupRetention, BackupTarget};
use jiff::Timestamp;
use jiff::tz::TimeZone;

use crate::selector::Selector;

/// The default of `BackupTarget.delete_delay_s`.
pub const DELETE_DELAY_S: u64 = 24 * 3600;
const MIN_BANDWIDTH: u64 = 1 << 20;

/// Where a target is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    /// In a bucket.
    S3 {
        /// Its name.
        bucket: String,
        /// Without a slash at either end; may be empty.
        prefix: String,
    },
    /// In a directory of the worker's host.
    Directory(PathBuf),
}

impl Location {
    /// Reads `s3://BUCKET/PREFIX`, `file:///DIRECTORY` or `/DIRECTORY`.
    ///
    /// # Errors
    /// What to write instead. The text is not repeated, because it may contain credentials.
    pub fn parse(url: &str) -> Result<Self, String> {
        if let Some(path) = Some(url.strip_prefix("file://").unwrap_or(url)).filter(|path| path.starts_with('/')) {
            return Ok(Self::Directory(PathBuf::from(path).components().collect()));
        }
        let rest =
            url.strip_prefix("s3://").ok_or("write the location as s3://BUCKET/PREFIX, or as an absolute directory")?;
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let is_name = |name: &str| {
            !name.trim_matches('.').is_empty()
                && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'))
        };
        let parts: Vec<&str> = prefix.split('/').filter(|part| !part.is_empty()).collect();
        if !is_name(bucket) || !parts.iter().all(|part| is_name(part)) {
            return Err(
                "a bucket and a prefix have only letters, digits, `-`, `_` and `.`; the region and the endpoint are \
                        separate settings"
                    .to_owned(),
            );
        }
        Ok(Self::S3 { bucket: bucket.to_owned(), prefix: parts.join("/") })
    }
}

impl std::fmt::Display for Location {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::S3 { bucket, prefix } if prefix.is_empty() => write!(f, "s3://{bucket}"),
            Self::S3 { bucket, prefix } => write!(f, "s3://{bucket}/{prefix}"),
            Self::Directory(path) => write!(f, "file://{}", path.display()),
        }
    }
}

/// Checks a target, and brings its URL and endpoint into their usual form.
///
/// # Errors
/// The cause and the remedy.
pub fn check_target(target: &mut BackupTarget) -> Result<(), String> {
    let location = Location::parse(&target.url)?;
    target.url = location.to_string();
    target.endpoint.truncate(target.endpoint.trim_end_matches('/').len());
    let has_s3_settings = !target.endpoint.is_empty() || !target.region.is_empty() || target.ambient_credentials;
    if matches!(location, Location::Directory(_)) && has_s3_settings {
        return Err("a directory has no endpoint, region or credentials; write s3://BUCKET for a bucket".to_owned());
    }
    let is_url = |uri: http::Uri| {
        matches!(uri.scheme_str(), Some("http" | "https"))
            && uri.host().is_some_and(|host| !host.is_empty())
            && uri.query().is_none()
    };
    if !target.endpoint.is_empty()
        && (target.endpoint.contains(['@', '#']) || !target.endpoint.parse().is_ok_and(is_url))
    {
        return Err("write the endpoint as https://HOST:PORT or http://HOST:PORT, without credentials".to_owned());
    }
    if !target.region.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_')) {
        return Err("a region has only letters, digits and `-`, such as eu-west-1".to_owned());
    }
    if (1..MIN_BANDWIDTH).contains(&target.bandwidth) {
        return Err("the bandwidth must be at least 1Mi a second, or 0 for no limit".to_owned());
    }
    Ok(())
}

/// When a policy runs.
pub(crate) struct Timing {
    schedule: Schedule,
    pub(crate) zone: TimeZone,
}

fn at(seconds: u64) -> Timestamp {
    i64::try_from(seconds)
        .ok()
        .and_then(|seconds| Timestamp::from_second(seconds).ok())
        .unwrap_or(Timestamp::UNIX_EPOCH)
}

impl Timing {
    pub(crate) fn of(policy: &BackupPolicy) -> Result<Self, String> {
        let schedule =
            Schedule::parse(&policy.schedule).map_err(|error| format!("the schedule is invalid: {error}"))?;
        let unknown = |_| {
            format!(
                "the time zone `{}` is unknown here; write one such as Europe/Berlin",
                policy.time_zone.escape_debug()
            )
        };
        let zone = if policy.time_zone.is_empty() {
            TimeZone::UTC
        } else {
            TimeZone::get(&policy.time_zone).map_err(unknown)?
        };
        Ok(Self { schedule, zone })
    }

    /// 0: never.
    pub(crate) fn next_s(&self, after_s: u64) -> u64 {
        self.schedule.next(at(after_s), &self.zone).map_or(0, |due| due.as_second() as u64)
    }

    pub(crate) fn latest_s(&self, after_s: u64, until_s: u64) -> Option<u64> {
        self.schedule.latest(at(after_s), at(until_s), &self.zone).map(|due| due.as_second() as u64)
    }
}

/// Checks a policy, and sets when it is due next.
///
/// # Errors
/// The cause and the remedy.
pub fn check_policy(policy: &mut BackupPolicy, now_s: u64) -> Result<(), String> {
    let next_due_s = Timing::of(policy)?.next_s(now_s);
    Selector::parse(&policy.selector)?;
    let is_selective = !policy.namespaces.is_empty() || !policy.selector.trim().is_empty();
    let problem = if next_due_s == 0 {
        "the schedule names a date that never comes"
    } else if policy.all_volumes && is_selective {
        "a policy for all volumes has no namespaces and no selector"
    } else if !policy.all_volumes && !is_selective && !policy.metadata {
        "the policy selects nothing; give it namespaces, a selector, all volumes, or the metadata"
    } else if policy.namespaces.iter().any(String::is_empty) {
        "a namespace cannot be empty"
    } else if policy.target.is_empty() && (policy.backups.is_some() || policy.metadata) {
        "backups need a target"
    } else if policy.target.is_empty() && policy.snapshots.is_none() {
        "the policy keeps nothing; give it a target with backups to keep, or local snapshots to keep"
    } else if !policy.target.is_empty() && policy.backups.is_none() {
        "a policy with a target must say how many backups to keep, such as daily=7,weekly=4"
    } else {
        policy.status.get_or_insert_default().next_due_s = next_due_s;
        return Ok(());
    };
    Err(problem.to_owned())
}

/// Reads `last=3,hourly=24,daily=7,weekly=4,monthly=12`, any of these, or a number for `last`.
///
/// # Errors
/// What to write instead.
pub fn parse_retention(text: &str) -> Result<BackupRetention, String> {
    let wrong = || "write counts such as 7, or last=3,hourly=24,daily=7,weekly=4,monthly=12".to_owned();
    let mut keep = BackupRetention::default();
    for part in text.split(',') {
        let (name, count) = part.split_once('=').unwrap_or(("last", part));
        let field = match name.trim() {
            "last" => &mut keep.last,
            "hourly" => &mut keep.hourly,
            "daily" => &mut keep.daily,
            "weekly" => &mut keep.weekly,
            "monthly" => &mut keep.monthly,
            _ => return Err(wrong()),
        };
        *field = count.trim().parse().ok().filter(|_| *field == 0).ok_or_else(wrong)?;
    }
    Ok(keep)
}

/// The inverse of [`parse_retention`].
#[must_use]
pub fn show_retention(keep: BackupRetention) -> String {
    let all = [
        ("last", keep.last),
        ("hourly", keep.hourly),
        ("daily", keep.daily),
        ("weekly", keep.weekly),
        ("monthly", keep.monthly),
    ];
    all.iter()
        .filter(|(_, count)| *count > 0)
        .map(|(name, count)| format!("{name}={count}"))
        .collect::<Vec<_>>()
        .join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checked(url: &str, endpoint: &str) -> Result<String, String> {
        let mut target = BackupTarget { url: url.into(), endpoint: endpoint.into(), ..BackupTarget::default() };
        check_target(&mut target).map(|()| format!("{} {}", target.url, target.endpoint))
    }

    #[test]
    fn one_location_has_one_spelling() {
        assert_eq!(checked("s3://b//x/y/", "https://h:9/").unwrap(), "s3://b/x/y https://h:9");
        assert_eq!(checked("/mnt//nfs/", ""), checked("file:///mnt/nfs", ""));
        for (url, endpoint) in [("b", ""), ("s3://", ""), ("s3://b@eu/x", ""), ("s3://b/../x", ""), ("/d", "http://h")]
        {
            assert!(checked(url, endpoint).is_err(), "{url}");
        }
        for endpoint in ["h:9000", "ftp://h", "https://id:hunter2@h", "https://h?x"] {
            assert!(!checked("s3://b", endpoint).unwrap_err().contains("hunter2"));
        }
    }

    #[test]
    fn a_retention_is_shown_as_it_is_written() {
        assert_eq!(show_retention(parse_retention("monthly=2, 7").unwrap()), "last=7,monthly=2");
        assert!(["", "yearly=1", "daily=-1", "daily=1,daily=2"].iter().all(|text| parse_retention(text).is_err()));
    }

    #[test]
    fn a_policy_is_due_in_its_own_time_zone() {
        let (schedule, time_zone, snapshots) =
            ("0 2 * * *".into(), "Asia/Tokyo".into(), Some(BackupRetention::default()));
        let mut policy = BackupPolicy { schedule, time_zone, snapshots, ..BackupPolicy::default() };
        assert!(check_policy(&mut policy, 0).unwrap_err().contains("selects nothing"));
        policy.all_volumes = true;
        check_policy(&mut policy, 0).unwrap();
        assert_eq!(policy.status.unwrap().next_due_s, 17 * 3600);
    }
}
