//! The public API of `cairn-client`, used as a program outside this repository uses it. The test is that this
//! file compiles. Add new public items here; never change or remove a line, because users rely on each.

#![expect(dead_code, reason = "the functions are only type-checked")]

use std::error::Error;
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use cairn_client::{
    ABSENT, Address, AttachError, Backoff, Claim, DATA, Holding, IoError, MAX_DATA, MAX_ZERO, Options, Parent, Timing,
    Volume, VolumeError, ZERO,
};
use cairn_meta_client::{MapWatch, MetaClient, MetaError};
use cairn_proto::meta;
use cairn_types::volume::AttachMode;
use cairn_types::{Epoch, Generation, PoolId, SessionId, SnapId, VolumeId};

const _: () = assert!(matches!([ABSENT, ZERO, DATA], [0_u8, 1, 2]));
const _: () = assert!(MAX_DATA >= 32_u64 << 20 && MAX_ZERO >= 4_u64 << 30);

/// An argument of exactly this type.
fn a<T>() -> T {
    unreachable!("never called")
}

/// Accepts a future that can be spawned and has exactly this result.
fn gives<T>(_: impl Future<Output = T> + Send) {}

fn traits() {
    fn shared<T: Clone + Debug + Send + Sync>() {}
    fn settings<T: Copy + Debug + Default + Send + Sync>() {}
    fn comparable<T: Eq>() {}
    fn copied<T: Copy + Debug + Eq>() {}
    fn error<T: Error + Send + Sync + From<Cause>, Cause>() {}
    fn address<T: Display + FromStr + Hash + Ord>() {}
    let _ = [shared::<Address>, shared::<Claim>, shared::<Holding>, shared::<Volume>];
    let _ = [settings::<Backoff>, settings::<Options>, settings::<Timing>];
    let _ = [copied::<IoError>, copied::<Parent>, copied::<VolumeError>, comparable::<Holding>, address::<Address>];
    let _ = [error::<AttachError, MetaError>, error::<VolumeError, IoError>, error::<IoError, IoError>];
}

/// A literal is the only way to make a claim, so a new field would break every user.
fn claim() -> Claim {
    Claim {
        volume: a::<VolumeId>(),
        node: a::<String>(),
        mode: a::<AttachMode>(),
        steal: a::<bool>(),
        replaces: a::<Option<Generation>>(),
        restores: a::<Option<SnapId>>(),
    }
}

fn holding(holding: &Holding) {
    type Attached = Result<Holding, AttachError>;
    gives::<Attached>(Holding::attach(a::<&MetaClient>(), a::<&Claim>()));
    gives::<Result<(Holding, meta::Volume), AttachError>>(Holding::attach_volume(a::<&MetaClient>(), a::<&Claim>()));
    gives::<Attached>(holding.enter_pool(a::<&MetaClient>(), a::<VolumeId>()));
    let _: fn(&meta::Volume) -> Attached = Holding::of_onlooker;
    let _: fn(&meta::GetSnapshotReply) -> Attached = Holding::of_snapshot;
    let _: fn(&meta::AttachReply, SessionId, bool) -> Attached = Holding::from_reply;
}

fn fields(holding: Holding, parent: Parent, options: Options, timing: Timing, backoff: Backoff) {
    let _: (VolumeId, PoolId, u64, u32) = (holding.volume, holding.pool, holding.size, holding.object_size);
    let _: (SessionId, Generation, Epoch) = (holding.session, holding.generation, holding.epoch);
    let _: (SnapId, SnapId, bool) = (holding.snap_context, holding.view, holding.read_only);
    let _: Vec<Parent> = holding.parents;
    let _: (VolumeId, PoolId, SnapId, u64) = (parent.volume, parent.pool, parent.snapshot, parent.size);
    let _: (usize, u64, usize) = (options.max_ops, options.max_bytes, options.max_requests);
    let _: (Timing, Duration, Backoff) = (options.timing, options.dial_deadline, options.backoff);
    let _: [Duration; 5] = [timing.resend, timing.first_pause, timing.longest_pause, timing.drain, timing.halt];
    let _: [Duration; 3] = [backoff.first, backoff.longest, backoff.pause(a::<u32>())];
}

fn volume(volume: &Volume) {
    type Done = Result<(), VolumeError>;
    type Read = Result<Bytes, VolumeError>;
    let _: fn(&Holding, MapWatch, Option<MetaClient>, Options) -> Volume = Volume::open;
    let _: fn(&Holding, MapWatch, Option<MetaClient>, Options) -> Volume = Volume::open_waiting;
    let _: fn(&Volume, Duration) -> Volume = Volume::with_deadline;
    let _: fn(&Volume) -> u64 = Volume::size;
    let _: fn(&Volume) -> Option<IoError> = Volume::failure;
    gives::<Read>(volume.read_at(a::<u64>(), a::<u64>()));
    gives::<Done>(volume.write_at(a::<u64>(), a::<Bytes>()));
    gives::<Done>(volume.zero_at(a::<u64>(), a::<u64>(), a::<bool>()));
    gives::<Read>(volume.status_at(a::<u64>(), a::<u64>(), a::<SnapId>(), a::<bool>()));
    gives::<Done>(volume.copy_up_at(a::<u64>(), a::<u64>()));
    gives::<Done>(volume.let_go_of_parents());
    gives::<Done>(volume.flush());
    gives::<Done>(volume.grow_to(a::<u64>()));
    gives::<()>(volume.close());
}

fn gate(volume: &Volume, gate: &mut cairn_client::SnapshotGate, stall: cairn_client::Stall) {
    use cairn_client::{SnapshotBatch, SnapshotGate, Stall};
    let _: fn(&Holding, MapWatch, MetaClient, Options) -> (Volume, SnapshotGate) = Volume::open_gated;
    gives::<Option<SnapshotBatch>>(gate.next_batch());
    gives::<Result<bool, MetaError>>(gate.wants_freeze(a::<&SnapshotBatch>()));
    let _: fn(&mut SnapshotGate, &SnapshotBatch, Option<meta::Freeze>) = SnapshotGate::release;
    gives::<()>(gate.wait_for_cut());
    let _: (Vec<SnapId>, tokio::time::Instant) = (a::<SnapshotBatch>().snapshots, a::<SnapshotBatch>().deadline);
    gives::<Option<Stall>>(volume.stall());
    let _: (Duration, String) = (stall.waited, stall.cause);
}

fn variants() {
    let _ = [Address::Unix(a::<PathBuf>()), Address::Tcp { host: a::<String>(), port: a::<u16>() }];
    let _: fn(&Address) -> bool = Address::is_local;
    let _ = [AttachError::Meta(a::<MetaError>()), AttachError::Unusable(a::<&'static str>())];
    let _ = [VolumeError::Io(a::<IoError>()), VolumeError::Deadline { deadline: a::<Duration>() }, VolumeError::Closed];
    let _ = IoError::OutOfRange { offset: a::<u64>(), len: a::<u64>(), size: a::<u64>() };
    let _ = IoError::TooLong { len: a::<u64>(), limit: a::<u64>() };
    let _ = [IoError::ReadOnly, IoError::Fenced, IoError::NoSnapshot, IoError::Corrupt, IoError::BadAnswer(a())];
}

/// These types are not `#[non_exhaustive]`, so a new variant or field would break a program that names them all.
fn nothing_is_added(volume: VolumeError, io: IoError, options: Options) {
    let (VolumeError::Io(_) | VolumeError::Deadline { .. } | VolumeError::Closed) = volume;
    let (IoError::OutOfRange { .. }
    | IoError::TooLong { .. }
    | IoError::ReadOnly
    | IoError::Fenced
    | IoError::NoSnapshot
    | IoError::Corrupt
    | IoError::BadAnswer(_)) = io;
    let Options { max_ops: _, max_bytes: _, max_requests: _, timing: _, dial_deadline: _, backoff: _ } = options;
}

fn encryption(holding: &Holding, missing: cairn_client::MissingKey, mut keyring: cairn_client::Keyring) {
    use cairn_client::{DataKey, KeyId, Keyring, Keys, MissingKey, SnapshotGate};
    type Relocated = Result<(Holding, meta::Volume), AttachError>;
    let _: fn(&[u8]) -> Option<DataKey> = DataKey::from_bytes;
    let _: (KeyId, &[u8; 64]) = (a::<&DataKey>().id(), a::<&DataKey>().expose());
    keyring.insert(a::<DataKey>());
    let _: (Option<&DataKey>, bool, usize) = (keyring.get(KeyId(a::<u64>())), keyring.is_empty(), keyring.keys().len());
    let _: fn(&meta::Volume, &Keyring) -> Result<Keys, MissingKey> = Keys::of_volume;
    let _: fn(&meta::GetSnapshotReply, &Keyring) -> Result<Keys, MissingKey> = Keys::of_snapshot;
    let _: fn(&meta::Volume) -> Option<Keys> = Keys::for_copy_up;
    let _: (String, KeyId) = (missing.subject, missing.id);
    let _: fn(&Holding, &Keys, MapWatch, Option<MetaClient>, Options) -> Volume = Volume::open_with_keys;
    let _: fn(&Holding, &Keys, MapWatch, MetaClient, Options) -> (Volume, SnapshotGate) = Volume::open_gated_with_keys;
    gives::<Relocated>(holding.enter_pool_volume(a::<&MetaClient>(), a::<VolumeId>()));
    gives::<Relocated>(holding.rekey(a::<&MetaClient>(), a::<VolumeId>(), a::<meta::KeyEnvelope>()));
}

fn throttled() {
    let _: fn(&Volume) -> Duration = Volume::throttled;
}
