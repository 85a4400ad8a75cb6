//! Policies: what they select and keep, and the backup of the metadata.

use anyhow::{Result, ensure};
use cairn_tests::until;

use super::{MIB, Site, noise, text};

#[test]
fn a_policy_selects_by_label_and_keeps_its_counts() -> Result<()> {
    let mut site = Site::new()?;
    site.import("db", &noise(MIB, 1), "")?;
    site.run("volume label db tier=db")?;
    site.run("volume create cache --size 1Mi --label tier=cache")?;
    site.refuses("backup policy add p --schedule often -l tier=db --keep 2", "schedule")?;
    site.refuses("backup policy add p --schedule @daily --keep 2", "select")?;
    site.run("backup policy add p --schedule @yearly -l tier=db --metadata --keep 2 --keep-snapshots 1")?;
    site.run("backup policy run p")?;
    let held = site.ids("db")?.remove(0);
    site.run(&format!("backup hold {held}"))?;
    let by_hand = text(&site.back_up("db")?["id"]);
    for _ in 0..3 {
        // A local snapshot is named after the second of its run.
        std::thread::sleep(std::time::Duration::from_secs(1));
        site.run("backup policy run p")?;
    }
    let kept = site.ids("db")?;
    ensure!(kept.len() == 4 && kept[..2] == [held, by_hand], "{kept:?}");
    ensure!(site.ids("cache")?.is_empty());
    let snapshots = site.list("snapshot ls")?;
    ensure!(snapshots.iter().filter(|of| text(&of["name"]).starts_with("p-")).count() == 1, "{snapshots:?}");
    ensure!(site.json("volume info db")?["last_backup_at_s"].is_u64());
    until("the metrics of backups", 30, || {
        let metrics = site.cluster.metrics("meta-1")?;
        let has = |name: &str, label: &str| metrics.lines().any(|line| line.starts_with(name) && line.contains(label));
        let has_volume = has("cairn_volume_last_backup_timestamp_seconds", "volume=\"db\"");
        Ok((has_volume && has("cairn_backup_policy_last_success_timestamp_seconds", "policy=\"p\"")).then_some(()))
    })?;

    let mut metadata = site.list("backup ls")?;
    metadata.retain(|backup| backup["kind"] == "metadata");
    ensure!(metadata.len() == 2, "{metadata:?}");
    site.run("down")?;
    site.run(&format!("backup bucket export {} {} meta", site.path("bucket").display(), text(&metadata[1]["id"])))?;
    std::fs::remove_dir_all(site.cluster.dir().join("meta-1"))?;
    site.run("meta restore meta")?;
    site.cluster.start(true)?;
    ensure!(site.bytes("volume export db -")? == noise(MIB, 1));
    // The restored metadata does not know which snapshots the OSDs have merged.
    let after = site.back_up("db")?;
    ensure!(after["incremental"] == false, "{after}");
    site.check_restore(&text(&after["id"]), &noise(MIB, 1))?;
    site.run("backup verify")?;
    site.cluster.reset()
}
