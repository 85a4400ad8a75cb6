//! The history of a StatefulSet's or DaemonSet's template, as ControllerRevisions: `kubectl rollout history` and `undo`
//! read it, and pods below the partition are made from it.

use std::collections::BTreeSet;

use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::runtime::RawExtension;
use kube::api::{DeleteParams, ListParams, PostParams};
use kube::{Api, Resource, ResourceExt};
use serde_json::{Value, json};

use crate::base::children::digest;
use crate::base::owned;
use crate::base::reconcile::{Context, ReconcileError, patch};

/// Why a template was changed, as `kubectl rollout history` shows it.
const CAUSE: &str = "kubernetes.io/change-cause";

/// One template that a set has or had.
#[derive(Clone, Debug)]
pub(crate) struct Revision {
    pub(crate) name: String,
    pub(crate) template: PodTemplateSpec,
}

/// The set's revisions.
#[derive(Debug)]
pub(crate) struct History {
    /// What pods below the partition are made from.
    pub(crate) current: Revision,
    /// The template as it is.
    pub(crate) update: Revision,
    kept: Vec<ControllerRevision>,
}

/// What a revision holds: a patch that gives a set this template, which is how `kubectl rollout undo` uses it.
fn data(template: &PodTemplateSpec) -> Value {
    let mut template = json!(template);
    template["$patch"] = json!("replace");
    json!({"spec": {"template": template}})
}

fn holds(revision: &ControllerRevision, wanted: &Value) -> bool {
    revision.data.as_ref().is_some_and(|data| data.0 == *wanted)
}

fn template(revision: &ControllerRevision) -> Option<PodTemplateSpec> {
    let template = revision.data.as_ref()?.0.pointer("/spec/template")?;
    serde_json::from_value(template.clone()).ok()
}

/// Updates the history with the set's template. Returns `None` while a revision of that name still belongs to a deleted set
/// of the same name. `said` is the current revision according to the set's status.
pub(crate) async fn history(
    context: &Context,
    set: &impl Resource<DynamicType = ()>,
    now: &PodTemplateSpec,
    said: &str,
) -> Result<Option<History>, ReconcileError> {
    let api: Api<ControllerRevision> = context.within(&set.namespace().unwrap_or_default());
    let mut kept = api.list(&ListParams::default()).await?.items;
    kept.retain(|one| owned::is_of(&one.metadata, set.meta()));
    kept.sort_by_key(|one| one.revision);
    let wanted = data(now);
    let newest = kept.last().map_or(0, |one| one.revision);
    let known = kept.iter().rposition(|one| holds(one, &wanted));
    let update = match known {
        Some(at) if kept[at].revision == newest => kept[at].name_any(),
        // An old template is back: it becomes the newest.
        Some(at) => {
            kept[at] = patch(&api, &kept[at], json!({"revision": newest + 1})).await?;
            kept[at].name_any()
        }
        None => match create(&api, set, now, newest + 1).await? {
            Some(made) => {
                kept.push(made);
                kept[kept.len() - 1].name_any()
            }
            None => return Ok(None),
        },
    };
    let update = Revision { name: update, template: now.clone() };
    let current = kept.iter().find(|one| one.name_any() == said).and_then(|one| {
        let template = template(one)?;
        Some(Revision { name: one.name_any(), template })
    });
    Ok(Some(History { current: current.unwrap_or_else(|| update.clone()), update, kept }))
}

async fn create(
    api: &Api<ControllerRevision>,
    set: &impl Resource<DynamicType = ()>,
    template: &PodTemplateSpec,
    number: i64,
) -> Result<Option<ControllerRevision>, ReconcileError> {
    let data = data(template);
    let name = format!("{}-{}", set.name_any(), digest(&data.to_string()));
    let labels = template.metadata.as_ref().and_then(|meta| meta.labels.clone());
    let revision = ControllerRevision {
        metadata: ObjectMeta {
            name: Some(name.clone()),
            namespace: set.namespace(),
            labels,
            annotations: set.annotations().get(CAUSE).map(|cause| [(CAUSE.to_owned(), cause.clone())].into()),
            owner_references: Some(vec![owned::reference(set)]),
            ..ObjectMeta::default()
        },
        data: Some(RawExtension(data)),
        revision: number,
    };
    match api.create(&PostParams::default(), &revision).await {
        Err(kube::Error::Api(status)) if status.code == 409 => {}
        made => return Ok(Some(made?)),
    }
    // Left by a set that was deleted without its pods: this one takes over the history with them.
    let there = api.get(&name).await?;
    if owned::controller(&there.metadata).is_some() {
        return Ok(None);
    }
    let mut owners = there.owner_references().to_vec();
    owners.push(owned::reference(set));
    let change = json!({"metadata": {"ownerReferences": owners}, "revision": number});
    Ok(Some(patch(api, &there, change).await?))
}

impl History {
    /// Removes the oldest revisions that no pod has, beyond the number that the set keeps.
    pub(crate) async fn forget(
        &self,
        context: &Context,
        namespace: &str,
        limit: Option<i32>,
        in_use: &BTreeSet<&str>,
    ) -> Result<(), ReconcileError> {
        let limit = limit.unwrap_or(10);
        let api: Api<ControllerRevision> = context.within(namespace);
        let names: Vec<String> = self.kept.iter().map(ResourceExt::name_any).collect();
        let live = |name: &str| in_use.contains(name) || name == self.current.name || name == self.update.name;
        for name in surplus(&names, live, usize::try_from(limit).unwrap_or(0)) {
            match api.delete(name, &DeleteParams::default()).await {
                Err(kube::Error::Api(status)) if status.code == 404 => {}
                other => drop(other?),
            }
        }
        Ok(())
    }
}

/// The oldest unused revisions beyond `limit`. `names` is ordered oldest first.
fn surplus(names: &[String], live: impl Fn(&str) -> bool, limit: usize) -> Vec<&str> {
    let spare: Vec<&str> = names.iter().map(String::as_str).filter(|name| !live(name)).collect();
    let gone = spare.len().saturating_sub(limit);
    spare.into_iter().take(gone).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::reconcile::given::object;

    #[test]
    fn a_revision_gives_back_the_template_it_was_made_from() {
        let given = json!({"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "c"}]}});
        let own: PodTemplateSpec = serde_json::from_value(given).unwrap();
        let data = data(&own);
        assert_eq!(data["spec"]["template"]["$patch"], "replace");
        let revision = object::<ControllerRevision>(json!({"data": data, "revision": 1}));
        assert!(holds(&revision, &data));
        assert_eq!(template(&revision), Some(own));
    }

    #[test]
    fn the_oldest_that_nobody_needs_go() {
        let names: Vec<String> = ["a", "b", "c", "d"].map(str::to_owned).into();
        let live = |name: &str| matches!(name, "a" | "d");
        assert_eq!(surplus(&names, live, 1), ["b"]);
        assert_eq!(surplus(&names, live, 0), ["b", "c"]);
        assert_eq!(surplus(&names, live, 10), [""; 0]);
    }
}
