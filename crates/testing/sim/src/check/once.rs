//! Checks that a request is executed once (I6): it has only one position among the committed entries of all logs.

use std::collections::BTreeMap;

use cairn_osd_core::Transaction;
use cairn_types::peer::LogPoint;
use cairn_types::{PgId, RequestId, SessionId};

use super::{Check, Violation};

/// The request at each log position of one OSD, as its core wrote them, durable or not.
#[derive(Clone, Debug, Default)]
pub(crate) struct Logs {
    requests: BTreeMap<PgId, BTreeMap<u64, RequestId>>,
}

impl Logs {
    /// Records a transaction that the core submitted.
    pub(crate) fn follow(&mut self, transaction: &Transaction) {
        let log = self.requests.entry(transaction.pg).or_default();
        if let Some(to) = transaction.rewind {
            log.retain(|seq, _| *seq <= to);
        }
        if transaction.restart.is_some() {
            log.clear();
        }
        for logged in &transaction.append {
            log.insert(logged.entry.version.seq, logged.entry.request);
        }
        if let Some(through) = transaction.trim {
            // The checker reads only entries above a recent commit point.
            while let Some(oldest) = log.first_entry().filter(|oldest| oldest.key() + 512 <= through) {
                oldest.remove();
            }
        }
    }

    /// Records the log that an OSD loaded at startup.
    pub(crate) fn found(&mut self, pg: PgId, log: impl Iterator<Item = (u64, RequestId)>) {
        self.requests.insert(pg, log.collect());
    }
}

/// The committed position of each request.
#[derive(Debug, Default)]
pub(crate) struct Once {
    through: BTreeMap<PgId, u64>,
    executed: BTreeMap<RequestId, (PgId, u64)>,
}

impl Once {
    /// Checks a log that an OSD reports as committed through `point`.
    pub(crate) fn committed(&mut self, pg: PgId, point: LogPoint, logs: &Logs) -> Result<(), Violation> {
        let through = self.through.entry(pg).or_default();
        if point.seq() <= *through {
            return Ok(());
        }
        let after = *through;
        *through = point.seq();
        let Some(log) = logs.requests.get(&pg) else { return Ok(()) };
        for (seq, request) in log.range(after + 1..=point.seq()).filter(|(_, id)| id.session != SessionId::default()) {
            if let Some((_, before)) = self.executed.insert(*request, (pg, *seq)) {
                let what = format!("{pg}: {request:?} was executed at {before} and again at {seq}");
                return Err(Violation::new(Check::Once, what));
            }
        }
        Ok(())
    }
}
