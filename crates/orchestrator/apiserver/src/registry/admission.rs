//! Admission checks that depend on other objects. The inputs are read first; the decision is then a pure function.

use super::account;
use super::priority;
use super::service::{self, Pool};
use crate::error::{ApiError, Cause, Subject};
use crate::object::{child, map, name, text};
use crate::quantity::Quantity;
use crate::subnet::Subnet;
use serde_json::{Value, json};

/// Which other objects a kind's admission depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Gate {
    /// None.
    None,
    /// Storage classes: the default one on creation, the claim's own on expansion.
    Claim,
    /// Service accounts of the pod's namespace: its own must be there, and says whether it has a token. And priority
    /// classes: it gets its priority from one.
    Pod,
    /// Every other Service, so that no two get the same address or node port.
    Service,
    /// The other priority classes, of which one is the default.
    Priority,
}

/// The objects that admission depends on.
#[derive(Debug, Default)]
pub(crate) struct AdmissionInputs {
    /// Every storage class.
    pub(crate) classes: Vec<Value>,
    /// Every service account of one namespace.
    pub(crate) accounts: Vec<Value>,
    /// Every Service.
    pub(crate) services: Vec<Value>,
    /// Every priority class.
    pub(crate) priorities: Vec<Value>,
    /// Where Services get their addresses from.
    pub(crate) network: Subnet,
    /// Decides which of the free ones.
    pub(crate) seed: u64,
}

impl AdmissionInputs {
    fn pool(&self) -> Pool<'_> {
        Pool { services: &self.services, network: self.network, seed: self.seed }
    }
}

const IS_DEFAULT: [&str; 2] =
    ["storageclass.kubernetes.io/is-default-class", "storageclass.beta.kubernetes.io/is-default-class"];

impl Gate {
    /// Whether creating this object needs any admission inputs.
    pub(crate) fn checks_create(self, object: &Value) -> bool {
        match self {
            Gate::None => false,
            Gate::Claim => class_of(object).is_none(),
            Gate::Pod | Gate::Service => true,
            Gate::Priority => priority::is_default(object),
        }
    }

    /// Lets a new object through, completing it, or says what it cannot have.
    pub(crate) fn create(self, object: &mut Value, facts: &AdmissionInputs) -> Vec<Cause> {
        match self {
            Gate::Service => return service::allocate(object, None, &facts.pool()),
            Gate::Pod => {
                let mut causes = account::admit(object, &facts.accounts);
                causes.extend(priority::admit(object, &facts.priorities));
                return causes;
            }
            Gate::Priority => return priority::check_default(object, &facts.priorities),
            Gate::None | Gate::Claim => {}
        }
        if self.checks_create(object)
            && let Some(class) = default_class(&facts.classes)
        {
            let class = json!(name(class));
            child(object, "spec").insert("storageClassName".to_owned(), class);
        }
        Vec::new()
    }

    /// Whether this update needs any admission inputs.
    pub(crate) fn checks_update(self, new: &Value, old: &Value) -> bool {
        match self {
            Gate::None | Gate::Pod => false,
            Gate::Claim => grows(new, old),
            Gate::Service => true,
            Gate::Priority => priority::is_default(new) && !priority::is_default(old),
        }
    }

    /// Lets a change through, completing it, or says why not.
    pub(crate) fn update(self, new: &mut Value, old: &Value, facts: &AdmissionInputs) -> Result<(), ApiError> {
        let verdict = |group: &str, kind: &str, causes: Vec<Cause>| {
            let subject = Subject { group: group.to_owned(), kind: kind.to_owned(), name: name(old).to_owned() };
            if causes.is_empty() { Ok(()) } else { Err(ApiError::Invalid { subject, causes }) }
        };
        match self {
            Gate::Service => return verdict("", "Service", service::allocate(new, Some(old), &facts.pool())),
            Gate::Priority => {
                let causes = priority::check_default(new, &facts.priorities);
                return verdict(priority::CLASS.group, priority::CLASS.kind, causes);
            }
            Gate::None | Gate::Pod | Gate::Claim => {}
        }
        if !self.checks_update(new, old) {
            return Ok(());
        }
        let wanted = class_of(old).unwrap_or_default();
        let class = facts.classes.iter().find(|class| name(class) == wanted);
        if class.is_some_and(|class| class["allowVolumeExpansion"] == true) {
            return Ok(());
        }
        let subject =
            Subject { group: String::new(), kind: "persistentvolumeclaims".to_owned(), name: name(old).to_owned() };
        let why = "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc \
            must support resize";
        Err(ApiError::Forbidden { subject, why: why.to_owned() })
    }
}

fn grows(new: &Value, old: &Value) -> bool {
    let size = |claim| Quantity::parse(text(claim, "/spec/resources/requests/storage"));
    size(new).zip(size(old)).is_some_and(|(new, old)| new > old)
}

fn class_of(claim: &Value) -> Option<&str> {
    let annotations = map(claim, "/metadata/annotations");
    let annotated = annotations.and_then(|all| all.get("volume.beta.kubernetes.io/storage-class"));
    annotated.or_else(|| claim.pointer("/spec/storageClassName")).and_then(Value::as_str)
}

/// Of several defaults the newest; of those made at once, the first by name.
fn default_class(classes: &[Value]) -> Option<&Value> {
    let is_default = |class: &&Value| {
        let annotations = map(class, "/metadata/annotations");
        IS_DEFAULT.iter().any(|key| annotations.and_then(|all| all.get(*key)).is_some_and(|value| value == "true"))
    };
    classes.iter().filter(is_default).max_by(|a, b| {
        let made = |class| text(class, "/metadata/creationTimestamp");
        made(a).cmp(made(b)).then_with(|| name(b).cmp(name(a)))
    })
}

#[cfg(test)]
mod tests {
    use super::{AdmissionInputs, Gate};
    use serde_json::{Value, json};

    fn class(name: &str, made: &str, default: bool, grows: bool) -> Value {
        json!({"metadata": {"name": name, "creationTimestamp": made,
            "annotations": {"storageclass.kubernetes.io/is-default-class": default.to_string()}}, "allowVolumeExpansion": grows})
    }

    fn facts() -> AdmissionInputs {
        AdmissionInputs {
            classes: vec![
                class("old", "2026-01-01T00:00:00Z", true, false),
                class("new", "2026-02-01T00:00:00Z", true, true),
                class("other", "2026-03-01T00:00:00Z", false, false),
            ],
            ..AdmissionInputs::default()
        }
    }

    #[test]
    fn the_newest_default_class_is_filled_in() {
        let mut claim = json!({"spec": {}});
        Gate::Claim.create(&mut claim, &facts());
        assert_eq!(claim["spec"]["storageClassName"], "new");
        let mut none = json!({"spec": {"storageClassName": ""}});
        Gate::Claim.create(&mut none, &facts());
        assert_eq!(none["spec"]["storageClassName"], "", "the empty class is a choice");
        let mut beta =
            json!({"metadata": {"annotations": {"volume.beta.kubernetes.io/storage-class": "x"}}, "spec": {}});
        Gate::Claim.create(&mut beta, &facts());
        assert!(beta["spec"].get("storageClassName").is_none());
    }

    #[test]
    fn only_classes_that_allow_it_expand() {
        let claim = |class: &str, size: &str| {
            json!({"metadata": {"name": "c"},
            "spec": {"storageClassName": class, "resources": {"requests": {"storage": size}}}})
        };
        let verdict =
            |class: &str, to: &str| Gate::Claim.update(&mut claim(class, to), &claim(class, "1Gi"), &facts()).is_ok();
        assert!(verdict("new", "2Gi"));
        assert!(!verdict("old", "2Gi") && !verdict("absent", "2Gi"));
        assert!(verdict("old", "1024Mi"), "the same size in other words");
    }
}
