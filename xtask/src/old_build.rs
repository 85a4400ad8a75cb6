//! Builds `cairn` as of another commit, and caches the binary by commit and profile.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use cairn_tests::{capture, cargo, root};
use clap::Args;

use crate::binary::{self, Profile};
use crate::machine;

/// Which build of `cairn` to use.
#[derive(Args, Default)]
pub(crate) struct Source {
    /// Build this commit, or take its binary from ~/.cache/cairn.
    #[arg(long, value_name = "COMMIT")]
    from: Option<String>,
    /// Use this binary.
    #[arg(long, value_name = "PATH", conflicts_with = "from")]
    binary: Option<PathBuf>,
}

impl Source {
    /// The binary that the flags name, if they name one.
    pub(crate) fn binary(&self, profile: Profile) -> Result<Option<PathBuf>> {
        let given =
            |path: &PathBuf| std::fs::canonicalize(path).with_context(|| format!("cannot find {}", path.display()));
        let built = || self.from.as_ref().map(|commit| build(commit, profile));
        self.binary.as_ref().map(given).or_else(built).transpose()
    }
}

/// The binary of a commit. The source and build trees are deleted afterwards.
pub(crate) fn build(revision: &str, profile: Profile) -> Result<PathBuf> {
    let commit = resolve(revision)?;
    let (name, output) = if profile == Profile::Release { ("release", "release") } else { ("dev", "debug") };
    let folder = machine::cache()?.join(format!("cairn/builds/{commit}-{name}"));
    std::fs::create_dir_all(&folder).with_context(|| format!("cannot make {}", folder.display()))?;
    // Another checkout may be building the same commit.
    let lock = File::create(folder.join("lock"))?;
    lock.lock()?;
    let (binary, tree) = (folder.join("cairn"), folder.join("tree"));
    if binary.exists() {
        return Ok(binary);
    }
    println!("Building commit {revision} in {}. This takes minutes, once.", tree.display());
    if tree.exists() {
        std::fs::remove_dir_all(&tree)?;
    }
    std::fs::create_dir(&tree)?;
    let archive = tree.join("source.tar");
    capture(git().args(["archive", "--output"]).arg(&archive).arg(&commit))?;
    capture(Command::new("tar").arg("-xf").arg(&archive).arg("-C").arg(&tree))?;
    if profile == Profile::Dev {
        let read = |dir: &Path| std::fs::read_to_string(dir.join("Cargo.toml"));
        std::fs::write(tree.join("Cargo.toml"), with_dev_profile(&read(&tree)?, &read(&root())?))?;
    }
    let mut build = cargo(&["build", "--locked", "--package=cairn", "--bin=cairn", "--profile", name]);
    let target = tree.join("target");
    build.current_dir(&tree).env("CARGO_TARGET_DIR", &target).env("CARGO_BUILD_BUILD_DIR", &target);
    build.env("CAIRN_COMMIT", &commit[..12]).env("CARGO_INCREMENTAL", "0");
    // `cargo xtask` passes on this checkout's value, which only a tree with the unity build understands.
    if std::env::var("ROCKSDB_LIB_DIR").is_ok_and(|value| value == "unity") {
        build.env_remove("ROCKSDB_LIB_DIR");
    }
    if rocksdb_version(&tree)? == rocksdb_version(&root())?
        && let Some(library) = binary::rocksdb_dir(profile)?
    {
        build.env("ROCKSDB_LIB_DIR", library).env("ROCKSDB_STATIC", "1");
    }
    let built =
        cairn_tests::run(&mut build).and_then(|()| Ok(std::fs::rename(target.join(output).join("cairn"), &binary)?));
    std::fs::remove_dir_all(&tree).with_context(|| format!("cannot delete {}", tree.display()))?;
    built.with_context(|| format!("cannot build commit {revision}; give a binary of it with --binary"))?;
    Ok(binary)
}

fn git() -> Command {
    cairn_tests::in_checkout("git")
}

fn resolve(revision: &str) -> Result<String> {
    let found = cairn_tests::output(git().args([
        "rev-parse",
        "--verify",
        "--end-of-options",
        &format!("{revision}^{{commit}}"),
    ]))?;
    ensure!(
        found.status.success(),
        "commit {revision} is not in this clone; fetch it (`git fetch --unshallow`), or give a binary of it with --binary"
    );
    Ok(String::from_utf8(found.stdout)?.trim().to_owned())
}

/// The `version` line of `librocksdb-sys` in a tree's lock file.
fn rocksdb_version(tree: &Path) -> Result<Option<String>> {
    let lock = std::fs::read_to_string(tree.join("Cargo.lock"))?;
    Ok(lock.lines().skip_while(|line| *line != "name = \"librocksdb-sys\"").nth(1).map(str::to_owned))
}

/// The manifest `old` with the `[profile.dev*]` tables of `current`, which compile much faster than those of release 0.1.0.
fn with_dev_profile(old: &str, current: &str) -> String {
    let select = |manifest: &str, dev: bool| {
        let mut in_dev = false;
        let keep = |line: &&str| {
            if line.starts_with('[') {
                in_dev = line.starts_with("[profile.dev");
            }
            in_dev == dev
        };
        manifest.lines().filter(keep).flat_map(|line| [line, "\n"]).collect::<String>()
    };
    select(old, false) + &select(current, true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_dev_profile_is_replaced() {
        let old =
            "[workspace]\na = 1\n[profile.dev]\nb = 1\n[profile.dev.package.x]\nc = 1\n[profile.release]\nd = 1\n";
        let current = "[workspace]\na = 2\n[profile.release]\nd = 2\n[profile.dev]\nb = 2\n";
        assert_eq!(
            with_dev_profile(old, current),
            "[workspace]\na = 1\n[profile.release]\nd = 1\n[profile.dev]\nb = 2\n"
        );
    }

    #[test]
    fn a_missing_commit_names_the_remedy() {
        let error = resolve("no-such-commit").unwrap_err().to_string();
        assert!(error.contains("no-such-commit is not in this clone") && error.contains("--binary"), "{error}");
    }
}
