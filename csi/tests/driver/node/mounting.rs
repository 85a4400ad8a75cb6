//! Mount options, read-only devices, sector sizes, and staged volumes that are dead or pinned.

use std::io::BufRead;
use std::os::unix::fs::FileExt;
use std::process::{Child, Stdio};

use super::*;

fn with_options(fs_type: &str, options: &[&str]) -> csi::VolumeCapability {
    let mount_flags = options.iter().map(ToString::to_string).collect();
    let mount = csi::volume_capability::MountVolume { fs_type: fs_type.into(), mount_flags, ..Default::default() };
    csi::VolumeCapability { access_type: Some(csi::volume_capability::AccessType::Mount(mount)), ..ext4() }
}

/// The per-mount options at a path, in the mount namespace of a process.
fn flags_in(process: impl Display, path: &Path) -> String {
    sh(&format!("awk '$5 == \"{}\" {{ print $6 }}' /proc/{process}/mountinfo", path.display())).unwrap()
}

fn device_of(machine: &Machine, volume: u64) -> String {
    machine.files.exports.lock().unwrap()[&volume].device.clone()
}

/// A process in another mount namespace, which has copies of only this machine's mounts of volumes.
struct Container(Child);

impl Container {
    fn start(machine: &Machine, propagation: &str) -> Self {
        let others = format!("grep ' /dev/loop' /proc/self/mounts | grep -vF {}/", machine.dir.path().display());
        let script = format!("{others} | cut -d' ' -f2 | grep -vx / | xargs -r -n1 umount -l; echo ready; exec cat");
        let mut unshare = Command::new("unshare");
        unshare.args(["--mount", "--propagation", propagation, "sh", "-c", &script]);
        let mut child = unshare.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        std::io::BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap();
        Self(child)
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        drop(self.0.stdin.take());
        drop(self.0.wait());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_mount_has_the_flags_that_were_asked_for_also_where_it_propagates() {
    let machine = Machine::start().await;
    machine.volume(7, 16 << 20);
    sh(&format!("mkdir {0} && mount --bind {0} {0} && mount --make-shared {0}", machine.path("pod").display()))
        .unwrap();
    let host = Container::start(&machine, "slave");
    let options =
        ["defaults,_netdev,nofail,noauto", "user", "exec", "x-systemd.automount", "comment=a", "noatime,discard"];
    let asked = || with_options("ext4", &options);
    machine.stage(7, asked(), "exclusive").await.unwrap();
    assert_eq!(flags_in("self", &machine.path("staging")), "rw,nosuid,nodev,noatime");
    for (name, capability, read_only, expected) in [
        ("pod/a", asked(), false, "rw,nosuid,nodev,noatime"),
        ("pod/b", asked(), true, "ro,nosuid,nodev,noatime"),
        ("pod/c", ext4(), true, "ro,nosuid,nodev,noatime"),
        ("pod/d", with_options("ext4", &["ro,noexec,dev,relatime"]), false, "ro,nosuid,noexec,relatime"),
        ("pod/e", with_options("ext4", &["rw,strictatime,nosymfollow"]), true, "ro,nosuid,nodev,nosymfollow"),
    ] {
        let target = machine.publish(7, name, capability.clone(), read_only).await.unwrap();
        machine.publish(7, name, capability, read_only).await.unwrap();
        assert_eq!([flags_in("self", &target), flags_in(host.0.id(), &target)], [expected; 2], "{name}");
        machine.unpublish(7, &target).await.unwrap();
    }
    machine.unstage(7).await.unwrap();

    for _ in 0..2 {
        machine.stage(7, with_options("ext4", &["ro"]), "exclusive").await.unwrap();
    }
    assert_eq!(flags_in("self", &machine.path("staging")), "ro,relatime");
    machine.unstage(7).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_mount_option_is_named() {
    let machine = Machine::start().await;
    for (volume, fs_type, size, wrong) in [
        (7, "ext4", 16, &["noatiem", "errors=secret", "journal_async_commit", "bind"][..]),
        (8, "xfs", 300, &["data=secret", "logbufs=1", "norecovery"]),
        (9, "btrfs", 256, &["noatiem", "compress=secret"]),
    ] {
        machine.volume(volume, size << 20);
        for option in wrong {
            let asked = with_options(fs_type, &["nodev", "discard", option]);
            let status = machine.stage(volume, asked, "exclusive").await.unwrap_err();
            let name = format!("mount option `{}`", option.split('=').next().unwrap());
            assert!(!status.message().contains("secret"), "{status}");
            refused(Err::<(), _>(status), Code::InvalidArgument, &[&name, "mountOptions"]);
        }
        machine.stage(volume, with_options(fs_type, &["discard"]), "exclusive").await.unwrap();
        machine.unstage(volume).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_block_volume_is_read_only_for_one_pod_and_writable_for_another() {
    let machine = Machine::start().await;
    machine.volume(7, 16 << 20);
    let raw = || block(Access::SingleNodeWriter);
    machine.stage(7, raw(), "exclusive").await.unwrap();
    let views = format!("losetup --noheadings --output NAME --associated {}", device_of(&machine, 7));
    let writer = machine.publish(7, "pod/rw", raw(), false).await.unwrap();
    let reader = machine.publish(7, "pod/ro", raw(), true).await.unwrap();
    machine.publish(7, "pod/ro", raw(), true).await.unwrap();
    refused(machine.publish(7, "pod/ro", raw(), false).await, Code::AlreadyExists, &["read-only"]);
    refused(machine.publish(7, "pod/rw", raw(), true).await, Code::AlreadyExists, &["for writing"]);

    let write = |path: &Path, byte| {
        let file = OpenOptions::new().write(true).open(path)?;
        file.write_all_at(&[byte; 4096], 0).and_then(|()| file.sync_all())
    };
    write(&writer, b'a').unwrap();
    assert!(write(&reader, b'b').is_err() && sh(&format!("blkdiscard -f {}", reader.display())).is_err());
    assert_eq!(sh(&format!("head -c 3 {}", reader.display())).unwrap(), "aaa");

    OpenOptions::new().write(true).open(machine.files.image(7)).unwrap().set_len(32 << 20).unwrap();
    let volume_path = writer.display().to_string();
    let expand = csi::NodeExpandVolumeRequest { volume_id: "7".into(), volume_path, ..Default::default() };
    machine.node().node_expand_volume(expand).await.unwrap();
    assert_eq!(sh(&format!("blockdev --getss --getsize64 {}", reader.display())).unwrap(), "4096\n33554432");
    let (size, condition) = counted(machine.stats(7, &reader).await.unwrap());
    assert!(size == [[32 << 20, 0, 0]] && !condition.abnormal, "{size:?} {}", condition.message);

    machine.unpublish(7, &reader).await.unwrap();
    assert_eq!(sh(&views).unwrap(), "");
    // As if the plugin was killed in the middle of an unpublish.
    machine.publish(7, "pod/ro", raw(), true).await.unwrap();
    sh(&format!("umount {}", reader.display())).unwrap();
    machine.unpublish(7, &writer).await.unwrap();
    machine.unstage(7).await.unwrap();
    assert_eq!(sh(&views).unwrap(), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_publish_stages_again_what_has_died() {
    let machine = Machine::start().await;
    let fail = |volume| machine.files.exports.lock().unwrap().get_mut(&volume).unwrap().state = "failed".into();
    let source = |path: &Path| sh(&format!("findmnt --noheadings --output SOURCE {}", path.display())).unwrap();
    let asked = || with_options("xfs", &["noatime"]);
    machine.volume(7, 300 << 20);
    machine.stage(7, asked(), "exclusive").await.unwrap();
    let old = machine.publish(7, "pod/old", asked(), false).await.unwrap();
    sh(&format!("cd {} && echo kept > file && sync file && xfs_io -x -c shutdown .", old.display())).unwrap();

    // The device works, and the old pod keeps the stopped filesystem alive.
    refused(machine.publish(7, "pod/new", asked(), false).await, Code::FailedPrecondition, &["stopped", "pod/old"]);
    machine.unpublish(7, &old).await.unwrap();
    let old = machine.publish(7, "pod/old", asked(), false).await.unwrap();
    assert_eq!(std::fs::read_to_string(old.join("file")).unwrap(), "kept\n");

    sh(&format!("xfs_io -x -c shutdown {}", old.display())).unwrap();
    fail(7);
    for name in ["pod/new", "pod/old"] {
        let target = machine.publish(7, name, asked(), false).await.unwrap();
        assert_eq!((source(&target), flags_in("self", &target)), (device_of(&machine, 7), "rw,noatime".into()));
        assert_eq!(std::fs::read_to_string(target.join("file")).unwrap(), "kept\n");
        machine.unpublish(7, &target).await.unwrap();
    }
    sh(&format!("umount {}", machine.path("staging").display())).unwrap();
    let target = machine.publish(7, "pod/new", asked(), false).await.unwrap();
    assert!(target.join("file").exists());
    machine.unpublish(7, &target).await.unwrap();
    machine.unstage(7).await.unwrap();
    refused(machine.publish(7, "pod/new", asked(), false).await, Code::FailedPrecondition, &["NodeStageVolume first"]);

    let raw = || block(Access::SingleNodeWriter);
    machine.stage(7, raw(), "exclusive").await.unwrap();
    let target = machine.publish(7, "pod/raw", raw(), false).await.unwrap();
    let _open_in_old_pod = std::fs::File::open(&target).unwrap();
    let dead = device_of(&machine, 7);
    fail(7);
    machine.publish(7, "pod/raw", raw(), false).await.unwrap();
    let number = |path: &Path| std::fs::metadata(path).unwrap().rdev();
    assert!(device_of(&machine, 7) != dead && number(&target) == number(device_of(&machine, 7).as_ref()));
    machine.unpublish(7, &target).await.unwrap();
    machine.unstage(7).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unstage_frees_the_copies_in_other_mount_namespaces() {
    let machine = Machine::start().await;
    machine.volume(7, 16 << 20);
    machine.stage(7, ext4(), "exclusive").await.unwrap();
    let (staging, target) = (machine.path("staging"), machine.publish(7, "pod/a", ext4(), false).await.unwrap());
    let monitor = Container::start(&machine, "private");
    assert_eq!(flags_in(monitor.0.id(), &staging), "rw,relatime");
    machine.unpublish(7, &target).await.unwrap();
    machine.unstage(7).await.unwrap();
    assert_eq!([flags_in(monitor.0.id(), &staging), flags_in(monitor.0.id(), &target)], ["", ""]);
    assert!(staging.is_dir(), "the directory is the caller's");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_filesystem_with_units_below_the_sector_size_is_refused_with_the_remedy() {
    let machine = Machine::start().await;
    let any = || filesystem("", Access::SingleNodeWriter);
    for (mkfs, words) in [("mkfs.ext4 -b 1024", "1024-byte blocks"), ("mkfs.xfs -s size=512", "512-byte sectors")] {
        machine.volume(7, 300 << 20);
        sh(&format!("{mkfs} -q {}", machine.files.image(7).display())).unwrap();
        machine.files.small_sectors.store(false, Ordering::Relaxed);
        let remedy = "`cairn volume set volume-7 --sector-size 512`";
        refused(machine.stage(7, any(), "exclusive").await, Code::FailedPrecondition, &[words, "4096-byte", remedy]);
        machine.files.small_sectors.store(true, Ordering::Relaxed);
        machine.stage(7, any(), "exclusive").await.unwrap();
        machine.unstage(7).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_filesystem_made_on_small_sectors_takes_small_direct_writes_and_mounts_on_large_ones() {
    let machine = Machine::start().await;
    for fs_type in ["ext4", "xfs", "btrfs"] {
        machine.volume(7, 300 << 20);
        for (small, bytes) in [(true, 512), (false, 4096)] {
            machine.files.small_sectors.store(small, Ordering::Relaxed);
            machine.stage(7, filesystem(fs_type, Access::SingleNodeWriter), "exclusive").await.unwrap();
            let file = machine.path("staging/file");
            sh(&format!("dd if=/dev/zero of={} bs={bytes} seek=1 count=3 oflag=direct", file.display())).unwrap();
            machine.unstage(7).await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ext4_with_recorded_errors_is_repaired_before_it_is_used() {
    let machine = Machine::start().await;
    machine.volume(7, 16 << 20);
    machine.stage(7, with_options("ext4", &["errors=remount-ro"]), "exclusive").await.unwrap();
    let name = device_of(&machine, 7).replace("/dev/", "");
    sh(&format!("echo planted > /sys/fs/ext4/{name}/trigger_fs_error")).unwrap();
    assert!(std::fs::write(machine.path("staging/file"), "x").is_err());
    let target = machine.publish(7, "pod/a", ext4(), false).await.unwrap();
    std::fs::write(target.join("file"), "x").unwrap();
    machine.unpublish(7, &target).await.unwrap();
    machine.unstage(7).await.unwrap();
    let state = sh(&format!("dumpe2fs -h {} | grep 'Filesystem state'", machine.files.image(7).display())).unwrap();
    assert!(state.ends_with("clean"), "{state}");
}
