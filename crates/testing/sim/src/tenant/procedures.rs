//! The tenant's procedures, run in random order with the commands that the daemons and the CLI use. Each begins and ends with
//! the volume attached exclusively and without snapshots. The whole volume is verified after each.

use std::collections::BTreeMap;

use cairn_client_core::{ABSENT, IoError, Op, Throttle};
use cairn_proto::meta::change_security_request::Change;
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::command_reply::Result as Answer;
use cairn_proto::meta::{
    AttachMode, ChangePoolRequest, ChangeSecurityRequest, ChangeVolumeRequest, Completed, CreatePoolRequest,
    CreateSnapshotRequest, CreateVolumeRequest, DeleteSnapshotRequest, DeleteVolumeRequest, EnterPoolRequest,
    ErrorCode, MoveVolumeRequest, Pool, RekeyVolumeRequest, ReleaseParentsRequest, ResizeVolumeRequest, SnapshotRef,
    Tenant, UndeleteVolumeRequest, VolumeRef, snapshot_ref, volume_ref,
};
use cairn_types::SnapId;
use cairn_types::map::SnapPhase;

use super::owner::{BLOCK, Owner, put};
use super::{Outcome, PREFIX, TenantRequest, TenantResponse};
use crate::encryption;
use crate::world::OBJECT_SIZE;

/// The pool that all clients use, and one that only the tenant uses.
const COMMON: &str = "pool";
const OWN: &str = "own";
/// Maximum number of procedures in a run. It is below the limit on the length of a clone chain.
const MAX_PROCEDURES: usize = 12;

#[derive(Clone, Copy, Debug)]
enum Procedure {
    Clone,
    Grow,
    RollBack,
    Move,
    ReadOnly,
    Trash,
    Rename,
    Limit,
    Quota,
}

/// Procedures that touch data are listed more often.
const PROCEDURES: &[Procedure] = &[
    Procedure::Clone,
    Procedure::Clone,
    Procedure::Grow,
    Procedure::Grow,
    Procedure::RollBack,
    Procedure::RollBack,
    Procedure::Move,
    Procedure::Move,
    Procedure::ReadOnly,
    Procedure::Trash,
    Procedure::Rename,
    Procedure::Limit,
    Procedure::Quota,
];

impl Owner {
    /// Runs the tenant, from creating its first volume to deleting its last.
    pub(super) async fn live(mut self, size: u32, min_size: u32) -> Outcome {
        let (name, failure_domain) = (OWN.into(), "osd".into());
        let pool = Some(Pool {
            name,
            size,
            min_size,
            failure_domain,
            object_size: OBJECT_SIZE,
            pg_count: 2,
            ..Pool::default()
        });
        self.call(Payload::CreatePool(CreatePoolRequest { pool, allow_degraded: true, ..Default::default() })).await?;
        if self.has_role {
            let tenant = Tenant { name: PREFIX.into(), pools: vec![COMMON.into(), OWN.into()], ..Tenant::default() };
            let change = Some(Change::SetTenant(tenant));
            self.call(Payload::ChangeSecurity(ChangeSecurityRequest { change, ..Default::default() })).await?;
        }
        self.blocks = (0..20).map(|block| block % 3 * block).collect();
        self.create(None).await?;
        self.io(self.blocks.iter().enumerate().map(|(block, value)| put(block, *value)).collect()).await?;
        for _ in 0..MAX_PROCEDURES {
            for _ in 0..self.rng.below(8) {
                self.request(TenantRequest::Pulse).await;
            }
            if self.sight().healed {
                break;
            }
            self.work(None).await?;
            self.procedure().await?;
            self.verify().await?;
        }
        self.leave().await
    }

    async fn procedure(&mut self) -> Outcome {
        let procedure = *self.rng.pick(PROCEDURES);
        self.mailbox.borrow_mut().doing += &format!(" {procedure:?}");
        match procedure {
            Procedure::Clone => self.continue_in_clone().await,
            Procedure::Grow => self.grow().await,
            Procedure::RollBack => self.roll_back().await,
            Procedure::Move => self.relocate().await,
            Procedure::ReadOnly => self.only_read().await,
            Procedure::Trash => self.trash().await,
            Procedure::Rename => self.rename().await,
            Procedure::Limit => self.limit().await,
            Procedure::Quota => self.meet_quota().await,
        }
    }

    /// Deletes the last volume, which releases all retained parents. The end of the run checks that the disks are clear.
    async fn leave(&self) -> Outcome {
        self.mailbox.borrow_mut().doing += " its end";
        self.delete(true).await?;
        self.until(|map| !map.volumes.contains_key(&self.volume.data_id())).await;
        for parent in &self.retired {
            self.until(|map| !map.volumes.contains_key(parent)).await;
            self.count("a retired parent is cleared").await;
        }
        Ok(())
    }

    async fn create(&mut self, source: Option<SnapshotRef>) -> Outcome {
        let (name, size) = (self.fresh_name(), self.blocks.len() as u64 * BLOCK);
        let pool = if self.rng.chance(700) { COMMON } else { OWN }.into();
        let request = CreateVolumeRequest { name, pool, size, source, retention_s: Some(3600), ..Default::default() };
        let key_id = self.draw_key();
        let creation =
            encryption::creation(request, key_id, encryption::key_ids(self.volume.key_id, &self.volume.parents));
        if let Answer::CreateVolume(reply) = self.call(creation).await? {
            self.volume = reply.volume.unwrap_or_default();
        }
        self.attach(AttachMode::Exclusive, 0).await
    }

    async fn delete(&self, now: bool) -> Outcome {
        self.detach(Completed::Nothing).await?;
        self.call(Payload::DeleteVolume(DeleteVolumeRequest { mutation: None, volume: self.by_id(), now })).await?;
        if now && !self.volume.parents.is_empty() {
            self.count("a clone is deleted").await;
        }
        Ok(())
    }

    /// Takes a snapshot and keeps writing. The expected block values stay those of the snapshot.
    async fn snapshot_and_diverge(&mut self) -> Outcome<SnapId> {
        let request = CreateSnapshotRequest { name: self.fresh_name(), volume: self.by_id(), ..Default::default() };
        let Answer::CreateSnapshot(reply) = self.call(Payload::CreateSnapshot(request)).await? else {
            unreachable!("a reply matches its command")
        };
        let (id, data) = (SnapId(reply.snapshot.unwrap_or_default().id), self.volume.data_id());
        self.until(|map| map.volumes.get(&data).and_then(|fence| fence.snapshots.get(&id)) == Some(&SnapPhase::Ready))
            .await;
        let mut kept = self.blocks.clone();
        if self.rng.chance(300) {
            self.grow().await?;
            kept.resize(self.blocks.len(), 0);
        }
        self.work(None).await?;
        self.blocks = kept;
        Ok(id)
    }

    /// Continues in a clone. The parent and its snapshot are deleted, but retained for the clone.
    async fn continue_in_clone(&mut self) -> Outcome {
        let snapshot = self.snapshot_and_diverge().await?;
        self.delete(true).await?;
        self.retired.push(self.volume.data_id());
        self.create(Some(named(snapshot))).await?;
        self.call(deletion(snapshot)).await.map(drop)
    }

    async fn grow(&mut self) -> Outcome {
        self.volume.size += self.rng.between(1, 9) * BLOCK;
        let request = ResizeVolumeRequest { mutation: None, volume: self.by_id(), size: self.volume.size };
        self.call(Payload::ResizeVolume(request)).await?;
        self.blocks.resize((self.volume.size / BLOCK) as usize, 0);
        if !self.volume.parents.is_empty() {
            self.count("a clone grows").await;
        }
        Ok(())
    }

    /// Rolls back to a snapshot, rewriting only the blocks that the OSDs report as changed.
    async fn roll_back(&mut self) -> Outcome {
        let snapshot = self.snapshot_and_diverge().await?;
        self.detach(Completed::Nothing).await?;
        self.open(0, self.sight().map.epoch.0, snapshot).await;
        self.verify().await?;
        if self.rng.chance(400) {
            self.restore(snapshot, 1).await?;
            self.detach(Completed::Nothing).await?;
            let (attach, _) = self.attachment(AttachMode::Exclusive, 0);
            self.refused(attach, ErrorCode::FailedPrecondition).await?;
            self.refused(deletion(snapshot), ErrorCode::FailedPrecondition).await?;
            self.count("a rollback is interrupted").await;
        }
        self.restore(snapshot, usize::MAX).await?;
        self.detach(Completed::Restore).await?;
        self.call(deletion(snapshot)).await?;
        self.count("a volume is rolled back").await;
        self.attach(AttachMode::Exclusive, 0).await
    }

    async fn restore(&mut self, since: SnapId, most: usize) -> Outcome {
        self.attach(AttachMode::Exclusive, since.0).await?;
        let states =
            self.io(vec![Op::Status { offset: 0, len: self.volume.size, since, parents: false }]).await?.remove(0);
        for (block, _) in states.iter().enumerate().filter(|(_, state)| **state != ABSENT).take(most) {
            self.io(vec![put(block, self.blocks[block])]).await?;
        }
        Ok(())
    }

    /// Moves the volume to the other pool or to a new key under the same generation, with writes during the copy.
    async fn relocate(&mut self) -> Outcome {
        let (key_id, old) = (self.draw_key(), self.volume.data_id());
        let (volume, generation, rekeys) = (self.by_id(), self.generation, key_id != 0);
        let pool = if (self.volume.pool_name == OWN) == rekeys { OWN } else { COMMON };
        let switch = if rekeys {
            let envelope = Some(encryption::envelope(key_id));
            Payload::RekeyVolume(RekeyVolumeRequest { mutation: None, volume, generation, envelope })
        } else {
            let request = MoveVolumeRequest { volume: self.by_id(), pool: pool.into(), ..Default::default() };
            self.call(Payload::MoveVolume(request)).await?;
            self.until(|map| map.volumes.get(&old).is_some_and(|fence| fence.moving)).await;
            Payload::EnterPool(EnterPoolRequest { mutation: None, volume, generation })
        };
        self.work(None).await?;
        self.request(TenantRequest::Close).await;
        if let Answer::EnterPool(reply) = self.call(switch).await? {
            self.volume = reply.volume.unwrap_or_default();
            self.open(self.generation, reply.epoch, SnapId::HEAD).await;
        }
        self.retired.push(old);
        self.work(Some(Op::CopyUp { offset: 0, len: 10 * BLOCK })).await?;
        self.verify().await?;
        if self.rng.chance(300) {
            self.attach(AttachMode::Exclusive, 0).await?;
            self.count("a move is finished by the next holder").await;
        }
        self.work(Some(Op::CopyUp { offset: 0, len: self.volume.size })).await?;
        self.work(Some(Op::LetGo)).await?;
        let nearest = std::mem::take(&mut self.volume.parents).first().map_or(0, |parent| parent.snapshot);
        let request =
            ReleaseParentsRequest { mutation: None, volume: self.by_id(), generation: self.generation, nearest };
        self.call(Payload::ReleaseParents(request)).await?;
        let new = self.volume.data_id();
        self.until(|map| {
            map.volumes.get(&new).is_some_and(|fence| !fence.moving && map.pools[&fence.pool].name == pool)
        })
        .await;
        self.count(if rekeys { "a volume in use is re-encrypted" } else { "a volume in use moves to another pool" })
            .await;
        Ok(())
    }

    /// Attaches read-only without telling the client core, so that the OSDs must reject the writes.
    async fn only_read(&mut self) -> Outcome {
        self.attach(AttachMode::ReadOnly, 0).await?;
        match self.request(TenantRequest::Io { size: self.volume.size, ops: vec![put(1, 0), put(17, u64::MAX)] }).await
        {
            TenantResponse::Done(results) if results.iter().all(|result| *result == Err(IoError::ReadOnly)) => {}
            got => return Err(format!("writes through a read-only attachment returned {got:?}")),
        }
        self.count("a read-only holder is refused a write").await;
        self.verify().await?;
        self.attach(AttachMode::Exclusive, 0).await
    }

    async fn trash(&mut self) -> Outcome {
        self.delete(false).await?;
        let (attach, _) = self.attachment(AttachMode::Exclusive, 0);
        self.refused(attach, ErrorCode::NotFound).await?;
        // Leave time for a wrongful purge.
        self.request(TenantRequest::Pulse).await;
        self.call(Payload::UndeleteVolume(UndeleteVolumeRequest { volume: self.by_id(), ..Default::default() }))
            .await?;
        self.count("a volume comes back from the trash").await;
        self.attach(AttachMode::Exclusive, 0).await
    }

    async fn rename(&mut self) -> Outcome {
        let name = self.fresh_name();
        let old = std::mem::replace(&mut self.volume.name, name.clone());
        let labels = BTreeMap::from([("was".to_owned(), old.clone())]);
        let request = ChangeVolumeRequest { volume: self.by_id(), name, labels: labels.clone(), ..Default::default() };
        self.call(Payload::ChangeVolume(request)).await?;
        let lookup = |name: &str| {
            Payload::ChangeVolume(ChangeVolumeRequest { volume: Some(by_name(name)), ..Default::default() })
        };
        self.refused(lookup(&old), ErrorCode::NotFound).await?;
        match self.call(lookup(&self.volume.name)).await? {
            Answer::ChangeVolume(reply) if reply.volume.as_ref().is_some_and(|found| found.labels == labels) => {}
            answer => return Err(format!("under its new name there is {answer:?}")),
        }
        self.count("a volume in use is renamed and labelled").await;
        Ok(())
    }

    /// Checks that an I/O limit reaches the client through the map, and is enforced.
    async fn limit(&mut self) -> Outcome {
        let (iops, data) = (self.rng.between(10, 20), self.volume.data_id());
        let request = ChangeVolumeRequest { volume: self.by_id(), iops: Some(iops), ..Default::default() };
        self.call(Payload::ChangeVolume(request)).await?;
        self.until(|map| map.volumes.get(&data).is_some_and(|fence| fence.limits.iops == iops)).await;
        let (mut throttle, began) = (Throttle::new(), self.sight());
        throttle.set_limits(began.now, began.map.volumes[&data].limits);
        for block in 0..=iops / 2 {
            while !throttle.is_open(self.sight().now) {
                self.request(TenantRequest::Pulse).await;
            }
            let op = Op::Read { offset: block * BLOCK, len: BLOCK };
            throttle.count(self.sight().now, &op);
            self.io(vec![op]).await?;
        }
        let took_ms = self.sight().now.saturating_sub(began.now).as_millis();
        if took_ms < 400 {
            return Err(format!("what {iops} IOPS allow in half a second was done in {took_ms} ms"));
        }
        self.count("a volume in use is limited").await;
        Ok(())
    }

    /// Checks that the pool's quota accounting is exact to the block after all earlier changes.
    async fn meet_quota(&mut self) -> Outcome {
        let name = self.fresh_name();
        let taken = if self.volume.pool_name == OWN { self.volume.size } else { 0 };
        let quota = |bytes| {
            Payload::ChangePool(ChangePoolRequest { pool: OWN.into(), quota: Some(bytes), ..Default::default() })
        };
        let create = |size| {
            Payload::CreateVolume(CreateVolumeRequest {
                name: name.clone(),
                pool: OWN.into(),
                size,
                ..Default::default()
            })
        };
        self.call(quota(taken + BLOCK)).await?;
        self.refused(create(2 * BLOCK), ErrorCode::QuotaExceeded).await?;
        self.call(create(BLOCK)).await?;
        self.call(Payload::DeleteVolume(DeleteVolumeRequest { volume: Some(by_name(&name)), ..Default::default() }))
            .await?;
        self.count("a quota refuses a volume").await;
        self.call(quota(0)).await.map(drop)
    }
}

fn by_name(name: &str) -> VolumeRef {
    VolumeRef { by: Some(volume_ref::By::Name(name.to_owned())) }
}

fn named(snapshot: SnapId) -> SnapshotRef {
    SnapshotRef { by: Some(snapshot_ref::By::Id(snapshot.0)) }
}

fn deletion(snapshot: SnapId) -> Payload {
    Payload::DeleteSnapshot(DeleteSnapshotRequest { mutation: None, snapshot: Some(named(snapshot)) })
}
