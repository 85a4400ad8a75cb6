//! Volumes, as the metadata service records them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Generation, NodeName, PoolId, SessionId, SnapId, VolumeId};

/// The parameters of a new volume, validated: the size is whole blocks and the name is printable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeSpec {
    /// Unique within the cluster; at most 128 bytes.
    pub name: String,
    /// The pool that stores its objects.
    pub pool: PoolId,
    /// Bytes, a multiple of the block size, above zero.
    pub size: u64,
    /// Labels set by the administrator or the orchestrator.
    pub labels: BTreeMap<String, String>,
}

/// A volume that exists.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// Never reused.
    pub id: VolumeId,
    /// The creation parameters, with the current size.
    pub spec: VolumeSpec,
    /// The newest snapshot: the context that writes carry.
    pub snap_context: SnapId,
    /// The next generation to hand out.
    pub next_generation: Generation,
    /// Current attachments. At most one, unless the volume is attached shared or read-only.
    pub attachments: Vec<Attachment>,
    /// Unix time in seconds, by the proposer's clock.
    pub created_at_s: u64,
}

/// I/O limits for each attachment of a volume. 0 means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeLimits {
    /// Reads, writes and discards a second.
    pub iops: u64,
    /// Bytes read and written a second.
    pub bandwidth: u64,
    /// Burst allowance that an idle attachment accumulates, in seconds at both rates.
    pub burst_s: u32,
}

/// How an attached node may use the volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AttachMode {
    /// One attachment, for reading and writing.
    Exclusive,
    /// Any number of attachments, for reading only.
    ReadOnly,
    /// Several read-write attachments: raw block for applications that coordinate their own access.
    Shared,
}

/// An attachment of a volume: the node that may access it, and under which generation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// Every OSD rejects requests of a generation that is not in the valid set.
    pub generation: Generation,
    /// The attached node.
    pub node: NodeName,
    /// The data session that writes under this generation.
    pub session: SessionId,
    /// Exclusive, shared or read-only.
    pub mode: AttachMode,
}
