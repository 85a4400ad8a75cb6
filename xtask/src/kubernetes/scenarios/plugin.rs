//! `kubectl cairn`, installed as a user would install it.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use cairn_tests::{binary, capture};
use serde_json::Value;

use crate::kubernetes::Kube;

pub(super) struct Plugin<'a> {
    pub(super) k: &'a Kube,
    /// Has the plugin and the cluster's kubectl, and is the working directory.
    pub(super) folder: &'a Path,
}

impl<'a> Plugin<'a> {
    pub(super) fn install(k: &'a Kube, folder: &'a Path) -> Result<Self> {
        capture(Command::new(binary()?).args(["kubectl-plugin", "--into"]).arg(folder))?;
        symlink(k.kubectl_command().get_program(), folder.join("kubectl"))?;
        Ok(Self { k, folder })
    }

    pub(super) fn command(&self, line: &str) -> Command {
        let mut kubectl = self.k.kubectl_command();
        let path = format!("{}:{}", self.folder.display(), std::env::var("PATH").unwrap_or_default());
        kubectl.arg("cairn").args(line.split(' ')).env("PATH", path).current_dir(self.folder);
        kubectl
    }

    pub(super) fn json(&self, line: &str) -> Result<Value> {
        Ok(serde_json::from_str(&capture(self.command(line).args(["-o", "json"]))?)?)
    }
}
