//! Jobs step by step: given the job's status and its pods, what comes next.

use serde_json::{Value, json};

use super::*;
use crate::base::reconcile::given::object;
use crate::workloads::job::tally::{COUNTED, INDEX};

fn now() -> Timestamp {
    "2026-01-01T01:00:00Z".parse().unwrap()
}

fn job(spec: Value, status: Value) -> Arc<Job> {
    let mut whole = json!({"completions": 1, "parallelism": 1, "backoffLimit": 6, "template": {"spec": {
        "restartPolicy": "Never", "containers": []}}});
    for (key, value) in spec.as_object().unwrap() {
        whole[key] = value.clone();
    }
    object(json!({"metadata": {"name": "j", "namespace": "ns", "uid": "u"}, "spec": whole, "status": status}))
}

/// A job that has begun, with the numbers that its pods give.
fn begun(spec: Value, more: Value) -> Arc<Job> {
    let mut status = json!({"startTime": "2026-01-01T00:59:00Z", "active": 0, "ready": 0, "terminating": 0,
        "succeeded": 0, "failed": 0});
    for (key, value) in more.as_object().unwrap() {
        status[key] = value.clone();
    }
    job(spec, status)
}

fn pod(name: &str, phase: &str) -> Arc<Pod> {
    let ended = json!([{"name": "c", "image": "", "imageID": "", "ready": false, "restartCount": 0,
        "state": {"terminated": {"exitCode": 0, "finishedAt": "2026-01-01T00:59:58Z"}}}]);
    object(json!({"metadata": {"name": name, "uid": name, "creationTimestamp": "2026-01-01T00:59:30Z"},
        "status": {"phase": phase, "containerStatuses": ended}}))
}

fn with(pod: &Arc<Pod>, key: &str, value: &str) -> Arc<Pod> {
    let mut changed = Pod::clone(pod);
    changed.annotations_mut().insert(key.to_owned(), value.to_owned());
    Arc::new(changed)
}

fn told(plan: Plan) -> JobStatus {
    match plan.step {
        Step::Tell(status) => *status,
        other => panic!("it should tell: {other:?}"),
    }
}

fn made(plan: &Plan) -> Vec<Option<i32>> {
    let Step::Work { make, .. } = &plan.step else { panic!("it should work: {plan:?}") };
    make.iter().map(|new| new.index).collect()
}

fn condition(status: &JobStatus) -> Option<(&str, &str)> {
    let last = status.conditions.as_ref()?.last()?;
    Some((last.type_.as_str(), last.reason.as_deref().unwrap_or_default()))
}

#[test]
fn a_job_begins_works_and_ends() {
    let fresh = job(json!({}), json!({}));
    let status = told(decide(&fresh, &[], now()));
    assert_eq!((status.start_time, status.active), (Some(Time(now())), Some(0)));

    let begun_ = begun(json!({}), json!({}));
    let first = decide(&begun_, &[], now());
    assert_eq!(made(&first), [None]);
    assert_eq!(decide(&begun_, &[], now()), first, "the same name again, which comes to nothing");

    let status = told(decide(&begun_, &[pod("a", "Running")], now()));
    assert_eq!((status.active, status.succeeded), (Some(1), Some(0)));
    let status = told(decide(&begun_, &[pod("a", "Succeeded")], now()));
    assert_eq!((status.succeeded, condition(&status)), (Some(1), Some(("Complete", "CompletionsReached"))));
    assert_eq!(status.completion_time, Some(Time(now())));
}

#[test]
fn each_pod_counts_once_whatever_becomes_of_it() {
    let three = json!({"completions": 3});
    let (ended, marked) = ([pod("a", "Succeeded")], [with(&pod("a", "Succeeded"), COUNTED, "true")]);
    let status = told(decide(&begun(three.clone(), json!({})), &ended, now()));
    assert_eq!(status.succeeded, Some(0));
    let listed = json!({"uncountedTerminatedPods": {"succeeded": ["a"]}});
    assert_eq!(status.uncounted_terminated_pods.unwrap().succeeded, Some(vec!["a".to_owned()]));

    let job = begun(three.clone(), listed);
    assert_eq!(decide(&job, &ended, now()).step, Step::Mark(ended.to_vec()));
    for pods in [&marked[..], &[]] {
        let status = told(decide(&job, pods, now()));
        assert_eq!((status.succeeded, status.uncounted_terminated_pods), (Some(1), None));
    }
    let counted = begun(three, json!({"succeeded": 1}));
    assert_eq!(made(&decide(&counted, &marked, now())), [None], "one at a time; the marked one does not count again");
}

#[test]
fn an_indexed_job_fills_its_gaps() {
    let spec = json!({"completions": 5, "parallelism": 3, "completionMode": "Indexed"});
    let done = json!({"completedIndexes": "0,2", "succeeded": 2, "active": 1});
    let running = [with(&pod("j-1-x", "Running"), INDEX, "1")];
    let plan = decide(&begun(spec.clone(), done.clone()), &running, now());
    assert_eq!(made(&plan), [Some(3), Some(4)]);
    let Step::Work { make, .. } = plan.step else { panic!("it works") };
    assert!(make[0].name.starts_with("j-3-") && make[0].name.len() == 9, "{make:?}");

    let third = with(&pod("j-3-x", "Succeeded"), INDEX, "3");
    let status = told(decide(&begun(spec, done), &[running[0].clone(), third], now()));
    assert_eq!((status.completed_indexes.as_deref(), status.succeeded), (Some("0,2,3"), Some(3)));
}

#[test]
fn failures_are_waited_for_and_limited() {
    let counted = |name: &str| with(&pod(name, "Failed"), COUNTED, "true");
    let once = begun(json!({}), json!({"failed": 1}));
    let plan = decide(&once, &[counted("a")], now());
    assert_eq!(plan, Plan { step: Step::Rest, again: Some(Duration::from_secs(8)) }, "ten seconds after its end");
    let twice = decide(&begun(json!({}), json!({"failed": 2})), &[counted("a"), counted("b")], now());
    assert_eq!(twice.again, Some(Duration::from_secs(18)));

    let status = told(decide(&begun(json!({"backoffLimit": 0}), json!({})), &[pod("a", "Failed")], now()));
    assert_eq!((status.failed, condition(&status)), (Some(1), Some(("Failed", "BackoffLimitExceeded"))));
    let late = begun(json!({"activeDeadlineSeconds": 60}), json!({"active": 1}));
    let status = told(decide(&late, &[pod("a", "Running")], now()));
    assert_eq!(condition(&status), Some(("Failed", "DeadlineExceeded")));
    let soon = begun(json!({"activeDeadlineSeconds": 70}), json!({"active": 1}));
    let plan = decide(&soon, &[pod("a", "Running")], now());
    assert_eq!(plan, Plan { step: Step::Rest, again: Some(Duration::from_secs(10)) });
}

#[test]
fn restarts_in_place_count_against_the_limit() {
    let template = json!({"spec": {"restartPolicy": "OnFailure", "containers": []}});
    let mut again = Pod::clone(&pod("a", "Running"));
    again.status.as_mut().unwrap().container_statuses.as_mut().unwrap()[0].restart_count = 2;
    let pods = [Arc::new(again)];
    let with_limit = |limit: i32| begun(json!({"template": template, "backoffLimit": limit}), json!({"active": 1}));
    assert_eq!(decide(&with_limit(3), &pods, now()).step, Step::Rest);
    let status = told(decide(&with_limit(2), &pods, now()));
    assert_eq!(condition(&status), Some(("Failed", "BackoffLimitExceeded")));
}

#[test]
fn a_suspended_job_has_no_pods_and_no_clock() {
    let running = [pod("a", "Running")];
    let suspended = json!({"suspend": true, "activeDeadlineSeconds": 1});
    let status = told(decide(&begun(suspended.clone(), json!({"active": 1})), &running, now()));
    assert_eq!((&status.start_time, condition(&status)), (&None, Some(("Suspended", "JobSuspended"))));
    let job_ = Job { status: Some(status), ..Job::clone(&job(suspended, json!({}))) };
    let work = Step::Work { remove: running.to_vec(), make: Vec::new() };
    assert_eq!(decide(&job_, &running, now()).step, work);

    let mut resumed = job_;
    resumed.spec.as_mut().unwrap().suspend = Some(false);
    let status = told(decide(&resumed, &[], now()));
    assert_eq!((&status.start_time, condition(&status)), (&Some(Time(now())), Some(("Suspended", "JobResumed"))));
}

#[test]
fn fewer_are_wanted_than_run() {
    let job = begun(json!({"completions": 9, "parallelism": 1}), json!({"active": 2}));
    let Step::Work { remove, make } = decide(&job, &[pod("a", "Running"), pod("b", "Pending")], now()).step else {
        panic!("one is too many")
    };
    assert_eq!((remove.len(), make.len()), (1, 0));
}

#[test]
fn of_a_queues_workers_one_success_is_enough() {
    let queue = json!({"completions": null, "parallelism": 2});
    assert_eq!(made(&decide(&begun(queue.clone(), json!({})), &[], now())), [None, None]);
    let done = with(&pod("a", "Succeeded"), COUNTED, "true");
    let left = begun(queue.clone(), json!({"succeeded": 1, "active": 1}));
    assert_eq!(decide(&left, &[done.clone(), pod("b", "Running")], now()).step, Step::Rest);
    let status = told(decide(&begun(queue, json!({"succeeded": 1})), &[done], now()));
    assert_eq!(condition(&status), Some(("Complete", "CompletionsReached")));
}

#[test]
fn after_its_end_a_job_stops_its_pods_and_goes_in_its_time() {
    let end =
        json!({"conditions": [{"type": "Failed", "status": "True", "lastTransitionTime": "2026-01-01T00:59:50Z"}]});
    let running = [pod("a", "Running")];
    let kept = begun(json!({}), end.clone());
    assert_eq!(decide(&kept, &running, now()).step, Step::Work { remove: running.to_vec(), make: Vec::new() });
    assert_eq!(decide(&kept, &[], now()), Plan { step: Step::Rest, again: None });
    let ttl = |seconds: i32| begun(json!({"ttlSecondsAfterFinished": seconds}), end.clone());
    assert_eq!(decide(&ttl(15), &[], now()).again, Some(Duration::from_secs(5)));
    assert_eq!(decide(&ttl(10), &[], now()).step, Step::Expire);
}
