//! Gives an imported volume the sector size that its content needs, unless `--sector-size` says otherwise.

use cairn_proto::meta;
use cairn_transfer::Layout;
use cairn_types::Feature;

use super::Job;
use crate::admin::volume::set_sector_size;
use crate::failure::Failure;

/// The volume must be detached. Returns a note for the user. A volume whose sector size cannot be set is still imported.
pub(super) async fn adjust(
    job: &Job<'_>,
    volume: &meta::Volume,
    layout: Option<&Layout>,
) -> Result<Option<String>, Failure> {
    let (name, asked, current) = (&job.options.volume, job.options.sector_size, volume.sector_bytes());
    let needed = layout.and_then(|layout| Some((layout.sector_size?, &layout.what)));
    let chosen = asked.or(needed.map(|(size, _)| size)).unwrap_or(current);
    let command = |size| format!("cairn volume set {name} --sector-size {size}");
    let reason = match needed {
        Some((size, what)) => format!("it holds {what}, which needs a sector size of {size}"),
        None => format!("--sector-size is {chosen}"),
    };
    let mismatch = |size, remedy| format!("warning: volume {name} has {size}-byte sectors, but {reason}; {remedy}");
    if chosen != current {
        if !job.allows(Feature::SectorSize).await? {
            let remedy = format!("finish the upgrade with `cairn upgrade finalize`, then run `{}`", command(chosen));
            return Ok(Some(mismatch(current, remedy)));
        }
        if let Err(failure) = set_sector_size(&job.cluster.client, &format!("id:{}", volume.id), chosen).await {
            let remedy = format!("setting it failed ({failure}); run `{}`", command(chosen));
            return Ok(Some(mismatch(current, remedy)));
        }
    }
    Ok(match needed {
        Some((size, _)) if size != chosen => Some(mismatch(chosen, format!("to change it: `{}`", command(size)))),
        Some(_) if chosen != current => Some(format!("volume {name} has {chosen}-byte sectors: {reason}")),
        _ => None,
    })
}
