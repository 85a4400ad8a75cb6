//! Jobs that are completed, and jobs that are refused.

use super::{
    default_cron_job, default_job, new_cron_job, new_job, validate_cron_job, validate_job, validate_job_update,
};
use crate::error::Cause;
use serde_json::{Value, json};

fn found(check: impl FnOnce(&mut Vec<Cause>)) -> Vec<String> {
    let mut causes = Vec::new();
    check(&mut causes);
    causes.into_iter().map(|cause| format!("{}: {}", cause.field, cause.message)).collect()
}

fn spec(more: Value) -> Value {
    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "a", "image": "i"}]});
    let mut spec = json!({"template": {"spec": pod}});
    for (key, value) in more.as_object().expect("an object") {
        spec[key] = value.clone();
    }
    spec
}

fn job(more: Value) -> Value {
    let mut job = json!({"metadata": {"name": "j", "uid": "u"}, "spec": spec(more)});
    default_job(&mut job);
    new_job(&mut job);
    job
}

fn cron_job(more: Value) -> Value {
    let mut cron_job =
        json!({"metadata": {"name": "c"}, "spec": {"schedule": "* * * * *", "jobTemplate": {"spec": spec(json!({}))}}});
    for (key, value) in more.as_object().expect("an object") {
        cron_job["spec"][key] = value.clone();
    }
    default_cron_job(&mut cron_job);
    new_cron_job(&mut cron_job);
    cron_job
}

#[test]
fn a_small_job_is_completed() {
    let small = job(json!({}));
    assert_eq!((&small["spec"]["completions"], &small["spec"]["parallelism"]), (&json!(1), &json!(1)));
    assert_eq!(small["spec"]["selector"], json!({"matchLabels": {"batch.kubernetes.io/controller-uid": "u"}}));
    assert_eq!(small["spec"]["template"]["metadata"]["labels"]["job-name"], "j");
    assert_eq!(found(|causes| validate_job(&small, causes)), Vec::<String>::new());
    let mut again = small.clone();
    default_job(&mut again);
    assert_eq!(again, small);
    let queue = job(json!({"parallelism": 3}));
    assert!(queue["spec"].get("completions").is_none(), "any success ends a queue's workers");
}

#[test]
fn jobs_that_make_no_sense_are_refused() {
    for (more, expect) in [
        (json!({"parallelism": -1}), "spec.parallelism: Invalid value: -1: must be greater than or equal to 0"),
        (
            json!({"completionMode": "Indexed", "parallelism": 2}),
            "spec.completions: Required value: when completion mode is Indexed",
        ),
        (json!({"managedBy": "x/y"}), "spec.managedBy: Forbidden: not supported by this cluster: remove the field"),
        (
            json!({"selector": {"matchLabels": {"a": "b"}}}),
            "spec.selector: Invalid value: {\"matchLabels\":{\"a\":\"b\"}}: `selector` not auto-generated",
        ),
        (
            json!({"template": {"spec": {"containers": [{"name": "a", "image": "i"}]}}}),
            "spec.template.spec.restartPolicy: Unsupported value: \"Always\": supported values: \"OnFailure\", \"Never\"",
        ),
    ] {
        assert_eq!(found(|causes| validate_job(&job(more), causes)), [expect]);
    }
}

#[test]
fn what_a_job_does_stays() {
    let old = job(json!({"completions": 3}));
    let mut new = old.clone();
    new["spec"]["parallelism"] = json!(2);
    new["spec"]["suspend"] = json!(true);
    assert!(found(|causes| validate_job_update(&new, &old, causes)).is_empty());
    new["spec"]["template"]["spec"]["containers"][0]["image"] = json!("other");
    new["spec"]["completions"] = json!(4);
    let verdict = found(|causes| validate_job_update(&new, &old, causes));
    assert_eq!(verdict[0], "spec.completions: Invalid value: 4: field is immutable");
    assert!(verdict.len() == 2 && verdict[1].starts_with("spec.template: "), "{verdict:?}");
}

#[test]
fn a_schedule_is_read_when_it_is_applied() {
    let said = |more: Value| found(|causes| validate_cron_job(&cron_job(more), causes));
    assert_eq!(said(json!({})), Vec::<String>::new());
    let bad = said(json!({"schedule": "61 * * * *"}));
    assert_eq!(bad, ["spec.schedule: Invalid value: \"61 * * * *\": minute \"61\": \"61\" is not between 0 and 59"]);
    assert!(said(json!({"timeZone": "Middle/Earth"}))[0].contains("unknown time zone"));
    assert!(said(json!({"concurrencyPolicy": "Perhaps"}))[0].contains("Unsupported value"));
    let template = json!({"spec": spec(json!({"selector": {}}))});
    assert_eq!(said(json!({"jobTemplate": template})).len(), 1);
}
