//! Tests the chain of a healthy cluster, and of clusters with one fault each.

use cairn_proto::attach::Exported;
use cairn_proto::meta::{HealthCheck, PoolRules, Trashed};
use cairn_types::map::VolumeFence;
use cairn_types::{Epoch, OsdId, VolumeId};
use serde_json::json;

use super::{Chain, State, explain};
use crate::fixture::{FIRST, Fixture, pod};
use crate::input::{Kind, LocalExports, Objects};

fn names(chain: &Chain) -> Vec<&str> {
    chain.links.iter().map(|link| link.what.as_str()).collect()
}

#[test]
fn a_whole_chain_has_every_link_after_what_it_depends_on() {
    let chain = explain(&Fixture::new().input());
    assert_eq!(chain.broken(), None);
    let expected = [
        "metadata service",
        "OSDs of pool default",
        "placement groups of pool default",
        "pool default",
        "class fast",
        "claim default/data",
        "persistent volume pvc-1",
        "volume id:7",
        "place of pod default/shell",
        "node a",
        "driver csi.cairn.dev on node a",
        "attach daemon on node a",
        "attachment of pvc-1 to node a",
        "device of volume id:7 on node a",
        "volumes of pod default/shell",
        "container main of pod default/shell",
        "pod default/shell",
    ];
    assert_eq!(names(&chain), expected);
    assert!(chain.links.iter().all(|link| link.state == State::Healthy && link.remedy.is_none()));
}

/// A fault, the first broken link that it causes, and texts that the link's cause and remedy contain.
type Case = (fn(&mut Fixture), &'static str, &'static str, &'static str);

fn check(situations: &[Case]) {
    for (at, (happens, what, cause, remedy)) in situations.iter().enumerate() {
        let mut fixture = Fixture::new();
        happens(&mut fixture);
        let chain = explain(&fixture.input());
        let broken = chain.broken().unwrap_or_else(|| panic!("situation {at}, {what}: no link is broken"));
        assert_eq!(broken.what, *what, "situation {at}: {broken:?}");
        assert!(broken.fact.contains(cause), "situation {at}: {broken:?}");
        assert!(broken.remedy.as_ref().is_some_and(|given| given.contains(remedy)), "situation {at}: {broken:?}");
    }
}

#[test]
fn a_scoped_handle_leads_to_a_volume_only_in_its_own_cluster() {
    const OTHER: &str = "0b7e3c1a-52d4-4f6e-9a80-c3d2e1f00a17";
    let explained = |cluster: &str| {
        let mut fixture = Fixture::new();
        fixture.the(Kind::Volume)["spec"]["csi"]["volumeHandle"] = json!(format!("{cluster}-7"));
        explain(&fixture.input())
    };
    let ours = Fixture::new().storage.map.cluster.to_string();
    assert_eq!(names(&explained(&ours)), names(&explain(&Fixture::new().input())));
    assert_eq!(explained(&ours).broken(), None);
    let chain = explained(OTHER);
    let broken = chain.broken().expect("the volume is another cluster's");
    assert_eq!(broken.what, "persistent volume pvc-1");
    assert!(broken.fact.contains(OTHER) && broken.fact.contains(&ours), "{broken:?}");
    assert!(broken.remedy.as_ref().is_some_and(|remedy| remedy.contains("Retain")), "{broken:?}");
    assert!(!names(&chain).contains(&"device of volume id:7 on node a"));
}

#[test]
fn claims_without_a_volume() {
    let claim = "claim default/data";
    check(&[
        (
            |fixture| {
                fixture.unbound();
                fixture.the(Kind::Claim)["spec"]["storageClassName"] = json!("slow");
            },
            "class slow",
            "existing classes: fast",
            r#""metadata":{"name":"slow"}"#,
        ),
        (
            |fixture| {
                fixture.unbound();
                fixture.the(Kind::Claim)["metadata"]["annotations"]["volume.beta.kubernetes.io/storage-class"] =
                    json!("slow");
            },
            "class slow",
            "existing classes: fast",
            r#""metadata":{"name":"slow"}"#,
        ),
        (
            |fixture| {
                fixture.unbound();
                fixture.the(Kind::Claim)["spec"]["storageClassName"] = json!(null);
            },
            "class",
            "none is the default",
            "kubectl annotate storageclass fast storageclass.kubernetes.io/is-default-class=true",
        ),
        (
            |fixture| {
                fixture.unbound();
                fixture.the(Kind::Class)["volumeBindingMode"] = json!("WaitForFirstConsumer");
                fixture.all(Kind::Pod).clear();
            },
            claim,
            "no pod uses it",
            "kubectl -n default run data-user",
        ),
        (
            // The claim waits for the pod, so that the pod's trouble is what counts.
            |fixture| {
                fixture.unbound();
                fixture.the(Kind::Class)["volumeBindingMode"] = json!("WaitForFirstConsumer");
                fixture.unscheduled("0/2 nodes are available: 2 Insufficient cpu.");
            },
            "place of pod default/shell",
            "Insufficient cpu",
            "cairn token create",
        ),
        (
            |fixture| {
                fixture.refused("pool `default` has a quota", json!({}));
                fixture.storage.pools[0].rules = Some(PoolRules { quota: 1 << 30, ..PoolRules::default() });
            },
            claim,
            "has a quota",
            "cairn pool set default --quota 2Gi",
        ),
        (
            |fixture| fixture.refused("there is no pool `gold`", json!({"pool": "gold"})),
            claim,
            "no pool `gold`",
            "cairn pool create gold",
        ),
        (
            |fixture| fixture.refused("there are OSDs on 3 hosts", json!({"replicas": "5"})),
            claim,
            "3 hosts",
            "cairn token create",
        ),
        (
            |fixture| {
                fixture.refused("pool `default` has 0 bytes free", json!({}));
                (fixture.storage.pools[0].available, fixture.storage.pools[0].trashed_bytes) = (0, 1 << 30);
            },
            claim,
            "0 bytes free",
            "cairn trash purge --all",
        ),
        (|fixture| fixture.unbound(), claim, "no event gives a reason", "cairn up"),
        (|fixture| fixture.all(Kind::Claim).clear(), claim, "does not exist", r#""kind":"PersistentVolumeClaim""#),
    ]);
}

#[test]
fn storage_that_does_not_serve() {
    check(&[
        (
            |fixture| {
                fixture.down(1);
                fixture.down(2);
            },
            "OSDs of pool default",
            "osd-1 on host b is down, and placement group 1.0 serves no I/O without it",
            "ssh b cairn up",
        ),
        (
            |fixture| fixture.storage.map.pgs.get_mut(&FIRST).expect("it is there").isr = vec![OsdId(0)],
            "placement groups of pool default",
            "1.0 serves no I/O: 1 of the 2 copies",
            "cairn osd moves",
        ),
        (
            |fixture| {
                let (code, details) = ("OSD_FULL".into(), vec!["osd-2 holds 96 GiB of 100 GiB (96 %)".into()]);
                fixture.storage.health.checks.push(HealthCheck { code, details, ..HealthCheck::default() });
            },
            "OSDs of pool default",
            "osd-2 holds 96 GiB",
            "cairn osd create",
        ),
        (
            |fixture| fixture.storage.volumes[0].trashed = Some(Trashed::default()),
            "volume id:7",
            "in the trash",
            "cairn volume undelete id:7",
        ),
        (
            |fixture| {
                fixture.storage.volumes.clear();
                let purging_fence = VolumeFence { purging: true, ..VolumeFence::default() };
                fixture.storage.map.volumes.insert(VolumeId(7), purging_fence);
            },
            "volume id:7",
            "its data is being removed",
            "kubectl -n default delete pvc data",
        ),
        (
            |fixture| fixture.storage.volumes[0].restoring = 3,
            "volume id:7",
            "rolled back",
            "cairn volume rollback id:7 --to id:3",
        ),
    ]);
}

#[test]
fn nodes_and_the_way_to_them() {
    let (attachment, device) = ("attachment of pvc-1 to node a", "device of volume id:7 on node a");
    check(&[
        (|fixture| fixture.ready(0, "False", "no runtime"), "node a", "not ready: no runtime", "ssh a cairn up"),
        (|fixture| fixture.ready(0, "Unknown", "no lease"), "node a", "not responding: no lease", "ssh a cairn up"),
        (
            |fixture| fixture.the(Kind::CsiNode)["spec"]["drivers"] = json!([]),
            "driver csi.cairn.dev on node a",
            "not registered",
            "ssh a cairn up",
        ),
        (
            |fixture| {
                fixture.the(Kind::CsiNode)["spec"]["drivers"] = json!([]);
                fixture.up = None;
            },
            "driver csi.cairn.dev on node a",
            "not registered",
            "app.kubernetes.io/component=csi-node",
        ),
        (
            |fixture| fixture.storage.nodes[0].fenced_by = "10.0.0.0/24".into(),
            "attach daemon on node a",
            "10.0.0.0/24 is fenced off",
            "cairn node unfence 10.0.0.0/24",
        ),
        (
            |fixture| {
                fixture.the(Kind::Attachment)["spec"]["nodeName"] = json!("b");
                fixture.ready(1, "Unknown", "no lease");
            },
            attachment,
            "node b, which is not responding",
            "kubectl taint nodes b node.kubernetes.io/out-of-service=nodeshutdown:NoExecute",
        ),
        (
            |fixture| {
                fixture.the(Kind::Attachment)["spec"]["nodeName"] = json!("b");
                fixture.all(Kind::Pod).push(pod("other", "b"));
            },
            attachment,
            "pod default/other uses it there",
            "kubectl -n default delete pod other",
        ),
        (
            |fixture| {
                let error = json!({"attached": false, "attachError": {"message": "the node is full"}});
                fixture.the(Kind::Attachment)["status"] = error;
            },
            attachment,
            "the node is full",
            "kubectl describe volumeattachment csi-1",
        ),
        (
            // The previous attachment is not fenced yet.
            |fixture| {
                fixture.unstarted();
                fixture.storage.volumes[0].attachments.clear();
                fixture.storage.map.osds.get_mut(&OsdId(1)).expect("it is there").acked_epoch = Epoch(4);
            },
            device,
            "osd-1 on host b has not acknowledged the fence of earlier attachments",
            "ssh b \"pkill",
        ),
        (
            |fixture| fixture.storage.volumes[0].attachments.clear(),
            device,
            "has lost the volume",
            "kubectl -n default delete pod shell",
        ),
        (
            |fixture| {
                let (device, state) = ("/dev/loop3".into(), "fenced".into());
                let exports = vec![Exported { volume: 7, device, state, ..Exported::default() }];
                fixture.here = Some(LocalExports { node: "a".into(), exports });
            },
            device,
            "/dev/loop3 is fenced",
            "kubectl -n default delete pod shell",
        ),
    ]);
}

#[test]
fn pods_that_do_not_run() {
    let (place, container) = ("place of pod default/shell", "container main of pod default/shell");
    check(&[
        (
            |fixture| {
                fixture.unscheduled("0/2 nodes are available: 2 node(s) had untolerated taint {gpu: yes}.");
                fixture.all(Kind::Node)[1]["spec"] = json!({"taints": [{"key": "gpu", "effect": "NoSchedule"}]});
            },
            place,
            "untolerated taint",
            "kubectl taint nodes b gpu-",
        ),
        (
            |fixture| {
                fixture.unscheduled("0/2 nodes are available: 2 node(s) had volume node affinity conflict.");
                fixture.all(Kind::Node)[1]["spec"] = json!({"unschedulable": true});
            },
            place,
            "volume node affinity",
            "kubectl uncordon b",
        ),
        (
            |fixture| {
                fixture.unscheduled("0/2 nodes are available: 2 node(s) didn't match Pod's node affinity/selector.");
                fixture.the(Kind::Pod)["spec"]["nodeSelector"] = json!({"disk": "fast"});
            },
            place,
            "affinity/selector",
            "kubectl label nodes a disk=fast",
        ),
        (
            |fixture| {
                fixture.unstarted();
                fixture.event("shell", "FailedMount", "volume \"c\": configmap \"settings\" not found; create it");
            },
            "volumes of pod default/shell",
            "\"settings\" not found",
            "kubectl -n default create configmap settings",
        ),
        (
            |fixture| {
                let waiting = json!({"reason": "ImagePullBackOff", "message": "no such host"});
                fixture.container(json!({"name": "main", "image": "nope", "state": {"waiting": waiting}}));
            },
            container,
            "image nope cannot be pulled: no such host",
            "kubectl -n default set image pod/shell main=IMAGE",
        ),
        (
            |fixture| {
                let last = json!({"terminated": {"exitCode": 3, "message": "a\nno such table\n"}});
                let waiting = json!({"reason": "CrashLoopBackOff"});
                fixture.container(json!({"name": "main", "state": {"waiting": waiting}, "lastState": last}));
            },
            container,
            "exit code 3: no such table",
            "kubectl -n default logs shell -c main --previous",
        ),
        (
            |fixture| {
                fixture.event("shell", "Unhealthy", "Readiness probe failed: 503");
                fixture.container(json!({"name": "main", "ready": false, "state": {"running": {}}}));
            },
            container,
            "not ready: Readiness probe failed: 503",
            "kubectl -n default logs shell -c main",
        ),
    ]);
}

#[test]
fn what_is_deleted_and_held() {
    let claim = "claim default/data";
    check(&[
        (
            |fixture| {
                let metadata = &mut fixture.the(Kind::Claim)["metadata"];
                metadata["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
                metadata["finalizers"] = json!(["example.com/backup", "kubernetes.io/pvc-protection"]);
            },
            claim,
            "the finalizer example.com/backup",
            r#"-p '{"metadata":{"finalizers":["kubernetes.io/pvc-protection"]}}'"#,
        ),
        (
            |fixture| {
                let metadata = &mut fixture.the(Kind::Claim)["metadata"];
                metadata["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
                metadata["finalizers"] = json!(["kubernetes.io/pvc-protection"]);
            },
            claim,
            "pod default/shell still uses it",
            "kubectl -n default delete pod shell",
        ),
        (
            |fixture| {
                fixture.the(Kind::Volume)["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
                fixture.the(Kind::Volume)["metadata"]["finalizers"] = json!(["kubernetes.io/pv-protection"]);
            },
            "persistent volume pvc-1",
            "claim default/data is bound to it",
            "kubectl -n default delete pvc data",
        ),
    ]);
}

/// The first broken link of the claim, after `fault`.
fn broken_link_of_claim(fault: impl FnOnce(&mut Fixture)) -> Option<(String, String)> {
    let mut fixture = Fixture::new();
    fault(&mut fixture);
    let subject = crate::Subject::Claim { namespace: "default".into(), name: "data".into() };
    let link = explain(&crate::Input { subject, ..fixture.input() }).broken()?.clone();
    Some((link.what, link.remedy?))
}

#[test]
fn a_claim_is_not_whole_while_its_pod_cannot_unmount_it() {
    let stop = |fixture: &mut Fixture, phase: &str| {
        fixture.container(json!({"name": "main", "state": {"terminated": {"exitCode": 0}}}));
        fixture.the(Kind::Pod)["status"]["phase"] = json!(phase);
    };
    let delete = |fixture: &mut Fixture, kind| {
        fixture.the(kind)["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    };
    let fail =
        |fixture: &mut Fixture| fixture.event("shell", "FailedUnMount", "v: /pods/1/mount is still in use; stop it");
    let busy = Some(("volumes of pod default/shell".to_owned(), "ssh a fuser -vm /pods/1/mount".to_owned()));
    for (phase, deleted) in [
        ("Running", &[Kind::Pod][..]),
        ("Failed", &[Kind::Pod]),
        ("Failed", &[Kind::Pod, Kind::Claim]),
        ("Succeeded", &[]),
    ] {
        let broken = broken_link_of_claim(|fixture| {
            stop(fixture, phase);
            deleted.iter().for_each(|kind| delete(fixture, *kind));
            fail(fixture);
        });
        assert_eq!(broken, busy, "{phase} {deleted:?}");
    }

    let without_event = broken_link_of_claim(|fixture| {
        stop(fixture, "Failed");
        delete(fixture, Kind::Pod);
    });
    assert_eq!(without_event.map(|link| link.0).as_deref(), Some("pod default/shell"));
    let unmounted_since = broken_link_of_claim(|fixture| {
        stop(fixture, "Succeeded");
        fail(fixture);
        fixture.storage.volumes[0].attachments.clear();
    });
    assert_eq!(unmounted_since, None);
    assert_eq!(broken_link_of_claim(|fixture| delete(fixture, Kind::Pod)), None, "it is within its grace period");
}

#[test]
fn a_silent_layer_is_named_and_the_others_go_on() {
    let silent = |chain: &Chain| chain.silent().map(|link| link.what.clone()).collect::<Vec<_>>();
    let mut input = Fixture::new().input();
    input.objects = Objects::unavailable("connection refused");
    let chain = explain(&input);
    assert_eq!((chain.broken(), silent(&chain)), (None, vec!["API server".to_owned()]));
    assert!(names(&chain).contains(&"placement groups of pool default") && names(&chain).contains(&"volume id:7"));

    // A user with limited permissions is told which kinds are missing.
    let mut input = Fixture::new().input();
    input.objects.add_reply(Kind::Attachment, Err("forbidden".into()));
    let chain = explain(&input);
    assert_eq!((chain.broken(), silent(&chain)), (None, vec!["API server (volumeattachments)".to_owned()]));

    let mut input = Fixture::new().input();
    input.storage = Some(Err("no majority".into()));
    let chain = explain(&input);
    assert_eq!((chain.broken(), silent(&chain)), (None, vec!["metadata service".to_owned()]));
    assert!(names(&chain).contains(&"attachment of pvc-1 to node a"));
}
