//! Flatten and rekey of a volume that is in use. This host's attach daemon does the copying while it serves I/O.

use cairn_proto::attach::attach_daemon_client::AttachDaemonClient;
use cairn_proto::attach::{FlattenRequest, InfoRequest};
use cairn_proto::meta;
use tonic::transport::Channel;

use super::attachment::{bar, unless_interrupted};
use crate::admin::Target;
use crate::admin::volume::{attach_daemon, refused, request_id};
use crate::failure::{Code, Failure, Outcome};

/// The node whose attach daemon has the volume. `None` if this command may attach it, taking over from an earlier command.
pub(super) fn attached_node<'a>(volume: &'a meta::Volume, verb: &str) -> Result<Option<&'a str>, Failure> {
    match &volume.attachments[..] {
        [] => Ok(None),
        [one] => Ok(Some(&*one.node).filter(|node| !node.starts_with("admin:"))),
        several => {
            let nodes: Vec<&str> = several.iter().map(|attachment| &*attachment.node).collect();
            let (name, nodes) = (&volume.name, nodes.join(", "));
            let message = format!("volume {name} is attached to {nodes}; detach it there, and {verb} it then");
            Err(Failure::new(Code::Failed, message))
        }
    }
}

/// This host's attach daemon, if it is that of `node`. `verb` is the subcommand, for the remedy.
pub(super) async fn daemon_of(
    volume: &meta::Volume,
    node: &str,
    target: &Target,
    verb: &str,
) -> Result<AttachDaemonClient<Channel>, Failure> {
    let name = &volume.name;
    let elsewhere = |why: &str| {
        let message = format!(
            "volume {name} is attached to node {node}, {why}; run this command on that node: cairn volume {verb} {name}"
        );
        Failure::new(Code::Failed, message)
    };
    let mut daemon = attach_daemon(target).await.map_err(|_| elsewhere("and no attach daemon answers here"))?;
    if daemon.info(InfoRequest {}).await.map_err(refused)?.into_inner().node != node {
        return Err(elsewhere(&format!("which {verb}s it while it is in use")));
    }
    Ok(daemon)
}

/// Asks this host's attach daemon to flatten the clone, and shows the progress. The copying stops if this command ends.
pub(super) async fn flatten(volume: &meta::Volume, node: &str, target: &Target) -> Outcome {
    let mut daemon = daemon_of(volume, node, target, "flatten").await?;
    let request = FlattenRequest { volume: volume.id, request_id: request_id() };
    let progress = bar(volume.size, "flattened");
    let copied = async {
        let mut replies = daemon.flatten(request).await.map_err(refused)?.into_inner();
        while let Some(reply) = replies.message().await.map_err(refused)? {
            if reply.done {
                return Ok(());
            }
            progress.set_position(reply.through);
        }
        Err(Failure::new(Code::Failed, "the attach daemon stopped before it finished; run this command again"))
    };
    let copied: Result<Outcome, Failure> = unless_interrupted(copied).await;
    progress.finish_and_clear();
    copied?
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attached_to(nodes: &[&str]) -> meta::Volume {
        let attachment = |node: &&str| meta::Attachment { node: (*node).to_owned(), ..meta::Attachment::default() };
        let attachments = nodes.iter().map(attachment).collect();
        meta::Volume { name: "c".into(), attachments, ..meta::Volume::default() }
    }

    #[test]
    fn one_node_flattens_what_it_has_and_several_do_not() {
        assert_eq!(attached_node(&attached_to(&[]), "flatten").unwrap(), None);
        assert_eq!(
            attached_node(&attached_to(&["admin:here"]), "flatten").unwrap(),
            None,
            "it is taken over, or says no"
        );
        assert_eq!(attached_node(&attached_to(&["n1"]), "flatten").unwrap(), Some("n1"));
        let words = attached_node(&attached_to(&["n1", "n2"]), "flatten").unwrap_err().to_string();
        assert_eq!(words, "volume c is attached to n1, n2; detach it there, and flatten it then");
    }
}
