//! The CSI SnapshotMetadata service: compares the allocated and changed blocks that it reports with the data written and read.

use std::collections::{BTreeSet, HashMap};
use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;

use anyhow::{Context, Result, ensure};
use cairn_proto::csi;
use cairn_tests::{Cluster, Rng, UpOptions, capture, device_len, run, until};
use csi::snapshot_metadata_client::SnapshotMetadataClient;
use rustix::fs::FallocateFlags;
use tokio::runtime::Runtime;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Code, Status, Streaming};

const BLOCK: u64 = 4096;
const MIB: u64 = 1 << 20;
/// Blocks of a MiB.
const PER_MIB: u64 = MIB / BLOCK;

type Blocks = BTreeSet<u64>;

/// One message of either call.
trait Message: Sized {
    fn parts(self) -> (csi::BlockMetadataType, i64, Vec<csi::BlockMetadata>);
}

impl Message for csi::GetMetadataAllocatedResponse {
    fn parts(self) -> (csi::BlockMetadataType, i64, Vec<csi::BlockMetadata>) {
        (self.block_metadata_type(), self.volume_capacity_bytes, self.block_metadata)
    }
}

impl Message for csi::GetMetadataDeltaResponse {
    fn parts(self) -> (csi::BlockMetadataType, i64, Vec<csi::BlockMetadata>) {
        (self.block_metadata_type(), self.volume_capacity_bytes, self.block_metadata)
    }
}

/// A received stream, checked against the rules of the specification.
#[derive(Debug, Default)]
struct Answer {
    capacity: u64,
    /// First byte, and the byte behind the last.
    ranges: Vec<(u64, u64)>,
    /// Ranges of each message.
    pages: Vec<usize>,
    /// The error that ended the stream, if any.
    error: Option<Status>,
}

impl Answer {
    fn take(&mut self, message: impl Message) -> Result<()> {
        let (kind, capacity, ranges) = message.parts();
        ensure!(kind == csi::BlockMetadataType::VariableLength, "{kind:?}");
        ensure!(self.pages.is_empty() || self.capacity == capacity as u64, "one capacity in all messages");
        self.capacity = capacity as u64;
        self.pages.push(ranges.len());
        for range in ranges {
            let (start, end) = (range.byte_offset as u64, (range.byte_offset + range.size_bytes) as u64);
            let before = self.ranges.last().map_or(0, |last| last.1);
            ensure!(start >= before && end > start && end <= self.capacity, "{start}..{end} after {before}");
            ensure!(start.is_multiple_of(BLOCK) && end.is_multiple_of(BLOCK), "{start}..{end} are whole blocks");
            self.ranges.push((start, end));
        }
        Ok(())
    }

    fn blocks(&self) -> Blocks {
        self.ranges.iter().flat_map(|(start, end)| start / BLOCK..end / BLOCK).collect()
    }
}

/// A cluster, and a caller at its driver's socket.
struct Bench {
    runtime: Runtime,
    metadata: SnapshotMetadataClient<Channel>,
    cluster: Cluster,
    folder: tempfile::TempDir,
}

impl Bench {
    fn new() -> Result<Self> {
        let cluster = Cluster::up(UpOptions { storage_only: true, ..UpOptions::default() })?;
        let socket = cluster.dir().join("run/csi.sock");
        until("the CSI driver's socket", 30, || Ok(socket.exists().then_some(())))?;
        let connect = tower::service_fn(move |_: Uri| {
            let socket = socket.clone();
            async move { tokio::net::UnixStream::connect(socket).await.map(hyper_util::rt::TokioIo::new) }
        });
        let runtime = Runtime::new()?;
        // Messages that the caller has not read must wait in the driver, not in transport buffers.
        let endpoint = Endpoint::from_static("http://csi.invalid").initial_stream_window_size(65_535);
        let channel = runtime.block_on(endpoint.connect_with_connector(connect))?;
        let metadata = SnapshotMetadataClient::new(channel);
        Ok(Self { runtime, metadata, cluster, folder: tempfile::tempdir()? })
    }

    fn run(&self, args: &[&str]) -> Result<()> {
        run(&mut self.cluster.cairn(args))
    }

    /// Takes a snapshot and returns its handle.
    fn snapshot(&self, volume: &str, name: &str) -> Result<String> {
        self.run(&["snapshot", "create", name, "--volume", volume])?;
        let info = self.cluster.cairn_json(&["snapshot", "info", name])?;
        Ok(info["handle"].as_str().with_context(|| format!("{info} has no handle"))?.to_owned())
    }

    fn attach(&self, volume: &str) -> Result<Disk> {
        let device = capture(&mut self.cluster.cairn(&["volume", "attach", volume]))?.trim().to_owned();
        let file = OpenOptions::new().read(true).write(true).open(device)?;
        Ok(Disk { file, rng: Rng::new(7) })
    }

    /// Reads a snapshot's content through an export.
    fn content(&self, volume: &str, snapshot: &str) -> Result<Vec<u8>> {
        let file = self.folder.path().join("content").to_string_lossy().into_owned();
        self.run(&["volume", "export", volume, &file, "--snapshot", snapshot])?;
        let content = std::fs::read(&file)?;
        std::fs::remove_file(&file)?;
        Ok(content)
    }

    fn open_allocated(
        &self,
        snapshot: &str,
        start: u64,
        most: i32,
    ) -> Result<Streaming<csi::GetMetadataAllocatedResponse>, Status> {
        let request = csi::GetMetadataAllocatedRequest {
            snapshot_id: snapshot.into(),
            starting_offset: start as i64,
            max_results: most,
            secrets: HashMap::from([("password".into(), "hunter2".into())]),
        };
        let call = async { self.metadata.clone().get_metadata_allocated(request).await };
        Ok(self.runtime.block_on(call)?.into_inner())
    }

    fn open_delta(
        &self,
        (base, target): (&str, &str),
        start: u64,
        most: i32,
    ) -> Result<Streaming<csi::GetMetadataDeltaResponse>, Status> {
        let request = csi::GetMetadataDeltaRequest {
            base_snapshot_id: base.into(),
            target_snapshot_id: target.into(),
            starting_offset: start as i64,
            max_results: most,
            secrets: HashMap::from([("password".into(), "hunter2".into())]),
        };
        let call = async { self.metadata.clone().get_metadata_delta(request).await };
        Ok(self.runtime.block_on(call)?.into_inner())
    }

    /// Reads the rest of a stream.
    fn rest(&self, mut stream: Streaming<impl Message>, mut answer: Answer) -> Result<Answer> {
        loop {
            match self.runtime.block_on(stream.message()) {
                Ok(Some(message)) => answer.take(message)?,
                Ok(None) => return Ok(answer),
                Err(status) => return Ok(Answer { error: Some(status), ..answer }),
            }
        }
    }

    fn allocated(&self, snapshot: &str) -> Result<Answer> {
        let answer = self.rest(self.open_allocated(snapshot, 0, 0)?, Answer::default())?;
        ensure!(answer.error.is_none(), "{answer:?}");
        Ok(answer)
    }

    fn delta(&self, base: &str, target: &str) -> Result<Answer> {
        let answer = self.rest(self.open_delta((base, target), 0, 0)?, Answer::default())?;
        ensure!(answer.error.is_none(), "{answer:?}");
        Ok(answer)
    }
}

/// An attached volume that is written.
struct Disk {
    file: File,
    rng: Rng,
}

impl Disk {
    /// Blocks with something in them.
    fn write(&mut self, first: u64, count: u64) -> Result<Blocks> {
        let mut data = Vec::with_capacity((count * BLOCK) as usize);
        for _ in 0..count * BLOCK / 8 {
            data.extend((self.rng.word() | 1).to_le_bytes());
        }
        self.file.write_all_at(&data, first * BLOCK).context("cannot write")?;
        Ok((first..first + count).collect())
    }

    fn discard(&mut self, first: u64, count: u64) -> Result<Blocks> {
        self.file.sync_data()?;
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        rustix::fs::fallocate(&self.file, flags, first * BLOCK, count * BLOCK).context("cannot discard")?;
        Ok((first..first + count).collect())
    }

    /// Flushes to the OSDs, so that data in the kernel's cache is written before the next snapshot.
    fn sync(&self) -> Result<()> {
        self.file.sync_all().context("cannot sync")
    }
}

fn block(content: &[u8], at: u64) -> &[u8] {
    let zeros = &[0; BLOCK as usize];
    content.get((at * BLOCK) as usize..((at + 1) * BLOCK) as usize).unwrap_or(zeros)
}

/// The blocks of a content that are not zeros.
fn filled(content: &[u8]) -> Blocks {
    (0..content.len() as u64 / BLOCK).filter(|at| block(content, *at).iter().any(|byte| *byte != 0)).collect()
}

/// The blocks in which two contents differ.
fn different(base: &[u8], target: &[u8]) -> Blocks {
    let blocks = 0..(base.len().max(target.len())) as u64 / BLOCK;
    blocks.filter(|at| block(base, *at) != block(target, *at)).collect()
}

/// Compares two sets of blocks, and reports where they differ.
fn same(what: &str, found: &Blocks, expected: &Blocks) -> Result<()> {
    let missing = expected.difference(found).take(5).collect::<Vec<_>>();
    let more = found.difference(expected).take(5).collect::<Vec<_>>();
    ensure!(
        missing.is_empty() && more.is_empty(),
        "{what}: lacks blocks {missing:?}, and has blocks {more:?} too many"
    );
    Ok(())
}

fn refused<T>(outcome: Result<T, Status>, code: Code, words: &str) -> Result<()> {
    let status = outcome.err().context("must be refused")?;
    ensure!(status.code() == code && status.message().contains(words), "{status}");
    Ok(())
}

#[test]
fn what_is_told_of_snapshots_is_what_was_written() -> Result<()> {
    let mut bench = Bench::new()?;
    bench.run(&["volume", "create", "v", "--size", "96Mi"])?;
    let empty = bench.snapshot("v", "empty")?;
    let nothing = bench.allocated(&empty)?;
    ensure!(nothing.capacity == 96 * MIB && nothing.pages == [0], "one message, which says how large: {nothing:?}");

    // Single blocks, an object and more, and what lies across 64 MiB.
    let mut disk = bench.attach("v")?;
    let mut has = Blocks::new();
    for at in 0..300 {
        has.extend(disk.write(at * 3, 1)?);
    }
    has.extend(disk.write(8 * PER_MIB + 5, 6 * PER_MIB)?);
    has.extend(disk.write(63 * PER_MIB, 2 * PER_MIB)?);
    has.extend(disk.write(96 * PER_MIB - 1, 1)?);
    disk.sync()?;
    let one = bench.snapshot("v", "one")?;

    // Overwrites, first writes and discards, with an intermediate snapshot that is deleted.
    let mut changed = disk.write(0, 1)?;
    changed.extend(disk.write(20 * PER_MIB, 9)?);
    disk.sync()?;
    bench.snapshot("v", "passing")?;
    let mut given_back = disk.discard(9 * PER_MIB, PER_MIB)?;
    given_back.extend(disk.discard(30, 1)?);
    changed.extend(&given_back);
    changed.extend(disk.write(64 * PER_MIB, 1)?);
    disk.sync()?;
    bench.run(&["volume", "resize", "v", "--size", "128Mi"])?;
    until("the device to have grown", 30, || Ok((device_len(&disk.file)? == 128 * MIB).then_some(())))?;
    changed.extend(disk.write(100 * PER_MIB, 3)?);
    disk.sync()?;
    let two = bench.snapshot("v", "two")?;
    bench.run(&["snapshot", "rm", "passing"])?;
    disk.write(50 * PER_MIB, 1)?;
    disk.sync()?;
    drop(disk);

    let (first, second) = (bench.content("v", "one")?, bench.content("v", "two")?);
    let allocated = bench.allocated(&one)?;
    ensure!(allocated.capacity == 96 * MIB, "{}", allocated.capacity);
    same("allocated, and what was written", &allocated.blocks(), &has)?;
    same("allocated, and what is read", &allocated.blocks(), &filled(&first))?;
    let allocated = bench.allocated(&two)?;
    ensure!(allocated.capacity == 128 * MIB, "{}", allocated.capacity);
    same("allocated later, and what is read", &allocated.blocks(), &filled(&second))?;
    ensure!(allocated.blocks().is_disjoint(&given_back), "what was given back is not allocated");

    // With one OSD down.
    bench.cluster.kill("osd-1")?;
    let delta = bench.delta(&one, &two)?;
    ensure!(delta.capacity == 128 * MIB, "that of the target: {}", delta.capacity);
    same("the delta, and what was written", &delta.blocks(), &changed)?;
    same("the delta, and what is read", &delta.blocks(), &different(&first, &second))?;
    same("a delta from nothing", &bench.delta(&empty, &one)?.blocks(), &has)?;

    pages_and_starts(&bench, &one, &two)?;
    refusals(&bench, &one, &two)?;
    clones(&bench, &first)?;
    let log = std::fs::read_to_string(bench.cluster.dir().join("log/csi.log"))?;
    ensure!(log.contains("metadata_delta") && !log.contains("hunter2"), "calls are logged, secrets are not");
    bench.cluster.reset()
}

/// The same answers in smaller pieces, and from the middle.
fn pages_and_starts(bench: &Bench, one: &str, two: &str) -> Result<()> {
    let whole = bench.allocated(one)?;
    let small = bench.rest(bench.open_allocated(one, 0, 7)?, Answer::default())?;
    ensure!(small.ranges == whole.ranges && small.error.is_none(), "the same in small pieces");
    ensure!(small.pages.iter().all(|page| *page <= 7) && small.pages.len() == whole.ranges.len().div_ceil(7));

    let inside = 10 * MIB + 77;
    let rest = bench.rest(bench.open_allocated(one, inside, 0)?, Answer::default())?;
    ensure!(rest.ranges[0].0 == 10 * MIB && rest.ranges[0].1 > inside, "{:?}", rest.ranges[0]);
    let later = whole.blocks().split_off(&(10 * PER_MIB));
    same("from the middle of a range on", &rest.blocks(), &later)?;

    let whole = bench.delta(one, two)?;
    let (_, end) = whole.ranges[1];
    let rest = bench.rest(bench.open_delta((one, two), end, 1)?, Answer::default())?;
    ensure!(rest.ranges == whole.ranges[2..] && rest.pages.iter().all(|page| *page == 1), "{rest:?}");
    let none = bench.rest(bench.open_delta((one, two), 128 * MIB, 0)?, Answer::default())?;
    ensure!(none.ranges.is_empty() && none.error.is_none() && none.capacity == 128 * MIB, "{none:?}");
    Ok(())
}

fn refusals(bench: &Bench, one: &str, two: &str) -> Result<()> {
    refused(bench.open_allocated("", 0, 0), Code::InvalidArgument, "no snapshot_id")?;
    refused(bench.open_allocated(one, 0, -1), Code::InvalidArgument, "max_results")?;
    refused(bench.open_allocated("4711", 0, 0), Code::NotFound, "4711")?;
    refused(bench.open_allocated(one, 96 * MIB + 1, 0), Code::OutOfRange, "has 100663296 bytes")?;
    refused(bench.open_allocated(one, -1_i64 as u64, 0), Code::OutOfRange, "-1")?;
    refused(bench.open_delta((two, one), 0, 0), Code::InvalidArgument, "is not older than")?;
    refused(bench.open_delta((one, "4711"), 0, 0), Code::NotFound, "4711")?;
    refused(bench.open_delta((one, two), 128 * MIB + 1, 0), Code::OutOfRange, "has 134217728 bytes")
}

/// What a clone reads from its parent is allocated in its snapshots, and is no change.
fn clones(bench: &Bench, parent: &[u8]) -> Result<()> {
    bench.run(&["volume", "create", "c", "--from", "one"])?;
    let made = bench.snapshot("c", "made")?;
    same("a clone that was never attached", &bench.allocated(&made)?.blocks(), &filled(parent))?;
    let mut disk = bench.attach("c")?;
    let mut changed = disk.write(3, 1)?;
    changed.extend(disk.write(40 * PER_MIB, 2)?);
    changed.extend(disk.discard(9 * PER_MIB, 4)?);
    disk.sync()?;
    let used = bench.snapshot("c", "used")?;
    let before = bench.content("c", "used")?;
    same("a clone that was written", &bench.allocated(&used)?.blocks(), &filled(&before))?;
    let delta = bench.delta(&made, &used)?.blocks();
    same("its delta, and what was written", &delta, &changed)?;
    same("its delta, and what is read", &delta, &different(parent, &before))?;
    let one = bench.cluster.cairn_json(&["snapshot", "info", "one"])?["id"].to_string();
    refused(bench.open_delta((&one, &used), 0, 0), Code::InvalidArgument, "only two of the same volume")?;

    // After flattening, inherited blocks that are then discarded count as changed.
    drop(disk);
    bench.run(&["volume", "detach", "c"])?;
    bench.run(&["volume", "flatten", "c"])?;
    let mut disk = bench.attach("c")?;
    disk.discard(11 * PER_MIB, 4)?;
    disk.sync()?;
    let free = bench.snapshot("c", "free")?;
    let after = bench.content("c", "free")?;
    same("a clone that was flattened", &bench.allocated(&free)?.blocks(), &filled(&after))?;
    let delta = bench.delta(&used, &free)?.blocks();
    ensure!(
        different(&before, &after).len() == 4 && different(&before, &after).is_subset(&delta),
        "the delta lacks some"
    );
    drop(disk);
    bench.run(&["volume", "detach", "c"])
}

#[test]
fn a_stream_waits_for_its_caller_goes_on_elsewhere_and_never_ends_short() -> Result<()> {
    let mut bench = Bench::new()?;
    bench.run(&["volume", "create", "v", "--size", "1Gi"])?;
    let base = bench.snapshot("v", "base")?;
    // More ranges in the first 64 MiB than fit in the buffers to a caller that reads none, and some in a region that the
    // driver scans only after those were read.
    let mut disk = bench.attach("v")?;
    write_sparsely(&mut disk)?;
    let target = bench.snapshot("v", "target")?;
    let whole = bench.allocated(&target)?;
    ensure!(whole.ranges.len() == 8001 && whole.pages == [4096, 3905], "{:?}", whole.pages);
    let most = bench.rest(bench.open_allocated(&target, 0, i32::MAX)?, Answer::default())?;
    ensure!(most.pages == whole.pages, "the page size is capped for every request: {:?}", most.pages);

    // A client that disconnects midway can resume where it stopped.
    let mut stream = bench.open_delta((&base, &target), 0, 100)?;
    let mut begun = Answer::default();
    for _ in 0..5 {
        let message = bench.runtime.block_on(stream.message())?;
        begun.take(message.context("there is more")?)?;
    }
    drop(stream);
    let next = begun.ranges[begun.ranges.len() - 1].1;
    let all = bench.rest(bench.open_delta((&base, &target), next, 100)?, begun)?;
    ensure!(all.ranges == whole.ranges && all.error.is_none(), "{:?}", all.error);

    // The driver waits for a slow caller, so it has not scanned the far end when the snapshot is deleted.
    deleted_on_the_way(&bench, bench.open_delta((&base, &target), 0, 1)?, "base")?;
    write_sparsely(&mut disk)?;
    bench.snapshot("v", "later")?;
    deleted_on_the_way(&bench, bench.open_allocated(&target, 0, 1)?, "target")?;
    drop(disk);
    bench.cluster.reset()
}

/// 8001 non-adjacent blocks: 8000 at the beginning, and one near the end.
fn write_sparsely(disk: &mut Disk) -> Result<()> {
    for at in 0..8000 {
        disk.write(at * 2, 1)?;
    }
    disk.write(1023 * PER_MIB, 1)?;
    disk.sync()
}

/// Reads one message, deletes a snapshot, and reads the rest.
fn deleted_on_the_way(bench: &Bench, mut stream: Streaming<impl Message>, snapshot: &str) -> Result<()> {
    let mut answer = Answer::default();
    answer.take(bench.runtime.block_on(stream.message())?.context("there is a message")?)?;
    bench.run(&["snapshot", "rm", snapshot])?;
    let answer = bench.rest(stream, answer)?;
    let error = answer.error.with_context(|| format!("{snapshot}: {} ranges ended well", answer.ranges.len()))?;
    ensure!(
        error.code() == Code::NotFound && error.message().contains("was deleted during the stream"),
        "{snapshot}: {error}"
    );
    println!("{snapshot} was deleted: {} of 8001 ranges came", answer.ranges.len());
    Ok(())
}
