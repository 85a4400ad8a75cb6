//! What tenants and viewers can and cannot do with the CLI.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use cairn_tests::{Hosts, capture, output};
use serde_json::{Value, json};

use super::{Site, fails, json};

fn names(list: &Value) -> Result<Vec<&str>> {
    Ok(list.as_array().context("no list")?.iter().filter_map(|entry| entry["name"].as_str()).collect())
}

#[test]
fn a_tenant_manages_only_its_own_volumes_and_a_viewer_only_reads() -> Result<()> {
    let mut site = Site::new()?;
    site.run("pool create closed --size 1 --failure-domain osd --pg-count 1")?;
    site.run("volume create system --size 4Mi --pool default")?;
    site.run("tenant create a --pool default --quota 32Mi")?;
    site.run("tenant create a --pool default --quota 32Mi")?;
    fails(site.admin("tenant create a --pool closed"), 1, &["cairn tenant set"])?;
    fails(site.admin("tenant set b --quota 1Gi"), 4, &["there is no tenant b"])?;
    site.run("tenant create b --pool default --max-volumes 1")?;
    for (principal, dir) in [("tenant:a", "a"), ("tenant:b", "b"), ("viewer:v", "v")] {
        site.run(&format!("security issue {principal} --out {dir}"))?;
    }
    a_tenant_has_the_whole_volume_lifecycle(site.files.path(), |line| site.remote("a", line))?;

    ensure!(names(&json(site.remote("a", "volume ls"))?)? == ["data"]);
    ensure!(names(&json(site.remote("a", "pool ls"))?)? == ["default"]);
    for line in ["volume ls", "snapshot ls", "trash list"] {
        ensure!(json(site.remote("b", line))? == json!([]), "b sees something in `{line}`");
    }
    let on_others = [
        "volume info data",
        "volume resize data --size 16Mi",
        "volume export data -",
        "volume export data - --snapshot first",
        "volume create stolen --from data@first",
        "snapshot create mine --volume data",
        "snapshot rm data@first",
        "volume rm data",
        "volume rm system",
    ];
    for line in on_others {
        let answer = output(&mut site.remote("b", line))?;
        ensure!(matches!(answer.status.code(), Some(1 | 4)) && answer.stdout.is_empty(), "b: `{line}`: {answer:?}");
    }
    for line in ["node ls", "pool create p", "security issue admin:me --out me", "meta backup all.backup"] {
        fails(site.remote("b", line), 1, &["tenant:b"])?;
    }

    ensure!(!output(&mut site.remote("a", "volume create other --size 4Mi --pool closed"))?.status.success());
    fails(site.remote("a", "volume create big --size 28Mi --pool default"), 1, &["quota"])?;
    fails(site.remote("a", "volume resize data --size 36Mi"), 1, &["quota"])?;
    site.run("tenant set a --quota 64Mi")?;
    capture(&mut site.remote("a", "volume resize data --size 36Mi"))?;
    ensure!(json(site.admin("tenant assign system b"))?["owner"] == "tenant:b");
    ensure!(names(&json(site.remote("b", "volume ls"))?)? == ["system"]);
    fails(site.remote("b", "volume create second --size 4Mi --pool default"), 1, &["volume"])?;
    let usage = json(site.admin("tenant ls"))?;
    ensure!(usage[0]["provisioned"] == 36 << 20 && usage[0]["pools"] == json!(["default"]), "{usage}");
    fails(site.admin("tenant rm b"), 1, &["volume"])?;
    ensure!(json(site.admin("tenant assign system --none"))?["owner"].is_null());
    site.run("tenant rm b")?;

    a_viewer_only_reads(&site)?;
    ensure!(site.audited("delete-volume")?.contains(&("tenant:a".to_owned(), false)));
    site.cluster.reset()
}

/// The OSDs of `cairn up` are reached through unix sockets, where they check no roles.
#[test]
fn osds_on_other_hosts_serve_a_tenant_and_a_backup_program_but_no_viewer() -> Result<()> {
    let mut hosts = Hosts::form(3, 3)?;
    let command = |line: &str| hosts.cairn(0, &line.split(' ').collect::<Vec<_>>());
    capture(&mut command("tenant create a --pool default"))?;
    for (principal, dir) in [("tenant:a", "tenant"), ("backup:b", "backup"), ("viewer:v", "viewer")] {
        capture(&mut command(&format!("security issue {principal} --out {dir}")))?;
    }
    a_tenant_has_the_whole_volume_lifecycle(hosts.root(), |line| command(&format!("{line} --credentials tenant")))?;
    for line in ["volume export data saved.raw", "volume import saved.raw restored --pool default"] {
        capture(&mut command(&format!("{line} --credentials backup")))?;
    }
    let content = std::fs::read(hosts.root().join("data.raw"))?;
    ensure!(output(&mut command("volume export restored -"))?.stdout.starts_with(&content));
    for line in ["volume export data - --snapshot first", "volume du data"] {
        fails(command(&format!("{line} --credentials viewer")), 1, &["may not"])?;
    }
    hosts.reset()
}

/// `tenant` makes a command of `tenant:a` that runs in `dir`. Leaves the volume `data` of 8 MiB with the snapshot `first`.
fn a_tenant_has_the_whole_volume_lifecycle(dir: &Path, tenant: impl Fn(&str) -> Command) -> Result<()> {
    let content: Vec<u8> = (0..4_usize << 20).map(|at| (at / 509) as u8).collect();
    std::fs::write(dir.join("data.raw"), &content)?;
    let run = |lines: &str| lines.lines().try_for_each(|line| capture(&mut tenant(line.trim())).map(drop));
    run("volume import data.raw data --pool default
         snapshot create first --volume data
         volume create clone --from data@first
         volume export clone clone.raw
         volume flatten clone
         volume export clone flat.raw
         volume resize data --size 8Mi
         volume rollback data --to first
         volume label data team=a
         volume du
         volume diff data --from first
         snapshot ls
         snapshot info data@first
         volume set clone --retention 1h
         volume rm clone --dry-run
         volume rm clone
         volume undelete clone
         volume rm clone
         trash list
         trash purge --all")?;
    ensure!(std::fs::read(dir.join("clone.raw"))? == content && std::fs::read(dir.join("flat.raw"))? == content);
    ensure!(json(tenant("volume info data"))?["owner"] == "tenant:a");
    Ok(())
}

fn a_viewer_only_reads(site: &Site) -> Result<()> {
    ensure!(names(&json(site.remote("v", "volume ls"))?)?.len() == 2);
    let reads = "status, volume info data, snapshot ls, snapshot-group ls, volume-group ls, trash list, pool ls, pg ls, \
                 osd tree, osd ls, osd moves, node ls, node fences, meta ls, upgrade status, security status, tenant ls";
    reads.split(", ").try_for_each(|line| capture(&mut site.remote("v", line)).map(drop))?;
    let writes = "volume create x --size 4Mi --pool default, volume rm data, snapshot rm data@first, osd set noout, \
                  volume export data -, meta backup all.backup, security revoke tenant:a, tenant set a --quota none";
    writes.split(", ").try_for_each(|line| fails(site.remote("v", line), 1, &["viewer:v"]))
}
