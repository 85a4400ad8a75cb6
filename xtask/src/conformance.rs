//! `cargo xtask conformance`: runs csi-sanity, the Kubernetes CSI project's test suite, against the driver.
//!
//! The suite calls a local cluster over the driver's socket and does real mounts, first with filesystems and then with raw
//! devices. A failed spec fails the task. So does a spec that is skipped for a reason not listed here, because the suite
//! skips specs when a driver stops advertising a capability. The run must leave nothing behind.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use cairn_tests::{Cluster, UpOptions, find_program, until};
use clap::Args;
use rustix::thread::{CapabilitySet, capabilities};
use serde_json::Value;

use crate::binary::{self, Profile};
use crate::machine::{self, Need};

/// The csi-sanity version in use, and the Go version that it requires.
const VERSION: &str = "v5.6.0";
const GO: &str = "1.25";
const PACKAGE: &str = "github.com/kubernetes-csi/csi-test/v5/cmd/csi-sanity";

/// Volumes are small, because only the calls are under test.
const VOLUME_BYTES: u64 = 64 << 20;
const GROWN_BYTES: u64 = 128 << 20;
/// The suite's own timeout. On a hang it exits with stack traces.
const TIMEOUT: &str = "480s";
/// Mutable parameters for creating and modifying volumes.
const MUTABLE: &str = "iops: \"500\"\nbandwidth: 50Mi\nburst: \"5\"\n";

/// The spec in which a mounted ext4 grows, which the kernel allows only with CAP_SYS_RESOURCE.
const GROWTH: &str = "should work if node-expand is called after node-publish";

/// The spec that `--short` leaves out.
const ATTACH_LIMIT: &str = "should fail when publishing more volumes than the node max attach limit";

/// Accepted reasons for skipping a spec: the suite's text, and the explanation.
const MAY_SKIP: &[(&str, &str)] = &[
    (GROWTH, "on ext4 only, because CAP_SYS_RESOURCE is missing; `cargo xtask vm` runs it"),
    (ATTACH_LIMIT, "the longest spec; it runs without --short"),
    ("ControllerGetVolumeHealth not supported", "a call of CSI 1.13; the driver speaks 1.12"),
    ("ControllerListVolumeHealth not supported", "a call of CSI 1.13; the driver speaks 1.12"),
    ("NodeGetVolumeHealth not supported", "a call of CSI 1.13; the driver speaks 1.12"),
    ("NodeGetStorageHealth not supported", "a call of CSI 1.13; the driver speaks 1.12"),
    ("SNAPSHOT_ACCESSIBILITY_CONSTRAINTS not supported", "a capability of CSI 1.13; the driver speaks 1.12"),
    ("pending", "switched off by the suite itself"),
];

#[derive(Args)]
pub(crate) struct Options {
    /// Use this csi-sanity instead of installing one into the user's cache.
    #[arg(long, value_name = "PATH")]
    csi_sanity: Option<PathBuf>,
    /// Skip the longest spec, which attaches the maximum number of volumes per node.
    #[arg(long)]
    short: bool,
}

impl Options {
    pub(crate) fn for_suite(full: bool) -> Self {
        Self { csi_sanity: None, short: !full }
    }
}

/// Access types: the suite's name, and the name to print.
const KINDS: [(&str, &str); 2] = [("mount", "filesystems"), ("block", "raw devices")];

/// Installs the suite, starts a cluster, runs the suite against it and cleans up.
pub(crate) fn run(options: &Options) -> Result<()> {
    let suite = match &options.csi_sanity {
        Some(path) => std::fs::canonicalize(path).with_context(|| {
            format!("there is no csi-sanity at {}; leave --csi-sanity out to have it built", path.display())
        })?,
        None => installed()?,
    };
    with(&suite, options.short)
}

/// Runs only the spec [`GROWTH`], on a machine that supports it.
pub(crate) fn growth(cluster: &Cluster, suite: &Path) -> Result<()> {
    let outcome = against(cluster, suite, "mount", Some(format!("-ginkgo.focus={GROWTH}")))?;
    ensure!(outcome.passed == 1 && outcome.failed.is_empty(), "{} passed; {:?}", outcome.passed, outcome.failed);
    Ok(())
}

fn with(suite: &Path, short: bool) -> Result<()> {
    machine::prepare(Need::Run)?;
    machine::check_host()?;
    binary::cairn(Profile::Dev)?;
    let mut cluster = Cluster::up(UpOptions { storage_only: true, ..UpOptions::default() })?;
    let grows = capabilities(None)?.effective.contains(CapabilitySet::SYS_RESOURCE);
    let mut results = Vec::new();
    for (kind, shown) in KINDS {
        let skipped = [(GROWTH, kind == "mount" && !grows), (ATTACH_LIMIT, short)];
        let filters = skipped.iter().filter(|(_, skip)| *skip).map(|(spec, _)| format!("-ginkgo.skip={spec}"));
        results.push((shown, against(&cluster, suite, kind, filters)?));
    }
    print(&results);
    cluster.reset()?;
    results.iter().try_for_each(|(shown, result)| result.judge().with_context(|| format!("csi-sanity on {shown}")))
}

/// Returns the suite's binary in the user's cache, and builds it if it is missing.
pub(crate) fn installed() -> Result<PathBuf> {
    let folder = machine::cache()?.join(format!("cairn/csi-sanity-{VERSION}"));
    let suite = folder.join("csi-sanity");
    if suite.exists() {
        return Ok(suite);
    }
    println!("csi-sanity {VERSION} is missing; building it once with go install, into {}", folder.display());
    let go = match go() {
        Some(go) => go,
        None => {
            machine::install(&[&machine::GO])?;
            go().context("there is no `go` after installing golang-go; give --csi-sanity PATH")?
        }
    };
    cairn_tests::run(Command::new(go).arg("install").arg(format!("{PACKAGE}@{VERSION}")).env("GOBIN", &folder))
        .with_context(|| {
            format!(
                "csi-sanity could not be built; it needs Go {GO} and a Go module proxy. Install a newer Go, or give \
                 --csi-sanity PATH"
            )
        })?;
    Ok(suite)
}

/// Finds `go` on the PATH, or in the default location of Go's release archive.
fn go() -> Option<PathBuf> {
    find_program("go").or_else(|| Some(PathBuf::from("/usr/local/go/bin/go")).filter(|go| go.is_file()))
}

/// Runs the suite once. Anything that it leaves on the machine or in the cluster is an error.
fn against(cluster: &Cluster, suite: &Path, kind: &str, filters: impl IntoIterator<Item = String>) -> Result<Outcome> {
    let socket = cluster.dir().join("run/csi.sock");
    until("the CSI driver's socket", 30, || Ok(socket.exists().then_some(())))?;
    let folder = cluster.dir().join(format!("sanity-{kind}"));
    std::fs::create_dir_all(&folder).with_context(|| format!("cannot make {}", folder.display()))?;
    let report = folder.join("report.json");
    let mutable = folder.join("mutable.yaml");
    std::fs::write(&mutable, MUTABLE).with_context(|| format!("cannot write {}", mutable.display()))?;
    let flag = |name: &str, value: &Path| {
        let mut flag = OsString::from(format!("-{name}="));
        flag.push(value);
        flag
    };
    let mut endpoint = OsString::from("-csi.endpoint=unix://");
    endpoint.push(&socket);
    let start = Instant::now();
    let ended = cairn_tests::run(
        Command::new(suite)
            .arg(endpoint)
            .arg(flag("csi.mountdir", &folder.join("target")))
            .arg(flag("csi.stagingdir", &folder.join("staging")))
            .arg(flag("csi.testvolumemutableparameters", &mutable))
            .arg("-csi.testnodevolumeattachlimit")
            .arg(flag("ginkgo.json-report", &report))
            .arg(format!("-csi.testvolumeaccesstype={kind}"))
            .arg(format!("-csi.testvolumesize={VOLUME_BYTES}"))
            .arg(format!("-csi.testvolumeexpandsize={GROWN_BYTES}"))
            .arg(format!("-ginkgo.timeout={TIMEOUT}"))
            .args(["-ginkgo.seed=1", "-ginkgo.no-color"])
            .args(filters)
            .current_dir(&folder),
    );
    let seconds = start.elapsed().as_secs_f64();
    // Prefer the report, which has more detail. Fall back to the exit code.
    let text = match (std::fs::read_to_string(&report), ended) {
        (Ok(text), _) => text,
        (Err(_), Err(ended)) => return Err(ended),
        (Err(error), Ok(())) => return Err(error).context("csi-sanity wrote no report"),
    };
    let mut outcome = Outcome::read(&text)?;
    outcome.seconds = seconds;
    if outcome.failed.is_empty() {
        nothing_left(cluster, &folder)?;
    }
    Ok(outcome)
}

/// The suite cleans up through the driver, so none of its mounts, devices or volumes may remain.
fn nothing_left(cluster: &Cluster, folder: &Path) -> Result<()> {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").context("cannot read the mount table")?;
    let folder = folder.to_string_lossy();
    if let Some(line) = mounts.lines().find(|line| line.contains(folder.as_ref())) {
        bail!("a mount is left after csi-sanity: {line}");
    }
    if let Some(device) = cluster.volume_device() {
        bail!("a device is left after csi-sanity: {device}");
    }
    let volumes = cluster.cairn_json(&["volume", "ls"])?;
    if volumes.as_array().is_none_or(|volumes| !volumes.is_empty()) {
        bail!("volumes are left after csi-sanity: {volumes}");
    }
    Ok(())
}

/// The results of one run of the suite.
#[derive(Debug, Default, PartialEq)]
struct Outcome {
    passed: usize,
    /// Name and message.
    failed: Vec<(String, String)>,
    /// The suite's reason, and the specs that were skipped for it.
    skipped: BTreeMap<String, BTreeSet<String>>,
    seconds: f64,
}

impl Outcome {
    /// Reads Ginkgo's JSON report.
    fn read(text: &str) -> Result<Self> {
        let suites: Value = serde_json::from_str(text).context("the report of csi-sanity is not JSON")?;
        let mut outcome = Self::default();
        let reports = suites.as_array().into_iter().flatten();
        for spec in reports.flat_map(|suite| suite["SpecReports"].as_array().into_iter().flatten()) {
            let message = spec["Failure"]["Message"].as_str().unwrap_or_default().to_owned();
            match (spec["LeafNodeType"].as_str(), spec["State"].as_str()) {
                (Some("It"), Some("passed")) => outcome.passed += 1,
                // Setup and teardown nodes.
                (Some(_), Some("passed")) => {}
                (_, Some(state @ ("skipped" | "pending"))) => {
                    let reason = match state {
                        "pending" => state.to_owned(),
                        // A spec that a filter excludes has no reason, so its name is used.
                        _ if message.is_empty() => name_of(spec),
                        _ => message,
                    };
                    outcome.skipped.entry(reason).or_default().insert(name_of(spec));
                }
                (_, state) => outcome.failed.push((name_of(spec), format!("{}: {message}", state.unwrap_or("?")))),
            }
        }
        Ok(outcome)
    }

    /// Requires that no spec failed, at least one passed, and every skip has a known reason.
    fn judge(&self) -> Result<()> {
        if !self.failed.is_empty() {
            bail!("{} specs failed, the first: {}: {}", self.failed.len(), self.failed[0].0, self.failed[0].1);
        }
        if self.passed == 0 {
            bail!("no spec ran");
        }
        if let Some((reason, specs)) = self.skipped.iter().find(|(reason, _)| cause(reason).is_none()) {
            bail!(
                "{} specs were skipped because of `{reason}`, an unknown reason; check the driver's advertised capabilities",
                specs.len()
            );
        }
        Ok(())
    }

    fn count_skipped(&self) -> usize {
        self.skipped.values().map(BTreeSet::len).sum()
    }
}

fn name_of(spec: &Value) -> String {
    let above = spec["ContainerHierarchyTexts"].as_array().into_iter().flatten();
    let words = above.chain([&spec["LeafNodeText"]]).filter_map(Value::as_str);
    words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ")
}

/// The explanation for a skip reason, if the reason is known.
fn cause(reason: &str) -> Option<&'static str> {
    MAY_SKIP.iter().find(|(says, _)| reason.contains(says)).map(|(_, cause)| *cause)
}

fn print(results: &[(&str, Outcome)]) {
    let mut skipped = BTreeMap::<&str, BTreeSet<&str>>::new();
    println!("\n{:<24} {:>7} {:>7} {:>8} {:>6}", format!("csi-sanity {VERSION}"), "passed", "failed", "skipped", "s");
    for (shown, outcome) in results {
        let (failed, count) = (outcome.failed.len(), outcome.count_skipped());
        println!("{shown:<24} {:>7} {failed:>7} {count:>8} {:>6.1}", outcome.passed, outcome.seconds);
        for (reason, specs) in &outcome.skipped {
            skipped.entry(cause(reason).unwrap_or(reason)).or_default().extend(specs.iter().map(String::as_str));
        }
    }
    for (reason, specs) in skipped {
        println!("\nskipped, {reason}:");
        specs.iter().for_each(|spec| println!("  {spec}"));
    }
    for (shown, (spec, message)) in results.iter().flat_map(|(shown, of)| of.failed.iter().map(move |one| (shown, one)))
    {
        println!("\nFAILED on {shown}: {spec}\n  {message}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(kind: &str, state: &str, message: &str) -> Value {
        serde_json::json!({
            "ContainerHierarchyTexts": ["Node Service", "NodeGetInfo"],
            "LeafNodeText": "should work",
            "LeafNodeType": kind,
            "State": state,
            "Failure": {"Message": message},
        })
    }

    fn outcome(specs: &[Value]) -> Outcome {
        Outcome::read(&serde_json::json!([{"SpecReports": specs}]).to_string()).unwrap()
    }

    #[test]
    fn a_report_is_counted_by_specs() {
        let read = outcome(&[
            spec("BeforeSuite", "passed", ""),
            spec("It", "passed", ""),
            spec("It", "pending", ""),
            spec("It", "skipped", "NodeGetVolumeHealth not supported"),
        ]);
        assert_eq!((read.passed, read.count_skipped()), (1, 2));
        let name = "Node Service NodeGetInfo should work";
        assert!(read.skipped["NodeGetVolumeHealth not supported"].contains(name), "{read:?}");
        read.judge().unwrap();
    }

    #[test]
    fn whatever_is_not_well_is_refused() {
        let refused = |specs: &[Value], words: &str| {
            let error = outcome(specs).judge().unwrap_err().to_string();
            assert!(error.contains(words), "{error}");
        };
        let passed = spec("It", "passed", "");
        refused(&[passed.clone(), spec("It", "failed", "got OK")], "NodeGetInfo should work: failed: got OK");
        refused(&[passed.clone(), spec("It", "timedout", "")], "1 specs failed");
        refused(&[passed.clone(), spec("BeforeSuite", "panicked", "boom")], "boom");
        refused(&[passed, spec("It", "skipped", "NodeGetVolume not supported")], "advertised capabilities");
        refused(&[], "no spec ran");
        assert!(Outcome::read("no JSON").is_err());
    }
}
