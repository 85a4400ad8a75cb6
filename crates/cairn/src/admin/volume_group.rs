//! `cairn volume-group create|ls|set|rm`: named sets of volumes.

use cairn_meta_client::MetaClient;
use cairn_proto::meta;
use clap::Subcommand;
use serde_json::json;

use super::{Target, report, volume};
use crate::failure::{Code, Failure, Outcome};
use crate::output::{self, Format};

/// Subcommands of `cairn volume-group`.
#[derive(Subcommand)]
pub(crate) enum VolumeGroupVerb {
    /// Create a volume group. A volume can be in only one group, and cannot be deleted while it is in one.
    Create {
        /// Group name, unique among volume groups.
        name: String,
        /// Volume to include, by name, `id:NUMBER` or `pvc/NAMESPACE/NAME`; give the flag once per volume.
        #[arg(long = "volume")]
        volumes: Vec<String>,
    },
    /// List volume groups.
    Ls,
    /// Replace the volumes of a group. Without --volume, empty the group.
    Set {
        /// Volume group name, or `id:NUMBER`.
        group: String,
        /// Volume to include, by name, `id:NUMBER` or `pvc/NAMESPACE/NAME`; give the flag once per volume.
        #[arg(long = "volume")]
        volumes: Vec<String>,
    },
    /// Delete an empty volume group.
    Rm {
        /// Volume group name, or `id:NUMBER`.
        group: String,
    },
}

pub(crate) async fn run(verb: VolumeGroupVerb, target: &Target) -> Outcome {
    let client = target.connect()?.0;
    match verb {
        VolumeGroupVerb::Create { name, volumes } => {
            let volumes = volume::references(&client, &volumes).await?;
            let request = meta::CreateVolumeGroupRequest { mutation: None, name, volumes };
            let reply = client.create_volume_group(request).await?;
            list(reply.group.as_slice(), target.output)
        }
        VolumeGroupVerb::Ls => list(&all(&client).await?, target.output),
        VolumeGroupVerb::Set { group, volumes } => {
            let (group, volumes) = (Some(reference(&group)?), volume::references(&client, &volumes).await?);
            let request = meta::ChangeVolumeGroupRequest { mutation: None, group, volumes };
            list(client.change_volume_group(request).await?.group.as_slice(), target.output)
        }
        VolumeGroupVerb::Rm { group } => {
            let request = meta::DeleteVolumeGroupRequest { mutation: None, group: Some(reference(&group)?) };
            if !client.delete_volume_group(request).await?.existed {
                return Err(Failure::new(Code::NotFound, format!("there is no volume group {group}")));
            }
            report::print(target.output, json!({"deleted": group}), &[], &format!("group {group} deleted"));
            Ok(())
        }
    }
}

pub(super) fn reference(text: &str) -> Result<meta::VolumeGroupRef, Failure> {
    let by = match text.strip_prefix("id:") {
        Some(id) => meta::volume_group_ref::By::Id(super::ids::number(id, "group")?),
        None => meta::volume_group_ref::By::Name(text.to_owned()),
    };
    Ok(meta::VolumeGroupRef { by: Some(by) })
}

async fn all(client: &MetaClient) -> Result<Vec<meta::VolumeGroup>, Failure> {
    let mut groups = Vec::new();
    let mut page_token = String::new();
    loop {
        let page = client.list_volume_groups(meta::ListVolumeGroupsRequest { page_size: 100, page_token }).await?;
        groups.extend(page.groups);
        if page.next_page_token.is_empty() {
            return Ok(groups);
        }
        page_token = page.next_page_token;
    }
}

fn list(groups: &[meta::VolumeGroup], format: Format) -> Outcome {
    let names = |group: &meta::VolumeGroup| group.volumes.iter().map(|of| of.name.clone()).collect::<Vec<_>>();
    if format.is_structured() {
        let one = |group: &meta::VolumeGroup| {
            json!({
                "id": group.id, "name": group.name, "created_at_s": group.created_at_s, "volumes": names(group),
            })
        };
        format.print(&groups.iter().map(one).collect::<Vec<_>>());
        return Ok(());
    }
    let rows = groups.iter().map(|group| {
        vec![group.name.clone(), group.id.to_string(), names(group).join(","), output::time(group.created_at_s)]
    });
    format.table(&["GROUP", "ID", "VOLUMES"], &["CREATED"], rows);
    Ok(())
}
