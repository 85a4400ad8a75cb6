//! Cells of jobs, cron jobs and daemon sets.

use super::{age, column, or_none, pods_of, typed, wide};
use crate::object::{is_deleting, list, map, name, text};
use crate::registry::Column;
use crate::time;
use jiff::Timestamp;
use serde_json::{Value, json};

pub(crate) const JOB: &[Column] = &[
    column("Name"),
    column("Status"),
    column("Completions"),
    column("Duration"),
    column("Age"),
    wide("Containers"),
    wide("Images"),
    wide("Selector"),
];
pub(crate) fn job(object: &Value, now: Timestamp) -> Vec<Value> {
    let (spec, status) = (&object["spec"], &object["status"]);
    let done = status["succeeded"].as_i64().unwrap_or(0);
    let completions = match (spec["completions"].as_i64(), spec["parallelism"].as_i64().unwrap_or(0)) {
        (Some(wanted), _) => format!("{done}/{wanted}"),
        (None, workers) if workers > 1 => format!("{done}/1 of {workers}"),
        _ => format!("{done}/1"),
    };
    let mut cells = vec![
        json!(name(object)),
        json!(job_status(object)),
        json!(completions),
        json!(duration(status, now)),
        age(object, now),
    ];
    cells.extend(pods_of(&spec["template"], &spec["selector"]));
    cells
}

fn job_status(object: &Value) -> &'static str {
    let conditions = list(object, "/status/conditions");
    let is = |kind: &str| conditions.iter().any(|one| one["type"] == kind && one["status"] == "True");
    if let Some(end) = ["Complete", "Failed"].into_iter().find(|end| is(end)) {
        return end;
    }
    if is_deleting(object) {
        return "Terminating";
    }
    if is("Suspended") { "Suspended" } else { "Running" }
}

/// How long a job took, or takes so far.
fn duration(status: &Value, now: Timestamp) -> String {
    let at = |field: &str| text(status, field).parse::<Timestamp>().ok();
    let Some(start) = at("/startTime") else { return String::new() };
    time::human(at("/completionTime").unwrap_or(now).as_second() - start.as_second())
}

fn labels(object: &Value, pointer: &str) -> String {
    let labels = map(object, pointer).into_iter().flatten();
    labels.map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default())).collect::<Vec<_>>().join(",")
}

pub(crate) const CRON_JOB: &[Column] = &[
    column("Name"),
    column("Schedule"),
    column("Timezone"),
    column("Suspend"),
    typed("Active", "integer"),
    column("Last Schedule"),
    column("Age"),
    wide("Containers"),
    wide("Images"),
    wide("Selector"),
];
pub(crate) fn cron_job(object: &Value, now: Timestamp) -> Vec<Value> {
    let (spec, status) = (&object["spec"], &object["status"]);
    let last = status["lastScheduleTime"].as_str();
    let mut cells = vec![
        json!(name(object)),
        json!(text(spec, "/schedule")),
        or_none(text(spec, "/timeZone")),
        json!(if spec["suspend"] == true { "True" } else { "False" }),
        json!(list(status, "/active").len()),
        json!(last.map_or_else(|| "<none>".to_owned(), |last| time::age(Some(last), now))),
        age(object, now),
    ];
    cells.extend(pods_of(&spec["jobTemplate"]["spec"]["template"], &Value::Null));
    cells
}

pub(crate) const DAEMON_SET: &[Column] = &[
    column("Name"),
    typed("Desired", "integer"),
    typed("Current", "integer"),
    typed("Ready", "integer"),
    typed("Up-to-date", "integer"),
    typed("Available", "integer"),
    column("Node Selector"),
    column("Age"),
    wide("Containers"),
    wide("Images"),
    wide("Selector"),
];
pub(crate) fn daemon_set(object: &Value, now: Timestamp) -> Vec<Value> {
    let (spec, status) = (&object["spec"], &object["status"]);
    let count = |field: &str| json!(status[field].as_i64().unwrap_or(0));
    let mut cells = vec![
        json!(name(object)),
        count("desiredNumberScheduled"),
        count("currentNumberScheduled"),
        count("numberReady"),
        count("updatedNumberScheduled"),
        count("numberAvailable"),
        or_none(&labels(spec, "/template/spec/nodeSelector")),
        age(object, now),
    ];
    cells.extend(pods_of(&spec["template"], &spec["selector"]));
    cells
}

#[cfg(test)]
mod tests {
    use super::{cron_job, daemon_set, job};
    use jiff::Timestamp;
    use serde_json::{Value, json};

    fn cells(row: fn(&Value, Timestamp) -> Vec<Value>, object: &Value) -> String {
        let now: Timestamp = "2026-11-23T00:10:00Z".parse().expect("a time");
        let cells = row(object, now).into_iter();
        cells.map(|cell| cell.as_str().map_or_else(|| cell.to_string(), str::to_owned)).collect::<Vec<_>>().join("|")
    }

    #[test]
    fn rows_as_kubectls_users_know_them() {
        let meta = json!({"name": "a", "creationTimestamp": "2026-11-23T00:08:30Z"});
        let selector = json!({"matchLabels": {"app": "a"}});
        let template = json!({"spec": {"containers": [{"name": "c", "image": "i:1"}, {"name": "d", "image": "j"}]}});
        let mut object = json!({"metadata": meta, "spec": {"completions": 3, "template": template, "selector": selector},
            "status": {"succeeded": 2, "startTime": "2026-11-23T00:09:00Z"}});
        assert_eq!(cells(job, &object), "a|Running|2/3|60s|90s|c,d|i:1,j|app=a");
        object["status"]["conditions"] = json!([{"type": "Complete", "status": "True"}]);
        object["status"]["completionTime"] = json!("2026-11-23T00:09:10Z");
        assert_eq!(cells(job, &object), "a|Complete|2/3|10s|90s|c,d|i:1,j|app=a");
        let nightly = json!({"metadata": meta, "spec": {"schedule": "0 3 * * *", "jobTemplate": {"spec": {"template": template}}},
            "status": {"active": [{}], "lastScheduleTime": "2026-11-23T00:09:50Z"}});
        assert_eq!(cells(cron_job, &nightly), "a|0 3 * * *|<none>|False|1|10s|90s|c,d|i:1,j|<none>");
        let set = json!({"metadata": meta, "spec": {"template": template, "selector": selector},
            "status": {"desiredNumberScheduled": 3, "currentNumberScheduled": 3, "numberReady": 2}});
        assert_eq!(cells(daemon_set, &set), "a|3|3|2|0|0|<none>|90s|c,d|i:1,j|app=a");
    }
}
