//! This build reads and maintains the golden repository of every backup format (`tests/golden-backups/`).
//!
//! Each archive has a target `bucket`, its key file `keys`, and `sums` with the SHA-256 of every backup. It is never replaced.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use cairn_tests::{capture, root, sha256};

use super::{Site, files_in, small, text};

#[test]
fn the_repository_of_every_format_is_restored_and_collected() -> Result<()> {
    let archives = files_in(&root().join("tests/golden-backups"))?;
    ensure!(!archives.is_empty());
    for archive in archives {
        let mut site = Site::on(small(true)?)?;
        capture(Command::new("tar").arg("-xzf").arg(&archive).arg("-C").arg(site.files.path()))?;
        site.add_directory("--delete-delay 0")?;
        let sums = std::fs::read_to_string(site.path("sums"))?;
        let sums: Vec<(&str, &str)> = sums.lines().filter_map(|line| line.split_once(' ')).collect();
        let backups = site.list("backup ls")?;
        ensure!(backups.len() == sums.len() && backups.iter().any(|backup| backup["claim"] == "data"), "{backups:?}");

        site.run(&format!("backup target adopt t {}", text(&backups[0]["cluster"])))?;
        let export = |id: &str| site.bytes(&format!("backup bucket export {} {id} -", site.path("bucket").display()));
        let ((first, sum), rest) = sums.split_first().context("no sums")?;
        ensure!(sha256(&export(first)?)? == *sum);
        site.run(&format!("backup rm {first}"))?;
        site.run("backup gc")?;
        site.run("backup verify")?;
        for (id, sum) in rest {
            let content = export(id)?;
            ensure!(sha256(&content)? == *sum, "backup {id} of {}", archive.display());
            if site.json(&format!("backup info {id}"))?["kind"] == "volume" {
                site.check_restore(id, &content)?;
            }
        }
        site.cluster.reset()?;
    }
    Ok(())
}
