//! Measures one metadata member of a large cluster: the real node on RocksDB, with its log, syncs and checkpoints, filled by
//! synthetic commands. Every volume is attached, so every volume is in the map. `docs/design/scale.md` discusses the results.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use cairn_meta::disk::{Beginning, RocksStore};
use cairn_meta_core::{fence_pending, health, moves, query};
use cairn_meta_raft::{Node, NodeConfig, Output, Store};
use cairn_proto::meta::change_placement_request::Change;
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::command_reply::Result as Answer;
use cairn_proto::meta::{BalancePgs, ChangePlacementRequest, DownEvidence, PlaceOsd, ReportDownRequest};
use cairn_types::PoolId;
use clap::{Parser, value_parser};
use prost::Message;

use crate::measurements::{CAIRN, Measurements, Runs};
use crate::{synthetic, watchers};

/// Commands that share one sync.
const COMMANDS_PER_SYNC: u64 = 256;

#[derive(Parser)]
pub(crate) struct Options {
    /// OSDs, ten on each host.
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u32).range(50..))]
    pub(crate) osds: u32,
    /// Placement groups of all pools.
    #[arg(long, default_value_t = 100_000, value_parser = value_parser!(u32).range(1..))]
    pgs: u32,
    /// Number of volumes.
    #[arg(long, default_value_t = 1_000_000, value_parser = value_parser!(u32).range(10..))]
    volumes: u32,
    /// Clients that follow the map, each on its own connection.
    #[arg(long, default_value_t = 1000)]
    pub(crate) watchers: u32,
    #[command(flatten)]
    pub(crate) runs: Runs,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    cairn_tests::interrupt::install()?;
    let (dir, mut measurements) = (tempfile::tempdir_in("/var/tmp")?, Measurements::default());
    let mut member = Member { node: open(dir.path())?, seq: 0 };
    member.fill(options, &mut measurements)?;
    for _ in 0..options.runs.count {
        member.queries(&mut measurements)?;
    }
    for run in 0..options.runs.count {
        member.changes(run, options.osds, &mut measurements)?;
        measurements.time("checkpoint, made and read back", || member.checkpoint())?;
    }
    let bytes = member.node.store().checkpoint().context("no checkpoint was made")?.bytes;
    measurements.add("checkpoint, MB", CAIRN, bytes as f64 / 1e6);
    drop(member);
    for _ in 0..options.runs.count {
        let node = measurements.time("start", || open(dir.path()))?;
        let map = node.machine().map();
        ensure!(
            (map.pgs.len(), map.volumes.len()) == (options.pgs as usize, options.volumes as usize),
            "the map is incomplete"
        );
    }
    watchers::measure(dir.path(), options, &mut measurements)?;
    measurements.report("scale", &options.runs)
}

fn open(dir: &Path) -> Result<Node<RocksStore>> {
    let store = RocksStore::open(dir, 1, &Beginning::of(&[1]))?;
    Ok(Node::open(NodeConfig::new(1, 1), store, slog::Logger::root(slog::Discard, slog::o!()))?)
}

struct Member {
    node: Node<RocksStore>,
    seq: u64,
}

impl Member {
    /// Each run adds its share of the volumes, so that a rate which falls with their number shows as spread.
    fn fill(&mut self, options: &Options, measurements: &mut Measurements) -> Result<()> {
        self.commit(synthetic::cluster(options.osds).chain(synthetic::pools(options.pgs)))?;
        measurements.add("RSS without volumes, MB", CAIRN, resident_mb()?);
        let through = |run| options.volumes * run / options.runs.count;
        for share in (0..options.runs.count).map(|run| through(run)..through(run + 1)) {
            for (what, payload) in
                [("created", synthetic::volume as fn(u32) -> Payload), ("attached", synthetic::attach)]
            {
                let began = Instant::now();
                self.commit(share.clone().map(payload))?;
                measurements.add(
                    &format!("volumes {what}, a second"),
                    CAIRN,
                    share.len() as f64 / began.elapsed().as_secs_f64(),
                );
            }
        }
        measurements.add("RSS, MB", CAIRN, resident_mb()?);
        self.checkpoint()
    }

    /// Times the queries and other work, apart from commands, that block the member's single thread.
    fn queries(&self, measurements: &mut Measurements) -> Result<()> {
        let (machine, map) = (self.node.machine(), self.node.machine().map());
        measurements.time("status", || query::deletions(machine, self.node.state(), 10))?;
        measurements.time("health", || health::health(machine));
        measurements.time("whether a fence holds", || fence_pending(map, PoolId(1), map.epoch));
        measurements.time("whether to balance", || moves::due(machine, 1, true));
        let whole = measurements.time("the whole map", || machine.map_full());
        measurements.add("the whole map, MB", CAIRN, whole.encoded_len() as f64 / 1e6);
        Ok(())
    }

    fn changes(&mut self, osd: u32, osds: u32, measurements: &mut Measurements) -> Result<()> {
        let down = |evidence: DownEvidence, reporter| {
            Payload::ReportDown(ReportDownRequest {
                mutation: None,
                reporter,
                osd,
                incarnation: 1,
                evidence: evidence.into(),
            })
        };
        let placement =
            |change| Payload::ChangePlacement(ChangePlacementRequest { change: Some(change), ..Default::default() });
        let changes = [
            ("an OSD is said to be silent", down(DownEvidence::Silent, Some(osds - 1))),
            ("an OSD is down", down(DownEvidence::Exited, None)),
            ("an OSD goes out", placement(Change::Place(PlaceOsd { id: osd, placed: Some(false), weight: None }))),
            ("an OSD is added", synthetic::osd(osds + osd)),
            ("a step of balance", placement(Change::Balance(BalancePgs { most: 4, automatic: false }))),
        ];
        changes.into_iter().try_for_each(|(what, payload)| measurements.time(what, || self.commit([payload])))
    }

    fn checkpoint(&mut self) -> Result<()> {
        self.node.store_mut().start_checkpoint()?;
        while self.node.store().checkpoint_running() {
            std::thread::sleep(Duration::from_millis(2));
            self.turn()?;
        }
        Ok(())
    }

    fn commit(&mut self, payloads: impl IntoIterator<Item = Payload>) -> Result<()> {
        for payload in payloads {
            self.seq += 1;
            self.node.propose(self.seq, synthetic::command(self.seq, payload))?;
            if self.seq.is_multiple_of(COMMANDS_PER_SYNC) {
                self.turn()?;
            }
        }
        self.turn()
    }

    fn turn(&mut self) -> Result<()> {
        self.node.handle_tick()?;
        while let Some(output) = self.node.poll_output()? {
            if let Output::Applied { applied, .. } = output
                && let Some(Answer::Error(error)) = applied.reply.result
            {
                bail!("refused: {}", error.message);
            }
        }
        cairn_tests::interrupt::check()
    }
}

fn resident_mb() -> Result<f64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let kib = status
        .split_whitespace()
        .skip_while(|word| *word != "VmRSS:")
        .nth(1)
        .context("the process status has no VmRSS")?;
    Ok(kib.parse::<f64>()? * 1024.0 / 1e6)
}
