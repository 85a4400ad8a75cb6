//! The periodic tick. An idle OSD ticks once a second, on the full second, instead of four times a second.
//!
//! A tick is postponed only if all peers have answered the previous heartbeat. Any event other than a heartbeat ends the idle
//! state. Leases outlast the idle interval, so the first read afterwards does not wait (`docs/decisions/0114-resting.md`).

use std::collections::BTreeSet;

use cairn_types::peer::PeerMessage;

use super::OsdCore;
use crate::Time;
use crate::backfills::BackfillSlots;
use crate::output::Output;
use crate::peers::HEARTBEAT_MS;
use crate::pg::Pg;

/// Tick interval while the OSD is idle.
const IDLE_TICK_MS: u64 = 1000;
/// The OSD counts as idle after this long without activity.
const IDLE_AFTER_MS: u64 = 3000;

/// PG tick interval while the OSD is idle. Any timer still pending in a PG by then is many seconds long.
const IDLE_PG_TICK_MS: u64 = 4000;

/// Timestamps that decide when the next tick is due.
#[derive(Debug, Default)]
pub(super) struct TickState {
    last_tick: Time,
    last_activity: Time,
    last_pg_tick: Time,
}

impl OsdCore {
    /// Handles the deadline from `poll_timeout`.
    pub fn handle_timeout(&mut self, now: Time) {
        self.now = self.now.max(now);
        if self.stopped {
            return;
        }
        if let Some(due) = self.next_tick.filter(|due| *due <= self.now) {
            let tick_pgs = self.note_tick();
            self.peers.handle_lag(self.now, self.now.ms_since(due));
            if !tick_pgs {
                return self.peers.watched().collect::<Vec<_>>().into_iter().for_each(|osd| self.send_heartbeat(osd));
            }
            // Release the slots of backfills that were requested and refused since the last map.
            self.backfills = BackfillSlots::of(&self.map, self.config.osd);
            let awaited = self.pgs.values().flat_map(Pg::awaited);
            for osd in self.peers.watched().chain(awaited).collect::<BTreeSet<_>>() {
                self.send_heartbeat(osd);
            }
            for id in self.pgs.keys().copied().collect::<Vec<_>>() {
                self.with(id, |pg, ctx| pg.handle_tick(ctx));
            }
            self.report_failures();
            let pgs = &self.pgs;
            self.out.keep_reservations(|id, osd| pgs.get(&id).is_some_and(|pg| pg.recovering().contains(&osd)));
            self.out.keep_splits(|id| pgs.get(&id).is_some_and(Pg::is_about_to_split));
        }
        self.touched.extend(self.pgs.iter().filter(|(_, pg)| pg.is_primary()).map(|(id, _)| *id));
    }

    /// Records activity and returns to the normal tick interval.
    pub(super) fn note_activity(&mut self) {
        self.tick_state.last_activity = self.now;
        let usual = self.tick_state.last_tick.plus_ms(HEARTBEAT_MS).max(self.now);
        if self.tick_state.last_tick > Time(0) && self.next_tick > Some(usual) {
            self.schedule_tick(usual);
        }
    }

    /// Counts any output other than a heartbeat as activity.
    pub(super) fn note_output(&mut self, output: &Output) {
        use PeerMessage::{Heartbeat, HeartbeatReply};
        if !matches!(output, Output::SendPeer { message: Heartbeat(_) | HeartbeatReply(_), .. }) {
            self.note_activity();
        }
    }

    /// Starts a tick. Returns whether the PGs get this tick too.
    fn note_tick(&mut self) -> bool {
        if !self.peers.all_answered(self.tick_state.last_tick) || self.out.oldest_io_ms(self.now) > 0 {
            self.tick_state.last_activity = self.now;
        }
        self.tick_state.last_tick = self.now;
        self.next_tick = Some(self.now.plus_ms(HEARTBEAT_MS));
        let tick_pgs = !self.is_idle() || self.now.ms_since(self.tick_state.last_pg_tick) >= IDLE_PG_TICK_MS;
        if tick_pgs {
            self.tick_state.last_pg_tick = self.now;
        }
        tick_pgs
    }

    /// After a heartbeat or its reply, postpones the next tick if the OSD is idle and all peers have answered.
    pub(super) fn note_heartbeat(&mut self) {
        if self.is_idle() && self.next_tick > Some(self.now) && self.peers.all_answered(self.tick_state.last_tick) {
            let last_tick = self.tick_state.last_tick;
            self.schedule_tick(last_tick.next_whole_ms(IDLE_TICK_MS).max(last_tick.plus_ms(HEARTBEAT_MS)));
        }
    }

    fn is_idle(&self) -> bool {
        self.now.ms_since(self.tick_state.last_activity) >= IDLE_AFTER_MS
    }

    fn schedule_tick(&mut self, at: Time) {
        self.next_tick = Some(at);
        self.peers.ask_next_at(at);
    }
}
