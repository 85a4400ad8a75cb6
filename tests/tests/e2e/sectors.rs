//! Volumes with 512-byte sectors as block devices: direct I/O to single sectors, and the filesystems and partition tables
//! that need them.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use anyhow::{Result, ensure};
use cairn_tests::{Cluster, Rng, UpOptions, capture, nbd, nbdcopy, noise, run, tool, until};
use rustix::fs::{FallocateFlags, OFlags, fallocate};

const SECTOR: usize = 512;
/// The sectors of each writer. Neighbours share a 4 KiB block, and two of them also cover whole blocks.
const STRIPES: [Range<usize>; 8] = [0..1, 1..3, 3..7, 7..28, 28..29, 29..31, 31..50, 50..56];

fn storage() -> Result<Cluster> {
    Cluster::up(UpOptions { storage_only: true, members: Some(1), ..UpOptions::default() })
}

fn create(cluster: &Cluster, volume: &str, size: &str) -> Result<()> {
    run(&mut cluster.cairn(&["volume", "create", volume, "--size", size, "--sector-size", "512"]))
}

/// Attaches a volume that must have 512-byte sectors, and returns its device.
fn attach(cluster: &Cluster, volume: &str) -> Result<String> {
    let device = capture(&mut cluster.cairn(&["volume", "attach", volume]))?.trim().to_owned();
    assert_eq!(sector_size(&device)?, SECTOR);
    Ok(device)
}

fn sector_size(device: &str) -> Result<usize> {
    Ok(capture(Command::new("blockdev").args(["--getss", device]))?.trim().parse()?)
}

/// A device opened for direct I/O, in which every sector is filled with one byte.
struct Direct(File);

impl Direct {
    fn open(device: &str) -> Result<Self> {
        Ok(Self(File::options().read(true).write(true).custom_flags(OFlags::DIRECT.bits() as i32).open(device)?))
    }

    fn with_buffer<T>(sectors: &Range<usize>, fill: u8, io: impl FnOnce(&mut [u8], u64) -> Result<T>) -> Result<T> {
        let mut memory = vec![fill; (sectors.len() + 1) * SECTOR];
        let start = memory.as_ptr().align_offset(SECTOR);
        io(&mut memory[start..][..sectors.len() * SECTOR], (sectors.start * SECTOR) as u64)
    }

    fn read(&self, sectors: &Range<usize>) -> Result<Vec<u8>> {
        Self::with_buffer(sectors, 0, |buffer, offset| {
            self.0.read_exact_at(buffer, offset)?;
            ensure!(buffer.chunks(SECTOR).all(|sector| sector == [sector[0]; SECTOR]), "a torn sector in {sectors:?}");
            Ok(buffer.iter().step_by(SECTOR).copied().collect())
        })
    }

    fn write(&self, sectors: &Range<usize>, fill: u8) -> Result<()> {
        Self::with_buffer(sectors, fill, |buffer, offset| Ok(self.0.write_all_at(buffer, offset)?))
    }

    fn zero(&self, sectors: &Range<usize>, mode: FallocateFlags) -> Result<()> {
        let (offset, len) = ((sectors.start * SECTOR) as u64, (sectors.len() * SECTOR) as u64);
        Ok(fallocate(&self.0, mode | FallocateFlags::KEEP_SIZE, offset, len)?)
    }
}

/// Changes parts of a stripe until told to stop, and reads it after each change. Returns every state that it had.
fn write_stripe(device: &Direct, stripe: &Range<usize>, done: &AtomicUsize, stop: &AtomicBool) -> Result<Vec<Vec<u8>>> {
    let mut rng = Rng::new(stripe.start as u64);
    let mut state = vec![0; stripe.len()];
    let mut states = vec![state.clone()];
    while !stop.load(Ordering::SeqCst) {
        let first = rng.below(stripe.len() as u64) as usize;
        let part = first..first + 1 + rng.below((stripe.len() - first) as u64) as usize;
        let sectors = stripe.start + part.start..stripe.start + part.end;
        let fill = if rng.below(4) == 0 { 0 } else { 1 + rng.below(255) as u8 };
        match fill {
            0 => device.zero(&sectors, *rng.pick(&[FallocateFlags::ZERO_RANGE, FallocateFlags::PUNCH_HOLE]))?,
            _ => device.write(&sectors, fill)?,
        }
        state[part].fill(fill);
        states.push(state.clone());
        done.fetch_add(1, Ordering::SeqCst);
        ensure!(device.read(stripe)? == state, "sectors {stripe:?} are wrong after change {}", states.len() - 1);
    }
    Ok(states)
}

#[test]
fn concurrent_sector_writes_survive_a_snapshot_and_kills_of_the_attach_daemon() -> Result<()> {
    let mut cluster = storage()?;
    create(&cluster, "v", "4Mi")?;
    let path = attach(&cluster, "v")?;
    let device = Direct::open(&path)?;
    let (done, stop) = (STRIPES.map(|_| AtomicUsize::new(0)), AtomicBool::new(false));
    let counts = || done.each_ref().map(|done| done.load(Ordering::SeqCst));
    let (states, window) = std::thread::scope(|scope| {
        let (device, stop) = (&device, &stop);
        let spawn = |(stripe, done)| scope.spawn(move || write_stripe(device, stripe, done, stop));
        let writers: Vec<_> = STRIPES.iter().zip(&done).map(spawn).collect();
        let progress = || {
            let from = counts();
            let all = || counts().iter().zip(from).all(|(now, from)| *now > from + 20);
            until("more writes", 120, || Ok((all() || writers.iter().any(|writer| writer.is_finished())).then_some(())))
        };
        let disturb = || -> Result<_> {
            for _ in 0..2 {
                progress()?;
                cluster.kill("attach")?;
            }
            progress()?;
            let before = counts();
            run(&mut cluster.cairn(&["snapshot", "create", "s", "--volume", "v"]))?;
            let after = counts();
            progress()?;
            Ok((before, after))
        };
        let window = disturb();
        stop.store(true, Ordering::SeqCst);
        let states = writers.into_iter().map(|writer| writer.join().expect("a writer does not panic"));
        (states.collect::<Result<Vec<_>>>(), window)
    });
    let (states, (before, after)) = (states?, window?);
    assert_eq!(sector_size(&path)?, SECTOR, "after the takeovers");

    run(&mut cluster.cairn(&["volume", "create", "clone", "--from", "s"]))?;
    let clone = Direct::open(&attach(&cluster, "clone")?)?;
    for (writer, stripe) in STRIPES.iter().enumerate() {
        assert_eq!(Some(&device.read(stripe)?), states[writer].last(), "sectors {stripe:?}");
        // One change may have been stored and not yet counted.
        let possible = &states[writer][before[writer]..=after[writer] + 1];
        for (at, fill) in clone.read(stripe)?.into_iter().enumerate() {
            assert!(possible.iter().any(|state| state[at] == fill), "sector {} of the snapshot", stripe.start + at);
        }
    }
    // The rest of the block comes from the parent.
    let mut block = clone.read(&(0..8))?;
    clone.write(&(2..3), !block[2])?;
    block[2] = !block[2];
    assert_eq!(clone.read(&(0..8))?, block);

    let expected = device.read(&(0..64))?;
    drop((device, clone));
    run(&mut cluster.cairn(&["volume", "detach", "v"]))?;
    let copy = cluster.dir().join("copy");
    nbdcopy(&nbd(&cluster, "v")?, &copy.to_string_lossy())?;
    let copied: Vec<u8> = std::fs::read(copy)?.into_iter().step_by(SECTOR).take(expected.len()).collect();
    assert_eq!(copied, expected, "over an NBD socket");
    cluster.reset()
}

/// Mounts a device while `work` runs.
fn mounted(device: &str, at: &Path, work: impl FnOnce() -> Result<()>) -> Result<()> {
    run(Command::new("mount").arg(device).arg(at))?;
    let result = work();
    run(Command::new("umount").arg(at))?;
    result
}

/// The first 34 sectors of a disk with one GPT partition, in sectors 2048 to 4095.
fn gpt(sectors: u64) -> Vec<u8> {
    let crc32 = |bytes: &[u8]| {
        let bit = |crc: u32, _| (crc >> 1) ^ ((crc & 1) * 0xedb8_8320);
        (!bytes.iter().fold(!0, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), bit))).to_le_bytes()
    };
    let mut disk = vec![0; 34 * SECTOR];
    let put = |disk: &mut [u8], at: usize, value: &[u8]| disk[at..][..value.len()].copy_from_slice(value);
    // The protective MBR.
    put(&mut disk, 450, &[0xee, 0, 0, 0, 1, 0, 0, 0, 0xff, 0xff, 0xff, 0xff]);
    put(&mut disk, 510, &[0x55, 0xaa]);
    // Type, id, first and last sector.
    let entry = [&[1; 16][..], &[2; 16], &2048_u64.to_le_bytes(), &4095_u64.to_le_bytes()].concat();
    put(&mut disk, 2 * SECTOR, &entry);
    let places = [1, sectors - 1, 34, sectors - 34].map(u64::to_le_bytes).concat();
    let entries = [&2_u64.to_le_bytes()[..], &[128, 0, 0, 0], &[128, 0, 0, 0], &crc32(&disk[2 * SECTOR..])].concat();
    let header = [&b"EFI PART"[..], &[0, 0, 1, 0], &[92, 0, 0, 0], &[0; 8], &places, &[3; 16], &entries].concat();
    put(&mut disk, SECTOR, &header);
    put(&mut disk, SECTOR + 16, &crc32(&header));
    disk
}

#[test]
fn filesystems_and_partition_tables_that_need_small_sectors_work() -> Result<()> {
    let mut cluster = storage()?;
    let folder = tempfile::tempdir()?;
    let (mountpoint, source) = (folder.path().join("mnt"), folder.path().join("source"));
    std::fs::create_dir(&mountpoint)?;
    noise(&source, 1, 5)?;
    let bytes = std::fs::read(&source)?;
    let files = || (1..40).map(|number| (mountpoint.join(number.to_string()), &bytes[number..number * number * 601]));

    let filesystems = [
        ("xfs", ["mkfs.xfs", "-s", "size=512"], ["xfs_repair", "-n"]),
        ("ext4", ["mkfs.ext4", "-b", "1024"], ["e2fsck", "-fn"]),
    ];
    for (volume, [mkfs, option, value], [fsck, read_only]) in filesystems {
        create(&cluster, volume, "320Mi")?;
        let device = attach(&cluster, volume)?;
        run(tool(mkfs)?.args(["-q", option, value, &device]))?;
        mounted(&device, &mountpoint, || {
            files().try_for_each(|(path, data)| std::fs::write(path, data))?;
            run(Command::new("sync").arg("-f").arg(&mountpoint))?;
            // With 1 KiB blocks, the discards begin and end inside blocks that other files use.
            files().step_by(2).try_for_each(|(path, _)| std::fs::remove_file(path))?;
            run(Command::new("sync").arg("-f").arg(&mountpoint))?;
            run(Command::new("fstrim").arg(&mountpoint))
        })?;
        run(&mut cluster.cairn(&["volume", "detach", volume]))?;
        let device = attach(&cluster, volume)?;
        capture(tool(fsck)?.args([read_only, &device]))?;
        mounted(&device, &mountpoint, || {
            for (path, data) in files().skip(1).step_by(2) {
                ensure!(std::fs::read(&path)? == data, "{} on {volume}", path.display());
            }
            Ok(())
        })?;
    }

    create(&cluster, "disk", "8Mi")?;
    let device = attach(&cluster, "disk")?;
    File::options().write(true).open(&device)?.write_all_at(&gpt((8 << 20) / SECTOR as u64), 0)?;
    let partitions = capture(Command::new("partx").args(["--raw", "--noheadings", "-o", "SCHEME,START,END", &device]))?;
    assert_eq!(partitions.trim(), "gpt 2048 4095");
    run(&mut cluster.cairn(&["volume", "resize", "disk", "--size", "16Mi"]))?;
    assert_eq!(sector_size(&device)?, SECTOR, "after growing");
    cluster.reset()
}
