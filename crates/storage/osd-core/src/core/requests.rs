//! Client requests, up to the point where a PG takes them: waiting for the client's map, and access control.

use std::sync::Arc;

use cairn_types::io::{ClientReply, ClientRequest, Refusal};

use super::OsdCore;
use crate::Time;
use crate::access::{Client, authorize};
use crate::output::{ConnId, Output};
use crate::pg::{is_ahead, needs_key};

/// Maximum number of client requests that wait for a newer map.
const MAX_WAITING: usize = 1024;

impl OsdCore {
    /// [`Self::handle_request`] for a local client that has no keys.
    pub fn handle_client(&mut self, now: Time, conn: ConnId, request: ClientRequest) {
        self.handle_request(now, conn, request, &Arc::default());
    }

    /// Handles a client request. Every request is eventually answered, unless its connection closes first.
    pub fn handle_request(&mut self, now: Time, conn: ConnId, request: ClientRequest, client: &Arc<Client>) {
        self.now = self.now.max(now);
        if self.stopped {
            return;
        }
        self.note_activity();
        let epoch = self.map.epoch;
        let unready = epoch < self.config.registered;
        // Access is checked only at the client's map or a later one, because an earlier one may lack its grant.
        if unready || is_ahead(&request, epoch, self.map.pgs.get(&request.pg)) {
            if self.waiting.len() >= MAX_WAITING {
                self.refuse(conn, &request, Refusal::Busy);
            } else {
                self.need_map(request.epoch);
                self.waiting.push_back((conn, request, Arc::clone(client)));
            }
        } else if let Err(refusal) = authorize(&self.map, client, &request) {
            self.refuse(conn, &request, refusal);
        } else if !client.encrypts && needs_key(&self.map, &request) {
            // Older clients know no refusal for a missing key. `Fenced` makes them stop instead of retrying.
            self.refuse(conn, &request, Refusal::Fenced);
        } else if self.pgs.contains_key(&request.pg) {
            self.out.client_at = self.now;
            self.with(request.pg, |pg, ctx| pg.handle_client(ctx, conn, request));
        } else {
            self.refuse(conn, &request, Refusal::NotPrimary { epoch });
        }
    }

    fn refuse(&mut self, conn: ConnId, request: &ClientRequest, refusal: Refusal) {
        self.out.push(Output::Reply { conn, reply: ClientReply { id: request.id, result: Err(refusal) } });
    }
}
