//! Volumes as `pvc/NAMESPACE/NAME`.

use anyhow::{Context, Result};

use super::{Shell, has};

/// Creates a volume with the labels that the CSI driver gives it for a claim.
fn create(shell: &Shell, name: &str, namespace: &str, claim: &str) -> Result<String> {
    let labels = format!("-l csi.storage.k8s.io/pvc/namespace={namespace} -l csi.storage.k8s.io/pvc/name={claim}");
    Ok(format!("id:{}", shell.json(&format!("volume create {name} --size 4Mi --retention 1h {labels}"))?["id"]))
}

pub(super) fn every_command_takes_a_claim(shell: &Shell) -> Result<()> {
    create(shell, "other", "blog", "data")?;
    create(shell, "ours", "shop", "data")?;
    let listing = shell.run("volume ls")?;
    let row: Vec<_> =
        listing.lines().find(|line| line.starts_with("ours")).context("no row")?.split_whitespace().collect();
    assert_eq!(row[4..], ["default", "-", "shop", "data", "-"]);
    let info = shell.json("volume info pvc/shop/data")?;
    assert_eq!([&info["name"], &info["namespace"], &info["claim"]], ["ours", "shop", "data"]);

    shell.run("tenant create shop --pool default")?;
    for line in [
        "tenant assign pvc/shop/data shop",
        "tenant assign pvc/shop/data --none",
        "volume resize pvc/shop/data --size 8Mi",
        "volume label pvc/shop/data a=b",
        "volume set pvc/shop/data --sector-size 512 --iops 1000",
        "volume move pvc/shop/data --pool default --dry-run",
        "volume du pvc/shop/data",
        "volume-group create set --volume pvc/shop/data",
        "volume-group set set --volume pvc/shop/data",
        "snapshot-group create all --volume pvc/shop/data",
        "snapshot create pvc/shop/data@first",
        "snapshot ls pvc/shop/data",
        "snapshot info pvc/shop/data@first",
        "volume rollback pvc/shop/data --to pvc/shop/data@first --dry-run",
        "volume rename pvc/shop/data ours-2",
    ] {
        has(&shell.run(line)?, "ours");
    }
    let clone = shell.json("volume create clone --from pvc/shop/data@first")?;
    assert!(clone["size"] == 8 << 20 && clone["claim"].is_null(), "{clone}");
    has(&shell.stderr("snapshot info pvc/blog/data@first", 4)?, "no snapshot `first` of volume other");
    has(&shell.stderr("volume info pvc/data", 4)?, "pvc/NAMESPACE/NAME");
    for line in
        ["volume rm clone", "snapshot delete pvc/shop/data@first", "snapshot-group remove all", "volume-group set set"]
    {
        shell.run(line)?;
    }

    shell.run("volume rm pvc/shop/data")?;
    has(&shell.stderr("volume info pvc/shop/data", 4)?, "no volume of claim shop/data outside the trash");
    has(&shell.run("volume undelete pvc/shop/data --pvc shop/restored")?, "name: restored");
    shell.run("volume rm pvc/shop/restored")?;
    has(&shell.run("trash rm pvc/shop/restored")?, "deleted volume ours-2");
    Ok(())
}

pub(super) fn an_ambiguous_claim_is_refused(shell: &Shell) -> Result<()> {
    let ids = [create(shell, "retained", "shop", "db")?, create(shell, "recreated", "shop", "db")?];
    shell.run("snapshot create retained@daily")?;
    let is_refused = |line: &str, ids: &[String]| {
        let error = shell.stderr(line, 1)?;
        ids.iter().for_each(|id| has(&error, &format!("\n  {id}  ")));
        anyhow::Ok(())
    };
    for line in [
        "volume rm pvc/shop/db --now",
        "snapshot rm pvc/shop/db@daily",
        "snapshot create pvc/shop/db@x",
        "explain volume pvc/shop/db",
    ] {
        is_refused(line, &ids)?;
    }
    shell.run("snapshot rm retained@daily")?;
    for id in &ids {
        shell.run(&format!("volume rm {id}"))?;
    }
    for line in ["trash purge pvc/shop/db", "volume undelete pvc/shop/db"] {
        is_refused(line, &ids)?;
    }

    // A name of this form keeps working, until a claim has it too.
    has(&shell.stderr("volume create pvc/shop/web --size 4Mi", 0)?, "also read it as a claim");
    let named = format!("id:{}", shell.json("volume info pvc/shop/web")?["id"]);
    shell.run("snapshot create pvc/shop/web@old")?;
    shell.run("snapshot rm pvc/shop/web@old")?;
    is_refused("volume rm pvc/shop/web", &[named, create(shell, "web", "shop", "web")?])
}
