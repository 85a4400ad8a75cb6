//! `kubectl cairn` with a stand-in for kubectl, whose only pod is a directory of this machine. The scenario `platform` of
//! `cargo xtask kubernetes` uses the real one.

mod long;

use std::io::Write;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use cairn_tests::{Cluster, UpOptions, binary, capture, noise, output, until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;

/// `CUT_IN` and `CUT_OUT` break the connection after that many bytes. The file `forward` overrides the address of the next
/// port forward, and the file `loan` the next credential.
const KUBECTL: &str = r#"#!/bin/bash
case $1 in
get) echo "$PODS" ;;
port-forward) echo $$ > forward.pid
    echo "Forwarding from $(cat forward 2> /dev/null || echo "$MEMBER") -> 7400"; exec sleep 600 ;;
exec)
    while [ "$1" != -- ]; do shift; done; shift
    if [ "$3" = lend ]; then
        [ ! -e loan ] || { cat loan; rm loan; exit; }
        trap 'touch ../lent' EXIT
    fi
    cd pod; export CAIRN_META=$MEMBER CAIRN_POD_CREDENTIALS=$PKI CAIRN_CREDENTIALS=$PKI/admin
    # Only the plugin's own credential lets a command in the attach pod do more than read.
    [ -z "$ON_NODE" ] || CAIRN_CREDENTIALS=$PKI/osd
    if [ -n "$CUT_IN" ]; then head -c "$CUT_IN" | "$@"
    elif [ -n "$CUT_OUT" ]; then "$@" | { head -c "$CUT_OUT"; cat > /dev/null; }
    else "$@"; fi
    code=$?
    [ $code = 0 ] || echo "command terminated with exit code $code" >&2
    exit $code ;;
esac
"#;

/// A cluster, and a directory with the plugin and the stand-in.
struct Site {
    cluster: Cluster,
    folder: TempDir,
    member: String,
}

impl Site {
    fn start() -> Result<Self> {
        let options = UpOptions { storage_only: true, members: Some(1), osds: Some(1), ..UpOptions::default() };
        let (cluster, folder) = (Cluster::up(options)?, tempfile::tempdir()?);
        let member = cluster.cairn_json(&["meta", "ls"])?[0]["address"].as_str().context("no member")?.to_owned();
        let site = Self { cluster, folder, member };
        std::fs::create_dir(site.file("pod"))?;
        std::fs::write(site.file("kubectl"), KUBECTL)?;
        std::fs::set_permissions(site.file("kubectl"), std::fs::Permissions::from_mode(0o755))?;
        symlink(binary()?, site.file("cairn"))?;
        capture(Command::new(binary()?).args(["kubectl-plugin", "--into"]).arg(site.folder.path()))?;
        Ok(site)
    }

    fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn plugin(&self, line: &str) -> Command {
        let running = |name: &str| json!({"name": name, "state": {"running": {}}});
        let pods = json!({"items": [{
            "metadata": {"namespace": "cairn", "name": "cairn-meta-0"},
            "spec": {"containers": [{"name": "meta", "env": [{"name": "CAIRN_POD_CREDENTIALS"}]}, {"name": "attach"}]},
            "status": {"containerStatuses": [running("meta"), running("attach")]},
        }]});
        let mut command = Command::new(self.file("kubectl-cairn"));
        command.args(line.split(' ')).current_dir(self.folder.path()).env_clear();
        command.env("PATH", format!("{}:/usr/bin:/bin", self.folder.path().display()));
        command.env("MEMBER", &self.member).env("PODS", pods.to_string());
        command.env("PKI", self.cluster.credentials("admin").parent().expect("it is below the cluster's directory"));
        command
    }
}

#[test]
fn the_plugin_passes_on_exit_codes_local_files_and_interruptions() -> Result<()> {
    let mut site = Site::start()?;
    let (cluster, file, plugin) = (&site.cluster, |name: &str| site.file(name), |line: &str| site.plugin(line));
    let code = |command: &mut Command| anyhow::Ok(output(command)?.status.code());
    let volumes = || anyhow::Ok(cluster.cairn_json(&["volume", "ls"])?.as_array().map(Vec::len));

    let missing = output(&mut plugin("volume info none -n cairn"))?;
    assert_eq!((missing.status.code(), String::from_utf8(missing.stderr)?.lines().count()), (Some(4), 1));
    assert_eq!(code(&mut plugin("reset --yes"))?, Some(2));
    assert_eq!(code(plugin("status").env("PODS", r#"{"items": []}"#))?, Some(3));

    let json =
        |command: &mut Command| anyhow::Ok(serde_json::from_str::<Value>(&capture(command.args(["-o", "json"]))?)?);
    assert_eq!(json(&mut plugin("df"))?["total"]["osds"], 1);
    assert_eq!(
        json(&mut plugin("version"))?["cluster"]["cluster_version"],
        cluster.cairn_json(&["status"])?["cluster_version"]
    );
    assert_eq!(json(plugin("version").env("PODS", r#"{"items": []}"#))?["cluster"], Value::Null);
    assert!(json(&mut plugin("-n cairn top --namespace shop --interval 500ms"))?["rows"].is_array());

    noise(&file("in"), 1, 7)?;
    std::fs::File::options().write(true).open(file("in"))?.set_len(8 << 20)?;
    assert_eq!(code(plugin("volume import in v").env("CUT_IN", "500000"))?, Some(1));
    assert_eq!(volumes()?, Some(0), "a truncated import leaves no volume");
    capture(plugin("--node a volume import in v").env("ON_NODE", "1"))?;
    assert_eq!(code(plugin("volume export v out").env("CUT_OUT", "500000"))?, Some(3));
    assert!(!file("out").exists() && !file("out.part").exists());
    assert!(capture(&mut plugin("volume export v out"))?.starts_with("volume v exported to out: 1 MiB of 8 MiB"));
    assert!(std::fs::read(file("out"))? == std::fs::read(file("in"))?);
    capture(&mut plugin("meta backup backup"))?;
    assert!(file("backup").exists() && std::fs::read_dir(file("pod"))?.count() == 0);

    let mut import = plugin("volume import - stalled --size 8Mi --raw").stdin(Stdio::piped()).spawn()?;
    let mut input = import.stdin.take().context("no pipe")?;
    input.write_all(&[1; 4096])?;
    until("the import to begin", 60, || Ok((volumes()? == Some(2)).then_some(())))?;
    kill_process(Pid::from_child(&import), Signal::INT)?;
    assert_eq!((import.wait()?.code(), volumes()?), (Some(1), Some(1)));
    site.cluster.reset()
}
