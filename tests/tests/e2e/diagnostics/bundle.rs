//! `cairn support-bundle` on a host: what it has of a running and of a stopped cluster, and what it never has.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use cairn_identity::Credentials;
use cairn_keys::KeyStore;
use cairn_meta_client::MetaClient;
use cairn_proto::csi;
use cairn_tests::{Cluster, UpOptions, capture, output};
use cairn_types::VolumeId;
use serde_json::Value;
use tokio::runtime::Runtime;

use super::doctor::Report;
use super::secrets::Secrets;
use super::{cairn, cairn_as_nobody};

const VOLUME_DATA: &str = "the contents of a customer's volume";
/// It has no form that the bundle's filter could recognize.
const VAULT_TOKEN: &str = "an0rdinary-vault-credential";

pub(super) const SMALL: UpOptions = UpOptions {
    keep: false,
    storage_only: true,
    external_csi: false,
    plaintext: false,
    without_kubectl: false,
    members: Some(1),
    osds: Some(1),
    osd_size: Some("1Gi"),
    place: None,
};

/// An archive as the system's tar unpacks it.
pub(super) struct Bundle {
    /// By path below the top directory.
    pub(super) files: BTreeMap<String, Vec<u8>>,
    /// The manifest's errors by path.
    pub(super) missing: BTreeMap<String, String>,
}

impl Bundle {
    /// Also checks that the manifest lists exactly the files, and that each JSON file is valid.
    pub(super) fn open(archive: &Path) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        capture(Command::new("tar").args(["--strip-components=1", "-xzf"]).arg(archive).arg("-C").arg(folder.path()))?;
        let names = capture(Command::new("find").arg(folder.path()).args(["!", "-type", "d", "-printf", "%P\\n"]))?;
        let read = |name: &str| anyhow::Ok((name.to_owned(), std::fs::read(folder.path().join(name))?));
        let mut bundle = Self { files: names.lines().map(read).collect::<Result<_>>()?, missing: BTreeMap::new() };
        let manifest = bundle.json("manifest.json")?;
        let items = manifest["items"].as_array().context("no items")?;
        for item in items {
            let name = item["name"].as_str().context("no name")?;
            match item["error"].as_str() {
                Some(error) => drop(bundle.missing.insert(name.to_owned(), error.to_owned())),
                None => ensure!(bundle.files.get(name).is_some_and(|file| item["bytes"] == file.len()), "{item}"),
            }
        }
        assert_eq!(bundle.files.len() + bundle.missing.len(), items.len() + 1);
        for name in bundle.files.keys().filter(|name| name.ends_with(".json")) {
            bundle.json(name)?;
        }
        Ok(bundle)
    }

    pub(super) fn text(&self, name: &str) -> Result<String> {
        let file = self.files.get(name).with_context(|| format!("no {name}: {:?}", self.missing.get(name)))?;
        Ok(String::from_utf8_lossy(file).into_owned())
    }

    pub(super) fn json(&self, name: &str) -> Result<Value> {
        serde_json::from_str(&self.text(name)?).with_context(|| format!("{name} is not JSON"))
    }

    pub(super) fn has(&self, name: &str, words: &str) -> Result<()> {
        let text = self.text(name)?;
        ensure!(text.contains(words), "{name} lacks `{words}`: {text}");
        Ok(())
    }

    pub(super) fn lacks(&self, name: &str, reason: &str) -> Result<()> {
        let error = self.missing.get(name);
        ensure!(error.is_some_and(|error| error.contains(reason)), "{name}: expected `{reason}`, found {error:?}");
        Ok(())
    }

    /// The kernel's log and the journal are not Cairn's, and a container may have neither.
    pub(super) fn check_complete(&self) -> Result<()> {
        let is_optional = |name: &str| name.ends_with("dmesg.log") || name.ends_with("journal.log");
        ensure!(self.missing.keys().all(|name| is_optional(name)), "{:#?}", self.missing);
        let is_redacted = |name: &&String| self.text(name).is_ok_and(|text| text.contains("[REDACTED]"));
        let redacted: Vec<_> = self.files.keys().filter(|name| !is_optional(name)).filter(is_redacted).collect();
        ensure!(redacted.is_empty(), "a secret, or text that was taken for one, reached {redacted:?}");
        Ok(())
    }
}

#[track_caller]
pub(super) fn refused(command: &mut Command, code: i32, words: &str) -> Result<()> {
    let answer = output(command)?;
    let error = String::from_utf8_lossy(&answer.stderr);
    ensure!(answer.status.code() == Some(code) && error.contains(words), "{command:?}: {}: {error}", answer.status);
    Ok(())
}

fn data_key(cluster: &Cluster, keys: &Path, volume: u64) -> Result<Vec<u8>> {
    let members = cluster.cairn_json(&["meta", "ls"])?;
    let member = members[0]["address"].as_str().context("no member")?;
    Runtime::new()?.block_on(async {
        let client = MetaClient::with_credentials(&[member], Some(Credentials::open(&cluster.credentials("admin"))?))?;
        let keyring = KeyStore::load(keys)?.keyring(&client, VolumeId(volume)).await?;
        Ok(keyring.keys().next().context("the volume has no key")?.expose().to_vec())
    })
}

/// Has the CSI driver send the token to a stand-in for Vault, which denies the request.
fn use_vault_token(cluster: &Cluster) -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = format!("http://{}", listener.local_addr()?);
    let vault = std::thread::spawn(move || {
        let ((mut stream, _), mut request, mut byte) = (listener.accept()?, Vec::new(), [0]);
        while !request.ends_with(b"}") {
            stream.read_exact(&mut byte)?;
            request.extend(byte);
        }
        stream.write_all(b"HTTP/1.1 403 Forbidden\r\ncontent-length: 2\r\n\r\n{}")?;
        anyhow::Ok(String::from_utf8(request)?)
    });
    let secrets = [("vault-address", address.as_str()), ("vault-key", "k"), ("vault-token", VAULT_TOKEN)];
    let request = csi::CreateVolumeRequest {
        name: "denied".into(),
        capacity_range: Some(csi::CapacityRange { required_bytes: 32 << 20, limit_bytes: 0 }),
        volume_capabilities: vec![csi::VolumeCapability {
            access_mode: Some(csi::volume_capability::AccessMode {
                mode: csi::volume_capability::access_mode::Mode::SingleNodeWriter.into(),
            }),
            access_type: Some(csi::volume_capability::AccessType::Block(Default::default())),
        }],
        parameters: [("encryption".to_owned(), "vault".to_owned())].into(),
        secrets: secrets.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
        ..Default::default()
    };
    let runtime = Runtime::new()?;
    let mut driver = csi::controller_client::ControllerClient::new(crate::driver::dial(&runtime, cluster)?);
    let status = runtime.block_on(driver.create_volume(request)).expect_err("Vault denies it");
    ensure!(status.message().contains("403") || status.message().contains("denie"), "{status}");
    ensure!(vault.join().expect("it does not panic")?.contains(VAULT_TOKEN), "the token was not used");
    Ok(())
}

#[test]
fn a_bundle_describes_a_running_and_a_stopped_cluster_without_their_secrets() -> Result<()> {
    let (mut cluster, folder) = (Cluster::up(SMALL)?, tempfile::tempdir()?);
    let (dir, file) = (cluster.dir().to_owned(), |name: &str| folder.path().join(name));
    let command = |line: &str| {
        let mut command = cairn(line, &dir)?;
        command.current_dir(folder.path()).env("CAIRN_KEY_FILE", "keys").env("CAIRN_LOG", "info,cairn=trace");
        anyhow::Ok(command)
    };
    let run = |line: &str| anyhow::Ok(capture(&mut command(line)?)?.trim().to_owned());
    run("down")?;
    run("up --quiet")?;
    run("key generate keys")?;
    let volume: Value = serde_json::from_str(&run("volume create ledger --size 4Mi --encryption secret -o json")?)?;
    std::fs::write(run("volume attach ledger")?, VOLUME_DATA.repeat(200))?;
    use_vault_token(&cluster)?;

    let mut secrets = Secrets::default();
    assert!(secrets.add_private_keys(&dir.join("pki"))? >= 6, "the keys of the CA and of each role");
    let key_file = std::fs::read_to_string(file("keys"))?;
    let wrapping_key = key_file.lines().find_map(|line| line.strip_prefix("key-1=")).context("no key")?;
    secrets.add("the wrapping key", &BASE64_STANDARD.decode(wrapping_key)?);
    for half in data_key(&cluster, &file("keys"), volume["id"].as_u64().context("no id")?)?.chunks(32) {
        secrets.add("the data key", half);
    }
    secrets.add("the Vault token", VAULT_TOKEN.as_bytes());
    secrets.add("volume data", VOLUME_DATA.as_bytes());

    let summary: Value = serde_json::from_str(&run("support-bundle --timeout 2m -o json")?)?;
    let archive = file(summary["file"].as_str().context("no file")?);
    let (bundle, metadata) = (Bundle::open(&archive)?, archive.metadata()?);
    assert_eq!((metadata.permissions().mode() & 0o777, summary["bytes"].as_u64()), (0o600, Some(metadata.len())));
    assert_eq!(summary["collected"], bundle.files.len() - 1);
    bundle.check_complete()?;
    secrets.check_absent_from(&bundle)?;
    assert!(bundle.json("cluster/health.json")?["status"].is_string());
    assert!(bundle.json("cluster/map.json")?["pgs"].as_object().is_some_and(|pgs| !pgs.is_empty()));
    bundle.has("cluster/volumes.json", "ledger")?;
    bundle.has("host/log/meta-1.log", " DEBUG ")?;
    bundle.has("host/metrics/attach.txt", "volume=\"ledger\"")?;
    bundle.has("host/metrics/osd-0.txt", "cairn_osd_")?;

    let doctor = Report::of(command("doctor")?.arg("--device").arg(dir.join("osd-0.img")))?;
    doctor.has("ports", "ok", &["held by this host's cluster"]);
    doctor.has("device", "ok", &["is an OSD of this cluster"]);

    run("volume detach ledger")?;
    run("down")?;
    // What no daemon does: secrets in a log, and a link from the logs to a key.
    let private_key = cluster.credentials("admin").join("key.pem");
    let careless =
        format!("first\n{}{key_file}vault-token={VAULT_TOKEN}\nlast\n", std::fs::read_to_string(&private_key)?);
    std::fs::write(dir.join("log/careless.log"), careless)?;
    symlink(&private_key, dir.join("log/link.log"))?;
    let streamed = output(&mut command("support-bundle - --timeout 3s")?)?;
    assert!(streamed.status.success(), "{}", String::from_utf8_lossy(&streamed.stderr));
    assert!(String::from_utf8(streamed.stderr)?.contains("  cluster/status.json and "), "the summary names the cause");
    std::fs::write(file("stopped"), streamed.stdout)?;
    let bundle = Bundle::open(&file("stopped"))?;
    secrets.check_absent_from(&bundle)?;
    bundle.has("host/log/careless.log", "first\n[REDACTED]\n")?;
    bundle.has("host/log/careless.log", "vault-token=[REDACTED]\nlast\n")?;
    bundle.lacks("host/log/link.log", "not a regular file")?;
    bundle.lacks("cluster/volumes.json", "not tried")?;
    bundle.lacks("host/metrics/osd-0.txt", "cannot connect")?;
    assert_eq!(bundle.text("host/log/osd-0.log")?, std::fs::read_to_string(dir.join("log/osd-0.log"))?);
    assert_eq!(bundle.json("host/cluster.json")?["own_members"][0], 1);

    // The search finds what is there.
    let leaky = Bundle { files: [("key".to_owned(), std::fs::read(private_key)?)].into(), missing: BTreeMap::new() };
    assert!(secrets.check_absent_from(&leaky).is_err());
    cluster.reset()
}

#[test]
fn bad_input_is_refused_and_a_damaged_directory_still_gives_its_logs() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let (dir, out) = (folder.path().join("cairn"), folder.path().join("out"));
    std::fs::create_dir(&out)?;
    let command = |line: &str| {
        let mut command = cairn(line, &dir)?;
        command.current_dir(&out);
        anyhow::Ok(command)
    };
    refused(&mut command("support-bundle")?, 4, "there is no cluster")?;
    assert!(!dir.exists());

    std::fs::create_dir_all(dir.join("log"))?;
    std::fs::write(dir.join("cluster.json"), "\"damaged\"")?;
    std::fs::write(dir.join("log/osd-0.old.log"), "0123456789 123456789 12345678\n".repeat(300_000) + "the end\n")?;
    std::fs::write(out.join("taken"), "precious")?;
    refused(&mut command("support-bundle taken")?, 1, "--force")?;
    refused(&mut command("support-bundle . --force")?, 1, "not a regular file")?;
    refused(&mut command("support-bundle no/such")?, 1, "cannot create a file in no")?;
    refused(&mut command("support-bundle --timeout 0s")?, 2, "from 1s to 1h")?;
    let full = command("support-bundle -")?.stdout(std::fs::File::create("/dev/full")?).output()?;
    assert!(full.status.code() == Some(1) && String::from_utf8(full.stderr)?.contains("No space left"));
    std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o700))?;
    refused(&mut cairn_as_nobody("support-bundle -", &dir)?, 1, "sudo")?;
    assert_eq!(
        (std::fs::read_dir(&out)?.count(), std::fs::read_to_string(out.join("taken"))?.as_str()),
        (1, "precious")
    );

    assert!(capture(&mut command("support-bundle taken --force")?)?.contains("could not be collected"));
    let bundle = Bundle::open(&out.join("taken"))?;
    let log = bundle.text("host/log/osd-0.old.log")?;
    assert!(
        log.starts_with("0123456789 ") && log.ends_with("the end\n") && log.len() <= 8 << 20 && log.len() > 8_000_000
    );
    bundle.has("manifest.json", "\"truncated\": true")?;
    bundle.lacks("cluster/status.json", "cluster.json")?;
    bundle.has("host/doctor.json", "restore cluster.json")
}
