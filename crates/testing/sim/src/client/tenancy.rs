//! The client that executes the tenant's requests.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use cairn_proto::meta::Volume;
use cairn_proto::meta::command::Payload;
use cairn_types::TraceId;

use super::{Asked, AttachState, ClientHost};
use crate::bus::Bus;
use crate::history::History;
use crate::osd::Directory;
use crate::tenant::{PRINCIPAL, TenantRequest, TenantResponse, TenantView};

impl ClientHost {
    /// Runs the tenant until it blocks.
    pub(crate) fn serve_tenant(&mut self, bus: &mut Bus, history: &mut History, directory: &Directory, healed: bool) {
        while let Some(tenant) = &mut self.tenant {
            let sight = TenantView { now: Duration::from_nanos(bus.now), map: Arc::clone(&self.map), healed };
            if let Poll::Ready(outcome) = tenant.advance(sight) {
                (self.tenant, self.failure) = (None, outcome.err());
                return;
            }
            let Some(request) = tenant.take_request() else { return };
            bus.say(|| format!("tenant request: {:.400}", format!("{request:?}")));
            self.carry_out(bus, request);
            self.drain(bus, history, directory);
        }
    }

    fn carry_out(&mut self, bus: &mut Bus, request: TenantRequest) {
        let has_tenant_role = self.has_tenant_role();
        let Some(tenant) = &mut self.tenant else { return };
        match (request, &mut self.attach_state) {
            (TenantRequest::Call(payload), _) => {
                let needs_admin =
                    matches!(*payload, Payload::CreatePool(_) | Payload::ChangePool(_) | Payload::ChangeSecurity(_));
                let principal = if has_tenant_role && !needs_admin { PRINCIPAL } else { "" };
                self.caller.call_as(bus, principal, *payload, Asked::Tenant);
            }
            (TenantRequest::Pulse, _) => tenant.sleeps = true,
            (TenantRequest::Count(what), _) => {
                bus.stats.sometimes(what);
                tenant.give(TenantResponse::Nothing);
            }
            (TenantRequest::Open { reply, session, view, fence }, _) => {
                (self.volume, self.session, self.view) = (reply.volume.as_ref().map(Volume::data_id), session, view);
                // Late replies about an earlier fence must not count for this one.
                self.ask += 1;
                self.attach_state = AttachState::Fencing { reply };
                if !fence {
                    self.begin(bus);
                }
            }
            (TenantRequest::Close, _) => {
                (self.volume, self.attach_state) = (None, AttachState::Nothing);
                self.links.clear();
                tenant.give(TenantResponse::Nothing);
            }
            (TenantRequest::Io { size, ops }, AttachState::Working { core }) => {
                core.handle_size(size);
                tenant.awaited = ops.len();
                for op in ops {
                    bus.stats.begun += 1;
                    core.handle_op(Duration::from_nanos(bus.now), op, TraceId(0));
                }
            }
            (TenantRequest::Io { .. }, _) => {
                self.failure = Some("the tenant was fenced although no other client attached its volume".to_owned())
            }
        }
    }
}
