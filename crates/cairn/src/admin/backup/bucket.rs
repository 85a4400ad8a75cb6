//! `cairn backup bucket ls|export`: reads a target with nothing but its credentials and its key.

use std::path::PathBuf;
use std::sync::Arc;

use cairn_backup::{Bucket, Secrets};
use cairn_backup_core::{Family, Reader, list_families};
use cairn_proto::backups::{HANDLE_PREFIX, MAX_EXTENTS_RANGE, MAX_READ};
use cairn_proto::meta::{BackupInfo, BackupTarget};
use cairn_transfer::Sink as _;
use clap::{Args, Subcommand};
use futures::stream::{self, StreamExt as _};

use super::target::Access;
use super::{catalog, failed};
use crate::admin::{Output, report, transfer};
use crate::failure::{Code, Failure, Outcome};
use crate::output::Format;
use crate::size;

const WINDOW: usize = 8;

#[derive(Args)]
pub(crate) struct Place {
    /// s3://BUCKET/PREFIX, or a directory.
    url: String,
    /// The key file that the backups were made with.
    #[arg(long, env = "CAIRN_KEY_FILE", value_name = "PATH")]
    key_file: PathBuf,
    #[command(flatten)]
    access: Access,
}

/// Subcommands of `cairn backup bucket`.
#[derive(Subcommand)]
pub(crate) enum BucketVerb {
    /// List the backups in a bucket or a directory.
    Ls(Place),
    /// Write a volume's backup to a raw image, or the metadata's to a file for `cairn meta restore`.
    Export {
        #[command(flatten)]
        place: Place,
        /// The backup's id.
        backup: String,
        /// The file to write; `-` for standard output.
        file: String,
    },
}

/// Every backup that can be listed, the oldest first, and the first error.
async fn open(place: &Place) -> Result<(Arc<Bucket>, Vec<BackupInfo>, Option<Failure>), Failure> {
    let mut target = BackupTarget { url: place.url.clone(), ..BackupTarget::default() };
    place.access.apply(&mut target)?;
    let secrets = || {
        Ok::<_, Failure>(Secrets {
            keys: cairn_keys::KeyStore::load(&place.key_file)?,
            credentials: place.access.credentials(&target)?,
        })
    };
    Bucket::new(&target, secrets()?, Bucket::FEW_RETRIES).map_err(failed)?.check(false).await.map_err(failed)?;
    let bucket = Arc::new(Bucket::new(&target, secrets()?, Bucket::MANY_RETRIES).map_err(failed)?);
    let names = list_families(&*bucket).await.map_err(failed)?;
    let mut families = stream::iter(names.keys()).map(|name| Family::open(bucket.clone(), name)).buffered(WINDOW);
    let (mut backups, mut first_error) = (Vec::new(), None);
    while let Some(family) = families.next().await {
        match family {
            Ok(family) => backups.extend(family.iter().flat_map(Family::backups).cloned()),
            Err(error) => first_error = first_error.or(Some(failed(error))),
        }
    }
    backups.sort_by_key(|backup| (backup.created_at_s, backup.snapshot));
    drop(families);
    Ok((bucket, backups, first_error))
}

pub(super) async fn run(verb: BucketVerb, format: Format) -> Outcome {
    match verb {
        BucketVerb::Ls(place) => {
            let (_, backups, error) = open(&place).await?;
            if error.is_none() || !backups.is_empty() {
                catalog::print_list(&backups, format);
            }
            error.map_or(Ok(()), Err)
        }
        BucketVerb::Export { place, backup, file } => {
            let ((bucket, backups, error), id) = (open(&place).await?, backup.trim_start_matches(HANDLE_PREFIX));
            let missing = || {
                Failure::new(Code::NotFound, format!("there is no backup `{id}` there; see `cairn backup bucket ls`"))
            };
            let backup = backups.iter().find(|backup| backup.id == id).ok_or_else(|| error.unwrap_or_else(missing))?;
            let reader = Reader::open(bucket, &backup.family, id).await.map_err(failed)?;
            let mut out = Output::create(&file).await?;
            let written =
                transfer::unless_interrupted(export(&reader, backup.size, &mut out)).await.and_then(|written| written);
            let ended = out.end(written.is_ok()).await;
            written.and(ended)?;
            if file != "-" {
                let text = format!(
                    "backup {id} of {} exported to {file}: {}",
                    catalog::subject(backup),
                    size::show(backup.size)
                );
                report::print(format, catalog::to_json(backup), &[("file", file.as_str().into())], &text);
            }
            Ok(())
        }
    }
}

async fn export(reader: &Reader, size: u64, out: &mut Output) -> Outcome {
    let (bar, cannot_write) = (transfer::bar(size, "exported"), || Failure::while_("cannot write the export"));
    let mut at = 0;
    for start in (0..size).step_by(MAX_EXTENTS_RANGE as usize) {
        let extents = reader.extents(start..size.min(start + MAX_EXTENTS_RANGE)).await.map_err(failed)?;
        let split = |extent: std::ops::Range<u64>| {
            extent.clone().step_by(MAX_READ as usize).map(move |at| at..extent.end.min(at + MAX_READ))
        };
        let reads =
            extents.into_iter().flat_map(split).map(|piece| async move { (piece.clone(), reader.read(piece).await) });
        let mut pieces = stream::iter(reads).buffered(WINDOW);
        while let Some((piece, data)) = pieces.next().await {
            out.zeros(piece.start - at).await.map_err(cannot_write())?;
            out.write(data.map_err(failed)?).await.map_err(cannot_write())?;
            at = piece.end;
            bar.set_position(at);
        }
    }
    bar.finish_and_clear();
    out.zeros(size - at).await.map_err(cannot_write())
}
