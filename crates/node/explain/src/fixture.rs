//! A test fixture of a healthy cluster, into which each test injects one fault.

use std::collections::BTreeMap;

use cairn_proto::meta::{self, Attachment, PoolStatus, Volume};
use cairn_types::map::{ClusterMap, FailureDomain, Location, Osd, PgConfig, Pool};
use cairn_types::{Epoch, Incarnation, OsdId, PgId, PoolId};
use serde_json::{Value, json};

use crate::input::{Input, Kind, LocalExports, Objects, Storage, Subject};

const DRIVER: &str = "csi.cairn.dev";
/// The only placement group.
pub(crate) const FIRST: PgId = PgId { pool: PoolId(1), index: 0 };

/// The pod `shell` runs on node `a` and has the claim `data`.
pub(crate) struct Fixture {
    objects: BTreeMap<Kind, Vec<Value>>,
    pub(crate) storage: Storage,
    pub(crate) here: Option<LocalExports>,
    pub(crate) up: Option<String>,
}

fn osd(id: u32, host: &str) -> (OsdId, Osd) {
    let osd = Osd {
        id: OsdId(id),
        uuid: Default::default(),
        incarnation: Incarnation(1),
        dead_through: Incarnation(0),
        addresses: vec![],
        up: true,
        placed: true,
        weight: 1,
        location: Location { zone: "default".into(), rack: "default".into(), host: host.into() },
        device_class: "ssd".into(),
        capacity: 10 << 30,
        used: 0,
        acked_epoch: Epoch(5),
    };
    (osd.id, osd)
}

fn storage() -> Storage {
    let pool = Pool {
        id: PoolId(1),
        name: "default".into(),
        size: 3,
        min_size: 2,
        failure_domain: FailureDomain::Host,
        device_class: None,
        object_size: 4 << 20,
        pg_count: 1,
        pg_target: 1,
    };
    let all = vec![OsdId(0), OsdId(1), OsdId(2)];
    let group =
        PgConfig { primary: Some(OsdId(0)), isr: all.clone(), acting: all.clone(), up: all, ..PgConfig::default() };
    let status = PoolStatus {
        pool: Some((&pool).into()),
        volumes: 1,
        provisioned: 1 << 30,
        available: 10 << 30,
        ..PoolStatus::default()
    };
    let map = ClusterMap {
        epoch: Epoch(5),
        osds: [osd(0, "a"), osd(1, "b"), osd(2, "c")].into(),
        pools: [(pool.id, pool)].into(),
        pgs: [(FIRST, group)].into(),
        ..ClusterMap::default()
    };
    let volume = Volume {
        id: 7,
        name: "pvc-1".into(),
        pool: 1,
        pool_name: "default".into(),
        size: 1 << 30,
        attachments: vec![Attachment { generation: 4, node: "a".into(), ..Attachment::default() }],
        ..Volume::default()
    };
    let node = |name: &str| meta::Node { name: name.into(), ..meta::Node::default() };
    let health = meta::HealthReply { status: "OK".into(), checks: vec![] };
    let (pools, nodes, volumes) = (vec![status], vec![node("a"), node("b")], vec![volume]);
    Storage { map, health, pools, nodes, volumes, ..Storage::default() }
}

impl Fixture {
    pub(crate) fn new() -> Self {
        let ready = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        let node = |name: &str| json!({"metadata": {"name": name}, "status": ready});
        let csi_node =
            |name: &str| json!({"metadata": {"name": name}, "spec": {"drivers": [{"name": DRIVER, "nodeID": name}]}});
        let class = json!({"metadata": {"name": "fast"}, "provisioner": DRIVER});
        let claim = json!({
            "metadata": {"name": "data", "namespace": "default", "uid": "claim"},
            "spec": {"storageClassName": "fast", "volumeName": "pvc-1", "resources": {"requests": {"storage": "1Gi"}}},
            "status": {"phase": "Bound", "capacity": {"storage": "1Gi"}},
        });
        let volume = json!({
            "metadata": {"name": "pvc-1", "uid": "volume"},
            "spec": {
                "accessModes": ["ReadWriteOnce"], "claimRef": {"namespace": "default", "name": "data"},
                "csi": {"driver": DRIVER, "volumeHandle": "7"}, "persistentVolumeReclaimPolicy": "Delete",
            },
            "status": {"phase": "Bound"},
        });
        let attachment = json!({
            "metadata": {"name": "csi-1"}, "status": {"attached": true},
            "spec": {"nodeName": "a", "source": {"persistentVolumeName": "pvc-1"}},
        });
        let objects = [
            (Kind::Class, vec![class]),
            (Kind::Claim, vec![claim]),
            (Kind::Volume, vec![volume]),
            (Kind::Attachment, vec![attachment]),
            (Kind::Node, vec![node("a"), node("b")]),
            (Kind::CsiNode, vec![csi_node("a"), csi_node("b")]),
            (Kind::Pod, vec![pod("shell", "a")]),
            (Kind::Event, vec![]),
        ];
        Self { objects: objects.into(), storage: storage(), here: None, up: Some("cairn up".into()) }
    }

    pub(crate) fn all(&mut self, kind: Kind) -> &mut Vec<Value> {
        self.objects.get_mut(&kind).expect("every kind is there")
    }

    /// The first object of a kind.
    pub(crate) fn the(&mut self, kind: Kind) -> &mut Value {
        &mut self.all(kind)[0]
    }

    pub(crate) fn event(&mut self, about: &str, reason: &str, message: &str) {
        let event = json!({"involvedObject": {"uid": about}, "reason": reason, "message": message});
        self.all(Kind::Event).push(event);
    }

    /// Makes the claim unbound and the pod unscheduled.
    pub(crate) fn unbound(&mut self) {
        let claim = self.the(Kind::Claim);
        claim["spec"]["volumeName"] = json!("");
        claim["status"] = json!({"phase": "Pending"});
        self.all(Kind::Volume).clear();
        self.all(Kind::Attachment).clear();
        self.storage.volumes.clear();
        self.unscheduled("pod has unbound immediate PersistentVolumeClaims");
    }

    /// Makes provisioning fail for the claim.
    pub(crate) fn refused(&mut self, why: &str, parameters: Value) {
        self.unbound();
        self.the(Kind::Class)["parameters"] = parameters;
        self.event("claim", "ProvisioningFailed", why);
    }

    pub(crate) fn unscheduled(&mut self, why: &str) {
        let pod = self.the(Kind::Pod);
        pod["spec"]["nodeName"] = json!("");
        let condition = json!({"type": "PodScheduled", "status": "False", "message": why});
        pod["status"] = json!({"phase": "Pending", "conditions": [condition]});
    }

    /// Makes the pod scheduled, with no container started.
    pub(crate) fn unstarted(&mut self) {
        self.the(Kind::Pod)["status"] = json!({"phase": "Pending"});
    }

    pub(crate) fn container(&mut self, state: Value) {
        let pod = self.the(Kind::Pod);
        pod["status"]["conditions"] = json!([]);
        pod["status"]["containerStatuses"] = json!([state]);
    }

    pub(crate) fn ready(&mut self, node: usize, status: &str, message: &str) {
        let condition = json!({"type": "Ready", "status": status, "message": message});
        self.all(Kind::Node)[node]["status"]["conditions"] = json!([condition]);
    }

    pub(crate) fn down(&mut self, osd: u32) {
        self.storage.map.osds.get_mut(&OsdId(osd)).expect("it is there").up = false;
    }

    pub(crate) fn input(self) -> Input {
        let (namespace, name) = ("default".to_owned(), "shell".to_owned());
        let subject = match self.objects[&Kind::Pod].is_empty() {
            true => Subject::Claim { namespace, name: "data".to_owned() },
            false => Subject::Pod { namespace, name },
        };
        let mut objects = Objects::default();
        for (kind, all) in self.objects {
            objects.add_reply(kind, Ok(all));
        }
        let storage = Some(Ok(self.storage));
        Input { subject, driver: DRIVER.to_owned(), up: self.up, objects, storage, here: self.here }
    }
}

pub(crate) fn pod(name: &str, node: &str) -> Value {
    json!({
        "metadata": {"name": name, "namespace": "default", "uid": name},
        "spec": {"nodeName": node, "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]},
        "status": {
            "phase": "Running", "conditions": [{"type": "Ready", "status": "True"}],
            "containerStatuses": [{"name": "main", "ready": true, "state": {"running": {}}}],
        },
    })
}
