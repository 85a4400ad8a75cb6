//! The tick. An OSD that has had nothing to do for a while ticks once a second instead of four times, on the second.
//!
//! Each rest is earned anew: the tick is put off only when everybody has answered the last one. Anything but a heartbeat ends
//! it. Leases outlast a rest, so the first read after one waits for nobody (`docs/decisions/0114-resting.md`).

use std::collections::BTreeSet;

use cairn_types::peer::PeerMessage;

use super::OsdCore;
use crate::Time;
use crate::fills::Fills;
use crate::output::Output;
use crate::peers::HEARTBEAT_MS;
use crate::pg::Pg;

/// Between ticks at rest.
const REST_MS: u64 = 1000;
/// Nothing has happened for so long before.
const CALM_MS: u64 = 3000;

/// In a calm, groups get a tick only so often. What waits in them by then waits for many seconds.
const WALK_MS: u64 = 4000;

/// See the file's head.
#[derive(Debug, Default)]
pub(super) struct Rest {
    ticked: Time,
    stirred: Time,
    walked: Time,
}

impl OsdCore {
    /// Time has come.
    pub fn handle_timeout(&mut self, now: Time) {
        self.now = self.now.max(now);
        if self.stopped {
            return;
        }
        if let Some(due) = self.next_tick.filter(|due| *due <= self.now) {
            let walks = self.note_tick();
            self.peers.handle_lag(self.now, self.now.ms_since(due));
            if !walks {
                return self.peers.watched().collect::<Vec<_>>().into_iter().for_each(|osd| self.say_beat(osd));
            }
            // What was asked for and refused since the last map holds no place.
            self.fills = Fills::of(&self.map, self.config.osd);
            let awaited = self.pgs.values().flat_map(Pg::awaited);
            for osd in self.peers.watched().chain(awaited).collect::<BTreeSet<_>>() {
                self.say_beat(osd);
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
    pub(super) fn stir(&mut self) {
        self.rest.stirred = self.now;
        let usual = self.rest.ticked.plus_ms(HEARTBEAT_MS).max(self.now);
        if self.rest.ticked > Time(0) && self.next_tick > Some(usual) {
            self.put_tick(usual);
        }
    }

    /// An order goes out.
    pub(super) fn note_order(&mut self, output: &Output) {
        use PeerMessage::{Heartbeat, HeartbeatReply};
        if !matches!(output, Output::SendPeer { message: Heartbeat(_) | HeartbeatReply(_), .. }) {
            self.stir();
        }
    }

    /// A tick begins. Whether it is one for the groups too.
    fn note_tick(&mut self) -> bool {
        if !self.peers.all_answered(self.rest.ticked) || self.out.oldest_io_ms(self.now) > 0 {
            self.rest.stirred = self.now;
        }
        self.rest.ticked = self.now;
        self.next_tick = Some(self.now.plus_ms(HEARTBEAT_MS));
        let walks = !self.is_calm() || self.now.ms_since(self.rest.walked) >= WALK_MS;
        if walks {
            self.rest.walked = self.now;
        }
        walks
    }

    /// A heartbeat came, or the answer to one.
    pub(super) fn note_beat(&mut self) {
        if self.is_calm() && self.next_tick > Some(self.now) && self.peers.all_answered(self.rest.ticked) {
            let ticked = self.rest.ticked;
            self.put_tick(ticked.next_whole_ms(REST_MS).max(ticked.plus_ms(HEARTBEAT_MS)));
        }
    }

    fn is_calm(&self) -> bool {
        self.now.ms_since(self.rest.stirred) >= CALM_MS
    }

    fn put_tick(&mut self, at: Time) {
        self.next_tick = Some(at);
        self.peers.ask_next_at(at);
    }
}
