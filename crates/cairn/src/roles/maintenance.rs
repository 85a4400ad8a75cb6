//! `cairn osd-guard` and `cairn meta-scan`: the commands of the pods that the operator starts on single nodes.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use cairn_meta::disk::MemberFile;
use cairn_operator::MemberDirectory;
use clap::Args;
use tokio_util::sync::CancellationToken;

use crate::failure::{Failure, Outcome};

/// The most directories in a report, so that it fits into a termination message of 4096 bytes.
const MAX_DIRECTORIES: usize = 32;

/// Flags of a guard.
#[derive(Args)]
pub(crate) struct OsdGuard {
    #[command(flatten)]
    pub(super) credentials: super::CredentialArgs,
    /// Metadata members as host:port, separated by commas.
    #[arg(long, value_delimiter = ',', required = true)]
    pub(super) meta: Vec<String>,
    /// Serve /readyz on this address:port.
    #[arg(long)]
    health: SocketAddr,
}

/// Flags of a scan.
#[derive(Args)]
pub(crate) struct MetaScan {
    /// The folder with the members' directories.
    folder: PathBuf,
    /// Write the report to this file.
    #[arg(long, value_name = "FILE")]
    into: PathBuf,
}

pub(super) async fn guard(flags: OsdGuard, stop: CancellationToken) -> Result<(), cairn_operator::Error> {
    cairn_operator::run_guard(&flags.meta, flags.health, stop).await
}

pub(super) fn scan(flags: &MetaScan) -> Outcome {
    let found = directories(&flags.folder).map_err(Failure::while_("cannot list the metadata members' directories"))?;
    std::fs::write(&flags.into, serde_json::json!(found).to_string())
        .map_err(Failure::while_("cannot write the report"))
}

/// The directories with which a member could vote.
fn directories(folder: &Path) -> std::io::Result<Vec<MemberDirectory>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.strip_prefix("cairn-meta-").is_none_or(|ordinal| ordinal.parse::<u8>().is_err()) {
            continue;
        }
        match MemberFile::load(&entry.path()) {
            Ok(Some(file)) if !file.removed && !file.lost_memory && !file.cluster.is_nil() => {
                found.push(MemberDirectory { name, cluster: file.cluster.to_string(), member: file.member });
            }
            Ok(_) => {}
            Err(error) => eprintln!("skipping {name}: {error}"),
        }
    }
    found.sort_by(|a, b| a.name.cmp(&b.name));
    found.truncate(MAX_DIRECTORIES);
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_directories_of_voting_members_are_reported() {
        let folder = tempfile::tempdir().unwrap();
        let cluster = "0b7e3c1a-52d4-4f6e-9a80-c3d2e1f00a17";
        for (name, member, removed) in
            [("cairn-meta-0", 4, false), ("cairn-meta-1", 2, true), ("cairn-meta-0.old", 1, false)]
        {
            let directory = folder.path().join(name);
            std::fs::create_dir(&directory).unwrap();
            let mut file = MemberFile::new(&directory, member);
            (file.cluster, file.removed) = (cluster.parse().unwrap(), removed);
            file.save().unwrap();
        }
        std::fs::create_dir(folder.path().join("cairn-meta-2")).unwrap();
        std::fs::create_dir(folder.path().join("cairn-meta-3")).unwrap();
        std::fs::write(folder.path().join("cairn-meta-3/MEMBER"), "damaged").unwrap();
        let expected = MemberDirectory { name: "cairn-meta-0".into(), cluster: cluster.into(), member: 4 };
        assert_eq!(directories(folder.path()).unwrap(), [expected]);
    }
}
