//! The PersistentVolumeClaims of volumes, as a backup records them.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_proto::claim::Claim;
use cairn_proto::meta::{BackupClaim, Volume};
use cairn_types::handle::Handle;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt as _};

use crate::Error;

const DRIVER: &str = "csi.cairn.dev";
const TIMEOUT: Duration = Duration::from_secs(30);

/// The bound claims by volume id, and why they are unknown if the API could not be read.
#[derive(Default)]
pub(crate) struct Claims {
    bound: BTreeMap<u64, BackupClaim>,
    pub(crate) error: Option<Error>,
}

impl Claims {
    pub(crate) async fn read(client: Option<&Client>, cluster: &str) -> Self {
        let Some(client) = client else { return Self::default() };
        let (volumes, claims, all) =
            (Api::<PersistentVolume>::all(client.clone()), Api::all(client.clone()), ListParams::default());
        let listed =
            tokio::time::timeout(TIMEOUT, async { tokio::try_join!(volumes.list(&all), claims.list(&all)) }).await;
        match listed
            .map_err(|_| "it did not answer".to_owned())
            .and_then(|listed| listed.map_err(|error| error.to_string()))
        {
            Ok((volumes, claims)) => Self { bound: bound(&volumes.items, &claims.items, cluster), error: None },
            Err(cause) => {
                tracing::warn!(
                    cause,
                    "cannot read claims from the Kubernetes API; backups record what they knew before"
                );
                Self {
                    error: Some(Error::Other(format!("cannot read claims from the Kubernetes API: {cause}"))),
                    ..Self::default()
                }
            }
        }
    }

    /// Without a bound claim, the one that the volume was created for.
    pub(crate) fn of(&self, volume: &Volume) -> Option<BackupClaim> {
        let named = |claim: Claim<'_>| BackupClaim {
            namespace: claim.namespace.into(),
            name: claim.name.into(),
            ..Default::default()
        };
        self.bound.get(&volume.id).cloned().or_else(|| Claim::of(&volume.labels).map(named))
    }
}

/// Kubernetes' own annotations describe a binding that a restore does not have.
fn is_portable(annotation: &str) -> bool {
    !annotation
        .split_once('/')
        .is_some_and(|(domain, _)| domain.ends_with("kubernetes.io") || domain.ends_with("k8s.io"))
}

fn bound(volumes: &[PersistentVolume], claims: &[PersistentVolumeClaim], cluster: &str) -> BTreeMap<u64, BackupClaim> {
    let by_name: BTreeMap<_, _> =
        claims.iter().map(|claim| ((&claim.metadata.namespace, &claim.metadata.name), claim)).collect();
    let describe = |volume: &PersistentVolume| {
        let spec = volume.spec.as_ref()?;
        let csi = spec.csi.as_ref().filter(|csi| csi.driver == DRIVER)?;
        // The two are bound only if each names the other.
        let claim = spec.claim_ref.as_ref().and_then(|of| by_name.get(&(&of.namespace, &of.name)))?;
        claim.spec.as_ref().filter(|claim| claim.volume_name == volume.metadata.name)?;
        let id = Handle::parse(&csi.volume_handle)?.number_in(cluster.parse().ok()?).ok()?;
        let secret = csi
            .node_stage_secret_ref
            .as_ref()
            .and_then(|secret| Some(format!("{}/{}", secret.namespace.as_ref()?, secret.name.as_ref()?)));
        let described = BackupClaim {
            namespace: claim.namespace()?,
            name: claim.name_any(),
            labels: claim.labels().clone(),
            annotations: claim.annotations().clone().into_iter().filter(|(key, _)| is_portable(key)).collect(),
            storage_class: spec.storage_class_name.clone().unwrap_or_default(),
            access_modes: claim.spec.as_ref()?.access_modes.clone().unwrap_or_default(),
            block: spec.volume_mode.as_deref() == Some("Block"),
            fs_type: csi.fs_type.clone().unwrap_or_default(),
            mount_options: spec.mount_options.clone().unwrap_or_default(),
            reclaim_policy: spec.persistent_volume_reclaim_policy.clone().unwrap_or_default(),
            stage_secret: secret.unwrap_or_default(),
        };
        Some((id, described))
    };
    volumes.iter().filter_map(describe).collect()
}
