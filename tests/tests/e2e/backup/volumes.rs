//! Backups of volumes and groups, their deletion, and restores in the same and in another cluster.

use std::process::Command;

use anyhow::{Result, ensure};
use cairn_meta_client::{Credentials, MetaClient};
use cairn_proto::backup::RangeRequest;
use cairn_proto::backup::backup_reader_client::BackupReaderClient;
use cairn_tests::{capture, output, until};
use cairn_types::security::Role;
use tonic::Code;
use tonic::transport::Endpoint;

use super::{MIB, Site, noise, number, read, small, text, write};

#[test]
fn backups_are_incremental_and_each_restores_by_itself() -> Result<()> {
    let mut site = Site::new()?;
    let marker = "a marker that no bucket may show\n".repeat(100_000);
    let mut model = [noise(8 * MIB, 1), noise(8 * MIB, 1), vec![0; 24 * MIB]].concat();
    model[20 * MIB..][..marker.len()].copy_from_slice(marker.as_bytes());
    site.import("secret-name", &model, "")?;
    ensure!(
        site.run("backup create secret-name --dry-run")?.contains("last backup: never") && site.ids("")?.is_empty()
    );
    let first = site.back_up("secret-name")?;
    // One copy of the noise, and next to nothing for the text.
    ensure!((8 * MIB..8 * MIB + 100_000).contains(&number(&first["uploaded_bytes"])), "{first}");
    for secret in ["a marker", "secret-name"] {
        let found = output(Command::new("grep").args(["-rl", secret]).arg(site.path("bucket")))?;
        ensure!(found.status.code() == Some(1), "the bucket has `{secret}`");
    }

    let (device, first_model) = (site.run("volume attach secret-name")?, model.clone());
    write(&device, MIB + 4096, &noise(8192, 2), &mut model)?;
    capture(Command::new("blkdiscard").args(["-f", "-o", "4M", "-l", "1M", &device]))?;
    model[4 * MIB..5 * MIB].fill(0);
    let (second, second_model) = (site.back_up("secret-name")?, model.clone());
    ensure!(second["incremental"] == true && number(&second["read_bytes"]) <= 2 * MIB, "{second}");
    site.run("volume detach secret-name")?;
    site.run("volume resize secret-name --size 300Mi")?;
    model.resize(300 * MIB, 0);
    write(&site.run("volume attach secret-name")?, 299 * MIB, &noise(MIB, 3), &mut model)?;
    site.run("volume detach secret-name")?;
    let third = site.back_up("secret-name")?;
    ensure!(number(&third["read_bytes"]) == MIB, "{third}");
    let [first, second, third] = [first, second, third].map(|backup| text(&backup["id"]));
    ensure!(site.ids("secret-name")? == [&*first, &*second, &*third] && site.ids("--latest")? == [&*third]);
    ensure!(site.run(&format!("backup info {second}"))?.contains("only the changed blocks"));
    until("one base snapshot", 20, || Ok((site.list("snapshot ls")?.len() == 1).then_some(())))?;
    site.check_restore(&first, &first_model)?;

    site.run(&format!("backup hold {first}"))?;
    site.run(&format!("backup hold {first} --release --dry-run"))?;
    site.refuses(&format!("backup rm {first}"), "is held")?;
    site.run(&format!("backup hold {first} --release"))?;
    site.run(&format!("backup rm {first} --dry-run"))?;
    ensure!(site.ids("")?.len() == 3);
    site.run(&format!("backup rm {first}"))?;
    site.run("backup target set t --delete-delay 0")?;
    site.run("backup gc")?;
    site.check_restore(&second, &second_model)?;
    site.run(&format!("backup rm {second}"))?;
    site.run("backup gc")?;
    ensure!(site.json("backup verify")?["succeeded"] == 1);
    let export = format!("backup bucket export {} {third} -", site.path("bucket").display());
    ensure!(site.bytes(&export)? == model);

    site.run(&format!("backup rm {third}"))?;
    until("the packs to be deleted", 30, || Ok(site.run("backup gc").and(site.packs())?.is_empty().then_some(())))?;
    site.run("backup target rm t")?;
    until("no base snapshot", 20, || Ok(site.list("snapshot ls")?.is_empty().then_some(())))?;
    site.cluster.reset()
}

/// Asks the worker for a block of the attached volume that is being restored, with each role's credential or with none.
fn read_through_worker<const N: usize>(site: &Site, roles: [Option<&str>; N]) -> Result<Vec<Code>> {
    let (member, credentials) = (text(&site.json("meta ls")?[0]["address"]), |role| site.cluster.credentials(role));
    tokio::runtime::Runtime::new()?.block_on(async {
        let meta = MetaClient::with_credentials(&[member], Some(Credentials::open(&credentials("admin"))?))?;
        let (state, mut codes) = (meta.backup_state().await?, Vec::new());
        let (volume, worker) =
            (&state.restores[0], Endpoint::from_shared(format!("http://{}", state.leases[0].address))?);
        for role in roles {
            let own = role.map(|role| Credentials::open(&credentials(role))).transpose()?;
            let mut reader =
                BackupReaderClient::new(cairn_identity::grpc::channel_to(Role::BackupWorker, &worker, own));
            let range =
                RangeRequest { volume: volume.id, generation: volume.attachments[0].generation, offset: 0, len: 4096 };
            codes.push(reader.read(range).await.map_or_else(|status| status.code(), |_| Code::Ok));
        }
        Ok(codes)
    })
}

#[test]
fn another_cluster_restores_with_the_bucket_and_the_key_and_uses_the_volume_at_once() -> Result<()> {
    let mut old = Site::new()?;
    let mut model = noise(48 * MIB, 4);
    old.import("v", &model, "--encryption secret")?;
    let id = text(&old.back_up("v")?["id"]);
    old.cluster.reset()?;

    let mut site = old.beside(small(true)?);
    site.run("key generate other")?;
    site.refuses(&format!("backup target add t {} --key-file other", site.path("bucket").display()), "wrong key")?;
    ensure!(site.add_directory("")?.contains("has 1 backups"));
    site.refuses(&format!("backup rm {id}"), "target adopt")?;

    // Without its bucket, the volume is created and attached, and whole blocks are written. Only reads wait.
    std::fs::rename(site.path("bucket"), site.path("away"))?;
    site.run("backup restore v")?;
    ensure!(site.json("volume info v")?["encrypted"] == true);
    let device = site.run("volume attach v")?;
    write(&device, 3 * MIB, &noise(8192, 5), &mut model)?;
    site.refuses("snapshot create s --volume v", "still being restored")?;
    site.refuses("backup target rm t", "being restored")?;
    let answers = read_through_worker(&site, [Some("node"), Some("osd"), None])?;
    ensure!(answers == [Code::Unavailable, Code::PermissionDenied, Code::Unauthenticated], "{answers:?}");
    site.await_health("BACKUP_RESTORE_FAILED", true)?;
    let last = std::thread::scope(|scope| {
        let reader = scope.spawn(|| read(&device, 47..48));
        std::thread::sleep(std::time::Duration::from_secs(1));
        ensure!(!reader.is_finished(), "a read did not wait for the bucket");
        std::fs::rename(site.path("away"), site.path("bucket"))?;
        reader.join().expect("it does not panic")
    })?;
    ensure!(last == model[47 * MIB..]);
    write(&device, 40 * MIB + 512, &noise(1024, 6), &mut model)?;
    capture(Command::new("blkdiscard").args(["-f", "-o", "44M", "-l", "2M", &device]))?;
    model[44 * MIB..46 * MIB].fill(0);
    site.cluster.kill("attach")?;
    ensure!(read(&device, 0..48)? == model);
    site.run("backup wait --timeout 2m")?;
    site.await_health("BACKUP_RESTORE_FAILED", false)?;

    std::fs::rename(site.path("bucket"), site.path("away"))?;
    ensure!(read(&device, 0..48)? == model, "a restored volume needs no bucket");
    site.run("volume detach v")?;
    ensure!(site.bytes("volume export v -")? == model);
    site.cluster.reset()
}

#[test]
fn a_group_has_one_moment_clones_share_data_and_a_volume_can_still_move() -> Result<()> {
    let mut site = Site::new()?;
    let (a, b) = (noise(4 * MIB, 7), noise(4 * MIB, 8));
    site.import("a", &a, "--snapshot s")?;
    site.import("b", &b, "")?;
    site.run("volume-group create g --volume a --volume b")?;
    let made = site.json("backup create --group g")?["backups"].take();
    ensure!(made[0]["group"]["name"] == "g" && made[0]["group"] == made[1]["group"], "{made}");
    site.run("backup restore a b --wait")?;
    ensure!(site.bytes("volume export a-restored-1 -")? == a && site.bytes("volume export b-restored-1 -")? == b);
    ensure!(site.run("backup restore a b")?.contains("already restored"));

    site.run("volume create clone --from a@s")?;
    let clone = site.back_up("clone")?;
    ensure!(number(&clone["uploaded_bytes"]) < 10_000, "{clone}");
    site.check_restore(&text(&clone["id"]), &a)?;

    // Neither a rollback nor a snapshot that is deleted in between hides a change.
    let (device, mut changed) = (site.run("volume attach a")?, a.clone());
    write(&device, 0, &noise(4096, 9), &mut changed)?;
    site.run("snapshot create between --volume a")?;
    write(&device, MIB, &noise(4096, 10), &mut changed)?;
    site.run("volume detach a")?;
    site.run("snapshot rm between")?;
    site.check_restore(&text(&site.back_up("a")?["id"]), &changed)?;
    site.run("volume rollback a --to a@s")?;
    site.check_restore(&text(&site.back_up("a")?["id"]), &a)?;

    site.run("pool create other --size 1")?;
    site.back_up("b-restored-1")?;
    site.run("volume move b-restored-1 --pool other --wait")?;
    let moved = site.back_up("b-restored-1")?;
    ensure!(moved["incremental"] == false && number(&moved["uploaded_bytes"]) < 10_000, "{moved}");
    site.check_restore(&text(&moved["id"]), &b)?;
    site.cluster.reset()
}
