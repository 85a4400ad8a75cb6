//! No key reaches a log or a metadata backup, even at the most detailed log level.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use cairn_identity::Credentials;
use cairn_keys::KeyStore;
use cairn_meta_client::MetaClient;
use cairn_tests::capture;
use cairn_types::VolumeId;

use super::{Site, json};

/// Precedes the private scalar in the DER of a P-256 key.
const SCALAR_PREFIX: [u8; 5] = [2, 1, 1, 4, 32];

/// A secret as raw bytes, and as the hex digits, the list and the base64 that a log line could have.
fn encodings(secret: &[u8]) -> [Vec<u8>; 4] {
    let hex: String = secret.iter().map(|byte| format!("{byte:02x}")).collect();
    let (list, base64) = (format!("{secret:?}").replace(['[', ']'], ""), BASE64_STANDARD.encode(&secret[..30]));
    [secret.to_vec(), hex.into(), list.into(), base64.into()]
}

/// Each byte as one character.
fn searchable(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}

/// The private keys below `dir`, each in all encodings.
fn private_keys(dir: &Path) -> Result<Vec<(String, Vec<u8>)>> {
    let mut needles = Vec::new();
    for file in capture(Command::new("find").arg(dir).args(["-name", "key.pem", "-o", "-name", "*.key"]))?.lines() {
        let pem = std::fs::read_to_string(file)?;
        let lines: Vec<&str> = pem.lines().filter(|line| !line.starts_with('-')).collect();
        let der = BASE64_STANDARD.decode(lines.concat())?;
        let at = der.windows(5).position(|bytes| bytes == SCALAR_PREFIX).context("not a P-256 key")? + 5;
        let forms = encodings(&der[at..at + 32]).into_iter().chain([lines[0].into()]);
        needles.extend(forms.map(|form| (file.to_owned(), form)));
    }
    Ok(needles)
}

fn data_key(site: &Site, volume: u64) -> Result<Vec<u8>> {
    tokio::runtime::Runtime::new()?.block_on(async {
        let client = MetaClient::with_credentials(&[&site.member], Some(Credentials::open(&site.path("admin"))?))?;
        let keyring = KeyStore::load(&site.path("keys"))?.keyring(&client, VolumeId(volume)).await?;
        Ok(keyring.keys().next().context("the volume has no key")?.expose().to_vec())
    })
}

#[test]
fn no_private_key_and_no_data_key_is_in_a_log_or_a_backup() -> Result<()> {
    let mut site = Site::new()?;
    site.run("down")?;
    capture(site.admin("up --quiet").env("CAIRN_LOG", "info,cairn=trace"))?;
    site.run("key generate keys")?;
    let volume = json(site.admin("volume create e --size 4Mi --encryption secret --key-file keys"))?;
    std::fs::write(site.run("volume attach e --key-file keys")?, [7; 8192])?;
    // The next attach daemon gets the data key from the keeper.
    site.cluster.kill("attach")?;
    cairn_tests::until("the detach", 30, || site.run("volume detach e").map(Some))?;

    let pki = site.cluster.dir().join("pki/storage");
    let mut needles = private_keys(&pki)?;
    site.run("security rotate-ca")?;
    site.run("security issue admin:a --out admin")?;
    needles.extend(private_keys(&pki)?.into_iter().chain(private_keys(&site.path("admin"))?));
    ensure!(needles.iter().filter(|(file, _)| file.contains("/authority/")).count() >= 10, "a CA key was not found");
    let key = data_key(&site, volume["id"].as_u64().context("no id")?)?;
    needles.extend(key.chunks(32).flat_map(encodings).map(|form| ("the data key".to_owned(), form)));
    needles.sort();
    needles.dedup();

    site.run("meta backup metadata.backup")?;
    let logs = std::fs::read_dir(site.cluster.dir().join("log"))?.map(|entry| Ok(entry?.path()));
    let mut all = String::new();
    for file in logs.chain([anyhow::Ok(site.path("metadata.backup"))]) {
        let (file, start) = (file?, all.len());
        all += &searchable(&std::fs::read(&file)?);
        for (name, needle) in &needles {
            ensure!(!all[start..].contains(&searchable(needle)), "{} has {name}", file.display());
        }
    }
    for expected in [" DEBUG ", "-----BEGIN CERTIFICATE-----"] {
        ensure!(all.contains(expected), "the search does not find `{expected}`");
    }
    site.cluster.reset()
}
