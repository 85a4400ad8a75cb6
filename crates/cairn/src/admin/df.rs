//! `cairn df`: raw space by device class, and each pool's provisioned and available space.

use std::collections::BTreeMap;

use cairn_proto::meta;
use cairn_types::map::{ClusterMap, Osd};
use serde_json::{Value, json};

use super::Target;
use crate::failure::Outcome;
use crate::size;

/// The space of some OSDs, with all copies counted.
#[derive(Clone, Copy, Default)]
struct Raw {
    osds: u32,
    capacity: u64,
    used: u64,
}

impl Raw {
    fn add(&mut self, osd: &Osd) {
        *self = Self { osds: self.osds + 1, capacity: self.capacity + osd.capacity, used: self.used + osd.used };
    }

    fn free(self) -> u64 {
        self.capacity.saturating_sub(self.used)
    }

    fn to_json(self) -> Value {
        json!({"osds": self.osds, "capacity": self.capacity, "used": self.used, "free": self.free()})
    }

    fn row(self, class: &str) -> Vec<String> {
        let [capacity, used, free] = [self.capacity, self.used, self.free()].map(size::show);
        vec![class.to_owned(), self.osds.to_string(), capacity, used, free, size::percent(self.used, self.capacity)]
    }
}

/// The OSDs in placement, by device class and in total. The others take no new data.
fn raw_space(map: &ClusterMap) -> (BTreeMap<&str, Raw>, Raw) {
    let (mut classes, mut total) = (BTreeMap::<&str, Raw>::new(), Raw::default());
    for osd in map.osds.values().filter(|osd| osd.placed) {
        classes.entry(&osd.device_class).or_default().add(osd);
        total.add(osd);
    }
    (classes, total)
}

pub(crate) async fn run(target: &Target) -> Outcome {
    let metadata = target.connect()?;
    let map = metadata.map().await?;
    let pools = metadata.0.list_pools(meta::ListPoolsRequest {}).await?.pools;
    let ((classes, total), format) = (raw_space(&map), target.output);
    if format.is_structured() {
        let class = |(name, raw): (&&str, &Raw)| {
            let mut object = raw.to_json();
            object["device_class"] = json!(name);
            object
        };
        let (classes, pools): (Vec<_>, Vec<_>) =
            (classes.iter().map(class).collect(), pools.iter().map(pool_json).collect());
        format.print(&json!({"total": total.to_json(), "classes": classes, "pools": pools}));
        return Ok(());
    }
    let rows = classes.iter().map(|(class, raw)| raw.row(class)).chain([total.row("(total)")]);
    format.table(&["CLASS", "OSDS", "RAW SIZE", "RAW USED", "RAW FREE", "USED%"], &[], rows);
    println!();
    let heading = ["POOL", "COPIES", "VOLUMES", "PROVISIONED", "IN TRASH", "QUOTA", "AVAILABLE"];
    format.table(&heading, &["ID", "CLASS", "DOMAIN", "PGS"], pools.iter().map(pool_row));
    Ok(())
}

fn pool_json(status: &meta::PoolStatus) -> Value {
    let pool = status.pool.clone().unwrap_or_default();
    json!({
        "id": pool.id, "name": pool.name, "size": pool.size, "device_class": pool.device_class, "volumes": status.volumes,
        "provisioned": status.provisioned, "trashed_bytes": status.trashed_bytes,
        "quota": status.rules.unwrap_or_default().quota, "available": status.available,
    })
}

fn pool_row(status: &meta::PoolStatus) -> Vec<String> {
    let (pool, quota) = (status.pool.clone().unwrap_or_default(), status.rules.unwrap_or_default().quota);
    vec![
        pool.name,
        pool.size.to_string(),
        status.volumes.to_string(),
        size::show(status.provisioned),
        size::show(status.trashed_bytes),
        if quota == 0 { "none".to_owned() } else { size::show(quota) },
        size::show(status.available),
        pool.id.to_string(),
        super::pool::class_shown(pool.device_class),
        pool.failure_domain,
        pool.pg_count.to_string(),
    ]
}
