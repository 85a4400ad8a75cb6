//! Applies a diff to a volume that has the diff's start snapshot. This is a rollback to that snapshot followed by writes,
//! so the volume stays closed to other clients until the whole diff is in it.

use cairn_proto::meta::{self, Completed};
use cairn_transfer::{DiffReader, Header};
use cairn_types::SnapId;

use super::{IMPORTED_AS, Job, sectors, write_diff};
use crate::admin::snapshot;
use crate::admin::transfer::attachment::{Attached, bar, unless_interrupted};
use crate::admin::transfer::files::Input;
use crate::admin::transfer::{failed, snapshot_of};
use crate::admin::volume::find;
use crate::failure::{Code, Failure, Outcome};

pub(super) async fn apply(
    job: &Job<'_>,
    header: &Header,
    from: &str,
    diff: &mut DiffReader<Input>,
) -> Result<meta::Volume, Failure> {
    let (cluster, options) = (&job.cluster, job.options);
    let volume = find(&cluster.client, &options.volume).await?;
    let name = &volume.name;
    let base = check_target(job, &volume, header, from).await?;
    let view = cluster.read_snapshot(&snapshot_of(&cluster.client, &volume, &format!("id:{}", base.0)).await?).await?;

    let was_closed = volume.restoring != 0;
    let held = cluster.attach_exclusive(&volume, Some(base)).await?;
    let prepared = unless_interrupted(async {
        let unchanged = cairn_transfer::matches_snapshot(&held.volume, &view, base).await.map_err(failed)?;
        if !unchanged && !was_closed && !options.force {
            let message = format!(
                "volume {name} was written since snapshot `{from}`, which the diff continues; --force discards those \
                 writes"
            );
            return Err(Failure::new(Code::Failed, message));
        }
        // Growth cannot be undone, so it comes after every check.
        let grown = job.grow(&volume, job.size_for(header)).await?;
        held.volume.grow_to(grown.size).await.map_err(Failure::while_("cannot grow the volume"))?;
        Ok((unchanged, grown))
    });
    let (unchanged, grown) = match prepared.await.and_then(|prepared| prepared) {
        Ok(prepared) => prepared,
        Err(failure) => {
            held.end(if was_closed { Completed::Nothing } else { Completed::Restore }).await?;
            return Err(failure);
        }
    };

    let written = unless_interrupted(async {
        if !unchanged {
            let progress = bar(grown.size, "rolled back");
            let restored =
                cairn_transfer::restore(&held.volume, &view, base, &mut |at| progress.set_position(at)).await;
            progress.finish_and_clear();
            restored.map_err(failed)?;
        }
        write_diff(&held, header, diff).await
    });
    let written = written.await.and_then(|written| written);
    let layout = release(held, written).await.map_err(|failure| {
        let message = format!(
            "{failure}; volume {name} cannot be attached until a complete diff is imported, or it is rolled back: \
             cairn volume rollback {name} --to id:{}",
            base.0
        );
        Failure::new(failure.code, message)
    })?;
    if let Some(note) = sectors::adjust(job, &grown, layout.as_ref()).await? {
        eprintln!("{note}");
    }
    Ok(grown)
}

/// Detaches the volume, and opens it to other clients if the diff was written.
async fn release<T>(held: Attached, written: Result<T, Failure>) -> Result<T, Failure> {
    let ended = match &written {
        Ok(_) => held.end(Completed::Restore).await,
        Err(_) => held.release(Completed::Nothing).await,
    };
    written.and_then(|value| ended.map(|()| value))
}

/// Checks that the volume fits the diff and the flags. Returns the start snapshot.
async fn check_target(job: &Job<'_>, volume: &meta::Volume, header: &Header, from: &str) -> Result<SnapId, Failure> {
    let (name, pool) = (&volume.name, &job.options.pool);
    if !pool.is_empty() && *pool != volume.pool_name {
        let message = format!(
            "the diff continues volume {name}, which is in pool {} and not in {pool}; leave out --pool",
            volume.pool_name
        );
        return Err(Failure::new(Code::Failed, message));
    }
    if job.options.encryption.is_some() && volume.key_id == 0 {
        let message = format!("the diff continues volume {name}, which is not encrypted; leave out --encryption");
        return Err(Failure::new(Code::Failed, message));
    }
    let snapshots = snapshot::usable(&job.cluster.client, volume).await?;
    let imported_as = |taken: &meta::Snapshot, name: &str| taken.labels.get(IMPORTED_AS).is_some_and(|as_| as_ == name);
    // A source may reuse a name, so the newest match is the one that the diff means.
    let bases = snapshots.iter().filter(|taken| taken.name == from || imported_as(taken, from));
    let Some(base) = bases.map(|taken| taken.id).max() else {
        let message = format!(
            "the diff continues snapshot `{from}`, which volume {name} does not have; import the earlier diffs first"
        );
        return Err(Failure::new(Code::NotFound, message));
    };
    let end = job.final_name(volume, header.to.as_deref());
    // A later snapshot from an import may be this diff's own. `check_equal` decides that once the diff is applied.
    let is_repeat = |taken: &meta::Snapshot| taken.id > base && taken.labels.contains_key(IMPORTED_AS);
    if let Some(taken) = snapshots.iter().find(|taken| Some(&taken.name) == end.as_ref() && !is_repeat(taken)) {
        let message = format!(
            "volume {name} has a snapshot `{}` already; give the new one another name with --snapshot",
            taken.name
        );
        return Err(Failure::new(Code::Failed, message));
    }
    Ok(SnapId(base))
}

/// A snapshot that existed before the import stands for its result only if it has the same content.
pub(super) async fn check_equal(job: &Job<'_>, volume: &meta::Volume, existing: &meta::Snapshot) -> Outcome {
    let cluster = &job.cluster;
    let reply = snapshot_of(&cluster.client, volume, &format!("id:{}", existing.id)).await?;
    let (view, held) = (cluster.read_snapshot(&reply).await?, cluster.attach_exclusive(volume, None).await?);
    let equal = unless_interrupted(cairn_transfer::matches_snapshot(&held.volume, &view, SnapId(existing.id))).await;
    held.release(Completed::Nothing).await?;
    match equal?.map_err(failed)? {
        true => Ok(()),
        false => {
            Err(Failure::new(Code::Failed, format!("snapshot `{}` exists already, with other content", existing.name)))
        }
    }
}
