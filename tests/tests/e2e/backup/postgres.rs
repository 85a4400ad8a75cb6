//! PostgreSQL on a claim under pgbench, scheduled backups, the loss of the cluster, and a restore into a new one.

use anyhow::{Context, Result, ensure};
use cairn_tests::{capture, until};

use super::{Site, number, small};

const CLAIM: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: db, namespace: shop, labels: {tier: database}}
spec: {accessModes: [ReadWriteOnce], storageClassName: cairn-block, resources: {requests: {storage: 1Gi}}}
";

/// The pod runs this machine's PostgreSQL, as the user `nobody`.
const POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: postgres, namespace: shop}
spec:
  terminationGracePeriodSeconds: 1
  securityContext: {runAsUser: 65534, runAsGroup: 65534, fsGroup: 65534}
  containers:
    - name: postgres
      image: busybox
      imagePullPolicy: IfNotPresent
      env:
        - {name: PATH, value: "BINARIES:/bin"}
        - {name: PGDATA, value: /data/db}
        - {name: PGHOST, value: /dev/shm}
        - {name: PGDATABASE, value: postgres}
      command: [sh, -c]
      args: ["[ -d $PGDATA ] || initdb; chmod 700 $PGDATA; rm -f $PGDATA/postmaster.pid; exec postgres -h '' -k $PGHOST"]
      volumeMounts:
        - {name: data, mountPath: /data}
        - {name: lib, mountPath: /usr/lib, readOnly: true}
        - {name: lib, mountPath: /lib, readOnly: true}
        - {name: loader, mountPath: /lib64, readOnly: true}
        - {name: share, mountPath: /usr/share, readOnly: true}
        - {name: passwd, mountPath: /etc/passwd, readOnly: true}
  volumes:
    - {name: data, persistentVolumeClaim: {claimName: db}}
    - {name: lib, hostPath: {path: /usr/lib}}
    - {name: loader, hostPath: {path: LOADER}}
    - {name: share, hostPath: {path: /usr/share}}
    - {name: passwd, hostPath: {path: /etc/passwd}}
"#;

fn in_pod(site: &Site, line: &str) -> Result<String> {
    Ok(capture(&mut site.cluster.kube(&["exec", "-n", "shop", "postgres", "--", "sh", "-c", line]))?.trim().to_owned())
}

fn query(site: &Site, sql: &str) -> Result<i64> {
    Ok(in_pod(site, &format!("psql -Atc '{sql}'"))?.parse()?)
}

fn start_postgres(site: &Site) -> Result<()> {
    let versions = std::fs::read_dir("/usr/lib/postgresql").context("PostgreSQL is missing")?;
    let binaries = versions.flatten().map(|version| version.path().join("bin")).max().context("no PostgreSQL")?;
    let loader = if std::path::Path::new("/usr/lib64").exists() { "/usr/lib64" } else { "/usr/lib" };
    site.apply(&POD.replace("BINARIES", &binaries.to_string_lossy()).replace("LOADER", loader))?;
    until("PostgreSQL", 120, || query(site, "select 1").map(Some)).map(drop)
}

/// `add_target` is the command that adds the target.
pub(super) fn lose_and_restore(mut old: Site, add_target: &str) -> Result<()> {
    old.run(add_target)?;
    old.apply("apiVersion: v1\nkind: Namespace\nmetadata: {name: shop}")?;
    old.apply(CLAIM)?;
    start_postgres(&old)?;
    in_pod(&old, "pgbench -i -q -s 2")?;
    old.back_up("pvc/shop/db")?;
    in_pod(&old, "pgbench -n -c 2 -R 100 -T 600 > /dev/null 2>&1 &")?;
    let history = |site: &Site| query(site, "select count(*) from pgbench_history");
    let before = until("transactions", 60, || Ok(Some(history(&old)?).filter(|rows| *rows >= 100)))?;
    old.run("backup policy add minutely --schedule *~*~*~*~* -n shop -l tier=database --keep 3")?;
    let scheduled = until("a scheduled backup", 120, || {
        Ok(old.list("backup ls -n shop")?.into_iter().find(|backup| backup["policy"] == "minutely"))
    })?;
    ensure!(scheduled["incremental"] == true && scheduled["crash_consistent"] == false, "{scheduled}");
    ensure!(history(&old)? > before, "pgbench has stopped");
    old.cluster.reset()?;

    let mut site = old.beside(small(false)?);
    site.run(add_target)?;
    ensure!(site.run("backup restore --namespace shop --dry-run")?.contains("for claim shop/db"));
    ensure!(site.list("volume ls")?.is_empty());
    let restored = site.json("backup restore --namespace shop")?["restored"].take();
    ensure!(number(&restored[0]["backup"]["created_at_s"]) >= number(&scheduled["created_at_s"]), "{restored}");
    start_postgres(&site)?;
    let claim: serde_json::Value = serde_json::from_str(&site.kube("get pvc db -n shop -o json")?)?;
    ensure!(claim["metadata"]["labels"]["tier"] == "database" && claim["spec"]["storageClassName"] == "cairn-block");
    in_pod(&site, "pg_amcheck --install-missing --heapallindexed --parent-check")?;
    ensure!(query(&site, "select count(*) from pgbench_accounts")? == 200_000 && history(&site)? >= before);
    // Each transaction adds one amount to all four tables.
    let total = query(&site, "select sum(delta) from pgbench_history")?;
    for (column, table) in [("abalance", "accounts"), ("tbalance", "tellers"), ("bbalance", "branches")] {
        ensure!(query(&site, &format!("select sum({column}) from pgbench_{table}"))? == total, "{table}");
    }
    site.run("backup wait --timeout 2m")?;
    site.kube("delete pod postgres -n shop")?;
    site.kube("delete pvc db -n shop")?;
    until("the volume to go with its claim", 60, || Ok(site.list("volume ls")?.is_empty().then_some(())))?;
    site.cluster.reset()
}
