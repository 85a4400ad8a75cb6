//! A new checkout begins with what another one on this machine has compiled of other people's crates: RocksDB alone costs
//! 20 CPU minutes. Each checkout has a build folder of its own beside the others (`.cargo/config.toml`); what is missing
//! in this one is copied from there. Nothing of the workspace is: its crates have the same names in every checkout.
//!
//! Cargo itself decides what of it can be used. Where there is nothing to copy, or copying fails, everything is compiled.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde_json::Value;

/// The crate that tells whether a folder is worth it: the one that takes longest.
const SLOWEST: &str = "librocksdb-sys-";
/// What cargo knows of each compiled crate, in folders named `CRATE-HASH`.
const KNOWN: &str = ".fingerprint";

/// Copies what this checkout lacks, if another one has it.
pub(crate) fn start() {
    match copy_from_another() {
        Ok(0) => {}
        Ok(crates) => println!("{crates} compiled crates were taken over from another checkout on this machine"),
        Err(error) => println!("nothing is taken over from other checkouts: {error:#}"),
    }
}

fn copy_from_another() -> Result<usize> {
    let metadata = cairn_tests::capture(&mut cairn_tests::cargo(&["metadata", "--no-deps", "--format-version=1"]))?;
    let metadata: Value = serde_json::from_str(&metadata).context("cargo metadata is not JSON")?;
    let own = metadata["build_directory"].as_str().context("this cargo does not say where it builds")?;
    let own = Path::new(own).join("debug");
    // DIR/fe/dd4b40b7be644e/debug, and the others beside it.
    let all = own.ancestors().nth(3).context("the build folder has no others beside it")?;
    if has_slowest(&own) {
        return Ok(0);
    }
    let others = folders(all).into_iter().flat_map(|half| folders(&half)).map(|other| other.join("debug"));
    let newest = others.filter(|other| has_slowest(other)).max_by_key(|other| modified(&other.join(KNOWN)));
    let Some(from) = newest else { return Ok(0) };
    let ours: Vec<&str> =
        metadata["packages"].as_array().into_iter().flatten().filter_map(|package| package["name"].as_str()).collect();
    take_over(&from, &own, &ours).with_context(|| format!("copying from {}", from.display()))
}

/// What cargo knows comes first: whoever still compiles there writes it last, so what it speaks of is whole.
fn take_over(from: &Path, to: &Path, ours: &[&str]) -> io::Result<usize> {
    // What was compiled here just now, and is not there, would count as fresh while what it was compiled against is replaced.
    if to.join(KNOWN).exists() {
        fs::remove_dir_all(to.join(KNOWN))?;
    }
    let mut hashes = BTreeSet::new();
    for known in fs::read_dir(from.join(KNOWN))? {
        let name = known?.file_name().to_string_lossy().into_owned();
        if let Some((package, hash)) = name.rsplit_once('-').filter(|(package, _)| !ours.contains(package)) {
            copy(&from.join(KNOWN).join(&name), &to.join(KNOWN).join(&name))?;
            let built = Path::new("build").join(format!("{package}-{hash}"));
            if from.join(&built).exists() {
                copy(&from.join(&built), &to.join(&built))?;
            }
            hashes.insert(hash.to_owned());
        }
    }
    for output in fs::read_dir(from.join("deps"))? {
        let name = output?.file_name().to_string_lossy().into_owned();
        let stem = name.split('.').next().unwrap_or_default();
        if stem.rsplit_once('-').is_some_and(|(_, hash)| hashes.contains(hash)) {
            copy(&from.join("deps").join(&name), &to.join("deps").join(&name))?;
        }
    }
    Ok(hashes.len())
}

/// A file or a folder with its times, which cargo compares: what is there already was compiled for this program just now, and
/// everything that depends on it would be older, and compiled again. So it is replaced by its older self.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    if from.is_dir() {
        fs::create_dir_all(to)?;
        return fs::read_dir(from)?.try_for_each(|entry| {
            let entry = entry?;
            copy(&entry.path(), &to.join(entry.file_name()))
        });
    }
    if let Some(folder) = to.parent() {
        fs::create_dir_all(folder)?;
    }
    // Whole or not at all.
    let partial = to.with_extension("partial");
    fs::copy(from, &partial)?;
    fs::File::options().write(true).open(&partial)?.set_modified(fs::metadata(from)?.modified()?)?;
    fs::rename(&partial, to)
}

fn has_slowest(debug: &Path) -> bool {
    folders(&debug.join(KNOWN)).iter().any(|known| {
        let name = known.file_name().unwrap_or_default().to_string_lossy();
        // The library itself, not only the program that compiles it.
        name.starts_with(SLOWEST) && known.join("lib-librocksdb_sys").exists()
    })
}

fn folders(of: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(of).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).filter(|path| path.is_dir()).collect()
}

fn modified(path: &Path) -> Option<std::time::SystemTime> {
    fs::metadata(path).and_then(|metadata| metadata.modified()).ok()
}
