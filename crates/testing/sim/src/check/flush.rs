//! The flush oracle: no write is acknowledged before a flush that covers it has completed on every in-sync member of
//! the configuration under which it is acknowledged. It watches the disks, not the cores.

use std::collections::{BTreeMap, BTreeSet};

use cairn_osd_core::Transaction;
use cairn_types::map::PgConfig;
use cairn_types::{OsdId, PgId, RequestId};

use super::{Check, Violation};

/// What one durable transaction means to the oracle.
#[derive(Clone, Debug)]
pub(crate) enum Effect {
    Entry(PgId, u64, RequestId),
    Rewound(PgId, u64),
    /// The content stands for everything through here.
    Base(PgId, u64),
    /// The first PG was split off the second, and inherits its executed requests.
    Half(PgId, PgId),
}

/// What a transaction means, once it is durable.
pub(crate) fn effects(transaction: &Transaction) -> Vec<Effect> {
    let pg = transaction.pg;
    let mut effects = Vec::new();
    effects.extend(transaction.rewind.map(|to| Effect::Rewound(pg, to)));
    effects.extend(transaction.restart.map(|base| Effect::Base(pg, base.seq())));
    let attributes = transaction.attributes.iter().filter_map(|(key, value)| Some((key.clone(), value.clone()?)));
    let born = cairn_osd_core::remembered(&attributes.collect::<Vec<_>>()).and_then(|known| known.born);
    effects.extend(born.map(|born| Effect::Half(pg, PgId { index: born.from, ..pg })));
    let entries = transaction.append.iter().map(|logged| &logged.entry);
    effects.extend(entries.map(|entry| Effect::Entry(pg, entry.version.seq, entry.request)));
    effects
}

/// The state that is known to be durable on one disk.
#[derive(Clone, Debug, Default)]
pub(crate) struct Synced {
    entries: BTreeMap<PgId, BTreeMap<u64, RequestId>>,
    /// The requests that a child PG inherited from its parent.
    inherited: BTreeMap<PgId, BTreeMap<u64, RequestId>>,
    bases: BTreeMap<PgId, u64>,
}

impl Synced {
    pub(crate) fn take_in(&mut self, effect: Effect) {
        match effect {
            Effect::Entry(pg, seq, request) => {
                self.entries.entry(pg).or_default().insert(seq, request);
            }
            Effect::Rewound(pg, to) => {
                self.entries.entry(pg).or_default().retain(|seq, _| *seq <= to);
            }
            Effect::Base(pg, seq) => {
                self.bases.insert(pg, seq);
                self.entries.entry(pg).or_default().clear();
            }
            Effect::Half(half, whole) => {
                let mut all = self.inherited.get(&whole).cloned().unwrap_or_default();
                all.extend(self.entries.get(&whole).into_iter().flatten());
                self.inherited.insert(half, all);
            }
        }
    }

    /// Records the log that an OSD loaded at startup. It is durable even if its flush was not seen to complete. Earlier
    /// entries were committed and durable when they were trimmed.
    pub(crate) fn found(&mut self, pg: PgId, base: u64, log: impl Iterator<Item = (u64, RequestId)>) {
        self.bases.insert(pg, base);
        let entries = self.entries.entry(pg).or_default();
        entries.retain(|seq, _| *seq <= base);
        entries.extend(log);
    }

    /// The position of a request in this disk's log of a PG.
    fn position(&self, pg: PgId, request: RequestId) -> Option<u64> {
        let mut all = self.entries.get(&pg).into_iter().chain(self.inherited.get(&pg)).flat_map(|all| all.iter().rev());
        all.find(|(_, id)| **id == request).map(|(seq, _)| *seq)
    }

    fn covers(&self, pg: PgId, seq: u64, request: RequestId) -> bool {
        self.bases.get(&pg).is_some_and(|base| *base >= seq) || self.position(pg, request) == Some(seq)
    }
}

/// Requests whose first acknowledgement was found covered: later ones are repeats.
#[derive(Debug, Default)]
pub(crate) struct Oracle {
    known: BTreeSet<RequestId>,
}

impl Oracle {
    /// Checks the acknowledgement of a write. `configs` are the OSD's configuration and the newest one in the metadata
    /// service; either may be in force. `disks` covers all OSDs.
    pub(crate) fn acked(
        &mut self,
        request: RequestId,
        pg: PgId,
        configs: &[&PgConfig],
        min_size: usize,
        disks: &BTreeMap<OsdId, &Synced>,
    ) -> Result<(), Violation> {
        if !self.known.insert(request) {
            return Ok(());
        }
        let broken = |what: String| Err(Violation::new(Check::Flush, format!("{pg}: {request:?} {what}")));
        let in_sync = configs.iter().flat_map(|config| &config.isr).collect::<BTreeSet<_>>();
        let position = in_sync.iter().find_map(|osd| disks.get(osd)?.position(pg, request));
        let Some(seq) = position else {
            return broken("was acknowledged, but no in-sync disk has its entry".into());
        };
        for osd in &in_sync {
            if !disks.get(osd).is_some_and(|disk| disk.covers(pg, seq, request)) {
                let sets = configs.iter().map(|config| (config.c, &config.isr)).collect::<Vec<_>>();
                return broken(format!(
                    "at {seq} was acknowledged while {sets:?} may be in force, but {osd} has no completed flush of it"
                ));
            }
        }
        if in_sync.len() < min_size {
            return broken(format!("at {seq} was acknowledged by {} copies", in_sync.len()));
        }
        Ok(())
    }
}
