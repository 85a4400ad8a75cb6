//! Tracks client requests in flight for logging and metrics: their trace ids and durations.

use std::sync::Arc;

use cairn_osd_core::{ConnId, Time};
use cairn_types::io::{ClientReply, ClientRequest};
use cairn_types::peer::{PeerMessage, PgMessage, RunContent};
use cairn_types::{PgId, TraceId};
use rustc_hash::FxHashMap;

use crate::activity::Counters;
use crate::metrics::{Metrics, Work};

/// Requests that take at least this long are logged.
const SLOW_MS: u64 = 1000;

/// Maximum number of tracked requests. The core refuses requests before this is reached.
const MAX_TRACKED: usize = 1 << 16;

#[derive(Debug)]
struct Request {
    trace: TraceId,
    pg: PgId,
    since: Time,
    work: Work,
}

/// Requests in flight, by connection and sequence number. A client uses one session per connection.
#[derive(Default)]
pub(crate) struct Requests {
    under_way: FxHashMap<(ConnId, u64), Request>,
    metrics: Option<Metrics>,
    counters: Arc<Counters>,
}

impl Requests {
    pub(crate) fn counted(metrics: Option<Metrics>) -> Self {
        Self { metrics, ..Self::default() }
    }

    pub(crate) fn metrics(&self) -> Option<&Metrics> {
        self.metrics.as_ref()
    }

    pub(crate) fn counters(&self) -> Arc<Counters> {
        Arc::clone(&self.counters)
    }

    /// Counts recovery data in a message from another OSD. Data that is sent twice counts twice.
    pub(crate) fn peer_message(&self, message: &PeerMessage) {
        let PeerMessage::Pg { body: PgMessage::Push(push), .. } = message else { return };
        let data = push.runs.iter().filter(|run| matches!(run.content, RunContent::Data { .. }));
        let bytes = data.map(|run| u64::from(run.len)).sum();
        self.counters.recovered(bytes);
        if let Some(metrics) = &self.metrics {
            metrics.recovered(bytes);
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.under_way.len()
    }

    pub(crate) fn begin(&mut self, now: Time, conn: ConnId, request: &ClientRequest) {
        tracing::debug!(trace = %request.trace, pg = %request.pg, seq = request.id.seq, "request");
        if self.under_way.len() < MAX_TRACKED {
            let work = Work::of(&request.op);
            let followed = Request { trace: request.trace, pg: request.pg, since: now, work };
            self.under_way.insert((conn, request.id.seq), followed);
        }
    }

    pub(crate) fn end(&mut self, now: Time, conn: ConnId, reply: &ClientReply) {
        let Some(request) = self.under_way.remove(&(conn, reply.id.seq)) else { return };
        let Request { trace, pg, since, work } = request;
        let (ms, nanos) = (now.ms_since(since), now.0.saturating_sub(since.0));
        self.counters.done(work, nanos, reply.result.as_ref().err());
        if let Some(metrics) = &self.metrics {
            metrics.done(work, nanos, reply.result.is_err());
        }
        if let Err(refusal) = &reply.result {
            tracing::debug!(%trace, %pg, ms, %refusal, "refused");
        } else if ms >= SLOW_MS {
            tracing::warn!(%trace, %pg, elapsed_ms = ms, "slow request: this OSD took long to answer a client's I/O");
        } else {
            tracing::debug!(%trace, %pg, ms, "done");
        }
    }

    /// Forgets the requests of a closed connection.
    pub(crate) fn forget(&mut self, conn: ConnId) {
        self.under_way.retain(|(of, _), _| *of != conn);
    }
}

#[cfg(test)]
mod tests {
    use cairn_types::io::{ClientOp, Refusal};
    use cairn_types::{ConfVersion, Epoch, Generation, ObjectId, PoolId, RequestId, SessionId, SnapId, VolumeId};

    use super::*;

    fn request(seq: u64) -> ClientRequest {
        let object = ObjectId { pool: PoolId(1), volume: VolumeId(1), index: 0, snapshot: SnapId::HEAD };
        ClientRequest {
            id: RequestId { session: SessionId(1), seq },
            acked_through: 0,
            trace: TraceId(seq),
            pg: PgId { pool: PoolId(1), index: 0 },
            c: ConfVersion(1),
            epoch: Epoch(1),
            volume: VolumeId(1),
            generation: Generation(1),
            snap_context: SnapId(0),
            op: ClientOp::Read { object, offset: 0, len: 4096 },
        }
    }

    #[test]
    fn nothing_is_followed_for_longer_than_it_lives() {
        let mut requests = Requests::default();
        for conn in 1..=3 {
            (1..=4).for_each(|seq| requests.begin(Time(0), ConnId(conn), &request(seq)));
        }
        requests.forget(ConnId(2));
        assert_eq!(requests.under_way.len(), 8);
        for conn in [1, 3] {
            for seq in 1..=4 {
                let reply = ClientReply { id: request(seq).id, result: Err(Refusal::Busy) };
                requests.end(Time(5_000_000_000), ConnId(conn), &reply);
            }
        }
        assert!(requests.under_way.is_empty());
    }
}
