//! Which definitions are served, and what their status says of it. A name is given once in a group: to the server's own
//! kinds, then to definitions that have it already, then to the oldest.

use super::TABLE;
use super::definition::is_built_in;
use crate::object::{is_deleting, list, name, text};
use crate::time;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// What becomes of a definition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Standing {
    /// The server has the kind itself.
    BuiltIn,
    /// Its versions are served.
    Served,
    /// Not served: this name is another kind's, or this group the server's own.
    Taken(String),
    /// Not served: this server has reached its limit of custom resource kinds loaded since startup.
    Full,
}

/// A name and its group; plurals, singulars and short names are apart from kinds.
type Name = (String, bool, String);

/// Of each definition, in their order. `answered`: groups in which the server answers every request by itself.
pub(crate) fn standings(definitions: &[Value], answered: &[&str]) -> Vec<Standing> {
    let mut taken: BTreeSet<Name> = BTreeSet::new();
    for row in TABLE {
        let resources = row.short_names.iter().chain([&row.plural, &row.singular]);
        taken.extend(resources.map(|name| (row.group.to_owned(), false, (*name).to_owned())));
        taken.extend([row.kind.to_owned(), format!("{}List", row.kind)].map(|kind| (row.group.to_owned(), true, kind)));
    }
    let rank = |at: &usize| {
        let definition = &definitions[*at];
        let accepted = !text(definition, "/status/acceptedNames/plural").is_empty();
        (!accepted, text(definition, "/metadata/creationTimestamp").to_owned(), name(definition).to_owned())
    };
    let mut order: Vec<usize> = (0..definitions.len()).collect();
    order.sort_by_cached_key(rank);
    let mut standings = vec![Standing::BuiltIn; definitions.len()];
    for at in order {
        if is_built_in(&definitions[at]) {
            continue;
        }
        let group = text(&definitions[at], "/spec/group");
        if answered.contains(&group) {
            standings[at] = Standing::Taken(group.to_owned());
            continue;
        }
        let wanted = names(&definitions[at]);
        standings[at] = match wanted.iter().find(|one| taken.contains(*one)) {
            Some((_, _, name)) => Standing::Taken(name.clone()),
            None => Standing::Served,
        };
        if standings[at] == Standing::Served {
            taken.extend(wanted);
        }
    }
    standings
}

fn names(definition: &Value) -> Vec<Name> {
    let (group, names) = (text(definition, "/spec/group"), &definition["spec"]["names"]);
    let short = list(names, "/shortNames").iter().filter_map(Value::as_str);
    let resources = short.chain([text(names, "/plural"), text(names, "/singular")]).map(|name| (false, name));
    let kinds = [text(names, "/kind"), text(names, "/listKind")].map(|kind| (true, kind));
    resources.chain(kinds).map(|(is_kind, name)| (group.to_owned(), is_kind, name.to_owned())).collect()
}

/// The status of a definition. What has not changed keeps its time.
pub(crate) fn status(definition: &Value, standing: &Standing) -> Value {
    let (accepted, established) = match standing {
        Standing::BuiltIn => (
            ("True", "NoConflicts", "no conflicts found".to_owned()),
            (
                "True",
                "BuiltIn",
                "this server serves the kind itself and does not use the definition's schema".to_owned(),
            ),
        ),
        Standing::Served => (
            ("True", "NoConflicts", "no conflicts found".to_owned()),
            ("True", "InitialNamesAccepted", "the initial names have been accepted".to_owned()),
        ),
        Standing::Taken(name) => (
            ("False", "NameConflict", format!("{name:?} is already in use")),
            ("False", "NotAccepted", "not all names are accepted".to_owned()),
        ),
        Standing::Full => (
            ("True", "NoConflicts", "no conflicts found".to_owned()),
            (
                "False",
                "TooManyKinds",
                "this API server has reached its limit of custom resource kinds loaded since startup: restart it"
                    .to_owned(),
            ),
        ),
    };
    let mut conditions =
        vec![condition(definition, "NamesAccepted", accepted), condition(definition, "Established", established)];
    if is_deleting(definition) {
        let why = "objects of this kind are being deleted".to_owned();
        conditions.push(condition(definition, "Terminating", ("True", "InstanceDeletionInProgress", why)));
    }
    let none = json!({"plural": "", "kind": ""});
    let names = if matches!(standing, Standing::Taken(_)) { &none } else { &definition["spec"]["names"] };
    json!({"conditions": conditions, "acceptedNames": names, "storedVersions": stored(definition)})
}

fn condition(definition: &Value, kind: &str, (status, reason, message): (&str, &str, String)) -> Value {
    let before =
        list(definition, "/status/conditions").iter().find(|one| one["type"] == kind && one["status"] == status);
    let since = before.map(|before| text(before, "/lastTransitionTime")).filter(|since| !since.is_empty());
    let since = since.map_or_else(time::now, str::to_owned);
    json!({"type": kind, "status": status, "lastTransitionTime": since, "reason": reason, "message": message})
}

/// The versions that objects may have been stored in and that are still there, the present one among them.
fn stored(definition: &Value) -> Vec<&str> {
    let before = list(definition, "/status/storedVersions");
    let versions = list(definition, "/spec/versions").iter();
    let stored = versions.filter(|version| version["storage"] == true || before.contains(&version["name"]));
    stored.map(|version| text(version, "/name")).collect()
}

#[cfg(test)]
mod tests {
    use super::{Standing, status};
    use serde_json::{Value, json};

    fn definition(group: &str, plural: &str, kind: &str, made: &str) -> Value {
        json!({"metadata": {"name": format!("{plural}.{group}"), "creationTimestamp": made}, "spec": {"group": group,
            "names": {"plural": plural, "singular": kind.to_lowercase(), "kind": kind, "listKind": format!("{kind}List")},
            "versions": [{"name": "v1", "storage": false}, {"name": "v2", "storage": true}]}})
    }

    #[test]
    fn names_go_to_who_had_them_first() {
        let mut all = [
            definition("example.com", "later", "Plan", "2026-02-01T00:00:00Z"),
            definition("example.com", "plans", "Plan", "2026-01-01T00:00:00Z"),
            definition("example.org", "plans", "Plan", "2026-03-01T00:00:00Z"),
            definition("snapshot.storage.k8s.io", "volumesnapshots", "VolumeSnapshot", "2026-03-01T00:00:00Z"),
            definition("snapshot.storage.k8s.io", "others", "VolumeSnapshot", "2026-03-01T00:00:00Z"),
            definition("authorization.k8s.io", "subjectaccessreviews", "Yes", "2026-01-01T00:00:00Z"),
        ];
        let standings = |all: &[Value]| super::standings(all, &["authorization.k8s.io"]);
        let taken = |name: &str| Standing::Taken(name.to_owned());
        let verdict = [taken("plan"), Standing::Served, Standing::Served, Standing::BuiltIn, taken("volumesnapshot")];
        assert_eq!(standings(&all)[..5], verdict);
        assert_eq!(standings(&all)[5], taken("authorization.k8s.io"), "who may what is no object of anybody's");
        all[0]["status"] = status(&all[0], &Standing::Served);
        assert_eq!(standings(&all)[..2], [Standing::Served, taken("plan")], "who has a name keeps it");
    }

    #[test]
    fn a_status_says_since_when() {
        let mut plans = definition("example.com", "plans", "Plan", "2026-01-01T00:00:00Z");
        plans["status"] = json!({"storedVersions": ["v0", "v1"],
            "conditions": [{"type": "Established", "status": "True", "lastTransitionTime": "2026-01-01T00:00:01Z"}]});
        let now = status(&plans, &Standing::Served);
        assert_eq!(now["conditions"][1]["lastTransitionTime"], "2026-01-01T00:00:01Z");
        assert_eq!(now["storedVersions"], json!(["v1", "v2"]));
        plans["status"] = now.clone();
        assert_eq!(status(&plans, &Standing::Served), now, "the second look changes nothing");
        let lost = status(&plans, &Standing::Taken("plan".to_owned()));
        assert_eq!((&lost["conditions"][0]["status"], &lost["acceptedNames"]["kind"]), (&json!("False"), &json!("")));
    }
}
