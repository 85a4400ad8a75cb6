//! Volume arguments of the form `pvc/NAMESPACE/NAME`.
//!
//! A volume's labels record the claim that it was created for, and several volumes may have the same. A volume's name may
//! also have this form. So an argument is resolved only if exactly one volume matches it in either way.

use std::collections::BTreeMap;

use cairn_meta_client::MetaClient;
use cairn_proto::claim::{Claim, NAME_LABEL, NAMESPACE_LABEL};
use cairn_proto::meta;

use super::volume::all;
use crate::failure::{Code, Failure};

pub(crate) const PREFIX: &str = "pvc/";
/// The most volumes that the error for an ambiguous argument lists.
const MAX_LISTED: usize = 10;

fn parse(text: &str) -> Option<Claim<'_>> {
    let (namespace, name) = text.strip_prefix(PREFIX)?.split_once('/')?;
    let is_part = |part: &str| !part.is_empty() && !part.contains(['/', '@']);
    (is_part(namespace) && is_part(name)).then_some(Claim { namespace, name })
}

/// Splits `pvc/NAMESPACE/NAME@SNAPSHOT` into the volume and the snapshot's name.
pub(super) fn split_snapshot(text: &str) -> Option<(&str, &str)> {
    text.split_once('@').filter(|(volume, _)| parse(volume).is_some())
}

/// Whether `text` is this volume's claim.
pub(super) fn is_claim_of(text: &str, volume: &meta::Volume) -> bool {
    parse(text).is_some_and(|claim| Claim::of(&volume.labels) == Some(claim))
}

pub(super) fn labels(claim: Claim<'_>) -> BTreeMap<String, String> {
    [(NAMESPACE_LABEL, claim.namespace), (NAME_LABEL, claim.name)].map(|(key, value)| (key.into(), value.into())).into()
}

/// For a name that a volume is about to get.
pub(super) fn warn_if_claim_like(name: &str) {
    if parse(name).is_some() {
        eprintln!(
            "warning: `{name}` becomes the volume's name, and commands also read it as a claim; prefer another name"
        );
    }
}

/// The one volume outside the trash that has `text` as its claim or its name.
pub(super) async fn find(client: &MetaClient, text: &str) -> Result<meta::Volume, Failure> {
    let mut found = Vec::new();
    if let Some(claim) = parse(text) {
        found = all(client, meta::ListVolumesRequest { labels: labels(claim), ..Default::default() }).await?;
    }
    let volume = Some(meta::VolumeRef { by: Some(meta::volume_ref::By::Name(text.to_owned())) });
    match client.get_volume(meta::GetVolumeRequest { volume }).await {
        Ok(reply) => found.extend(reply.volume.filter(|named| found.iter().all(|other| other.id != named.id))),
        Err(error) if error.is_not_found() => {}
        // Another tenant's volume has the name.
        Err(error) if error.code() == tonic::Code::PermissionDenied && !found.is_empty() => {}
        Err(error) => return Err(error.into()),
    }
    select(found, text, "outside the trash; see `cairn volume ls`")
}

/// The one of `volumes` that has `text` as its claim or its name. `place` says where they are and what lists them.
pub(super) fn select(mut volumes: Vec<meta::Volume>, text: &str, place: &str) -> Result<meta::Volume, Failure> {
    volumes.retain(|volume| volume.name == text || is_claim_of(text, volume));
    if volumes.len() > 1 {
        let line = |volume: &meta::Volume| format!("\n  id:{}  {}", volume.id, describe(volume));
        let mut lines: String = volumes.iter().take(MAX_LISTED).map(line).collect();
        lines.extend((volumes.len() > MAX_LISTED).then_some("\n  ..."));
        let message = format!("`{text}` matches {} volumes; select one with id:NUMBER{lines}", volumes.len());
        return Err(Failure::new(Code::Failed, message));
    }
    let missing = match parse(text) {
        Some(claim) => format!("there is no volume of claim {claim} {place}"),
        None => format!("there is no volume `{text}`; write a claim as pvc/NAMESPACE/NAME"),
    };
    volumes.pop().ok_or_else(|| Failure::new(Code::NotFound, missing))
}

/// What tells volumes of one claim apart.
fn describe(volume: &meta::Volume) -> String {
    let nodes: Vec<&str> = volume.attachments.iter().map(|attachment| attachment.node.as_str()).collect();
    let state = if nodes.is_empty() { "not attached".to_owned() } else { format!("attached to {}", nodes.join(", ")) };
    format!(
        "{}, {}, created {}, {state}",
        volume.name,
        crate::size::show(volume.size),
        crate::output::time(volume.created_at_s)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_has_exactly_a_namespace_and_a_name() {
        assert_eq!(parse("pvc/shop/data"), Some(Claim { namespace: "shop", name: "data" }));
        assert!(
            ["pvc/data", "pvc//data", "pvc/shop/", "pvc/a/b/c", "pvc/a/b@c", "shop/data"]
                .iter()
                .all(|text| parse(text).is_none())
        );
        assert_eq!(split_snapshot("pvc/shop/data@a@b/c"), Some(("pvc/shop/data", "a@b/c")));
        assert_eq!(split_snapshot("pvc/data@a"), None);
    }
}
