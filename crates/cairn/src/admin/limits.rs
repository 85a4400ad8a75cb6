//! Flags for a volume's I/O limits and trash retention. A limit is a number or `none`.

use cairn_proto::meta;
pub(crate) use cairn_view::volume::limits as shown;
use clap::Args;
use serde_json::{Value, json};

use crate::{duration, size};

/// Limits and retention of a volume. An omitted flag leaves its value unchanged.
#[derive(Args, Clone, Copy, Default)]
pub(crate) struct Limits {
    /// Maximum reads, writes and discards per second for each client that attaches the volume, such as 500 or 10k;
    /// `none` for no limit.
    #[arg(long, value_name = "N|none", value_parser = count)]
    iops: Option<u64>,
    /// Maximum bytes per second, reads and writes combined, such as 50Mi; `none` for no limit.
    #[arg(long, value_name = "SIZE|none", value_parser = rate)]
    bandwidth: Option<u64>,
    /// How much unused --iops and --bandwidth an idle volume may save for a burst, such as 10s; `none` for no bursts.
    #[arg(long, value_name = "DURATION|none", value_parser = seconds)]
    burst: Option<u32>,
    /// How long the volume stays in the trash after deletion, such as 24h; `0` skips the trash. By default the pool's
    /// retention applies.
    #[arg(long, value_name = "DURATION", value_parser = duration::seconds)]
    retention: Option<u64>,
}

impl Limits {
    pub(crate) fn is_empty(&self) -> bool {
        matches!(self, Self { iops: None, bandwidth: None, burst: None, retention: None })
    }

    /// What `volume` now has of the settings that these flags change, as in "volume NAME ...".
    pub(crate) fn confirmation(&self, volume: &meta::Volume) -> Vec<String> {
        let are_given = self.iops.is_some() || self.bandwidth.is_some() || self.burst.is_some();
        let limits = are_given.then(|| match shown(volume.limits.as_ref()) {
            limits if limits.is_empty() => "has no limits".to_owned(),
            limits => format!("is limited to {limits}"),
        });
        let retention = self.retention.and(volume.retention_s).map(|seconds| match seconds {
            0 => "has no retention, so it skips the trash".to_owned(),
            seconds => format!("has a retention of {} in the trash", duration::show(seconds)),
        });
        limits.into_iter().chain(retention).collect()
    }

    /// Applies the flags to a create request.
    pub(crate) fn begin(self, request: &mut meta::CreateVolumeRequest) {
        let or = Option::unwrap_or_default;
        let (iops, bandwidth) = (or(self.iops), or(self.bandwidth));
        let limits = meta::VolumeLimits { iops, bandwidth, burst_s: self.burst.unwrap_or_default() };
        request.limits = Some(limits).filter(|limits| *limits != meta::VolumeLimits::default());
        request.retention_s = self.retention;
    }

    /// Applies the flags to a change request.
    pub(crate) fn change(self, request: &mut meta::ChangeVolumeRequest) {
        (request.iops, request.bandwidth, request.burst_s) = (self.iops, self.bandwidth, self.burst);
        request.retention_s = self.retention;
    }
}

/// `none` is 0: no limit.
fn or_none<T: Default>(text: &str, parse: impl FnOnce(&str) -> Result<T, String>) -> Result<T, String> {
    if text.eq_ignore_ascii_case("none") { Ok(T::default()) } else { parse(text) }
}

/// A number, or `none`.
pub(crate) fn count(text: &str) -> Result<u64, String> {
    or_none(text, |text| {
        cairn_units::parse_count(text)
            .ok_or_else(|| format!("`{text}` is not a whole number; write one (500, 10k), or none"))
    })
}

/// A size, or `none`.
pub(crate) fn bytes(text: &str) -> Result<u64, String> {
    or_none(text, |text| size::parse(text).map_err(|error| format!("{error}, or none")))
}

fn rate(text: &str) -> Result<u64, String> {
    or_none(text, |text| cairn_units::parse_rate(text).map_err(|error| format!("{error}, or none")))
}

fn seconds(text: &str) -> Result<u32, String> {
    or_none(text, |text| {
        let seconds = duration::timeout(text).map_err(|error| format!("{error}, or none"))?;
        seconds.try_into().map_err(|_| format!("`{text}` is too long; write a shorter duration, or none"))
    })
}

pub(crate) fn to_json(limits: Option<&meta::VolumeLimits>) -> Value {
    let limits = limits.copied().unwrap_or_default();
    json!({"iops": limits.iops, "bandwidth": limits.bandwidth, "burst_s": limits.burst_s})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_is_a_number_or_none() {
        assert_eq!((count("100"), count("none"), count("0")), (Ok(100), Ok(0), Ok(0)));
        assert_eq!((bytes("50Mi"), bytes("none")), (Ok(50 << 20), Ok(0)));
        assert_eq!((seconds("None"), seconds("5"), seconds("1m30s")), (Ok(0), Ok(5), Ok(90)));
        for wrong in ["", "no", "-1", "1.5"] {
            assert!(count(wrong).unwrap_err().ends_with("or none"), "{wrong}");
            assert!(bytes(wrong).unwrap_err().ends_with("or none"), "{wrong}");
            assert!(seconds(wrong).unwrap_err().ends_with("or none"), "{wrong}");
        }
    }

    #[test]
    fn only_what_is_limited_is_shown() {
        let limits = |iops, bandwidth, burst_s| shown(Some(&meta::VolumeLimits { iops, bandwidth, burst_s }));
        assert_eq!(limits(100, 50 << 20, 5), "100 IOPS, 50 MiB/s, bursts of 5 s");
        assert_eq!(limits(0, 1 << 20, 0), "1 MiB/s");
        assert_eq!((limits(0, 0, 0), shown(None)), (String::new(), String::new()));
    }
}
