//! Table tests: an input state and the expected step for a snapshot.

use super::*;
use crate::base::reconcile::given::object;

struct Case {
    snapshot: Value,
    content: Option<Value>,
    classes: Vec<Value>,
    claim: Option<Value>,
    restores: Vec<String>,
}

impl Case {
    /// A protected snapshot by class "c", of a bound claim whose volume is ours.
    fn new() -> Self {
        Self {
            snapshot: json!({
                "metadata": {"name": "s", "namespace": "ns", "uid": "u", "finalizers": FINALIZERS},
                "spec": {"source": {"persistentVolumeClaimName": "data"}, "volumeSnapshotClassName": "c"},
            }),
            content: None,
            classes: vec![json!({"metadata": {"name": "c"}, "driver": "d", "deletionPolicy": "Delete"})],
            claim: Some(json!({"metadata": {"name": "data", "namespace": "ns"}, "status": {"phase": "Bound"}})),
            restores: vec![],
        }
    }

    fn snapshot(mut self, part: &str, field: &str, value: Value) -> Self {
        self.snapshot[part][field] = value;
        self
    }

    /// With the content that was made for it, changed.
    fn content(mut self, change: impl FnOnce(&mut Value)) -> Self {
        let mut content = json!({
            "metadata": {"name": "snapcontent-u", "annotations": {}},
            "spec": {"source": {"volumeHandle": "7"}, "driver": "d", "deletionPolicy": "Delete",
                "volumeSnapshotRef": {"namespace": "ns", "name": "s", "uid": "u"}},
        });
        change(&mut content);
        self.content = Some(content);
        self
    }

    fn deleted(self) -> Self {
        self.snapshot("metadata", "deletionTimestamp", json!("2026-01-01T00:00:00Z"))
    }

    fn step(&self) -> Step {
        let snapshot: Arc<VolumeSnapshot> = object(self.snapshot.clone());
        let content: Option<Arc<VolumeSnapshotContent>> = self.content.clone().map(object);
        let classes: Vec<Arc<VolumeSnapshotClass>> = self.classes.iter().cloned().map(object).collect();
        let claim: Option<Arc<PersistentVolumeClaim>> = self.claim.clone().map(object);
        let volume: Arc<PersistentVolume> =
            object(json!({"metadata": {"name": "v"}, "spec": {"csi": {"driver": "d", "volumeHandle": "7"}}}));
        decide(&Inputs {
            snapshot: &snapshot,
            content: content.as_deref(),
            classes: &classes,
            claim: claim.as_deref(),
            volume: Some(&volume),
            restores: &self.restores,
        })
    }

    /// What its status says is wrong.
    fn error(&self) -> String {
        match self.step() {
            Step::Fail { reason, message } => format!("{reason}: {message}"),
            other => panic!("nothing is wrong: {other:?}"),
        }
    }
}

#[test]
fn a_new_snapshot_is_protected_given_its_class_and_a_content() {
    assert_eq!(Case::new().snapshot("metadata", "finalizers", json!([])).step(), Step::Protect);
    let Step::Make(spec) = Case::new().step() else { panic!("a content is made") };
    assert_eq!((&spec["source"]["volumeHandle"], &spec["driver"]), (&json!("7"), &json!("d")));
    assert_eq!((&spec["deletionPolicy"], &spec["volumeSnapshotRef"]["uid"]), (&json!("Delete"), &json!("u")));
    let mut classless = Case::new().snapshot("spec", "volumeSnapshotClassName", Value::Null);
    assert!(classless.error().contains("cannot find default snapshot class for driver d; name one (available: \"c\")"));
    classless.classes[0]["metadata"]["annotations"] = json!({DEFAULT_CLASS: "true"});
    assert_eq!(classless.step(), Step::SetClass("c".to_owned()));
    classless.classes.push(classless.classes[0].clone());
    assert!(classless.error().contains("2 default snapshot classes were found"));
}

#[test]
fn what_cannot_be_taken_says_why() {
    let begin = "SnapshotContentCreationFailed: Failed to create snapshot content with error ";
    let error = |case: Case| case.error().strip_prefix(begin).map(str::to_owned).expect("one of these");
    assert_eq!(error(Case { claim: None, ..Case::new() }), "there is no PVC data in this namespace");
    let pending = Some(json!({"metadata": {"name": "data"}, "status": {"phase": "Pending"}}));
    assert_eq!(
        error(Case { claim: pending, ..Case::new() }),
        "the PVC data is not yet bound to a PV, will not attempt to take a snapshot"
    );
    let other = json!({"metadata": {"name": "c"}, "driver": "x", "deletionPolicy": "Delete"});
    assert!(error(Case { classes: vec![other], ..Case::new() }).contains("snapshot class \"c\" is for x"));
    assert!(error(Case { classes: vec![], ..Case::new() }).contains("\"c\" not found; available classes: none"));
}

#[test]
fn a_snapshot_says_what_its_content_says() {
    let Step::Tell(status) = Case::new().content(|_| {}).step() else { panic!("it is told") };
    assert_eq!(status, json!({"boundVolumeSnapshotContentName": "snapcontent-u", "readyToUse": false}));
    let taken = || {
        Case::new().content(|content| {
            content["status"] = json!({"readyToUse": true, "creationTime": 5_000_000_000i64, "restoreSize": 1 << 30});
        })
    };
    let Step::Tell(status) = taken().step() else { panic!("it is told") };
    assert_eq!((&status["restoreSize"], &status["creationTime"]), (&json!("1Gi"), &json!("1970-01-01T00:00:05Z")));
    let mut told = taken();
    told.snapshot["status"] = status;
    assert_eq!(told.step(), Step::Rest);
    told.content = None;
    assert_eq!(told.step(), Step::Lose("snapcontent-u".to_owned()), "never a new one of a later moment");
}

#[test]
fn a_content_that_was_there_is_tied_once() {
    let named = || {
        let source = json!({"volumeSnapshotContentName": "old"});
        Case::new().snapshot("spec", "source", source).snapshot("spec", "volumeSnapshotClassName", Value::Null)
    };
    assert_eq!(named().step(), Step::Lose("old".to_owned()));
    let with = |uid: &str, name: &str| {
        named().content(|content| {
            content["metadata"]["name"] = json!("old");
            content["spec"]["source"] = json!({"snapshotHandle": "9"});
            content["spec"]["volumeSnapshotRef"] = json!({"namespace": "ns", "name": name, "uid": uid});
        })
    };
    assert_eq!(with("", "s").step(), Step::Tie);
    assert!(matches!(with("u", "s").step(), Step::Tell(_)));
    let misbound = "SnapshotContentMisbound: VolumeSnapshotContent [old] is bound to a different snapshot";
    assert_eq!(with("other", "s").error(), misbound);
    assert_eq!(with("", "other").error(), misbound);
    assert!(named().content(|_| {}).error().starts_with("SnapshotContentMismatch: "));
}

#[test]
fn a_deleted_snapshot_takes_its_content_along_or_leaves_it() {
    assert_eq!(Case::new().deleted().step(), Step::LetGo);
    let marked = |policy: &'static str| {
        Case::new().deleted().content(move |content| {
            content["metadata"]["annotations"] = json!({BEING_DELETED: "yes"});
            content["spec"]["deletionPolicy"] = json!(policy);
        })
    };
    assert_eq!(Case::new().deleted().content(|_| {}).step(), Step::Mark);
    assert_eq!(marked("Delete").step(), Step::DeleteContent);
    assert_eq!(marked("Retain").step(), Step::LetGo);
    let mut going = marked("Delete");
    going.content.as_mut().unwrap()["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    assert_eq!(going.step(), Step::Rest, "until the driver has deleted it");
    let held = Case { restores: vec!["copy".to_owned()], ..marked("Delete") };
    assert!(matches!(held.step(), Step::Hold(message) if message.contains("(copy)")));
    let others = Case::new().deleted().content(|content| content["spec"]["volumeSnapshotRef"]["uid"] = json!("x"));
    assert_eq!(others.step(), Step::LetGo);
}
