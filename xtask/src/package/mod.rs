//! `cargo xtask package`: the Debian package, with the binary, kubectl plugin, systemd unit, completions and man pages.

mod check;

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use cairn_tests::{capture, root};
use clap::Args;

use crate::binary::{self, Profile};
use crate::machine::{self, Need};

/// Files of the checkout, their places in the package, and their modes.
const FILES: [(&str, &str, u32); 8] = [
    ("deploy/systemd/cairn.service", "lib/systemd/system/cairn.service", 0o644),
    ("deploy/monitoring/alerts.yaml", "usr/share/cairn/monitoring/alerts.yaml", 0o644),
    ("deploy/monitoring/grafana.json", "usr/share/cairn/monitoring/grafana.json", 0o644),
    ("deploy/monitoring/prometheus.yaml", "usr/share/cairn/monitoring/prometheus.yaml", 0o644),
    ("LICENSE", "usr/share/doc/cairn/copyright", 0o644),
    ("deploy/debian/postinst", "DEBIAN/postinst", 0o755),
    ("deploy/debian/prerm", "DEBIAN/prerm", 0o755),
    ("deploy/debian/postrm", "DEBIAN/postrm", 0o755),
];

/// Where Debian's shells look for completions.
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "usr/share/bash-completion/completions/cairn"),
    ("zsh", "usr/share/zsh/vendor-completions/_cairn"),
    ("fish", "usr/share/fish/vendor_completions.d/cairn.fish"),
];

#[derive(Args)]
pub(crate) struct Options {
    /// Only build the package. The check needs root, because it runs the quick start.
    #[arg(long)]
    unchecked: bool,
}

/// Packages the release build into `target/`.
pub(crate) fn run(options: &Options) -> Result<()> {
    machine::prepare(if options.unchecked { Need::Build } else { Need::Test })?;
    if !options.unchecked {
        machine::check_host()?;
    }
    let package = make(&binary::cairn(Profile::Release)?, &root().join("target"), "xz")?;
    if !options.unchecked {
        check::run(&package)?;
    }
    println!("\nInstall it with: apt-get install {}", package.display());
    Ok(())
}

/// For the test suite: packages the binary under test without compression, checks the package and deletes it.
pub(crate) fn short() -> Result<()> {
    let folder = tempfile::tempdir()?;
    check::run(&make(&binary::cairn(Profile::Dev)?, folder.path(), "none")?)
}

fn make(binary: &Path, into: &Path, compression: &str) -> Result<PathBuf> {
    let work = tempfile::tempdir()?;
    let tree = work.path().join("debian/cairn");
    let write = |place: &str, content: &[u8], mode: u32| -> Result<()> {
        let file = tree.join(place);
        fs::create_dir_all(file.parent().expect("it is below the tree"))?;
        fs::write(&file, content).with_context(|| format!("cannot write {}", file.display()))?;
        Ok(fs::set_permissions(file, Permissions::from_mode(mode))?)
    };
    for (source, place, mode) in FILES {
        write(place, &fs::read(root().join(source)).with_context(|| format!("cannot read {source}"))?, mode)?;
    }
    // Symbols stay, so that a backtrace names its functions.
    fs::create_dir_all(tree.join("usr/bin"))?;
    let program = tree.join("usr/bin/cairn");
    capture(Command::new("strip").arg("--strip-debug").arg("-o").arg(&program).arg(binary))?;
    std::os::unix::fs::symlink("cairn", tree.join("usr/bin/kubectl-cairn"))?;
    for (shell, place) in COMPLETIONS {
        write(place, capture(Command::new(&program).args(["completion", shell]))?.as_bytes(), 0o644)?;
    }
    let pages = tree.join("usr/share/man/man1");
    capture(Command::new(&program).args(["man", "--into"]).arg(&pages))?;
    capture(Command::new("gzip").arg("-9nr").arg(&pages))?;

    let version = env!("CARGO_PKG_VERSION");
    let architecture = capture(Command::new("dpkg").arg("--print-architecture"))?.trim().to_owned();
    let kib = capture(Command::new("du").arg("-sk").arg(&tree))?;
    let control = fs::read_to_string(root().join("deploy/debian/control"))?
        .replace("@VERSION@", version)
        .replace("@ARCHITECTURE@", &architecture)
        .replace("@KIB@", kib.split_whitespace().next().unwrap_or("0"))
        .replace("@LIBRARIES@", &libraries(work.path(), &program)?);
    write("DEBIAN/control", control.as_bytes(), 0o644)?;
    // Whatever the umask was.
    capture(Command::new("chmod").args(["-R", "go=u,go-w"]).arg(&tree))?;

    fs::create_dir_all(into).with_context(|| format!("cannot create {}", into.display()))?;
    let package = into.join(format!("cairn_{version}_{architecture}.deb"));
    let mut pack = Command::new("dpkg-deb");
    cairn_tests::run(pack.args(["--root-owner-group", "-Z", compression, "--build"]).arg(&tree).arg(&package))?;
    Ok(package)
}

/// The packages of the shared libraries that the program needs, as a `Depends` list.
fn libraries(work: &Path, program: &Path) -> Result<String> {
    // dpkg-shlibdeps expects to run in a source package.
    fs::write(work.join("debian/control"), "Source: cairn\n\nPackage: cairn\nArchitecture: any\n")?;
    let variables = capture(Command::new("dpkg-shlibdeps").arg("-O").arg(program).current_dir(work))?;
    let depends = variables.lines().find_map(|line| line.strip_prefix("shlibs:Depends="));
    depends.map(str::to_owned).context("dpkg-shlibdeps named no library")
}
