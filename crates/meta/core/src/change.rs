//! Changes to a volume's metadata: name, labels, limits and trash retention. Attachments are unaffected, because they refer
//! to the volume by id.

use std::collections::BTreeMap;

use cairn_proto::meta::{ChangeVolumeReply, ChangeVolumeRequest, ErrorCode, VolumeLimits};

use crate::capacity::human;
use crate::machine::{ApplyCtx, Machine};
use crate::refusal::{Outcome, Refusal};
use crate::trash::check_retention;
use crate::volume::{check_name, describe_volume, required, shown};
use crate::{keys, record};

/// The most labels of one volume.
const LABELS: usize = 64;
/// Bytes of the key of a label, and of its value.
const LABEL_BYTES: usize = 256;

/// The highest IOPS limit.
const MAX_IOPS: u64 = 10_000_000;
/// The lowest bandwidth limit, in bytes per second. The largest request takes half a minute at this rate.
const MIN_BANDWIDTH: u64 = 1 << 20;
const MAX_BANDWIDTH: u64 = 1 << 40;
const MAX_BURST_S: u32 = 3600;

impl Machine {
    pub(crate) fn change_volume(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        request: ChangeVolumeRequest,
    ) -> Outcome<ChangeVolumeReply> {
        let mut record = required(&ctx.state, request.volume.as_ref())?;
        let before = record.clone();
        let volume = record.volume.get_or_insert_default();
        request.remove_labels.iter().for_each(|key| drop(volume.labels.remove(key)));
        volume.labels.extend(request.labels);
        check_labels(&volume.labels)?;
        check_retention(request.retention_s)?;
        volume.retention_s = request.retention_s.or(volume.retention_s);
        let now = volume.limits.unwrap_or_default();
        let next = VolumeLimits {
            iops: request.iops.unwrap_or(now.iops),
            bandwidth: request.bandwidth.unwrap_or(now.bandwidth),
            burst_s: request.burst_s.unwrap_or(now.burst_s),
        };
        volume.limits = limits(now, next)?;
        let renamed = !request.name.is_empty() && request.name != volume.name;
        if renamed {
            check_name("volume", &request.name)?;
            if record::volume_named(&ctx.state, &request.name)?.is_some() {
                let words =
                    format!("{} cannot be called `{}`: another volume is", describe_volume(&before), request.name);
                return Err(Refusal::new(ErrorCode::AlreadyExists, words).remedy("choose another name").into());
            }
            // Nothing is written before everything has been checked.
            ctx.state.delete(keys::volume_name(&volume.name));
            ctx.state.put(keys::volume_name(&request.name), volume.id.to_be_bytes().to_vec());
            volume.name = request.name;
        }
        if record != before {
            self.write_volume(ctx, &record);
        }
        Ok(ChangeVolumeReply { volume: Some(shown(&record)) })
    }
}

/// Validates the changed limits, and returns them as stored: `None` if there are none.
pub(crate) fn limits(now: VolumeLimits, next: VolumeLimits) -> Result<Option<VolumeLimits>, Refusal> {
    if next.iops != now.iops && next.iops > MAX_IOPS {
        let message = format!("a limit of {} IOPS is none", next.iops);
        return Err(Refusal::invalid(message).remedy(format!("use 1 to {MAX_IOPS}, or 0 for no limit")));
    }
    let sane = MIN_BANDWIDTH..=MAX_BANDWIDTH;
    if next.bandwidth != now.bandwidth && next.bandwidth != 0 && !sane.contains(&next.bandwidth) {
        let message = format!("a volume cannot be limited to {} a second", human(next.bandwidth));
        let (least, most) = (human(MIN_BANDWIDTH), human(MAX_BANDWIDTH));
        return Err(Refusal::invalid(message).remedy(format!("use {least} to {most}, or 0 for no limit")));
    }
    if next.burst_s > MAX_BURST_S {
        let message = format!("a volume cannot save up {} seconds", next.burst_s);
        return Err(Refusal::invalid(message).remedy(format!("use 0 to {MAX_BURST_S} seconds")));
    }
    Ok(Some(next).filter(|limits| *limits != VolumeLimits::default()))
}

/// The CLI sets a label with `key=value` and removes it with `key-`, so keys must be unambiguous in that syntax.
pub(crate) fn check_labels(labels: &BTreeMap<String, String>) -> Result<(), Refusal> {
    let long = |(key, value): (&String, &String)| key.len() > LABEL_BYTES || value.len() > LABEL_BYTES;
    if labels.len() > LABELS || labels.iter().any(long) {
        let message =
            format!("a volume has at most {LABELS} labels, with keys and values of at most {LABEL_BYTES} bytes");
        return Err(Refusal::invalid(message).remedy("take some away, or make them shorter"));
    }
    let odd = |key: &str| {
        key.is_empty() || key.ends_with('-') || key.chars().any(|c| c.is_control() || c.is_whitespace() || c == '=')
    };
    match labels.iter().find(|(key, value)| odd(key) || value.chars().any(char::is_control)) {
        None => Ok(()),
        Some((key, _)) => Err(Refusal::invalid(format!("the label `{}` cannot be written", key.escape_debug()))
            .remedy("use a key without spaces and `=` that does not end with `-`, and printable text as the value")),
    }
}
