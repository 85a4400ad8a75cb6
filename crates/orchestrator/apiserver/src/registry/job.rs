//! Defaults and validation for Jobs and CronJobs.

use super::pod::default_template;
use super::template::{check_counts, check_fixed, validate_restart, validate_template};
use crate::error::Cause;
use crate::object::{child, default, name, text, uid};
use cairn_cron::Schedule;
use jiff::tz::TimeZone;
use serde_json::{Value, json};

/// The label by which a job's pods are found; its value is the job's uid.
const CONTROLLER_UID: &str = "batch.kubernetes.io/controller-uid";
/// Kubernetes Job fields that are not supported.
const UNSERVED: [&str; 5] =
    ["podFailurePolicy", "successPolicy", "backoffLimitPerIndex", "maxFailedIndexes", "managedBy"];
/// A cron job's jobs are named after it and the minute.
const CRON_NAME_LIMIT: usize = 52;

/// Defaults to one completion and a backoff limit of six.
pub(super) fn default_job(job: &mut Value) {
    let spec = child(job, "spec");
    if !spec.contains_key("completions") && !spec.contains_key("parallelism") {
        spec.insert("completions".to_owned(), json!(1));
    }
    for (field, value) in [
        ("parallelism", json!(1)),
        ("backoffLimit", json!(6)),
        ("completionMode", json!("NonIndexed")),
        ("suspend", json!(false)),
        ("podReplacementPolicy", json!("TerminatingOrFailed")),
    ] {
        default(spec, field, value);
    }
    default_template(spec.entry("template").or_insert_with(|| json!({})));
}

/// A new job selects its pods by its own uid, and its template carries the labels for that.
pub(super) fn new_job(job: &mut Value) {
    let (own_name, own_uid) = (name(job).to_owned(), uid(job).to_owned());
    let spec = child(job, "spec");
    default(spec, "selector", json!({"matchLabels": {CONTROLLER_UID: own_uid}}));
    let template = spec.entry("template").or_insert_with(|| json!({}));
    let metadata = child(template, "metadata");
    if let Some(labels) = metadata.entry("labels").or_insert_with(|| json!({})).as_object_mut() {
        for (label, value) in [
            (CONTROLLER_UID, &own_uid),
            ("batch.kubernetes.io/job-name", &own_name),
            ("controller-uid", &own_uid),
            ("job-name", &own_name),
        ] {
            default(labels, label, value.as_str());
        }
    }
    job["status"] = json!({});
}

/// A job as a whole.
pub(super) fn validate_job(job: &Value, causes: &mut Vec<Cause>) {
    let spec = &job["spec"];
    validate_spec(spec, "spec", causes);
    if spec["selector"] != json!({"matchLabels": {CONTROLLER_UID: uid(job)}}) {
        causes.push(Cause::invalid("spec.selector", &spec["selector"], "`selector` not auto-generated"));
    }
}

fn validate_spec(spec: &Value, path: &str, causes: &mut Vec<Cause>) {
    let counts = ["parallelism", "completions", "activeDeadlineSeconds", "backoffLimit", "ttlSecondsAfterFinished"];
    check_counts(spec, path, &counts, causes);
    for field in UNSERVED.iter().filter(|field| spec.get(**field).is_some()) {
        causes.push(Cause::forbidden(format!("{path}.{field}"), "not supported by this cluster: remove the field"));
    }
    if spec["manualSelector"] == true {
        let why = "manual selectors are not supported: remove selector and manualSelector";
        causes.push(Cause::forbidden(format!("{path}.manualSelector"), why));
    }
    for (field, allowed) in
        [("completionMode", ["NonIndexed", "Indexed"]), ("podReplacementPolicy", ["TerminatingOrFailed", "Failed"])]
    {
        if let Some(given) = spec.get(field).filter(|given| !allowed.contains(&given.as_str().unwrap_or_default())) {
            causes.push(Cause::not_supported(format!("{path}.{field}"), given, &allowed));
        }
    }
    if spec["completionMode"] == "Indexed" && spec.get("completions").is_none() {
        causes.push(Cause::required(format!("{path}.completions"), "when completion mode is Indexed"));
    }
    let template = format!("{path}.template");
    validate_template(&spec["template"], &template, causes);
    validate_restart(&spec["template"], &template, &["OnFailure", "Never"], causes);
}

/// A job's work is immutable; its parallelism, deadline and backoff limit may change.
pub(super) fn validate_job_update(new: &Value, old: &Value, causes: &mut Vec<Cause>) {
    check_fixed(new, old, &["completions", "completionMode", "selector", "template"], causes);
}

/// Jobs may overlap; the last three that succeeded are kept, and the last that failed.
pub(super) fn default_cron_job(cron_job: &mut Value) {
    let spec = child(cron_job, "spec");
    for (field, value) in [
        ("concurrencyPolicy", json!("Allow")),
        ("suspend", json!(false)),
        ("successfulJobsHistoryLimit", json!(3)),
        ("failedJobsHistoryLimit", json!(1)),
    ] {
        default(spec, field, value);
    }
    let job = child(spec.entry("jobTemplate").or_insert_with(|| json!({})), "spec");
    default_template(job.entry("template").or_insert_with(|| json!({})));
}

/// Resets the status of a new CronJob.
pub(super) fn new_cron_job(cron_job: &mut Value) {
    cron_job["status"] = json!({});
}

/// The schedule makes sense, and so do the jobs.
pub(super) fn validate_cron_job(cron_job: &Value, causes: &mut Vec<Cause>) {
    let spec = &cron_job["spec"];
    if name(cron_job).len() > CRON_NAME_LIMIT {
        let why = format!("must be no more than {CRON_NAME_LIMIT} characters");
        causes.push(Cause::invalid("metadata.name", &json!(name(cron_job)), why));
    }
    match text(spec, "/schedule") {
        "" => causes.push(Cause::required("spec.schedule", "")),
        schedule => {
            if let Err(why) = Schedule::parse(schedule) {
                causes.push(Cause::invalid("spec.schedule", &spec["schedule"], why));
            }
        }
    }
    if let Some(zone) = spec.get("timeZone")
        && TimeZone::get(zone.as_str().unwrap_or_default()).is_err()
    {
        let why = "unknown time zone: name one that the control plane's hosts have, like Europe/Berlin or Etc/UTC";
        causes.push(Cause::invalid("spec.timeZone", zone, why));
    }
    let policies = ["Allow", "Forbid", "Replace"];
    if !policies.contains(&text(spec, "/concurrencyPolicy")) {
        causes.push(Cause::not_supported("spec.concurrencyPolicy", &spec["concurrencyPolicy"], &policies));
    }
    let counts = ["startingDeadlineSeconds", "successfulJobsHistoryLimit", "failedJobsHistoryLimit"];
    check_counts(spec, "spec", &counts, causes);
    let job = &spec["jobTemplate"]["spec"];
    validate_spec(job, "spec.jobTemplate.spec", causes);
    if job.get("selector").is_some() {
        causes.push(Cause::forbidden("spec.jobTemplate.spec.selector", "`selector` will be auto-generated"));
    }
}

#[cfg(test)]
#[path = "job_tests.rs"]
mod tests;
