//! Generated protobuf types and gRPC stubs of every protocol Cairn speaks: its own (`meta`, `attach`), and those
//! of others, written out in `proto/` as far as they are used (etcd v3, CSI v1 and its add-ons, CRI v1, plugin registration).
//!
//! `bytes` fields are `Bytes`, so payloads are sliced instead of copied.

#![forbid(unsafe_code)]

pub mod backups;
pub mod claim;
pub mod convert;
mod sectors;
mod security;

/// The gRPC header in which a client of the metadata service gives the newest cluster version that its build supports.
/// Release 0.1.0 does not send it.
pub const VERSION_HEADER: &str = "cairn-supported-version";

/// A clone with this many parents is flattened in the background.
pub const FLATTEN_DEPTH: usize = 8;

/// The most conditions in one announcement.
pub const MAX_CONDITIONS: usize = 64;
/// The longest string in an announcement, in bytes.
pub const MAX_ANNOUNCED_TEXT: usize = 256;

/// `text` as a member accepts it in an announcement or a freeze report: cut to length, and without control characters.
#[must_use]
pub fn announced_text(text: &str) -> String {
    let mut text = text.replace(char::is_control, " ");
    text.truncate(text.floor_char_boundary(MAX_ANNOUNCED_TEXT));
    text
}

macro_rules! generated {
    ($(#[$doc:meta])* $name:ident, $package:literal) => {
        $(#[$doc])*
        #[allow(missing_docs, unreachable_pub, unused_qualifications, clippy::all)]
        pub mod $name {
            tonic::include_proto!($package);
        }
    };
}

/// Includes a package whose messages carry secrets, together with their redacted `Debug` impls.
macro_rules! sensitive_package {
    ($(#[$doc:meta])* $name:ident, $package:literal) => {
        $(#[$doc])*
        #[allow(missing_docs, unreachable_pub, unused_qualifications, clippy::all)]
        pub mod $name {
            tonic::include_proto!($package);
            include!(concat!(env!("OUT_DIR"), "/", $package, ".redacted.rs"));
        }
    };
}

/// Generated code refers to other packages by relative path, so packages that use each other's messages are nested at their
/// full depth.
mod cairn {
    pub(crate) mod attach {
        sensitive_package!(
            /// `cairn.attach.v1`: the node's data daemon.
            v1, "cairn.attach.v1"
        );
    }
    pub(crate) mod backup {
        generated!(
            /// `cairn.backup.v1`: the backup repository, and the worker that reads it for nodes.
            v1, "cairn.backup.v1"
        );
    }
    pub(crate) mod meta {
        sensitive_package!(
            /// `cairn.meta.v1`: the metadata service.
            v1, "cairn.meta.v1"
        );
        pub(crate) mod raft {
            generated!(
                /// `cairn.meta.raft.v1`: traffic between metadata members.
                v1, "cairn.meta.raft.v1"
            );
        }
    }
}
pub use cairn::attach::v1 as attach;
pub use cairn::backup::v1 as backup;
pub use cairn::meta::raft::v1 as meta_raft;
pub use cairn::meta::v1 as meta;

generated!(
    /// etcd v3: key-value records.
    mvccpb, "mvccpb"
);
generated!(
    /// etcd v3: services and their messages.
    etcdserverpb, "etcdserverpb"
);
generated!(
    /// `runtime.v1`: the Container Runtime Interface.
    cri, "runtime.v1"
);
generated!(
    /// `pluginregistration`: how the agent (or a kubelet) finds plugins.
    registration, "pluginregistration"
);

sensitive_package!(
    /// `csi.v1`: the Container Storage Interface.
    csi, "csi.v1"
);

/// CSI-Addons: storage operations for Kubernetes that CSI does not cover.
pub mod csi_addons {
    generated!(
        /// `identity`: the add-ons that a driver supports.
        identity, "identity"
    );
    sensitive_package!(
        /// `reclaimspace`: freeing unused space.
        reclaimspace, "reclaimspace"
    );
    sensitive_package!(
        /// `fence`: network fencing.
        fence, "fence"
    );
    sensitive_package!(
        /// `volumegroup`: volume groups.
        volumegroup, "volumegroup"
    );
    sensitive_package!(
        /// `encryptionkeyrotation`: rotation of a volume's key.
        encryptionkeyrotation, "encryptionkeyrotation"
    );

    /// The path by which the generated code refers to the CSI package.
    mod csi {
        pub(super) use crate::csi as v1;
    }
}

#[cfg(test)]
mod tests {
    use crate::csi;

    #[test]
    fn secrets_are_not_printed() {
        let mut request = csi::NodeStageVolumeRequest { volume_id: "7".into(), ..Default::default() };
        request.secrets.insert("key".into(), "hunter2".into());
        assert!(!format!("{request:?}").contains("hunter2"));
        let secrets = request.secrets.clone();
        let fence = crate::csi_addons::fence::FenceClusterNetworkRequest { secrets, ..Default::default() };
        assert!(!format!("{fence:?}").contains("hunter2"));
        let mount =
            csi::volume_capability::MountVolume { mount_flags: vec!["password=x".into()], ..Default::default() };
        assert!(!format!("{:?}", Some(mount)).contains("password"));
        let export = crate::attach::ExportRequest { data_keys: vec!["hunter2".into()], ..Default::default() };
        let rekey = crate::attach::RekeyRequest { data_key: "hunter2".into(), ..Default::default() };
        assert!(!format!("{export:?} {rekey:?}").contains("hunter2"));
    }
}
