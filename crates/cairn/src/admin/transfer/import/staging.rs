//! A new volume is filled under the name `NAME.importing`, and renamed when it is complete. If the import fails, the volume
//! is deleted with its snapshots.

use cairn_meta_client::MetaClient;
use cairn_proto::meta;

use super::{Job, whole_blocks};
use crate::admin::snapshot;
use crate::admin::transfer::attachment::{TEMPORARY, release_commands, unless_interrupted};
use crate::admin::volume::{by_id, find};
use crate::failure::{Code, Failure, Outcome};

pub(super) struct Staging {
    pub(super) volume: meta::Volume,
}

impl Staging {
    pub(super) async fn create(job: &Job<'_>, size: u64) -> Result<Self, Failure> {
        let (client, options) = (&job.cluster.client, job.options);
        let (name, staged) = (&options.volume, format!("{}.importing", options.volume));
        if existing(client, name).await?.is_some() {
            let message = format!("there is a volume {name} already; name another, or delete that one first");
            return Err(Failure::new(Code::Failed, message));
        }
        crate::admin::claims::warn_if_claim_like(name);
        let in_progress = || {
            let message = format!(
                "there is a volume {staged} of another import; if that one was killed, repeat this command with --force"
            );
            Failure::new(Code::Failed, message)
        };
        match existing(client, &staged).await? {
            None => {}
            Some(other) if !other.labels.contains_key(TEMPORARY) => {
                let message = format!(
                    "import needs the name {staged}, which a volume has; rename that volume, or if an import left it: cairn \
                     volume detach {staged} && cairn volume rm {staged} --now"
                );
                return Err(Failure::new(Code::Failed, message));
            }
            Some(leftover) if options.force => delete(client, leftover.id).await?,
            Some(_) => return Err(in_progress()),
        }
        let volume = meta::CreateVolumeRequest {
            name: staged.clone(),
            pool: options.pool.clone(),
            size: whole_blocks(size),
            labels: [(TEMPORARY.to_owned(), "import".to_owned())].into(),
            ..Default::default()
        };
        let request = job.cluster.keys.create_request(client, volume, options.encryption).await?;
        let sector_size = options.sector_size.unwrap_or(0);
        let reply = client.create_volume_v2(meta::CreateVolumeV2Request { sector_size, ..request }).await?;
        if reply.existed {
            return Err(in_progress());
        }
        Ok(Self { volume: reply.volume.unwrap_or_default() })
    }

    /// Runs `fill`, renames the volume, and prints the notes that `fill` returns.
    pub(super) async fn complete(
        &self,
        job: &Job<'_>,
        fill: impl Future<Output = Result<Vec<String>, Failure>>,
    ) -> Result<meta::Volume, Failure> {
        let (client, id, staged) = (&job.cluster.client, self.volume.id, &self.volume.name);
        let notes = match unless_interrupted(fill).await.and_then(|filled| filled) {
            Ok(notes) => notes,
            Err(failure) => {
                let left = match delete(client, id).await {
                    Ok(()) => "no volume was created".to_owned(),
                    Err(error) => format!(
                        "the incomplete volume {staged} could not be deleted ({error}); importing again with --force \
                         replaces it"
                    ),
                };
                return Err(Failure::new(failure.code, format!("{failure}; {left}")));
            }
        };
        notes.iter().for_each(|note| eprintln!("{note}"));
        let (volume, name) = (Some(by_id(id)), job.options.volume.clone());
        let request =
            meta::ChangeVolumeRequest { volume, name, remove_labels: vec![TEMPORARY.to_owned()], ..Default::default() };
        let reply = client.change_volume(request).await.map_err(|error| {
            let failure = Failure::from(error);
            let message = format!(
                "all data is in volume {staged}, but renaming it failed: {failure}; cairn volume rename id:{id} NAME"
            );
            Failure::new(failure.code, message)
        })?;
        Ok(reply.volume.unwrap_or_default())
    }
}

async fn existing(client: &MetaClient, name: &str) -> Result<Option<meta::Volume>, Failure> {
    match find(client, name).await {
        Err(failure) if failure.code == Code::NotFound => Ok(None),
        found => found.map(Some),
    }
}

/// Deletes a staged volume and its snapshots. Detaching fences any write that is still in flight.
async fn delete(client: &MetaClient, id: u64) -> Outcome {
    let by_number = format!("id:{id}");
    let Some(volume) = existing(client, &by_number).await? else { return Ok(()) };
    release_commands(client, &volume).await?;
    for taken in snapshot::all(client, Some(&by_number)).await? {
        snapshot::delete(client, taken.id).await?;
    }
    client.delete_volume(meta::DeleteVolumeRequest { mutation: None, volume: Some(by_id(id)), now: true }).await?;
    Ok(())
}
