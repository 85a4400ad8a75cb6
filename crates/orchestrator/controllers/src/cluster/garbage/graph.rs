//! The owner reference graph, built from the watches, and the garbage collection decisions based on it. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};

/// An object with this finalizer waits until the dependents that block it are gone.
pub(super) const FOREGROUND: &str = "foregroundDeletion";
/// An object with this one waits until its dependents no longer name it.
pub(super) const ORPHAN: &str = "orphan";

/// The cached metadata of an object.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Entry {
    /// Index into the collector's list of kinds.
    pub(super) kind: usize,
    pub(super) namespace: Option<String>,
    pub(super) name: String,
    pub(super) owners: Vec<OwnerReference>,
    pub(super) deletion: Deletion,
}

/// An object's deletion state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Deletion {
    /// Not being deleted.
    None,
    /// Its dependents are deleted first.
    Foreground,
    /// Its dependents are orphaned first.
    Orphan,
    /// Waiting for something other than the garbage collector.
    Other,
}

/// Reads the deletion state from an object's metadata.
pub(super) fn deletion(meta: &ObjectMeta) -> Deletion {
    let has = |finalizer: &str| meta.finalizers.iter().flatten().any(|one| one == finalizer);
    match meta.deletion_timestamp {
        None => Deletion::None,
        Some(_) if has(ORPHAN) => Deletion::Orphan,
        Some(_) if has(FOREGROUND) => Deletion::Foreground,
        Some(_) => Deletion::Other,
    }
}

/// Every object by its uid.
#[derive(Debug, Default)]
pub(super) struct Graph {
    objects: BTreeMap<String, Entry>,
    owned: BTreeMap<String, BTreeSet<String>>,
    /// The kinds that have been listed once.
    listed: BTreeSet<usize>,
}

impl Graph {
    pub(super) fn entry(&self, uid: &str) -> Option<&Entry> {
        self.objects.get(uid)
    }

    /// The objects that name this one as their owner.
    pub(super) fn dependents(&self, uid: &str) -> Vec<String> {
        self.owned.get(uid).into_iter().flatten().cloned().collect()
    }

    /// Whether a dependent blocks this owner's deletion.
    pub(super) fn is_blocked(&self, uid: &str) -> bool {
        let blocks = |dependent: &String| {
            self.objects.get(dependent).is_some_and(|entry| entry.owners.iter().any(|owner| holds_up(owner, uid)))
        };
        self.owned.get(uid).into_iter().flatten().any(blocks)
    }

    /// Like `is_blocked`, but also true until all `kinds` kinds have been listed once.
    pub(super) fn may_be_blocked(&self, uid: &str, kinds: usize) -> bool {
        self.listed.len() < kinds || self.is_blocked(uid)
    }

    /// Adds or updates an object. Returns the UIDs to reconcile.
    pub(super) fn put(&mut self, kind: usize, meta: &ObjectMeta) -> Vec<String> {
        let Some(uid) = meta.uid.clone() else { return Vec::new() };
        let entry = Entry {
            kind,
            namespace: meta.namespace.clone(),
            name: meta.name.clone().unwrap_or_default(),
            owners: meta.owner_references.clone().unwrap_or_default(),
            deletion: deletion(meta),
        };
        if self.objects.get(&uid) == Some(&entry) {
            return Vec::new();
        }
        let mut concerned = self.forget(&uid);
        for owner in &entry.owners {
            self.owned.entry(owner.uid.clone()).or_default().insert(uid.clone());
        }
        if entry.deletion == Deletion::Foreground {
            concerned.extend(self.dependents(&uid));
        }
        self.objects.insert(uid.clone(), entry);
        concerned.push(uid);
        concerned
    }

    /// Removes a deleted object. Returns the UIDs to reconcile.
    pub(super) fn remove(&mut self, uid: &str) -> Vec<String> {
        let mut concerned = self.forget(uid);
        concerned.extend(self.dependents(uid));
        concerned
    }

    /// After a relist, removes the objects of `kind` that are not in `seen`.
    pub(super) fn keep(&mut self, kind: usize, seen: &BTreeSet<String>) -> Vec<String> {
        self.listed.insert(kind);
        let gone = self.objects.iter().filter(|(uid, entry)| entry.kind == kind && !seen.contains(*uid));
        let gone: Vec<String> = gone.map(|(uid, _)| uid.clone()).collect();
        gone.iter().flat_map(|uid| self.remove(uid)).collect()
    }

    /// Takes an object out; its owners may have waited for that.
    fn forget(&mut self, uid: &str) -> Vec<String> {
        let Some(entry) = self.objects.remove(uid) else { return Vec::new() };
        let owners: Vec<String> = entry.owners.into_iter().map(|owner| owner.uid).collect();
        for owner in &owners {
            if let Some(dependents) = self.owned.get_mut(owner) {
                dependents.remove(uid);
                if dependents.is_empty() {
                    self.owned.remove(owner);
                }
            }
        }
        owners
    }
}

/// Whether a reference names `uid` and blocks its deletion.
pub(super) fn holds_up(owner: &OwnerReference, uid: &str) -> bool {
    owner.uid == uid && owner.block_owner_deletion == Some(true)
}

/// The state of an owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    /// It exists, or its existence cannot be checked.
    There,
    /// It is waiting for its dependents to be deleted.
    Waiting,
    /// It is gone.
    Gone,
}

/// What to do with an object, given the state of its owners.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Decision {
    Stays,
    /// Keep it, with only these owner references.
    Keeps(Vec<OwnerReference>),
    Goes,
}

/// An object lives as long as one of its owners does.
pub(super) fn decide(owners: &[(OwnerReference, Owner)]) -> Decision {
    let there: Vec<OwnerReference> =
        owners.iter().filter(|(_, state)| *state == Owner::There).map(|(owner, _)| owner.clone()).collect();
    match there.len() {
        0 if !owners.is_empty() => Decision::Goes,
        count if count == owners.len() => Decision::Stays,
        _ => Decision::Keeps(there),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn meta(uid: &str, owners: &[&str], more: Value) -> ObjectMeta {
        let owners: Vec<Value> = owners
            .iter()
            .map(|uid| json!({"apiVersion": "v1", "kind": "K", "name": uid, "uid": uid, "blockOwnerDeletion": true}))
            .collect();
        let mut meta = json!({"name": uid, "uid": uid, "ownerReferences": owners});
        for (key, value) in more.as_object().into_iter().flatten() {
            meta[key] = value.clone();
        }
        serde_json::from_value(meta).unwrap()
    }

    #[test]
    fn whoever_loses_an_owner_is_looked_at() {
        let mut graph = Graph::default();
        assert_eq!(graph.put(0, &meta("deploy", &[], json!({}))), ["deploy"]);
        assert_eq!(graph.put(1, &meta("set", &["deploy"], json!({}))), ["set"]);
        assert_eq!(graph.put(1, &meta("set", &["deploy"], json!({"labels": {"a": "b"}}))), [""; 0], "nothing new");
        assert_eq!(graph.remove("deploy"), ["set"]);
        assert_eq!(graph.keep(1, &BTreeSet::new()), ["deploy"], "a set that vanished in a gap");
        assert!(graph.entry("set").is_none() && graph.dependents("deploy").is_empty());
    }

    #[test]
    fn an_owner_in_the_foreground_waits_for_those_that_block_it() {
        let mut graph = Graph::default();
        graph.put(1, &meta("set", &["deploy"], json!({})));
        let waiting = json!({"deletionTimestamp": "2026-01-01T00:00:00Z", "finalizers": [FOREGROUND]});
        assert_eq!(graph.put(0, &meta("deploy", &[], waiting)), ["set", "deploy"]);
        assert!(graph.is_blocked("deploy"));
        assert_eq!(graph.remove("set"), ["deploy"]);
        assert!(!graph.is_blocked("deploy"));
    }

    #[test]
    fn one_owner_is_enough_to_live() {
        let owner = |uid: &str| OwnerReference { uid: uid.to_owned(), ..OwnerReference::default() };
        let (a, b) = (owner("a"), owner("b"));
        assert_eq!(decide(&[]), Decision::Stays);
        assert_eq!(decide(&[(a.clone(), Owner::There)]), Decision::Stays);
        assert_eq!(decide(&[(a.clone(), Owner::There), (b.clone(), Owner::Gone)]), Decision::Keeps(vec![a.clone()]));
        assert_eq!(decide(&[(a, Owner::Gone), (b, Owner::Waiting)]), Decision::Goes);
    }

    #[test]
    fn nothing_is_without_dependents_until_every_kind_is_listed() {
        let mut graph = Graph::default();
        for (kind, expect) in [(0, true), (0, true), (1, false)] {
            graph.keep(kind, &BTreeSet::new());
            assert_eq!(graph.may_be_blocked("set", 2), expect);
        }
    }
}
