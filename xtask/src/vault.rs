//! `cargo xtask vault`: tests the Vault key provider against a real Vault server on loopback.

use std::path::PathBuf;

use anyhow::{Context, Result};
use cairn_tests::{cargo, find_program};

use crate::{machine, tools};

const VERSION: &str = "2.0.1";

pub(crate) fn run() -> Result<()> {
    test(installed()?)
}

/// The form of `cargo xtask test --full`. Debian has no package of Vault, so a machine may be unable to install it.
pub(crate) fn if_installable() -> Result<()> {
    match installed() {
        Ok(vault) => test(vault),
        Err(error) => {
            let rule = "!".repeat(100);
            println!("\n{rule}\nNOT TESTED WITH VAULT: it cannot be installed.\n{error:#}\n{rule}\n");
            Ok(())
        }
    }
}

fn test(vault: PathBuf) -> Result<()> {
    let folder = vault.parent().context("the program is in no folder")?.to_owned();
    let path = std::env::var_os("PATH").unwrap_or_default();
    let path = std::env::join_paths([folder].into_iter().chain(std::env::split_paths(&path)))?;
    cairn_tests::run(cargo(&["test", "--workspace", "--locked", "--test=vault"]).env("PATH", path))
}

fn installed() -> Result<PathBuf> {
    let prefix = machine::cache()?.join(format!("cairn/vault-{VERSION}"));
    let cached = prefix.join("bin/vault");
    if let Some(found) = find_program("vault").or(cached.exists().then(|| cached.clone())) {
        return Ok(found);
    }
    let micromamba = find_program("micromamba").context("put the program `vault` into PATH, or install micromamba")?;
    tools::install_package(&micromamba, &prefix, "vault", VERSION)?;
    Ok(cached)
}
