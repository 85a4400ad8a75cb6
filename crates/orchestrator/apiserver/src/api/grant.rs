//! Privilege escalation checks: a user cannot grant permissions that the user does not hold.

use super::Api;
use crate::access::{Attributes, GROUP, beyond};
use crate::error::ApiError;
use crate::http::identity::User;
use crate::object::{self, text};
use crate::registry::Resource;
use serde_json::{Value, json};

/// The parts of a role or a binding that give rights.
fn gives(object: &Value) -> [Option<&Value>; 4] {
    ["rules", "aggregationRule", "subjects", "roleRef"].map(|part| object.get(part))
}

/// A mirror pod gives access to a static pod's logs and metrics. Only nodes may create one, and no pod may become one.
fn check_mirror(resource: &Resource, user: &User, new: &Value, old: Option<&Value>) -> Result<(), ApiError> {
    const MIRROR: &str = "/metadata/annotations/kubernetes.io~1config.mirror";
    let unchanged = new.pointer(MIRROR) == old.and_then(|old| old.pointer(MIRROR));
    let made_by_node = old.is_none() && user.groups.iter().any(|group| group == "system:nodes");
    if (resource.group, resource.plural) != ("", "pods") || unchanged || made_by_node {
        return Ok(());
    }
    let why = "the annotation kubernetes.io/config.mirror is set by a node on its mirror pods; do not set or change it"
        .into();
    Err(ApiError::Forbidden { subject: resource.subject(object::name(new)), why })
}

impl Api {
    /// Rejects a role or binding that grants more than its author holds, unless the author may `escalate` the role or `bind`
    /// the referenced one. For other kinds, only mirror pods are checked.
    pub(super) fn check_grant(
        &self,
        resource: &Resource,
        user: &User,
        new: &Value,
        old: Option<&Value>,
    ) -> Result<(), ApiError> {
        check_mirror(resource, user, new, old)?;
        let unchanged = || old.is_some_and(|old| gives(old) == gives(new));
        if resource.group != GROUP || user.is_master() || unchanged() {
            return Ok(());
        }
        // An object stays where it is, whatever a patch says.
        let namespace = object::namespace(old.unwrap_or(new)).to_owned();
        let mut here = new.clone();
        object::metadata(&mut here).insert("namespace".to_owned(), json!(namespace));
        let policy = self.policy();
        let (verb, role, name) = match text(&here, "/roleRef/kind") {
            "" => ("escalate", resource.plural, object::name(old.unwrap_or(new))),
            "Role" => ("bind", "roles", text(&here, "/roleRef/name")),
            _ => ("bind", "clusterroles", text(&here, "/roleRef/name")),
        };
        let excused = Attributes {
            verb: verb.to_owned(),
            group: GROUP.to_owned(),
            resource: role.to_owned(),
            namespace: namespace.clone(),
            name: name.to_owned(),
            path: String::new(),
        };
        if policy.allows(user, &excused).is_some() {
            return Ok(());
        }
        let why = match policy.given(&here) {
            None => format!(
                "{role} {name:?} not found: binding a role that does not exist requires permission to bind any role"
            ),
            Some(given) => match beyond(&policy.rules(user, &namespace), &given) {
                None => return Ok(()),
                Some(right) => format!(
                    "user {:?} (groups={:?}) is attempting to grant RBAC permissions not currently held:\n{right}",
                    user.name, user.groups
                ),
            },
        };
        Err(ApiError::Forbidden { subject: resource.subject(object::name(new)), why })
    }
}
