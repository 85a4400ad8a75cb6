//! `cargo xtask image`: builds the container image for Kubernetes from the binary, and tests it in a pod on a local cluster.

use std::path::Path;

use anyhow::{Context, Result};
use cairn_tests::image::{self, IMAGE};
use cairn_tests::{Cluster, UpOptions, capture, until};
use clap::Args;

use crate::binary::{self, Profile};
use crate::machine::{self, Need};

/// The output path of the archive.
const ARCHIVE: &str = "target/cairn-image.tar";

#[derive(Args)]
pub(crate) struct Options {
    /// Only build the image; do not test it.
    #[arg(long)]
    unchecked: bool,
}

/// A pod with a single metadata member. It is ready once the member is the leader.
const MEMBER: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: member}
spec:
  containers:
    - name: meta
      image: IMAGE
      args: [meta, --dir=/tmp/meta, --listen=127.0.0.1:7400, --peers=127.0.0.1:7400]
      readinessProbe:
        exec: {command: [cairn, ready, meta]}
        periodSeconds: 1
"#;

/// Builds the image, and runs a metadata member from it.
pub(crate) fn run(options: &Options) -> Result<()> {
    machine::prepare(Need::Test)?;
    let binary = binary::cairn(Profile::Release)?;
    let archive = cairn_tests::root().join(ARCHIVE);
    let made = image::build(&binary, &archive.with_extension("new"))?;
    std::fs::rename(&made, &archive).context("cannot move the image archive into place")?;
    std::fs::remove_dir_all(archive.with_extension("new")).context("cannot clean up")?;
    let mib = std::fs::metadata(&archive)?.len() >> 20;
    println!("{IMAGE} ({mib} MiB) is in {ARCHIVE}");
    if !options.unchecked {
        check(&archive)?;
    }
    println!("\nLoad it on each node:   ctr --namespace k8s.io images import {ARCHIVE}");
    println!("or into kind:           kind load image-archive {ARCHIVE}");
    println!("or push it:             skopeo copy oci-archive:{ARCHIVE} docker://REGISTRY/cairn:{}", version());
    Ok(())
}

fn version() -> &'static str {
    IMAGE.rsplit_once(':').map_or(IMAGE, |(_, tag)| tag)
}

fn check(archive: &Path) -> Result<()> {
    machine::check_host()?;
    let mut cluster = Cluster::up(UpOptions { osds: Some(1), ..UpOptions::default() })?;
    cluster.import_image(archive)?;
    let manifest = cluster.dir().join("member.yaml");
    std::fs::write(&manifest, MEMBER.replace("IMAGE", IMAGE))?;
    cairn_tests::run(cluster.kube(&["apply", "-f"]).arg(&manifest))?;
    until("the image's metadata member to become leader", 60, || {
        let pod = cluster.object("pod", "member")?.unwrap_or_default();
        let ready = pod["status"]["containerStatuses"][0]["ready"] == true;
        Ok(ready.then_some(()))
    })?;
    let inside = |args: &[&str]| capture(cluster.kube(&["exec", "member", "--", "cairn"]).args(args));
    print!("{}", inside(&["--version"])?);
    print!("{}", inside(&["status", "--meta", "127.0.0.1:7400"])?);
    cairn_tests::run(cluster.kube(&["delete", "-f"]).arg(&manifest))?;
    cluster.reset()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_chart_asks_for_this_image() {
        let chart =
            |file: &str| std::fs::read_to_string(cairn_tests::root().join("deploy/helm/cairn").join(file)).unwrap();
        let (name, tag) = IMAGE.rsplit_once(':').unwrap();
        assert!(chart("values.yaml").contains(&format!("repository: {name}\n")));
        assert!(chart("Chart.yaml").contains(&format!("appVersion: \"{tag}\"")));
    }
}
