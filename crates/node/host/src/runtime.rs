//! The cluster's own containerd: its paths, its pod network, and the images that must exist before the first pod starts.

use std::path::Path;
use std::time::Duration;

use cairn_agent::containerd::{self, Settings};

use crate::Layout;
use crate::orchestrator::Orchestrator;

/// Known locations of Debian's static busybox.
const BUSYBOX: [&str; 2] = ["/bin/busybox", "/usr/bin/busybox"];

/// What manifests mean by `busybox`.
const BUSYBOX_REFERENCE: &str = "docker.io/library/busybox:latest";

/// Where Debian has the network plugins.
const CNI_PLUGINS: &str = "/usr/lib/cni";

/// Whether this host has what pods need.
///
/// # Errors
/// What is missing, and how to get it.
pub fn check() -> Result<(), String> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let plugin = format!("{CNI_PLUGINS}/bridge");
    let needed = [
        ("containerd", "containerd"),
        ("runc", "runc"),
        (plugin.as_str(), "containernetworking-plugins"),
        ("busybox", "busybox-static"),
        ("nft", "nftables"),
        ("ip", "iproute2"),
    ];
    let lacks = |(program, _): &(&str, &str)| !std::env::split_paths(&path).any(|folder| folder.join(program).exists());
    let (programs, packages): (Vec<&str>, Vec<&str>) = needed.into_iter().filter(lacks).unzip();
    if programs.is_empty() {
        return Ok(());
    }
    Err(format!(
        "this host lacks programs that pods need: {}; on Debian: apt-get install {}",
        programs.join(", "),
        packages.join(" ")
    ))
}

/// The settings that belong to this cluster alone: clusters side by side differ in directory, bridge and subnet.
#[must_use]
pub fn settings(layout: &Layout, orchestrator: &Orchestrator) -> Settings {
    Settings {
        root: layout.containerd(),
        bridge: format!("cairn{}", orchestrator.api_port),
        subnet: orchestrator.pods.addr(),
        cni_bin_dir: CNI_PLUGINS.into(),
        sandbox_image: containerd::PAUSE_REFERENCE.to_owned(),
        cgroup_parent: format!("/cairn-{}-{}", orchestrator.api_port, orchestrator.pods.addr()),
    }
}

/// Waits for containerd to serve, then imports the pause and busybox images, which need no registry.
///
/// # Errors
/// When containerd does not serve, or an image cannot be built or imported.
pub async fn import_images(settings: &Settings) -> Result<(), String> {
    let socket = settings.socket();
    let deadline = tokio::time::Instant::now() + Duration::from_secs(20);
    while tokio::net::UnixStream::connect(&socket).await.is_err() {
        if tokio::time::Instant::now() > deadline {
            return Err(format!("containerd does not serve {}; its log says why", socket.display()));
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let busybox = BUSYBOX.iter().map(Path::new).find(|file| file.exists());
    let busybox = busybox.ok_or("busybox is missing; install Debian's package busybox-static")?;
    let pause = containerd::pause_image(busybox, &[containerd::PAUSE_REFERENCE]).map_err(|error| error.to_string())?;
    containerd::import_image(settings, pause, containerd::PAUSE_REFERENCE).await.map_err(|error| error.to_string())?;
    let image = containerd::busybox_image(busybox, &[BUSYBOX_REFERENCE]).map_err(|error| error.to_string())?;
    containerd::import_image(settings, image, BUSYBOX_REFERENCE).await.map_err(|error| error.to_string())
}
