//! The tick. An OSD that has had nothing to do for a while ticks once a second instead of four times, on the second.
//!
//! Each rest is earned anew: the tick is put off only when everybody has answered the last one. Anything but a heartbeat ends
//! it. Leases outlast a rest, so the first read after one waits for nobody (`docs/decisions/0114-resting.md`).

use std::collections::BTreeSet;

use cairn_types::peer::PeerMessage;

use super::OsdCore;
use crate::Time;
use crate::backfills::BackfillSlots;
use crate::output::Output;
use crate::peers::HEARTBEAT_MS;
use crate::pg::Pg;

/// Between ticks at rest.
const IDLE_TICK_MS: u64 = 1000;
/// Nothing has happened for so long before.
const IDLE_AFTER_MS: u64 = 3000;

/// In a calm, groups get a tick only so often. What waits in them by then waits for many seconds.
const IDLE_PG_TICK_MS: u64 = 4000;

/// See the file's head.
#[derive(Debug, Default)]
pub(super) struct TickState {
    last_tick: Time,
    last_activity: Time,
    last_pg_tick: Time,
}

impl OsdCore {
    /// Time has come.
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
            // What was asked for and refused since the last map holds no place.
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

    /// Something happens: ticks come at their usual pace.
    pub(super) fn note_activity(&mut self) {
        self.tick_state.last_activity = self.now;
        let usual = self.tick_state.last_tick.plus_ms(HEARTBEAT_MS).max(self.now);
        if self.tick_state.last_tick > Time(0) && self.next_tick > Some(usual) {
            self.schedule_tick(usual);
        }
    }

    /// An order goes out.
    pub(super) fn note_output(&mut self, output: &Output) {
        use PeerMessage::{Heartbeat, HeartbeatReply};
        if !matches!(output, Output::SendPeer { message: Heartbeat(_) | HeartbeatReply(_), .. }) {
            self.note_activity();
        }
    }

    /// A tick begins. Whether it is one for the groups too.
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

    /// A heartbeat came, or the answer to one.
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
