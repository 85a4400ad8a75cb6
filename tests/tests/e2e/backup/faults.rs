//! Damaged and missing packs, and a directory that is gone.

use std::os::unix::fs::FileExt;

use anyhow::{Result, ensure};

use super::{MIB, Site, noise, number, read, text, write};

#[test]
fn damage_fails_reads_and_is_healed_by_the_next_backup() -> Result<()> {
    let mut site = Site::new()?;
    let mut model = noise(8 * MIB, 1);
    site.import("v", &model, "")?;
    let id = text(&site.back_up("v")?["id"]);
    // Chunks are stored in order, so this is in the volume's third MiB.
    std::fs::File::options().write(true).open(&site.packs()?[0])?.write_all_at(b"rot", 2 * MIB as u64 + 400_000)?;
    site.refuses(&format!("backup bucket export {} {id} out", site.path("bucket").display()), "damaged")?;
    ensure!(!site.path("out").exists());
    site.refuses("backup verify", "damaged")?;
    ensure!(site.json(&format!("backup info {id}"))?["state"] == "damaged");
    site.await_health("BACKUP_DAMAGED", true)?;
    site.refuses(&format!("backup restore {id} --name r"), "--allow-damaged")?;

    let healed = site.back_up("v")?;
    ensure!(number(&healed["uploaded_bytes"]) >= MIB / 4, "{healed}");
    site.check_restore(&text(&healed["id"]), &model)?;

    site.run(&format!("backup restore {id} --name r --allow-damaged"))?;
    let device = site.run("volume attach r")?;
    ensure!(read(&device, 0..2)? == model[..2 * MIB] && read(&device, 3..8)? == model[3 * MIB..]);
    ensure!(read(&device, 2..3).is_err_and(|error| error.to_string().contains("Input/output error")));
    site.await_health("BACKUP_RESTORE_FAILED", true)?;
    write(&device, 2 * MIB, &noise(MIB, 2), &mut model)?;
    site.run("backup wait r --timeout 2m")?;
    ensure!(read(&device, 0..8)? == model);
    site.run("volume detach r")?;
    site.run(&format!("backup rm {id}"))?;
    site.await_health("BACKUP_DAMAGED", false)?;
    site.cluster.reset()
}

#[test]
fn a_backup_does_not_rely_on_a_missing_pack_or_an_empty_mount_point() -> Result<()> {
    let mut site = Site::new()?;
    let model = noise(4 * MIB, 3);
    site.import("v", &model, "")?;
    let first = text(&site.back_up("v")?["id"]);
    std::fs::remove_file(&site.packs()?[0])?;
    site.check_restore(&text(&site.back_up("v")?["id"]), &model)?;
    site.refuses(&format!("backup verify {first}"), "is missing")?;

    std::fs::rename(site.path("bucket"), site.path("away"))?;
    std::fs::create_dir(site.path("bucket"))?;
    site.refuses("backup create v", "is mounted")?;
    site.refuses("backup target sync", "is mounted")?;
    site.await_health("BACKUP_FAILED", true)?;
    ensure!(site.ids("")?.len() == 2);
    std::fs::remove_dir(site.path("bucket"))?;
    std::fs::rename(site.path("away"), site.path("bucket"))?;
    site.run("backup target sync")?;
    site.await_health("BACKUP_FAILED", false)?;
    ensure!(site.back_up("v")?["incremental"] == true);
    site.cluster.reset()
}
