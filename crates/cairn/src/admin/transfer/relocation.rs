//! `cairn volume move`: one volume to another pool. Who has it brings it there while it is in use; one that nobody has is
//! brought by this program, which holds it for so long.

use std::time::Duration;

use cairn_proto::meta;
use cairn_transfer::Since;
use clap::Args;

use super::hold::{self, Cluster, unless_interrupted};
use super::{bytes_of, collect, copy_up};
use crate::admin::volume::{reference, to_json};
use crate::admin::{Target, report};
use crate::failure::{Code, Failure, Outcome};
use crate::output::Format;
use crate::size;

/// Between looks while waiting.
const LOOK: Duration = Duration::from_secs(1);

/// What `move` is told.
#[derive(Args)]
pub(crate) struct Move {
    /// Its name, or `id:NUMBER`.
    volume: String,
    /// The pool that it is to lie in; its own: it goes nowhere else any more.
    #[arg(long)]
    pool: String,
    /// Say how much would be copied; move nothing.
    #[arg(long)]
    dry_run: bool,
    /// Wait until all of it is there.
    #[arg(long, conflicts_with = "dry_run")]
    wait: bool,
}

/// Who has a volume, or is about to, and so brings it to its new pool. What a program like this left is taken over.
fn holder(volume: &meta::Volume) -> Option<&str> {
    let attached = volume.attachments.iter().map(|attachment| &*attachment.node);
    let published = volume.published_nodes.iter().map(String::as_str);
    attached.chain(published).find(|node| !node.starts_with("admin:"))
}

/// The same command again is how to wait for it: it says how far the volume is, or what is in its way by now.
pub(crate) async fn relocate(options: &Move, target: &Target) -> Outcome {
    let cluster = Cluster::new(target.connect()?.0);
    let (volume, pool, dry_run) = (Some(reference(&options.volume)?), options.pool.clone(), options.dry_run);
    let request = meta::MoveVolumeRequest { mutation: None, volume, pool, dry_run };
    loop {
        let answer = cluster.client.move_volume(request.clone()).await?.volume;
        let volume = answer.ok_or_else(|| Failure::new(Code::Failed, "the answer holds no volume"))?;
        if dry_run {
            return foresee(&cluster, &volume, &options.pool, target.output).await;
        }
        if volume.moves_to.is_empty() {
            hold::done(&volume, &format!("is in pool {}", volume.pool_name), target.output);
            return Ok(());
        }
        match holder(&volume) {
            None => bring(&cluster, &volume).await?,
            Some(node) if !options.wait => {
                let words = format!("goes to pool {}: node {node} copies it while it is in use", volume.moves_to);
                hold::done(&volume, &words, target.output);
                return Ok(());
            }
            Some(_) => unless_interrupted(tokio::time::sleep(LOOK)).await?,
        }
    }
}

async fn foresee(cluster: &Cluster, volume: &meta::Volume, pool: &str, format: Format) -> Outcome {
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

async fn bring(cluster: &Cluster, volume: &meta::Volume) -> Outcome {
    let held = cluster.hold(volume, None).await?.enter_pool(cluster).await?;
    copy_up(held, volume, "moved").await.map_err(|failure| {
        let (name, pool) = (&volume.name, &volume.moves_to);
        let message = format!(
            "{failure}; volume {name} can be used as it is, and whoever has it copies the rest, or this does when nobody has \
             it: cairn volume move {name} --pool {pool}"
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
        assert_eq!(holder(&volume(&[], &[])), None);
        assert_eq!(holder(&volume(&["admin:here"], &[])), None);
        assert_eq!(holder(&volume(&["n1"], &["n1"])), Some("n1"));
        assert_eq!(holder(&volume(&[], &["n2"])), Some("n2"));
    }
}
