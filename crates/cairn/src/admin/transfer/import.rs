//! `cairn volume import`: creates a volume from raw bytes, a diff or an rbd image, or applies a diff to an existing one.

mod incremental;
mod sectors;
mod staging;
mod unpack;

use bytes::Bytes;
use cairn_keys::Provider;
use cairn_proto::meta;
use cairn_transfer::{Content, DiffReader, Header, ImageReader, Rest, Start, Trailer, TransferError};
use cairn_types::{BLOCK_SIZE, Feature};
use clap::Args;

use self::staging::Staging;
use super::attachment::{Attached, Cluster, bar, done, unless_interrupted};
use super::failed;
use super::files::{self, Input, Source};
use crate::admin::volume::{by_id, find, sector_size};
use crate::admin::{KeyFile, Target};
use crate::failure::{Code, Failure, Outcome};
use crate::size;

/// Label of a snapshot: its name in the diff that brought it.
const IMPORTED_AS: &str = "cairn.io/imported-as";
/// The metadata service's limits, in bytes.
const MAX_NAME: usize = 128;
const MAX_LABEL: usize = 256;

/// The arguments of `import`.
#[derive(Args)]
pub(crate) struct Import {
    /// Input file or device, or `-` for standard input: raw bytes, a diff (`export --from`, `rbd export-diff`) or an image
    /// with its snapshots (`rbd export --export-format 2`).
    file: String,
    /// Name of the new volume, or of the volume to apply the diff to.
    volume: String,
    /// Volume size, if it should be larger than the input. Required for raw bytes from a pipe.
    #[arg(long, value_parser = size::parse)]
    size: Option<u64>,
    /// Pool of the new volume; optional if there is only one pool.
    #[arg(long, default_value = "")]
    pool: String,
    /// Take a snapshot of this name at the end. A diff that ends at a snapshot gives its own name by default.
    #[arg(long, value_name = "SNAPSHOT")]
    snapshot: Option<String>,
    /// Discard what was written since the snapshot at which the diff starts, or what a killed import left behind.
    #[arg(long)]
    force: bool,
    /// Copy the input byte for byte, whatever format it seems to have.
    #[arg(long)]
    raw: bool,
    /// Logical sector size in bytes. By default what the imported partition table or filesystem needs, or else 4096.
    #[arg(long, value_name = "512|4096", value_parser = sector_size)]
    sector_size: Option<u32>,
    /// Encrypt the new volume, and wrap its data key with the key file's key or with Vault.
    #[arg(long, value_name = "secret|vault")]
    encryption: Option<Provider>,
    /// Receive the input from `kubectl cairn`, which reads the file.
    #[arg(long, hide = true)]
    framed: bool,
}

/// One run of the command.
struct Job<'a> {
    cluster: Cluster,
    options: &'a Import,
    /// Whether the input is a file, which another program can read again.
    is_file: bool,
}

pub(crate) async fn import(options: &Import, target: &Target, keys: &KeyFile) -> Outcome {
    let cluster = Cluster::with_keys(target.connect()?.0, keys);
    let source = if options.framed { files::open_framed().await? } else { files::open(&options.file)? };
    let (trailer, Source { mut input, len, .. }) = (source.trailer(), source);
    let job = Job { cluster, options, is_file: len.is_some() && !options.framed };
    let start = match trailer {
        _ if options.raw => Ok(Start { content: Content::Raw, bytes: Bytes::new() }),
        Some(Trailer::Container(container)) => Err(TransferError::Container(container)),
        _ => cairn_transfer::start(&mut input).await,
    };
    let Start { content, bytes } = start.map_err(|error| job.input_failure(error))?;
    let (volume, snapshots) = match content {
        Content::Raw => {
            let footer =
                if trailer == Some(Trailer::FixedVhd) && !options.raw { cairn_transfer::TRAILER_LEN } else { 0 };
            job.raw(bytes, input, len.map(|len| len - footer as u64)).await?
        }
        Content::Diff => job.diff(DiffReader::new(input)).await?,
        Content::DiffV2 => job.diff(DiffReader::v2(input)).await?,
        Content::Image => job.image(ImageReader::open(input).await.map_err(failed)?).await?,
    };
    let words = match &snapshots[..] {
        [] => "imported".to_owned(),
        [name] if content != Content::Image => format!("imported, up to snapshot {name}"),
        names => format!("imported, with snapshots: {}", names.join(", ")),
    };
    done(&find(&job.cluster.client, &format!("id:{}", volume.id)).await?, &words, target.output);
    Ok(())
}

/// The volume, and the names of the snapshots that were taken of it.
type Imported = Result<(meta::Volume, Vec<String>), Failure>;

impl Job<'_> {
    /// `len` is the disk's size, if the input is a file.
    async fn raw(&self, first: Bytes, mut input: Input, len: Option<u64>) -> Imported {
        let (options, name) = (self.options, &self.options.volume);
        if first.is_empty() && !options.raw {
            let message = "the input is empty; check the command that wrote it, or use `cairn volume create`";
            return Err(Failure::new(Code::Failed, message));
        }
        let unknown = "the input is a pipe, so its length is unknown; give the volume's size with --size";
        let size = options.size.or(len).ok_or_else(|| Failure::new(Code::Failed, unknown))?;
        let staging = Staging::create(self, size).await?;
        let fill = async {
            let held = self.cluster.attach_exclusive(&staging.volume, None).await?;
            let progress = bar(len.unwrap_or(size), "imported");
            let mut on_progress = |at| progress.set_position(at);
            let copied = match options.raw {
                true => cairn_transfer::import_raw(&held.volume, first, &mut input, &mut on_progress)
                    .await
                    .map(|n| (n, false)),
                false => cairn_transfer::import_disk(&held.volume, first, &mut input, &mut on_progress)
                    .await
                    .map(|copied| (copied.bytes, copied.vhd_footer)),
            };
            progress.finish_and_clear();
            let (bytes, vhd_footer) = copied.map_err(|error| self.input_failure(error))?;
            let layout = cairn_transfer::probe(&held.volume).await.map_err(failed)?;
            held.end(meta::Completed::Nothing).await?;
            let mut notes = Vec::from_iter(sectors::adjust(self, &staging.volume, layout.as_ref()).await?);
            if vhd_footer {
                notes.push("the input is a fixed VHD; its footer was left out".to_owned());
            }
            match layout.and_then(|layout| Some((layout.len.filter(|claimed| *claimed > bytes)?, layout.what))) {
                Some((claimed, what)) => notes.push(format!(
                    "warning: the input is probably truncated: it has {bytes} bytes, and holds {what} that spans \
                     {claimed}; if so, delete volume {name} and import a complete copy"
                )),
                None if len.is_none() && bytes < size => notes
                    .push(format!("the input ended after {bytes} of {size} bytes; the rest of volume {name} is zeros")),
                None => {}
            }
            Ok(notes)
        };
        let volume = staging.complete(self, fill).await?;
        let snapshot = self.final_snapshot(&volume, None).await?;
        Ok((volume, Vec::from_iter(snapshot)))
    }

    async fn diff(&self, mut diff: DiffReader<Input>) -> Imported {
        let header = diff.header().await.map_err(failed)?;
        let volume = match &header.from {
            Some(from) => incremental::apply(self, &header, from, &mut diff).await?,
            None => {
                let staging = Staging::create(self, self.size_for(&header)).await?;
                let fill = async { Ok(Vec::from_iter(self.fill(&staging.volume, &header, &mut diff).await?)) };
                staging.complete(self, fill).await?
            }
        };
        let snapshot = self.final_snapshot(&volume, header.to.as_deref()).await?;
        self.check_end(&volume, &header, &mut diff).await?;
        Ok((volume, Vec::from_iter(snapshot)))
    }

    async fn image(&self, mut image: ImageReader<Input>) -> Imported {
        let mut header = image.next_header().await.map_err(failed)?.expect("an image has at least one diff");
        let staging = Staging::create(self, self.size_for(&header)).await?;
        let mut snapshots = Vec::new();
        let fill = async {
            let (mut notes, mut sector_note) = (Vec::new(), None);
            loop {
                let volume = self.grow(&staging.volume, header.size).await?;
                sector_note = self.fill(&volume, &header, image.diff()).await?.or(sector_note);
                if let Some(original) = &header.to {
                    let name = valid_name(original, volume.id, snapshots.len());
                    if name != *original {
                        notes.push(format!("warning: snapshot {original:?} has no valid name, and is called {name}"));
                    }
                    if self.snapshot(&volume, &name, Some(original)).await?.existed {
                        return Err(Failure::new(Code::Failed, format!("the image has two snapshots `{name}`")));
                    }
                    snapshots.push(name);
                }
                match image.next_header().await.map_err(failed)? {
                    Some(next) => header = next,
                    None => break,
                }
            }
            notes.extend(sector_note);
            if image.meta_keys() > 0 {
                notes.push(format!("`rbd image-meta` keys are not imported; the image has {}", image.meta_keys()));
            }
            Ok(notes)
        };
        let volume = staging.complete(self, fill).await?;
        snapshots.extend(self.final_snapshot(&volume, None).await?);
        self.check_end(&volume, &header, image.diff()).await?;
        Ok((volume, snapshots))
    }

    /// Applies a diff to a volume that is being staged, and adjusts its sector size. Returns a note about that.
    async fn fill(
        &self,
        volume: &meta::Volume,
        header: &Header,
        diff: &mut DiffReader<Input>,
    ) -> Result<Option<String>, Failure> {
        let held = self.cluster.attach_exclusive(volume, None).await?;
        let layout = write_diff(&held, header, diff).await?;
        held.end(meta::Completed::Nothing).await?;
        sectors::adjust(self, volume, layout.as_ref()).await
    }

    fn size_for(&self, header: &Header) -> u64 {
        self.options.size.unwrap_or(0).max(header.size)
    }

    /// The volume as it is now, after growing it to `size` if it was smaller.
    async fn grow(&self, volume: &meta::Volume, size: u64) -> Result<meta::Volume, Failure> {
        let (volume, size) = (find(&self.cluster.client, &format!("id:{}", volume.id)).await?, whole_blocks(size));
        if size <= volume.size {
            return Ok(volume);
        }
        let request = meta::ResizeVolumeRequest { mutation: None, volume: Some(by_id(volume.id)), size };
        Ok(self.cluster.client.resize_volume(request).await?.volume.unwrap_or(volume))
    }

    /// Reports what follows the last record, and a size other than the one that was asked for.
    async fn check_end(&self, volume: &meta::Volume, header: &Header, diff: &mut DiffReader<Input>) -> Outcome {
        let (name, size) = (&volume.name, size::show(volume.size));
        if volume.size > whole_blocks(self.size_for(header)) {
            eprintln!("volume {name} has {size} and the source {}: volumes do not shrink", size::show(header.size));
        } else if self.options.size.is_some_and(|asked| whole_blocks(asked) < volume.size) {
            eprintln!("warning: --size is less than the source's size; volume {name} has {size}");
        }
        let problem = match unless_interrupted(diff.rest()).await.and_then(|rest| rest.map_err(failed)) {
            Ok(Rest::Nothing) => return Ok(()),
            Ok(Rest::Other { at }) => {
                eprintln!("warning: the export ends at byte {at} of the input; the rest was ignored");
                return Ok(());
            }
            Ok(Rest::Export { at }) => {
                format!("another export starts at byte {at} of the input; import each by itself")
            }
            Err(failure) => format!("the input after its last record was not read: {failure}"),
        };
        Err(Failure::new(Code::Failed, format!("volume {name} is imported, but {problem}")))
    }

    /// The name of the snapshot to take at the end: from `--snapshot`, or else from the diff.
    fn final_name(&self, volume: &meta::Volume, in_diff: Option<&str>) -> Option<String> {
        let unqualified = |name| crate::admin::snapshot::without_volume(name, volume).unwrap_or(name);
        self.options.snapshot.as_deref().map(unqualified).or(in_diff).map(str::to_owned)
    }

    async fn final_snapshot(&self, volume: &meta::Volume, in_diff: Option<&str>) -> Result<Option<String>, Failure> {
        let Some(name) = self.final_name(volume, in_diff) else { return Ok(None) };
        let taken = async {
            let reply = self.snapshot(volume, &name, in_diff).await?;
            match reply.snapshot.filter(|_| reply.existed) {
                Some(existing) => incremental::check_equal(self, volume, &existing).await,
                None => Ok(()),
            }
        };
        taken.await.map_err(|failure| {
            let volume = &volume.name;
            let message = format!(
                "volume {volume} is imported, but not its snapshot: {failure}; to take one: cairn snapshot create NAME \
                 --volume {volume}"
            );
            Failure::new(failure.code, message)
        })?;
        Ok(Some(name))
    }

    async fn snapshot(
        &self,
        volume: &meta::Volume,
        name: &str,
        in_diff: Option<&str>,
    ) -> Result<meta::CreateSnapshotReply, Failure> {
        let client = &self.cluster.client;
        let label = in_diff.filter(|name| name.len() <= MAX_LABEL && !name.contains(char::is_control));
        let labels = label.iter().map(|name| (IMPORTED_AS.to_owned(), (*name).to_owned())).collect();
        let (name, volume) = (name.to_owned(), Some(by_id(volume.id)));
        let snapshot = Some(meta::CreateSnapshotRequest { mutation: None, name, volume, labels });
        let request = meta::CreateSnapshotV2Request { snapshot, name_per_volume: true, ..Default::default() };
        crate::admin::snapshot::create(client, request).await
    }

    async fn allows(&self, feature: Feature) -> Result<bool, Failure> {
        Ok(self.cluster.client.map_once().await?.allows(feature))
    }

    /// Adds the remedy to an error about the input's format or size.
    fn input_failure(&self, error: TransferError) -> Failure {
        let message = match &error {
            TransferError::Container(container) => {
                let file = self.is_file.then_some(self.options.file.as_str());
                format!("{error}; {}; --raw imports its bytes as they are", unpack::remedy(container.unpack, file))
            }
            TransferError::Format { .. } | TransferError::Stream { .. } => {
                format!("{error}; --raw imports its bytes as they are")
            }
            TransferError::TooLarge { .. } => format!("{error}, with --size"),
            _ => error.to_string(),
        };
        Failure::new(Code::Failed, message)
    }
}

/// Applies a diff's records, and tells what the volume holds afterwards.
async fn write_diff(
    held: &Attached,
    header: &Header,
    diff: &mut DiffReader<Input>,
) -> Result<Option<cairn_transfer::Layout>, Failure> {
    cairn_transfer::clear_beyond(&held.volume, header.size).await.map_err(failed)?;
    let progress = bar(header.size, "imported");
    let applied = cairn_transfer::apply_diff(&held.volume, diff, &mut |at| progress.set_position(at)).await;
    progress.finish_and_clear();
    applied.map_err(failed)?;
    cairn_transfer::probe(&held.volume).await.map_err(failed)
}

/// A size that overflows stays as it is, for the metadata service to refuse.
fn whole_blocks(size: u64) -> u64 {
    size.max(1).checked_next_multiple_of(BLOCK_SIZE.into()).unwrap_or(size)
}

/// Ceph allows snapshot names that Cairn does not. `index` is the snapshot's position in the image.
fn valid_name(name: &str, volume: u64, index: usize) -> String {
    match (1..=MAX_NAME).contains(&name.len()) && !name.contains(char::is_control) && name.trim() == name {
        true => name.to_owned(),
        false => format!("imported-{volume}-{}", index + 1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_snapshot_name_is_replaced() {
        assert_eq!(valid_name("a@b c", 7, 0), "a@b c");
        for invalid in ["", " a", "a\nb", &"n".repeat(129)] {
            assert_eq!(valid_name(invalid, 7, 1), "imported-7-2");
        }
    }
}
