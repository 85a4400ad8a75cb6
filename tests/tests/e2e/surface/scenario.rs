//! Runs every command that has `-o json` on one cluster, and collects JSON keys, exit codes and health codes.
//!
//! The order of the steps fills the lists and optional keys of the output. A command that the binary lacks is skipped, so
//! that the scenario also runs on earlier releases; the list of commands catches its removal.

use std::collections::BTreeSet;
use std::fs::OpenOptions;
use std::net::TcpListener;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use anyhow::{Context, Result, ensure};
use cairn_tests::{Cluster, binary, capture, output, until};
use rustix::fs::{SeekFrom, seek};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::cli::Commands;
use super::json::Keys;
use super::list::Items;

/// Commands with `-o json` that the scenario does not run, each with the reason.
const NOT_RUN: &[(&str, &str)] = &[
    ("disk add", "it needs an OSD slot of the chart; the Kubernetes scenario `platform` runs it"),
    ("disk ls", "it needs an OSD slot of the chart, and lists the machine's own disks; `platform` runs it"),
    ("get", "it prints Kubernetes objects, whose keys the Kubernetes API defines"),
    (
        "meta promote",
        "it needs a running learner; `meta add`, `remove`, `replace` and `update` print with the same code",
    ),
    ("security enable", "it needs a cluster whose security is off"),
    ("security enrol", "it needs a second host"),
    ("security replace-ca", "it needs a cluster that has lost its CA key"),
];

/// Flags that change the form of a command's output. They are part of its name in the list.
const FORMS: &[&str] = &["--dry-run", "--wait"];

const BLOCK: usize = 4096;
/// The content of the volume that is damaged on disk.
const MARKED_BLOCK: [u8; BLOCK] = [0xc5; BLOCK];

/// These come first: `upgrade host` refuses to restart the OSD of a pool with one copy.
const UPGRADE: &str = "
    upgrade status
    upgrade host --dry-run
    upgrade finalize --dry-run
    upgrade finalize";

const POOLS: &str = "
    osd set nobalance
    osd set noautoscale
    pool create other --size 2 --failure-domain osd --pg-count 2 --wait
    pool create by-host --size 1 --failure-domain host --pg-count 1
    pool create by-rack --size 1 --failure-domain rack --pg-count 1
    pool create single --size 1 --failure-domain zone --pg-count 1
    pool create by-class --size 1 --failure-domain osd --pg-count 1 --device-class $CLASS
    pool set other --quota 1Gi --max-volumes 100 --retention 1h
    pool set other --pgs 4 --dry-run
    pool set other --size 3 --dry-run
    pool ls";

const VOLUMES: &str = "
    volume import data.raw data --pool other --size 8Mi
    volume create first --size 8Mi --pool other --label a=b --iops 1000 --retention 1h
    volume resize first --size 16Mi
    volume rename first second
    volume label second c=d csi.storage.k8s.io/pvc/namespace=shop csi.storage.k8s.io/pvc/name=second
    volume set second --bandwidth 50Mi --burst 5
    snapshot create snap --volume data
    volume create clone --from snap
    volume attach second
    top --count 1 --interval 500ms
    top --count 1 --interval 500ms --by osd
    top --count 1 --interval 500ms --by claim
    volume-group create group --volume data
    volume-group set group --volume data --volume second
    volume-group ls
    snapshot-group create moment --volume-group group
    snapshot-group ls
    snapshot-group info moment
    snapshot ls
    snapshot info snap
    snapshot info moment.data
    volume ls
    volume info second
    volume info clone
    volume du
    volume diff data
    volume export data export.raw --snapshot snap
    explain volume second
    volume detach second
    volume flatten clone
    volume rollback data --to snap
    volume move clone --pool by-host --wait
    volume move clone --pool other
    snapshot-group rm moment
    snapshot rm snap
    volume-group set group
    volume-group rm group
    volume rm second
    trash list
    volume undelete second
    volume rm second
    trash purge second --dry-run
    trash purge second
    key generate keys
    volume create secret --size 4Mi --pool other --encryption secret --key-file keys
    volume rotate-key secret --key-file keys
    volume rekey secret --key-file keys
    key rotate --key-file keys
    key ls
    bench --runtime 1 --size 4Mi --iodepth 1 --pool other";

const ADMINISTRATION: &str = "
    node fence $NODE_ADDRESS
    node fences
    node ls
    node fence 198.51.100.0/24
    node unfence 198.51.100.0/24
    node unfence $NODE_ADDRESS
    health mute OSDMAP_FLAGS --for 1h
    health unmute OSDMAP_FLAGS
    pg schedule
    osd ls
    osd tree
    osd ok-to-stop $SPARE_OSD
    osd create ./spare.img --size 1Gi --dry-run
    osd drain 0 --dry-run
    osd out 0 --dry-run
    osd reweight 0 0.00001 --dry-run
    osd balance --dry-run
    osd moves
    osd moves --wait
    meta ls
    meta add $FREE_ADDRESS --dry-run
    meta remove 3 --dry-run
    meta replace 3 $FREE_ADDRESS --dry-run
    meta update 3 $FREE_ADDRESS --dry-run
    meta backup metadata.backup
    df
    version
    status";

/// The target `t` and the policy `p` stay, for the class parameters and the metrics.
const BACKUPS: &str = "
    backup target add spare $SPARE_BUCKET --key-file keys
    backup target rm spare
    backup target add t $BUCKET --key-file keys
    backup target set t --bandwidth 1Gi
    backup target sync
    backup target ls
    volume create saved --size 4Mi --pool other
    volume label saved csi.storage.k8s.io/pvc/namespace=shop csi.storage.k8s.io/pvc/name=db
    backup policy add spare --schedule @yearly --all-volumes --keep-snapshots 1 --paused
    backup policy rm spare
    backup policy add p --schedule @yearly --namespace shop --keep 2
    backup policy set p --keep-snapshots 1 --selector !skip
    backup policy run p
    backup policy ls
    backup create saved --dry-run
    backup create saved";

const ONE_BACKUP: &str = "
    backup ls
    backup info $BACKUP
    backup hold $BACKUP --dry-run
    backup hold $BACKUP
    backup hold $BACKUP --release
    backup verify --dry-run
    backup verify
    backup bucket ls $BUCKET --key-file keys
    backup bucket export $BUCKET $BACKUP backup.raw --key-file keys
    backup restore $BACKUP --dry-run
    backup restore $BACKUP --print
    backup wait saved-restored-1
    backup target adopt t $CLUSTER
    backup rm $BACKUP --dry-run
    backup rm $BACKUP
    backup gc --dry-run
    backup gc
    backup job ls
    backup job cancel $JOB";

/// The rotation comes before other credentials are issued, because it would wait for them.
const SECURITY: &str = "
    security enforce
    security set --certificate-lifetime 20d
    security rotate-ca
    security renew
    tenant create team --pool other --quota 1Gi --max-volumes 10
    tenant set team --quota 2Gi
    tenant assign secret team
    volume ls
    volume info secret
    tenant ls
    security issue tenant:team --out team-credentials
    tenant assign secret --none
    tenant rm team
    security revoke tenant:team
    security status
    security reinstate tenant:team
    security audit";

/// Commands that are run for their exit codes, on a cluster that has a health warning.
const EXIT_CODES: &str = "
    status
    health
    status --dir no-cluster
    version --dir no-cluster
    volume info pvc/shop/missing
    no-such-command
    volume create
    volume ls --no-such-flag
    volume create odd --size many
    volume resize data --size 4Mi
    volume info missing
    volume rm missing
    snapshot info missing
    volume ls --credentials missing
    explain volume data
    explain volume missing
    get pod missing
    osd lost 0 --dry-run
    pool create wide --size 8 --failure-domain osd
    pool create wide --size 8 --failure-domain osd --wait --timeout 1";

pub(super) struct Scenario<'a> {
    cluster: &'a Cluster,
    commands: &'a Commands,
    binary: PathBuf,
    /// The values of the `$NAME` words in the steps.
    variables: Vec<(&'static str, String)>,
    /// Reserves the address of a member that never starts.
    free_address: TcpListener,
    exercised: BTreeSet<&'a str>,
    pub(super) keys: Keys,
    pub(super) exit_codes: Items,
}

fn lines(steps: &str) -> impl Iterator<Item = &str> {
    steps.lines().map(str::trim).filter(|line| !line.is_empty())
}

fn text(value: &Value) -> Result<String> {
    ensure!(!value.is_null(), "a JSON key that the scenario needs is missing");
    Ok(value.as_str().map_or_else(|| value.to_string(), str::to_owned))
}

impl<'a> Scenario<'a> {
    pub(super) fn new(cluster: &'a Cluster, commands: &'a Commands) -> Result<Self> {
        let free_address = TcpListener::bind("127.0.0.1:0")?;
        let (exercised, keys, exit_codes) = Default::default();
        let binary = std::path::absolute(binary()?)?;
        Ok(Self { cluster, commands, binary, variables: Vec::new(), free_address, exercised, keys, exit_codes })
    }

    /// Files that a step names are in the cluster's directory.
    fn command(&self, step: &str) -> Command {
        let value =
            |word| self.variables.iter().find(|(name, _)| *name == word).map_or(word, |(_, value)| value.as_str());
        let mut command = Command::new(&self.binary);
        command.args(step.split(' ').map(value)).current_dir(self.cluster.dir());
        command.env("CAIRN_DIR", self.cluster.dir()).env_remove("CAIRN_META").env_remove("KUBECONFIG");
        command
    }

    /// The longest command name that the step starts with.
    fn name(&self, step: &str) -> Option<&'a str> {
        let names = self.commands.with("--output = json");
        names.filter(|name| format!("{step} ").starts_with(&format!("{name} "))).max_by_key(|name| name.len())
    }

    /// Records a step's output and returns it; null where the command prints no JSON.
    fn record(&mut self, step: &str, answer: &Output) -> Value {
        let Some(name) = self.name(step) else { return Value::Null };
        self.exercised.insert(name);
        let Ok(value) = serde_json::from_slice(&answer.stdout) else { return Value::Null };
        let forms = step.split(' ').filter(|word| FORMS.contains(word));
        self.keys.add(&[name].into_iter().chain(forms).collect::<Vec<_>>().join(" "), &value);
        value
    }

    /// Runs steps that must succeed, and returns the output of the last.
    fn run(&mut self, steps: &str) -> Result<Value> {
        let mut last = Value::Null;
        for step in lines(steps) {
            if self.name(step).is_some() {
                let answer = output(self.command(step).args(["-o", "json"]))?;
                ensure!(answer.status.success(), "`cairn {step}` failed: {}", String::from_utf8_lossy(&answer.stderr));
                last = self.record(step, &answer);
            }
        }
        Ok(last)
    }

    /// Runs steps that report a problem, and records their exit codes too.
    fn run_reporting(&mut self, situation: &str, steps: &str) -> Result<()> {
        for step in lines(steps) {
            if self.name(step).is_some() {
                let answer = output(self.command(step).args(["-o", "json"]))?;
                self.record(step, &answer);
                self.record_exit(&format!("{step} ({situation})"), &answer)?;
            }
        }
        Ok(())
    }

    /// Runs a step that prints one value and then serves until it is stopped.
    fn run_server(&mut self, step: &str) -> Result<()> {
        let Some(name) = self.name(step) else { return Ok(()) };
        let mut server = self.command(step).args(["-o", "json"]).stdout(Stdio::piped()).spawn()?;
        let stdout = server.stdout.as_mut().context("no pipe")?;
        let first = serde_json::Deserializer::from_reader(stdout).into_iter::<Value>().next();
        kill_process(Pid::from_child(&server), Signal::TERM)?;
        let answer = server.wait_with_output()?;
        self.exercised.insert(name);
        self.keys.add(name, &first.with_context(|| format!("`cairn {step}` printed nothing"))??);
        self.record_exit(&format!("{step} (SIGTERM)"), &answer)
    }

    fn record_exit(&mut self, step: &str, answer: &Output) -> Result<()> {
        let code = answer.status.code().with_context(|| format!("`cairn {step}` ended with {}", answer.status))?;
        self.exit_codes.insert(format!("cairn {step}: exits {code}"));
        Ok(())
    }

    /// Repeats a step until `find` finds something in its output.
    fn wait<T>(&self, step: &str, what: &str, find: impl Fn(&Value) -> Option<T>) -> Result<T> {
        until(what, 60, || Ok(find(&serde_json::from_str(&capture(self.command(step).args(["-o", "json"]))?)?)))
    }

    fn set(&mut self, variable: &'static str, value: &Value) -> Result<()> {
        self.variables.push((variable, text(value).with_context(|| format!("no value for {variable}"))?));
        Ok(())
    }

    pub(super) fn healthy_cluster(&mut self) -> Result<()> {
        std::fs::write(self.cluster.dir().join("data.raw"), [1; 16 * BLOCK])?;
        self.variables.push(("$FREE_ADDRESS", self.free_address.local_addr()?.to_string()));
        self.set("$CLASS", &self.cluster.cairn_json(&["osd", "ls"])?[0]["device_class"])?;
        self.set("$NODE_ADDRESS", &self.cluster.cairn_json(&["node", "ls"])?[0]["addresses"][0])?;
        self.run(UPGRADE)?;
        self.run_reporting("already finalized", "upgrade finalize --abort")?;
        self.run(POOLS)?;

        // `gc` mostly waits for scrubs, so it runs beside the other steps.
        let mut gc = self.command("gc --dry-run -o json");
        let (gc, others) = std::thread::scope(|scope| {
            let gc = scope.spawn(move || output(&mut gc));
            let others = self.run(VOLUMES).and_then(|_| self.spare_osd()).and_then(|()| self.run(ADMINISTRATION));
            (gc.join().expect("running a command does not panic"), others)
        });
        others?;
        let gc = gc?;
        ensure!(gc.status.success(), "`cairn gc` failed: {}", String::from_utf8_lossy(&gc.stderr));
        self.record("gc --dry-run", &gc);
        self.run_server("dashboard --listen 127.0.0.1:0")?;
        self.run_reporting("not a disk", "doctor --storage-only --device .")?;
        self.backups()?;
        self.run(SECURITY)?;

        for step in lines(EXIT_CODES) {
            self.record_exit(step, &output(&mut self.command(step))?)?;
        }
        Ok(())
    }

    fn backups(&mut self) -> Result<()> {
        if self.name("backup create").is_none() {
            return Ok(());
        }
        for (variable, name) in [("$BUCKET", "bucket"), ("$SPARE_BUCKET", "spare-bucket")] {
            self.variables.push((variable, self.cluster.dir().join(name).display().to_string()));
        }
        let job = self.run(BACKUPS)?;
        self.set("$JOB", &job["job"])?;
        self.set("$BACKUP", &job["backups"][0]["id"])?;
        self.set("$CLUSTER", &job["backups"][0]["cluster"])?;
        self.run(ONE_BACKUP).map(drop)
    }

    /// Calls `observe` while a volume is attached, so that the metrics of volumes have series.
    pub(super) fn with_attached_volume<T>(&mut self, observe: impl FnOnce() -> Result<T>) -> Result<T> {
        self.run("volume attach data")?;
        let observed = observe();
        self.run("volume detach data").and(observed)
    }

    /// Adds an OSD that stays out of placement.
    fn spare_osd(&mut self) -> Result<()> {
        self.run("osd set noin \n osd create extra.img --size 1Gi")?;
        let spare = self.wait("osd ls", "the new OSD is up", |osds| {
            osds.as_array()?.iter().find(|osd| osd["up"] == true && osd["placed"] == false).cloned()
        })?;
        self.set("$SPARE_OSD", &spare["id"])?;
        self.run(
            "osd unset noin
             osd in $SPARE_OSD --dry-run
             osd replace 0 --with $SPARE_OSD --dry-run
             osd remove $SPARE_OSD --dry-run",
        )
        .map(drop)
    }

    /// The metadata service names all codes when it is asked to mute an unknown one.
    pub(super) fn health_codes(&self) -> Result<Items> {
        let refusal = String::from_utf8(output(&mut self.command("health mute NO_SUCH_CODE"))?.stderr)?;
        let (_, codes) = refusal.split_once("the codes are ").with_context(|| format!("no codes in: {refusal}"))?;
        Ok(codes.trim().split(", ").map(str::to_owned).collect())
    }

    /// Corrupts the only copy of a volume, and then stops its OSD for good.
    pub(super) fn damaged_cluster(&mut self) -> Result<()> {
        std::fs::write(self.cluster.dir().join("marked.raw"), MARKED_BLOCK.repeat(256))?;
        self.run("volume import marked.raw marked --pool single \n volume import data.raw doomed --pool single")?;
        let pg = self.run("pg ls --pool single")?[0].take();
        self.set("$PG", &pg["pg"])?;
        self.set("$OSD", &pg["primary"])?;
        let osds = self.run("osd ls")?;
        let index = osds.as_array().and_then(|osds| osds.iter().position(|osd| osd["id"] == pg["primary"]));
        let index = index.context("the PG's primary is not listed")?;
        // The supervisor names socket and file after the process, whose number need not be the OSD's id.
        let socket = PathBuf::from(text(&osds[index]["addresses"][0])?);
        let process = socket.file_stem().and_then(|stem| stem.to_str()).context("the OSD has no socket")?;
        let image = self.cluster.dir().join(format!("{process}.img"));

        self.run_reporting("only copy", "osd ok-to-stop $OSD")?;
        self.run("pg scrub $PG --wait \n pool scrub other --wait \n osd scrub $SPARE_OSD --wait")?;
        corrupt_marked_blocks(&image)?;
        self.run_reporting("corrupt block", "pg scrub $PG --deep --wait")?;
        self.run("pg query $PG \n pg ls --pool single \n pg scrub $PG \n pool scrub other \n osd scrub $OSD")?;

        std::fs::rename(&image, self.cluster.dir().join("failed.img"))?;
        self.cluster.kill(process)?;
        self.wait("osd ls", "the OSD is down", |osds| (osds[index]["up"] == false).then_some(()))?;
        self.wait("pg ls", "a PG lists an older copy", |pgs| {
            pgs.as_array()?.iter().find_map(|pg| pg["older"].get(0).map(drop))
        })?;
        self.run("pg ls \n volume rm doomed --now \n status \n osd lost $OSD --dry-run")?;
        self.run_reporting("OSD down", "health \n health detail \n explain volume marked")?;
        self.run_reporting("corrupt block", "osd verify failed.img")?;
        Ok(())
    }

    pub(super) fn stopped_cluster(&mut self) -> Result<()> {
        capture(&mut self.command("down"))?;
        self.run("support-bundle bundle.tar.gz --timeout 1s \n meta restore metadata.backup --dry-run").map(drop)
    }

    /// Fails for a command with JSON output that is neither run nor excused.
    pub(super) fn check_coverage(&self) -> Result<()> {
        let excused = |name: &str| NOT_RUN.iter().any(|(excused, _)| *excused == name);
        let names = self.commands.with("--output = json");
        let missed: Vec<_> = names.filter(|name| !self.exercised.contains(name) && !excused(name)).collect();
        ensure!(
            missed.is_empty(),
            "the JSON output of these commands is not checked: {}. Add a step for each to {}, or an entry to NOT_RUN",
            missed.join(", "),
            file!()
        );
        Ok(())
    }
}

fn corrupt_marked_blocks(image: &Path) -> Result<()> {
    let file = OpenOptions::new().read(true).write(true).open(image)?;
    let mut block = [0; BLOCK];
    let mut found = false;
    let mut next = 0;
    // The file is sparse, and the seek fails after its last data.
    while let Ok(offset) = seek(&file, SeekFrom::Data(next)) {
        next = offset + BLOCK as u64;
        file.read_exact_at(&mut block, offset)?;
        if block == MARKED_BLOCK {
            file.write_all_at(&[0x5c; BLOCK], offset)?;
            found = true;
        }
    }
    ensure!(found, "{} does not hold the volume's data", image.display());
    Ok(file.sync_all()?)
}
