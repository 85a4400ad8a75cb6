//! The leader's side of membership changes: it executes requested changes, and promotes learners that have caught up.

use std::sync::{MutexGuard, PoisonError};
use std::time::Duration;

use cairn_meta_core::Refusal;
use cairn_proto::meta::change_member_request::Change;
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::command_reply::Result as Answer;
use cairn_proto::meta::{ChangeMemberReply, ChangeMemberRequest, ErrorCode};
use cairn_proto::meta_raft::raft_client::RaftClient;
use tokio::time::Instant;
use tonic::transport::Channel;

use super::{Leader, command};
use crate::gateway::CallError;
use crate::membership::{Step, View};
use crate::services::Origin;

/// How long a new leader needs to hear from all members, and how often it rechecks meanwhile.
const SETTLING: Duration = Duration::from_secs(1);
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Measures how many entries are committed between two checks of the members.
#[derive(Default)]
pub(super) struct Pace {
    last: u64,
    round: u64,
}

impl Pace {
    fn measure(&mut self, committed: u64) {
        // The first check has no earlier one to compare with.
        self.round = if self.last == 0 { 0 } else { committed.saturating_sub(self.last) };
        self.last = committed;
    }
}

impl Leader {
    /// Has the leader validate and execute a membership change.
    pub(crate) async fn change_member(&self, request: ChangeMemberRequest) -> Result<ChangeMemberReply, CallError> {
        let here = || self.change_member_here(&request);
        let there = |mut leader: RaftClient<Channel>| {
            let request = request.clone();
            async move { leader.change_member(request).await.map(|r| r.into_inner()) }
        };
        self.ask(here, there).await
    }

    /// The same for a client, with an entry in the audit log.
    pub(crate) async fn change_member_for(
        &self,
        origin: &Origin,
        request: ChangeMemberRequest,
    ) -> Result<ChangeMemberReply, tonic::Status> {
        let audited = request.change.as_ref().filter(|_| !request.dry_run).and_then(|change| match change {
            Change::Add(add) => Some(("add-member", add.address.clone())),
            Change::Remove(id) => Some(("remove-member", id.to_string())),
            Change::Update(update) => Some(("update-member", format!("{} at {}", update.id, update.address))),
            Change::Promote(_) => None,
        });
        // A member that is removed cannot store the event afterwards. If the removal fails, a second event says so.
        let is_own_removal = request.change == Some(Change::Remove(self.me));
        if let Some((action, target)) = audited.as_ref().filter(|_| is_own_removal) {
            origin.audit(&self.gateway, action, target, &Ok(())).await;
        }
        let result = self.change_member(request).await.map_err(crate::services::errors::status);
        // A joining member repeats a refused request until it is admitted.
        if let Some((action, target)) = audited.filter(|_| result.is_ok() != is_own_removal) {
            origin.audit(&self.gateway, action, &target, &result).await;
        }
        result
    }

    /// Executes a membership change. `None`: this member is not the leader.
    pub(crate) async fn change_member_here(
        &self,
        request: &ChangeMemberRequest,
    ) -> Result<Option<ChangeMemberReply>, CallError> {
        if !self.gateway.leadership().surely {
            return Ok(None);
        }
        let change = request.change.clone();
        let change = change.ok_or_else(|| {
            Refusal::new(ErrorCode::InvalidArgument, "the request names no change of the metadata members")
        })?;
        let Some(judged) = self.judge(&change).await? else { return Ok(None) };
        let step = match judged? {
            Step::Transfer { .. } if request.dry_run => Step::Change(change),
            step => step,
        };
        match step {
            Step::Transfer { to } => {
                tracing::info!(to, "transferring Raft leadership because this metadata member is being removed");
                self.gateway.transfer_leader(to).await?;
                Ok(None)
            }
            Step::Change(change) => {
                let request = ChangeMemberRequest { change: Some(change), ..request.clone() };
                if request.dry_run {
                    let rehearsed =
                        self.gateway.query(move |machine, state| machine.dry_run_member_change(state, &request));
                    return rehearsed.await.map(Some);
                }
                self.carry_out(request).await.map(Some)
            }
        }
    }

    /// Decides on a requested change. `None`: this member is no longer the leader. A new leader has not heard from all
    /// members yet, so it rechecks for a moment before it refuses.
    async fn judge(&self, change: &Change) -> Result<Option<Result<Step, Refusal>>, CallError> {
        let deadline = Instant::now() + SETTLING;
        loop {
            let Some(view) = self.view().await? else { return Ok(None) };
            let judged = view.judge(change);
            if judged.is_ok() || Instant::now() >= deadline {
                return Ok(Some(judged));
            }
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
    }

    async fn carry_out(&self, mut request: ChangeMemberRequest) -> Result<ChangeMemberReply, CallError> {
        let mutation = request.mutation.take().unwrap_or_default();
        let mut command = command(Payload::ChangeMember(request), mutation.request_id);
        let answer = match mutation.session.is_empty() {
            true => self.gateway.propose_once(command).await?,
            false => {
                (command.session, command.seq) = (mutation.session, mutation.seq);
                command.acked_through = mutation.acked_through;
                self.gateway.propose(command).await?
            }
        };
        match answer {
            Answer::ChangeMember(reply) => {
                tracing::info!("change of the metadata members: {}", reply.words);
                Ok(reply)
            }
            _ => Err(CallError::Stopping),
        }
    }

    fn pace(&self) -> MutexGuard<'_, Pace> {
        self.pace.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The leader's view of the members. `None`: this member is not the leader.
    async fn view(&self) -> Result<Option<View>, CallError> {
        let seen = self.gateway.inspect(|node| {
            let changes = (node.is_changing(), node.changed_through());
            (node.machine().members().clone(), node.following(), node.committed(), changes)
        });
        let (members, following, committed, (changing, changed_through)) = seen.await?;
        if following.is_empty() {
            return Ok(None);
        }
        let ids = members.members.iter().map(|m| m.id);
        let reachable = ids.filter(|id| self.peers.is_reachable(*id)).collect();
        let round = self.pace().round;
        let up_to_date = self.peers.have_applied(changed_through);
        Ok(Some(View { leader: self.me, members, reachable, following, committed, round, changing, up_to_date }))
    }

    /// Whether a majority of the voters has applied the latest membership change. Always `false` on a follower.
    pub(crate) async fn has_settled(&self) -> Result<bool, CallError> {
        Ok(self.view().await?.is_some_and(|view| view.is_settled()))
    }

    /// Promotes learners that have caught up, and removes the members that they replace.
    pub(super) async fn maintain_members(&self) {
        let committed = self.gateway.progress().committed;
        self.pace().measure(committed);
        if !View::is_unsettled(&self.peers.members()) {
            return;
        }
        let Ok(Some(view)) = self.view().await else { return };
        match view.next_step() {
            Some(Step::Transfer { to }) => {
                tracing::info!(to, "transferring Raft leadership because this metadata member is being replaced");
                let _ = self.gateway.transfer_leader(to).await;
            }
            Some(Step::Change(change)) => {
                let request = ChangeMemberRequest { change: Some(change), ..ChangeMemberRequest::default() };
                if let Err(error) = self.carry_out(request).await {
                    tracing::debug!(%error, "membership change postponed");
                }
            }
            None => {}
        }
    }
}
