//! The client that executes the tenant's requests.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use cairn_proto::meta::Volume;
use cairn_types::TraceId;

use super::{Asked, ClientHost, Holding};
use crate::bus::Bus;
use crate::history::History;
use crate::osd::Directory;
use crate::tenant::{Got, Sight, Want};

impl ClientHost {
    /// Runs the tenant until it blocks.
    pub(crate) fn serve_tenant(&mut self, bus: &mut Bus, history: &mut History, directory: &Directory, healed: bool) {
        while let Some(tenant) = &mut self.tenant {
            let sight = Sight { now: Duration::from_nanos(bus.now), map: Arc::clone(&self.map), healed };
            if let Poll::Ready(outcome) = tenant.advance(sight) {
                (self.tenant, self.failure) = (None, outcome.err());
                return;
            }
            let Some(want) = tenant.take_want() else { return };
            bus.say(|| format!("tenant request: {:.400}", format!("{want:?}")));
            self.carry_out(bus, want);
            self.drain(bus, history, directory);
        }
    }

    fn carry_out(&mut self, bus: &mut Bus, want: Want) {
        let Some(tenant) = &mut self.tenant else { return };
        match (want, &mut self.holding) {
            (Want::Call(payload), _) => self.caller.call(bus, *payload, Asked::Tenant),
            (Want::Pulse, _) => tenant.sleeps = true,
            (Want::Count(what), _) => {
                bus.stats.sometimes(what);
                tenant.give(Got::Nothing);
            }
            (Want::Open { reply, session, view, fence }, _) => {
                (self.volume, self.session, self.view) = (reply.volume.as_ref().map(Volume::data_id), session, view);
                // Late replies about an earlier fence must not count for this one.
                self.ask += 1;
                self.holding = Holding::Fencing { reply };
                if !fence {
                    self.begin(bus);
                }
            }
            (Want::Close, _) => {
                (self.volume, self.holding) = (None, Holding::Nothing);
                self.links.clear();
                tenant.give(Got::Nothing);
            }
            (Want::Io { size, ops }, Holding::Working { core }) => {
                core.handle_size(size);
                tenant.awaited = ops.len();
                for op in ops {
                    bus.stats.begun += 1;
                    core.handle_op(Duration::from_nanos(bus.now), op, TraceId(0));
                }
            }
            (Want::Io { .. }, _) => {
                self.failure = Some("the tenant was fenced although no other client attached its volume".to_owned())
            }
        }
    }
}
