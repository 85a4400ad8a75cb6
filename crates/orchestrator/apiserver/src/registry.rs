//! The table of resources: each row says all that the server knows of a kind. Adding a kind is adding a row (and its
//! messages to the schema); no handler names a kind.
//!
//! A kind is listed only when something acts on it. Kinds that others define are rows too, made at run time (`custom`).

mod account;
mod admission;
mod apps;
mod capacity;
mod cluster;
mod columns;
mod config;
mod custom;
mod daemon_set;
mod definition;
mod disruption;
mod established;
mod job;
mod limit_range;
mod metadata;
mod placement_rules;
mod pod;
mod pod_details;
mod pod_rules;
mod priority;
mod quota;
mod rbac;
mod service;
mod service_columns;
mod snapshot;
mod stateful;
mod storage;
mod table;
mod template;

pub(crate) use admission::{AdmissionInputs, Gate};
pub(crate) use custom::{Custom, Rows};
pub(crate) use definition::CLEANUP;
pub(crate) use established::{Standing, standings, status as definition_status};
pub(crate) use limit_range::{hold as hold_to_limits, is_limited};
pub(crate) use metadata::{check_create as check_metadata, check_update as check_metadata_update};
pub(crate) use priority::SYSTEM as SYSTEM_PRIORITIES;
pub(crate) use quota::{Refusal, charge, costs_otherwise};
pub(crate) use table::TABLE;

use crate::error::{Cause, Subject};
use crate::schema::{self, Message};
use jiff::Timestamp;
use serde_json::Value;

/// A subresource beyond `status`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sub {
    /// POST a Binding: the pod gets its node.
    Binding,
    /// PUT: the namespace loses `spec.finalizers`.
    Finalize,
    /// GET: a container's output, from its node.
    Log,
    /// GET with upgrade: a command in a container, on its node.
    Exec,
    /// GET with upgrade: the container's own streams.
    Attach,
    /// GET with upgrade: connections to ports of the pod.
    PortForward,
    /// GET, PUT and PATCH of `spec.replicas` alone, as a Scale.
    Scale,
    /// POST an Eviction: the pod is deleted if its disruption budget allows it.
    Eviction,
    /// GET: of all that a node's agent answers, `stats/summary`.
    Proxy,
    /// POST of a TokenRequest: a token of a service account.
    Token,
}

impl Sub {
    /// As in paths.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Sub::Binding => "binding",
            Sub::Finalize => "finalize",
            Sub::Log => "log",
            Sub::Exec => "exec",
            Sub::Attach => "attach",
            Sub::PortForward => "portforward",
            Sub::Scale => "scale",
            Sub::Eviction => "eviction",
            Sub::Token => "token",
            Sub::Proxy => "proxy",
        }
    }

    /// The kind that discovery says it answers with.
    pub(crate) fn kind(self, of: &Resource) -> &'static str {
        match self {
            Sub::Binding => "Binding",
            Sub::Finalize => of.kind,
            Sub::Log => "Pod",
            Sub::Exec => "PodExecOptions",
            Sub::Attach => "PodAttachOptions",
            Sub::PortForward => "PodPortForwardOptions",
            Sub::Scale => "Scale",
            Sub::Eviction => "Eviction",
            Sub::Token => "TokenRequest",
            Sub::Proxy => "NodeProxyOptions",
        }
    }

    /// The group of that kind.
    pub(crate) fn group(self, of: &Resource) -> &'static str {
        match self {
            Sub::Scale => "autoscaling",
            Sub::Eviction => "policy",
            Sub::Token => "authentication.k8s.io",
            _ => of.group,
        }
    }

    /// The verbs that discovery lists.
    pub(crate) fn verbs(self) -> &'static [&'static str] {
        match self {
            Sub::Binding | Sub::Eviction | Sub::Token => &["create"],
            Sub::Finalize => &["update"],
            Sub::Log | Sub::Proxy => &["get"],
            Sub::Exec | Sub::Attach | Sub::PortForward => &["create", "get"],
            Sub::Scale => &["get", "patch", "update"],
        }
    }
}

/// How an object goes when it is deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Deletion {
    /// At once, unless finalizers are left.
    Immediate,
    /// Like `Immediate`, but the system objects with these names cannot be deleted.
    Keeping(&'static [&'static str]),
    /// A pod: its node gets time to stop it.
    Graceful,
    /// A namespace: its contents go first.
    Namespace,
}

/// A column of a table: `wide` ones appear only with `-o wide`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Column {
    /// The heading.
    pub(crate) name: &'static str,
    /// `string`, `integer`, `boolean` or `date`.
    pub(crate) of: &'static str,
    /// Only with `-o wide`.
    pub(crate) wide: bool,
}

/// One kind.
#[derive(Debug)]
pub(crate) struct Resource {
    /// Empty for core.
    pub(crate) group: &'static str,
    pub(crate) version: &'static str,
    pub(crate) kind: &'static str,
    pub(crate) plural: &'static str,
    pub(crate) singular: &'static str,
    pub(crate) short_names: &'static [&'static str],
    pub(crate) categories: &'static [&'static str],
    pub(crate) namespaced: bool,
    /// Whether `status` is a subresource, which the main one does not write.
    pub(crate) status: bool,
    pub(crate) subs: &'static [Sub],
    /// Fields for selectors beside name and namespace, and where they are.
    pub(crate) selectable: &'static [(&'static str, &'static str)],
    /// What a name may be.
    pub(crate) name_rule: fn(&str) -> Result<(), String>,
    /// Whether `metadata.generation` counts changes of the spec.
    pub(crate) generation: bool,
    /// Whether managedFields are kept; not for what only programs write, many times a minute.
    pub(crate) field_owners: bool,
    /// Seconds until an object expires.
    pub(crate) ttl: Option<i64>,
    pub(crate) deletion: Deletion,
    pub(crate) gate: Gate,
    pub(crate) columns: &'static [Column],
    pub(crate) row: fn(&Value, Timestamp) -> Vec<Value>,
    /// What the server itself sets on a new object.
    pub(crate) on_create: fn(&mut Value),
    /// What is set where the client set nothing.
    pub(crate) defaults: fn(&mut Value),
    /// What a new or changed object must obey.
    pub(crate) validate: fn(&Value, &mut Vec<Cause>),
    /// What a change must obey: new, old.
    pub(crate) validate_update: fn(&Value, &Value, &mut Vec<Cause>),
    /// Warnings for the client about an accepted object.
    pub(crate) warn: fn(&Value) -> Vec<String>,
    /// For a row made of a CustomResourceDefinition: what that says.
    pub(crate) custom: Option<&'static Custom>,
}

impl Resource {
    /// Whether a path with these parts is about it.
    pub(crate) fn is(&self, group: &str, version: &str, plural: &str) -> bool {
        self.plural == plural && self.group == group && self.version == version
    }

    /// `v1`, `storage.k8s.io/v1`.
    pub(crate) fn api_version(&self) -> String {
        if self.group.is_empty() { self.version.to_owned() } else { format!("{}/{}", self.group, self.version) }
    }

    /// Where its objects are in the store.
    pub(crate) fn prefix(&self) -> String {
        let group = if self.group.is_empty() { "core" } else { self.group };
        format!("/registry/{group}/{}/", self.plural)
    }

    /// The key of one object below the prefix.
    pub(crate) fn key(&self, namespace: &str, name: &str) -> String {
        if self.namespaced { format!("{namespace}/{name}") } else { name.to_owned() }
    }

    /// Its messages.
    pub(crate) fn message(&self) -> &'static Message {
        match self.custom {
            Some(custom) => &custom.message,
            None => schema::message(self.kind).expect("a test finds every row's message"),
        }
    }

    /// Sets what the client did not.
    pub(crate) fn complete(&self, object: &mut Value) {
        match self.custom {
            Some(custom) => custom.fill(object),
            None => (self.defaults)(object),
        }
    }

    /// Everything in which an object breaks the rules of its kind.
    pub(crate) fn check(&self, object: &Value, causes: &mut Vec<Cause>) {
        match self.custom {
            Some(custom) => custom.check(object, causes),
            None => (self.validate)(object, causes),
        }
    }

    /// Its line of a table.
    pub(crate) fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        match self.custom {
            Some(custom) => custom.cells(object, now),
            None => (self.row)(object, now),
        }
    }

    /// Converts a stored custom resource for reading: it may be of another version, or predate a default.
    pub(crate) fn renew(&self, object: &mut Value) {
        if let Some(custom) = self.custom {
            object["apiVersion"] = self.api_version().into();
            custom.fill(object);
        }
    }

    /// For errors that name the resource.
    pub(crate) fn subject(&self, name: &str) -> Subject {
        Subject { group: self.group.to_owned(), kind: self.plural.to_owned(), name: name.to_owned() }
    }

    /// For errors that name the kind.
    pub(crate) fn kind_subject(&self, name: &str) -> Subject {
        Subject { group: self.group.to_owned(), kind: self.kind.to_owned(), name: name.to_owned() }
    }
}

/// The row of a path, for tests.
#[cfg(test)]
pub(crate) fn find(group: &str, version: &str, plural: &str) -> Option<&'static Resource> {
    TABLE.iter().find(|row| row.is(group, version, plural))
}

#[cfg(test)]
mod tests {
    use super::TABLE;
    use std::collections::HashSet;

    #[test]
    fn rows_are_complete() {
        let mut names = HashSet::new();
        for row in TABLE {
            assert!(names.insert((row.group, row.plural)), "{} twice", row.plural);
            let message = row.message();
            assert!(message.field("metadata").is_some(), "{}", row.kind);
            assert_eq!(
                row.status && row.kind != "Namespace",
                row.status && message.field("status").is_some() && row.kind != "Namespace"
            );
            assert_eq!(
                (row.row)(&serde_json::json!({}), jiff::Timestamp::now()).len(),
                row.columns.len(),
                "{}",
                row.kind
            );
        }
    }
}
