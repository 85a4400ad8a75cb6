//! Builds an OCI image of the binary and the Debian programs that it calls, without a container engine. The result is an
//! image layout in one tar file, for `ctr images import`, `kind load image-archive` and `skopeo`.
//!
//! Nothing is downloaded: the programs and their libraries are this machine's. `deploy/Dockerfile` makes the same from
//! Debian's packages where there is an engine.

use std::collections::BTreeSet;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};

use crate::shell;

/// The chart's default image name.
pub const IMAGE: &str = concat!("cairn.local/cairn:", env!("CARGO_PKG_VERSION"));

/// What the CSI driver runs, and what its messages tell an administrator to run.
const PROGRAMS: &[&str] = &[
    "mkfs.ext4",
    "e2fsck",
    "resize2fs",
    "mkfs.xfs",
    "xfs_growfs",
    "xfs_repair",
    "mkfs.btrfs",
    "btrfs",
    "debugfs",
    "fstrim",
    "losetup",
];

/// Directories that a process may look for.
const FOLDERS: &[&str] = &["bin", "dev", "etc", "proc", "run", "sys", "tmp", "usr/bin", "var/lib", "var/tmp"];

/// Small files from Debian's base system. The last one makes name lookups try /etc/hosts first.
const FILES: &[(&str, &str)] = &[
    ("etc/passwd", "root:x:0:0:root:/:/bin/sh\ncairn:x:65532:65532:cairn:/:/bin/sh\n"),
    ("etc/group", "root:x:0:\ncairn:x:65532:\n"),
    ("etc/nsswitch.conf", "hosts: files dns\n"),
];

/// Builds the archive. `folder` is emptied and used as the working directory.
///
/// # Errors
/// If a program for the image is not installed, or a file cannot be written.
pub fn build(binary: &Path, folder: &Path) -> Result<PathBuf> {
    build_as(IMAGE, binary, folder)
}

/// Makes an archive with busybox and these static programs in `/`, to stand in for an image that cannot be pulled.
/// `folder` is emptied and worked in.
///
/// # Errors
/// When busybox is missing, or a file cannot be written.
pub fn wrap(name: &str, programs: &[&Path], entrypoint: &[&str], folder: &Path) -> Result<PathBuf> {
    let root = skeleton(folder)?;
    tools(&root)?;
    for program in programs {
        let place = root.join(program.file_name().context("a program needs a file name")?);
        std::fs::copy(program, place).with_context(|| format!("cannot copy {}", program.display()))?;
    }
    pack(folder, &root, name, json!({"Env": ["PATH=/usr/bin:/bin"], "Entrypoint": entrypoint}))
}

/// An image of busybox in which this machine's `programs` replace the tools of the same names. Returns its archive.
///
/// # Errors
/// A program is missing, or `folder` cannot be written.
pub fn busybox_with(name: &str, programs: &[&str], folder: &Path) -> Result<PathBuf> {
    let root = skeleton(folder)?;
    tools(&root)?;
    let mut copied = BTreeSet::new();
    for name in programs {
        let program = shell::find_program(name).with_context(|| format!("{name} is missing"))?;
        let place = root.join("bin").join(name);
        std::fs::remove_file(&place).with_context(|| format!("busybox has no {name}"))?;
        std::fs::copy(&program, place)?;
        copied.insert(program);
    }
    copy_libraries(&copied, &root)?;
    pack(folder, &root, name, json!({"Env": ["PATH=/usr/bin:/bin"], "Cmd": ["sh"]}))
}

/// The directories and small files of every image. Returns their root.
fn skeleton(folder: &Path) -> Result<PathBuf> {
    let _ = std::fs::remove_dir_all(folder);
    let root = folder.join("root");
    for dir in FOLDERS {
        std::fs::create_dir_all(root.join(dir)).with_context(|| format!("cannot make {dir} of the image"))?;
    }
    for dir in ["tmp", "var/tmp"] {
        std::fs::set_permissions(root.join(dir), std::fs::Permissions::from_mode(0o1777))?;
    }
    for (name, text) in FILES {
        std::fs::write(root.join(name), text)?;
    }
    Ok(root)
}

/// As [`build`], under another name.
///
/// # Errors
/// As [`build`].
pub fn build_as(name: &str, binary: &Path, folder: &Path) -> Result<PathBuf> {
    let root = skeleton(folder)?;
    shell::capture(Command::new("strip").arg("--strip-debug").arg("-o").arg(root.join("usr/bin/cairn")).arg(binary))?;
    let mut taken = BTreeSet::from([binary.to_owned()]);
    for name in PROGRAMS {
        let program =
            shell::find_program(name).with_context(|| format!("{name} is missing; `cargo xtask` installs it"))?;
        std::fs::copy(&program, root.join("usr/bin").join(name))?;
        taken.insert(program);
    }
    taken.extend(copy_libraries(&taken, &root)?);
    taken.insert(tools(&root)?);
    std::fs::copy("/etc/mke2fs.conf", root.join("etc/mke2fs.conf")).context("cannot copy /etc/mke2fs.conf")?;
    taken.extend([public_roots(&root)?, time_zones(&root)?]);
    licences(&root, &taken)?;
    pack(folder, &root, name, json!({"Env": ["PATH=/usr/bin:/bin"], "Entrypoint": ["cairn"], "Cmd": ["--help"]}))
}

/// The public CAs, for S3 and Vault, and none that was added to this machine. Returns one of their files.
fn public_roots(root: &Path) -> Result<PathBuf> {
    let listed = std::fs::read_dir("/usr/share/ca-certificates/mozilla").context("ca-certificates is missing")?;
    let files: BTreeSet<PathBuf> = listed.map(|file| Ok(file?.path())).collect::<Result<_>>()?;
    let bundle = files.iter().map(std::fs::read_to_string).collect::<Result<Vec<_>, _>>()?.join("\n");
    std::fs::create_dir_all(root.join("etc/ssl/certs"))?;
    std::fs::write(root.join("etc/ssl/certs/ca-certificates.crt"), bundle)?;
    files.into_iter().next().context("ca-certificates has no certificates")
}

/// For the schedules of backups. Returns one of their files.
fn time_zones(root: &Path) -> Result<PathBuf> {
    const ZONES: &str = "/usr/share/zoneinfo";
    let share = root.join("usr/share");
    std::fs::create_dir_all(&share)?;
    shell::capture(Command::new("cp").args(["--recursive", ZONES]).arg(&share)).context("tzdata is missing")?;
    // The zones with leap seconds are half of the size.
    let _ = std::fs::remove_dir_all(share.join("zoneinfo/right"));
    Ok(Path::new(ZONES).join("Etc/UTC"))
}

/// Copies the libraries of these programs into an image, and returns their paths.
fn copy_libraries(programs: &BTreeSet<PathBuf>, root: &Path) -> Result<BTreeSet<PathBuf>> {
    let libraries = libraries(programs)?;
    for library in &libraries {
        let place = root.join(library.strip_prefix("/").expect("ldd names absolute paths"));
        std::fs::create_dir_all(place.parent().expect("a library path has a parent"))?;
        std::fs::copy(library, place)?;
    }
    Ok(libraries)
}

/// What these programs load, the loader included.
fn libraries(programs: &BTreeSet<PathBuf>) -> Result<BTreeSet<PathBuf>> {
    let listed = shell::capture(Command::new("ldd").args(programs))?;
    let path = |line: &str| line.split_whitespace().find(|word| word.starts_with('/')).map(PathBuf::from);
    // Lines that name the programs themselves are not indented.
    Ok(listed.lines().filter(|line| line.starts_with(char::is_whitespace)).filter_map(path).collect())
}

/// A shell and the usual tools, for `kubectl exec`.
fn tools(root: &Path) -> Result<PathBuf> {
    let busybox = shell::find_program("busybox").context("busybox is missing; install Debian's busybox-static")?;
    std::fs::copy(&busybox, root.join("bin/busybox"))?;
    let names = shell::capture(Command::new(&busybox).arg("--list"))?;
    for tool in names.lines().filter(|tool| *tool != "busybox" && !PROGRAMS.contains(tool)) {
        symlink("busybox", root.join("bin").join(tool))?;
    }
    Ok(busybox)
}

/// Finds the Debian packages of these files, and copies their licences into the image.
fn licences(root: &Path, taken: &BTreeSet<PathBuf>) -> Result<()> {
    let mut packages = BTreeSet::new();
    for file in taken {
        // dpkg may record a file below / that is now below /usr.
        let real = std::fs::canonicalize(file)?;
        let names = [real.strip_prefix("/usr").map(|rest| Path::new("/").join(rest)).ok(), Some(real.clone())];
        let owner = names.into_iter().flatten().find_map(|name| {
            let found = Command::new("dpkg-query").arg("--search").arg(name).output().ok()?;
            let text = String::from_utf8(found.stdout).ok().filter(|_| found.status.success())?;
            Some(text.split(':').next()?.to_owned())
        });
        packages.extend(owner);
    }
    for package in packages {
        let text = Path::new("/usr/share/doc").join(&package).join("copyright");
        if text.exists() {
            let place = root.join("usr/share/doc").join(&package);
            std::fs::create_dir_all(&place)?;
            std::fs::copy(text, place.join("copyright"))?;
        }
    }
    std::fs::create_dir_all(root.join("usr/share/doc/cairn"))?;
    std::fs::copy(shell::root().join("LICENSE"), root.join("usr/share/doc/cairn/copyright"))?;
    Ok(())
}

/// Writes the single layer, the image config and the index. Equal contents give equal digests.
fn pack(folder: &Path, root: &Path, name: &str, process: Value) -> Result<PathBuf> {
    let (layout, layer) = (folder.join("layout"), folder.join("layer.tar"));
    std::fs::create_dir_all(layout.join("blobs/sha256"))?;
    tar(&layer, root, &["."])?;
    let layer = blob(&layout, &layer, "application/vnd.oci.image.layer.v1.tar")?;
    let architecture = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let platform = json!({"architecture": architecture, "os": "linux"});
    let config = json!({
        "architecture": architecture,
        "os": "linux",
        "config": process,
        "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]},
    });
    let config = document(&layout, &config, "application/vnd.oci.image.config.v1+json")?;
    let kind = "application/vnd.oci.image.manifest.v1+json";
    let manifest = json!({"schemaVersion": 2, "mediaType": kind, "config": config, "layers": [layer]});
    let mut manifest = document(&layout, &manifest, kind)?;
    manifest["platform"] = platform;
    let (_, tag) = name.rsplit_once(':').with_context(|| format!("the image name {name} has no tag"))?;
    manifest["annotations"] = json!({"io.containerd.image.name": name, "org.opencontainers.image.ref.name": tag});
    std::fs::write(layout.join("index.json"), json!({"schemaVersion": 2, "manifests": [manifest]}).to_string())?;
    std::fs::write(layout.join("oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#)?;
    let archive = folder.join("cairn.tar");
    tar(&archive, &layout, &["oci-layout", "index.json", "blobs"])?;
    std::fs::remove_dir_all(&layout)?;
    std::fs::remove_dir_all(root)?;
    Ok(archive)
}

fn document(layout: &Path, value: &Value, kind: &str) -> Result<Value> {
    let file = layout.join("new.json");
    std::fs::write(&file, value.to_string())?;
    blob(layout, &file, kind)
}

/// Moves a file to its content-addressed path, and returns its descriptor.
fn blob(layout: &Path, file: &Path, kind: &str) -> Result<Value> {
    let size = std::fs::metadata(file)?.len();
    let sum = shell::capture(Command::new("sha256sum").arg(file))?;
    let Some(digest) = sum.split_whitespace().next() else { bail!("sha256sum printed nothing for {}", file.display()) };
    std::fs::rename(file, layout.join("blobs/sha256").join(digest))?;
    Ok(json!({"mediaType": kind, "digest": format!("sha256:{digest}"), "size": size}))
}

fn tar(archive: &Path, folder: &Path, names: &[&str]) -> Result<()> {
    let mut command = Command::new("tar");
    command.args(["--sort=name", "--mtime=@0", "--owner=0", "--group=0", "--numeric-owner", "--format=ustar", "-cf"]);
    shell::capture(command.arg(archive).arg("-C").arg(folder).args(names)).map(drop)
}
