//! Opens a golden cluster, and compares it with its expected contents.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};

use super::site::Site;
use super::{Ending, items, pattern};
use crate::shell::{capture, sha256};

/// Keys of the listings whose values change while a cluster runs.
const VOLATILE: &[&str] = &["available", "active_pgs", "degraded_pgs", "misplaced_pgs", "attachments", "expires_at_s"];

/// An unpacked golden cluster. Dropping it removes it.
pub struct Opened {
    site: Site,
    /// Follows the changes that are made through this type.
    expected: Value,
}

impl Opened {
    /// Unpacks a cluster of `version` from `folder`, to be run by `binary`.
    ///
    /// # Errors
    /// When the files are missing or damaged.
    pub fn unpack(binary: &Path, folder: &Path, version: u64, ending: Ending) -> Result<Self> {
        let file = ending.expected(folder);
        let text = std::fs::read(&file).with_context(|| format!("cannot read {}", file.display()))?;
        let expected = serde_json::from_slice(&text).with_context(|| format!("{} is not JSON", file.display()))?;
        let site = Site::new(binary, &format!("v{version}-{}", ending.name()))?;
        capture(Command::new("tar").arg("-xzf").arg(ending.archive(folder)).arg("-C").arg(site.root()))?;
        Ok(Self { site, expected })
    }

    /// Runs a `cairn` command line whose arguments contain no spaces, and returns its output.
    ///
    /// # Errors
    /// When it fails.
    pub fn cairn(&self, line: &str) -> Result<String> {
        self.site.line(line)
    }

    /// A `cairn` command for this cluster.
    #[must_use]
    pub fn command(&self, args: &[&str]) -> Command {
        self.site.cairn(args)
    }

    /// Runs a command line with `-o json`, and parses its output.
    ///
    /// # Errors
    /// When it fails.
    pub fn json(&self, line: &str) -> Result<Value> {
        self.site.json(line)
    }

    /// The cluster version that `cairn status` reports.
    ///
    /// # Errors
    /// When the cluster does not answer.
    pub fn cluster_version(&self) -> Result<u64> {
        self.site.cluster_version()
    }

    /// Checks that the listings have the recorded entries, with every recorded key, and no other entries.
    ///
    /// # Errors
    /// With the first difference.
    pub fn check_listings(&self) -> Result<()> {
        let id = self.json("status")?["cluster_id"].take();
        ensure!(id == self.expected["cluster_id"], "the cluster's id is {id}, not {}", self.expected["cluster_id"]);
        self.site.finish_deletions()?;
        for (listing, recorded) in entries(&self.expected["listings"])? {
            let found = self.json(listing)?;
            let was_recorded = |entry: &&Value| entry["name"] != self.expected["uncommitted_volume"];
            contains(&items(&found).filter(was_recorded).cloned().collect(), recorded, listing)?;
        }
        Ok(())
    }

    /// Checks the hash of every volume and snapshot.
    ///
    /// # Errors
    /// With the first difference.
    pub fn check_data(&self) -> Result<()> {
        for (name, snapshot) in entries(&self.expected["snapshots"])? {
            self.check_export(&format!("{} --snapshot {name}", text(&snapshot["volume"])?), &snapshot["sha256"])?;
        }
        entries(&self.expected["volumes"])?.try_for_each(|(name, hash)| self.check_export(name, hash))
    }

    /// Runs the stored policy, and restores its new backup and the stored one. Clusters before version 7 have none.
    ///
    /// # Errors
    /// With the first difference.
    pub fn check_backups(&self) -> Result<()> {
        let Some(stored) = self.expected.get("backup") else { return Ok(()) };
        let new = self.json("backup policy run golden")?["backups"][0].take();
        ensure!(new["incremental"] == true, "the stored base was not used: {new}");
        for (backup, hash) in [(stored, &stored["sha256"]), (&new, &self.expected["volumes"]["backed-up"])] {
            let id = text(&backup["id"])?;
            self.cairn(&format!("backup restore {id} --name from-{id} --wait"))?;
            self.check_export(&format!("from-{id}"), hash)?;
        }
        Ok(())
    }

    /// Reads the claim's file in a pod, through the stored handles: from the claim, and from a new claim of its snapshot.
    ///
    /// # Errors
    /// When a handle has changed, the pod fails, or a file differs.
    pub fn check_claim(&self, new_claim: &str) -> Result<()> {
        let claim = &self.expected["claim"];
        let volume = self.json(&format!("get pv {}", text(&self.json("get pvc data")?["spec"]["volumeName"])?))?;
        let contents = self.json("get volumesnapshotcontents")?;
        let handles = json!([volume["spec"]["csi"]["volumeHandle"], contents["items"][0]["status"]["snapshotHandle"]]);
        contains(&handles, &json!([claim["volume_handle"], claim["snapshot_handle"]]), "handles")?;
        self.site.create_claim(new_claim, Some("data"))?;
        let script = format!("cp /data/file /data/{new_claim}; sha256sum /data/file /{new_claim}/file");
        let sums = self.site.in_pod(&["data", new_claim], &script)?;
        let hash = text(&claim["sha256"])?;
        ensure!(sums.matches(hash).count() == 2, "the claim's file should have the hash {hash}:\n{sums}");
        Ok(())
    }

    /// Takes every volume out of the trash. [`Self::check_data`] covers them from then on.
    ///
    /// # Errors
    /// When one is not there.
    pub fn undelete(&mut self) -> Result<()> {
        for (name, hash) in entries(&self.expected["trash"].take())? {
            self.cairn(&format!("volume undelete {name}"))?;
            self.expected["volumes"][name] = hash.clone();
        }
        Ok(())
    }

    /// Imports the diff files into a new volume, and checks it after each.
    ///
    /// # Errors
    /// When an import fails, or gives other data.
    pub fn import_diffs(&mut self) -> Result<()> {
        for (number, diff) in items(&self.expected["diffs"].take()).enumerate() {
            let pool = if number == 0 { " --pool default" } else { "" };
            self.cairn(&format!("volume import {} imported{pool}", text(&diff["file"])?))?;
            self.check_export("imported", &diff["sha256"])?;
            self.expected["volumes"]["imported"] = diff["sha256"].clone();
        }
        Ok(())
    }

    /// Checks every volume through a block device, and overwrites a part of it. [`Self::check_data`] then expects the new
    /// content.
    ///
    /// # Errors
    /// When a volume has other data, or a write fails.
    pub fn write(&mut self, tag: &str) -> Result<()> {
        for (name, hash) in entries(&self.expected["volumes"].clone())? {
            let mut content = std::fs::read(self.cairn(&format!("volume attach {name}"))?)?;
            ensure!(*hash == sha256(&content)?, "the device of volume {name} does not have the hash {hash}");
            let extents = [(4096, 4096), ((1 << 20) + 8192, 128 << 10)].map(|(at, len)| (at, pattern(tag, at, len)));
            for (offset, data) in &extents {
                content[*offset as usize..][..data.len()].copy_from_slice(data);
            }
            self.site.write(name, &extents)?;
            self.cairn(&format!("volume detach {name}"))?;
            self.expected["volumes"][name] = sha256(&content)?.into();
        }
        Ok(())
    }

    /// Deep-scrubs all pools.
    ///
    /// # Errors
    /// When a scrub finds anything, or reads nothing.
    pub fn scrub(&self) -> Result<()> {
        let scrub = |pool: &Value| {
            let report = self.json(&format!("pool scrub {} --deep --wait", text(&pool["name"])?))?;
            let clean = ["bad_copies", "repaired", "damaged_blocks"].iter().all(|key| report[key] == 0);
            ensure!(clean && report["blocks"].as_u64() > Some(0), "deep scrub of pool {}: {report}", pool["name"]);
            Ok(())
        };
        std::thread::scope(|scope| {
            let pools = items(&self.expected["listings"]["pool ls"]);
            let scrubs: Vec<_> = pools.map(|pool| scope.spawn(move || scrub(pool))).collect();
            scrubs.into_iter().try_for_each(|scrub| scrub.join().expect("a scrub does not panic"))
        })
    }

    /// Replaces the metadata members of the stopped cluster by its metadata backup.
    ///
    /// # Errors
    /// When the backup is refused.
    pub fn restore_backup(&self) -> Result<()> {
        for member in 1..=3 {
            std::fs::remove_dir_all(self.site.dir().join(format!("meta-{member}")))?;
        }
        self.cairn("meta restore files/meta.backup").map(drop)
    }

    /// Removes the cluster.
    ///
    /// # Errors
    /// When something of it is left.
    pub fn remove(self) -> Result<()> {
        self.site.remove()
    }

    /// `source` is a volume's name, with flags of `volume export`.
    fn check_export(&self, source: &str, hash: &Value) -> Result<()> {
        let file = self.site.root().join("export.raw");
        self.cairn(&format!("volume export {source} export.raw"))?;
        let found = sha256(&std::fs::read(&file)?)?;
        ensure!(*hash == found, "volume {source} has the hash {found}, not {hash}");
        Ok(std::fs::remove_file(file)?)
    }
}

fn entries(object: &Value) -> Result<impl Iterator<Item = (&String, &Value)>> {
    Ok(object
        .as_object()
        .filter(|object| !object.is_empty())
        .context("a part of the expected contents is missing")?
        .iter())
}

fn text(value: &Value) -> Result<&str> {
    value.as_str().with_context(|| format!("expected a string, found {value}"))
}

/// Whether `found` equals `recorded`, except for added keys and the values of volatile ones.
fn contains(found: &Value, recorded: &Value, path: &str) -> Result<()> {
    match (found, recorded) {
        (Value::Object(found), Value::Object(recorded)) => recorded.iter().try_for_each(|(key, recorded)| {
            let found = found.get(key).with_context(|| format!("{path}.{key} is missing"))?;
            if VOLATILE.contains(&key.as_str()) { Ok(()) } else { contains(found, recorded, &format!("{path}.{key}")) }
        }),
        (Value::Array(found), Value::Array(recorded)) if found.len() == recorded.len() => {
            let mut pairs = found.iter().zip(recorded).enumerate();
            pairs.try_for_each(|(index, (found, recorded))| contains(found, recorded, &format!("{path}[{index}]")))
        }
        _ if found == recorded => Ok(()),
        _ => bail!("{path} is {found}, not {recorded}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_may_gain_keys_and_nothing_else() {
        let recorded = json!([{"name": "a", "available": 1}]);
        let accepts = |found: Value| contains(&found, &recorded, "").is_ok();
        assert!(accepts(json!([{"name": "a", "available": 2, "new": true}])));
        assert!(!accepts(json!([{"name": "b", "available": 1}])));
        assert!(!accepts(json!([{"name": "a"}])));
        assert!(!accepts(json!([])));
        assert!(!accepts(json!([{"name": "a", "available": 1}, {"name": "b", "available": 1}])));
    }
}
