//! Cargo's add-on programs that Debian does not package. They are installed once into the user's cache.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use cairn_tests::{cargo, find_program, run};

use crate::machine;

/// A program that has the same name as a conda-forge package and as a crate.
pub(crate) struct Tool {
    name: &'static str,
    version: &'static str,
}

pub(crate) const NEXTEST: Tool = Tool { name: "cargo-nextest", version: "0.9.132" };
pub(crate) const DENY: Tool = Tool { name: "cargo-deny", version: "0.19.0" };

impl Tool {
    /// The program as cargo would start it, in the checkout. It is installed first if it is missing.
    pub(crate) fn command(&self) -> Result<Command> {
        let mut command = cairn_tests::in_checkout(self.installed()?);
        command.arg(self.name.trim_start_matches("cargo-"));
        Ok(command)
    }

    fn installed(&self) -> Result<PathBuf> {
        let Self { name, version } = self;
        let prefix = machine::cache()?.join(format!("cairn/{name}-{version}"));
        let program = prefix.join("bin").join(name);
        if program.exists() {
            return Ok(program);
        }
        println!("{name} {version} is missing; installing it into {}", prefix.display());
        if let Some(micromamba) = find_program("micromamba") {
            match install_package(&micromamba, &prefix, name, version) {
                Ok(()) => return Ok(program),
                Err(error) => println!("{error:#}; compiling it instead"),
            }
        }
        // The dev profile compiles several times faster, and these programs mostly wait for others.
        run(cargo(&["install", "--locked", "--debug", "--version", version, name, "--root"]).arg(&prefix))
            .with_context(|| format!("cannot install {name}; check that cargo can reach its registry"))?;
        Ok(program)
    }
}

/// Installs a conda-forge package into `prefix`.
pub(crate) fn install_package(micromamba: &Path, prefix: &Path, name: &str, version: &str) -> Result<()> {
    let mut create = Command::new(micromamba);
    create.args(["create", "--yes", "--quiet", "--override-channels", "--channel=conda-forge", "--prefix"]);
    run(create.arg(prefix).arg(format!("{name}={version}")))
}
