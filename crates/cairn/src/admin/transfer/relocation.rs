//! `cairn volume move`: moves a volume to another pool. The attached node copies a volume that is in use. Otherwise this
//! command attaches the volume and copies it.

use std::time::Duration;

use cairn_proto::meta;
use cairn_transfer::Since;
use clap::Args;

use super::attachment::{self, Cluster, unless_interrupted};
use super::{bytes_of, collect, copy_up};
use crate::admin::volume::{reference, to_json};
use crate::admin::{KeyFile, Target, report};
use crate::failure::{Code, Failure, Outcome};
use crate::output::Format;
use crate::size;

/// Poll interval with `--wait`.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Flags of `cairn volume move`.
#[derive(Args)]
pub(crate) struct Move {
    /// Volume name, `id:NUMBER` or `pvc/NAMESPACE/NAME`.
    volume: String,
    /// Destination pool. The volume's current pool cancels a pending move.
    #[arg(long)]
    pool: String,
    /// Show how much would be copied without moving anything.
    #[arg(long)]
    dry_run: bool,
    /// Wait until all data is in the destination pool.
    #[arg(long, conflicts_with = "dry_run")]
    wait: bool,
}

/// The node that has attached the volume or is about to, and so copies it. An earlier command's attachment is taken over.
fn attached_node(volume: &meta::Volume) -> Option<&str> {
    let attached = volume.attachments.iter().map(|attachment| &*attachment.node);
    let published = volume.published_nodes.iter().map(String::as_str);
    attached.chain(published).find(|node| !node.starts_with("admin:"))
}

/// Waits by repeating the request, whose reply has the progress or the reason why the move is blocked.
pub(crate) async fn relocate(options: &Move, target: &Target, keys: &KeyFile) -> Outcome {
    let cluster = Cluster::with_keys(target.connect()?.0, keys);
    let (volume, pool, dry_run) =
        (Some(reference(&cluster.client, &options.volume).await?), options.pool.clone(), options.dry_run);
    let request = meta::MoveVolumeRequest { mutation: None, volume, pool, dry_run };
    loop {
        let answer = cluster.client.move_volume(request.clone()).await?.volume;
        let volume = answer.ok_or_else(|| Failure::new(Code::Failed, "the reply contains no volume"))?;
        if dry_run {
            return show_plan(&cluster, &volume, &options.pool, target.output).await;
        }
        if volume.moves_to.is_empty() {
            attachment::done(&volume, &format!("is in pool {}", volume.pool_name), target.output);
            return Ok(());
        }
        match attached_node(&volume) {
            None => copy_to_pool(&cluster, &volume).await?,
            Some(node) if !options.wait => {
                let words = format!("is moving to pool {}: node {node} copies it while it is in use", volume.moves_to);
                attachment::done(&volume, &words, target.output);
                return Ok(());
            }
            Some(_) => unless_interrupted(tokio::time::sleep(POLL_INTERVAL)).await?,
        }
    }
}

async fn show_plan(cluster: &Cluster, volume: &meta::Volume, pool: &str, format: Format) -> Outcome {
    let (name, from) = (&volume.name, &volume.pool_name);
    let bytes = match cluster.look_at(volume).await?.filter(|_| from != pool) {
        Some(view) => bytes_of(&collect(&view, Since::Ever { parents: true }).await?),
        // It is there already, or was never attached.
        None => 0,
    };
    let text = match from == pool {
        true => format!("volume {name} is in pool {pool}"),
        false => format!("would copy {} of volume {name} from pool {from} to pool {pool}", size::show(bytes)),
    };
    report::print(format, to_json(volume), &[report::dry_run(true), ("bytes", bytes.into())], &text);
    Ok(())
}

async fn copy_to_pool(cluster: &Cluster, volume: &meta::Volume) -> Outcome {
    let held = cluster.attach_for_copy_up(volume).await?.enter_pool(cluster).await?;
    copy_up(held, volume, "moved").await.map_err(|failure| {
        let (name, pool) = (&volume.name, &volume.moves_to);
        let message = format!(
            "{failure}; volume {name} remains usable; the node that attaches it copies the rest, or while it is \
             detached run: cairn volume move {name} --pool {pool}"
        );
        Failure::new(failure.code, message)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_has_a_volume_or_will_have_it_moves_it() {
        let attachment = |node: &str| meta::Attachment { node: node.into(), ..meta::Attachment::default() };
        let volume = |attached: &[&str], published: &[&str]| meta::Volume {
            attachments: attached.iter().map(|node| attachment(node)).collect(),
            published_nodes: published.iter().map(|node| (*node).to_owned()).collect(),
            ..meta::Volume::default()
        };
        assert_eq!(attached_node(&volume(&[], &[])), None);
        assert_eq!(attached_node(&volume(&["admin:here"], &[])), None);
        assert_eq!(attached_node(&volume(&["n1"], &["n1"])), Some("n1"));
        assert_eq!(attached_node(&volume(&[], &["n2"])), Some("n2"));
    }
}
