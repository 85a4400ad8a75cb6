//! The loop devices of the cluster's volumes. A real node loses them with its kernel; here the harness detaches them.

use std::process::Command;

use anyhow::{Result, ensure};
use cairn_tests::output;

use super::host::retry;

/// The chart's `--dir` of the attach daemon, from which it derives the names of its devices.
pub(super) const ATTACH_DIR: &str = "/var/lib/cairn/attach";

/// Detaches those of one node, or all of them.
pub(super) fn detach(node: Option<&str>) -> Result<()> {
    retry(|| {
        list(node).iter().try_for_each(|device| detach_stack(device))?;
        let left = list(node);
        ensure!(left.is_empty(), "{} cannot be detached: still open or mounted", left.join(", "));
        Ok(())
    })
}

/// A loop device on top of another keeps it open. The kubelet makes one for each raw block volume, and the CSI driver for
/// each read-only one.
fn detach_stack(device: &str) -> Result<()> {
    let above = output(Command::new("losetup").args(["--noheadings", "--output=NAME", "--associated", device]))?;
    String::from_utf8_lossy(&above.stdout).split_whitespace().try_for_each(detach_stack)?;
    output(Command::new("losetup").args(["--detach", device])).map(drop)
}

fn list(node: Option<&str>) -> Vec<String> {
    let ours = |device: std::fs::DirEntry| {
        let file = std::fs::read_to_string(device.path().join("loop/backing_file")).ok()?;
        belongs(&file, node).then(|| format!("/dev/{}", device.file_name().display()))
    };
    std::fs::read_dir("/sys/block").into_iter().flatten().flatten().filter_map(ours).collect()
}

/// The backing file is `/node-HASH/cairn-HASH-vol-ID`. Release 0.1.0 leaves out the node.
fn belongs(file: &str, node: Option<&str>) -> bool {
    let folder = node.map(|node| format!("/node-{}", hash(node))).unwrap_or_default();
    file.contains(&format!("{folder}/cairn-{}-vol-", hash(ATTACH_DIR)))
}

/// The upper 48 bits of FNV-1a.
fn hash(text: &str) -> String {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    format!("{:012x}", text.bytes().fold(0xcbf2_9ce4_8422_2325, step) >> 16)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn devices_of_other_nodes_and_other_tests_are_left_alone() {
        let file = |node, dir| format!("/node-{}/cairn-{}-vol-7\n", hash(node), hash(dir));
        assert!(belongs(&file("node-1", ATTACH_DIR), Some("node-1")));
        assert!(!belongs(&file("node-2", ATTACH_DIR), Some("node-1")));
        assert!(!belongs(&file("node-1", "/var/tmp/other/attach"), None));
        assert!(belongs(&format!("/cairn-{}-vol-7\n", hash(ATTACH_DIR)), None));
    }
}
