//! Builds a StatefulSet's pods and claims from its templates and an ordinal.
//!
//! Identity is stable: on any node, `web-0` has the host name `web-0` and the claim `data-web-0`.

use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, PersistentVolumeClaimVolumeSource, Pod, PodTemplateSpec, Volume,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt;

use crate::base::children;

/// The revision that a pod was made from.
pub(super) const REVISION: &str = "controller-revision-hash";
const POD_NAME: &str = "statefulset.kubernetes.io/pod-name";
const POD_INDEX: &str = "apps.kubernetes.io/pod-index";

/// The set's name and the ordinal in the name of a pod: `web-12` is number 12 of `web`.
pub(crate) fn split(pod: &str) -> Option<(&str, i32)> {
    let (set, ordinal) = pod.rsplit_once('-')?;
    let number: i32 = ordinal.parse().ok()?;
    (!set.is_empty() && number.to_string() == ordinal).then_some((set, number))
}

/// A pod as it is created.
pub(super) fn pod(set: &StatefulSet, template: &PodTemplateSpec, revision: &str, ordinal: i32) -> Pod {
    let name = format!("{}-{ordinal}", set.name_any());
    let mut pod = children::pod(set, template, name.clone());
    for (label, value) in [(REVISION, revision.to_owned()), (POD_NAME, name.clone()), (POD_INDEX, ordinal.to_string())]
    {
        pod.labels_mut().insert(label.to_owned(), value);
    }
    let spec = pod.spec.get_or_insert_default();
    spec.hostname = Some(name);
    spec.subdomain = set.spec.as_ref().and_then(|spec| spec.service_name.clone()).filter(|name| !name.is_empty());
    let mut volumes: Vec<Volume> = claims(set, ordinal)
        .into_iter()
        .map(|(volume, claim)| Volume {
            name: volume,
            persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource {
                claim_name: claim.name_any(),
                ..PersistentVolumeClaimVolumeSource::default()
            }),
            ..Volume::default()
        })
        .collect();
    let others = spec.volumes.take().unwrap_or_default();
    let own = others.into_iter().filter(|other| !volumes.iter().any(|volume| volume.name == other.name));
    let own: Vec<Volume> = own.collect();
    volumes.extend(own);
    spec.volumes = Some(volumes).filter(|volumes| !volumes.is_empty());
    pod
}

/// The claims of one pod, by the names of its volumes.
pub(super) fn claims(set: &StatefulSet, ordinal: i32) -> Vec<(String, PersistentVolumeClaim)> {
    let Some(spec) = &set.spec else { return Vec::new() };
    let of_set = spec.selector.match_labels.clone().unwrap_or_default();
    let claim = |template: &PersistentVolumeClaim| {
        let volume = template.name_any();
        let mut labels: BTreeMap<String, String> = template.labels().clone();
        labels.extend(of_set.clone());
        let metadata = ObjectMeta {
            name: Some(format!("{volume}-{}-{ordinal}", set.name_any())),
            namespace: set.namespace(),
            labels: Some(labels),
            annotations: template.metadata.annotations.clone(),
            ..ObjectMeta::default()
        };
        (volume, PersistentVolumeClaim { metadata, spec: template.spec.clone(), status: None })
    };
    spec.volume_claim_templates.iter().flatten().map(claim).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::base::reconcile::given::object;

    #[test]
    fn names_are_taken_apart_as_they_are_made() {
        assert_eq!(split("my-web-12"), Some(("my-web", 12)));
        for other in ["web", "web-", "web-01", "web-x", "-1"] {
            assert_eq!(split(other), None, "{other}");
        }
    }

    #[test]
    fn a_pod_has_its_own_name_and_claims() {
        let set = object::<StatefulSet>(json!({"metadata": {"name": "web", "namespace": "ns", "uid": "u"}, "spec": {
            "serviceName": "web", "selector": {"matchLabels": {"app": "web"}},
            "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "c"}],
                "volumes": [{"name": "data", "emptyDir": {}}, {"name": "tmp", "emptyDir": {}}]}},
            "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteOnce"]}}]}}));
        let pod = pod(&set, &set.spec.as_ref().unwrap().template, "web-abc", 2);
        assert_eq!(pod.labels()[REVISION], "web-abc");
        assert_eq!(pod.owner_references()[0].controller, Some(true));
        let spec = pod.spec.as_ref().unwrap();
        assert_eq!((spec.hostname.as_deref(), spec.subdomain.as_deref()), (Some("web-2"), Some("web")));
        let volumes = spec.volumes.as_ref().unwrap();
        assert_eq!(volumes.iter().map(|volume| volume.name.as_str()).collect::<Vec<_>>(), ["data", "tmp"]);
        assert_eq!(volumes[0].persistent_volume_claim.as_ref().unwrap().claim_name, "data-web-2");
        let claims = claims(&set, 2);
        assert_eq!(claims[0].1.name_any(), "data-web-2");
        assert_eq!(claims[0].1.labels()["app"], "web");
    }
}
