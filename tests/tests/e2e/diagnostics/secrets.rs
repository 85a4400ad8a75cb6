//! Gathers the secrets of a cluster, and searches a bundle for them in every form that a program might print.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use cairn_tests::capture;

use super::bundle::Bundle;

/// What precedes the 32 private bytes in the DER of a P-256 key, and of an Ed25519 key.
const KEY_PREFIXES: [&[u8]; 2] = [&[2, 1, 1, 4, 32], &[0x70, 4, 34, 4, 32]];

/// Each with its description.
#[derive(Default)]
pub(super) struct Secrets(Vec<(String, Vec<u8>)>);

impl Secrets {
    /// Adds it as it is, in hex, as a list of numbers, and in base64 at each of the three alignments.
    pub(super) fn add(&mut self, name: &str, secret: &[u8]) {
        assert!(secret.len() >= 16, "{name} could occur by chance");
        let hex: String = secret.iter().map(|byte| format!("{byte:02x}")).collect();
        let list = format!("{secret:?}").replace(['[', ']'], "");
        let texts = (0..3).flat_map(|skip| {
            let part = &secret[skip..skip + 12];
            [BASE64_STANDARD.encode(part), BASE64_URL_SAFE_NO_PAD.encode(part)]
        });
        let forms = texts.chain([hex, list.replace(' ', ""), list]).map(String::into_bytes).chain([secret.to_vec()]);
        self.0.extend(forms.map(|form| (name.to_owned(), form)));
    }

    /// Adds the private key of every PEM file below `dir`, whatever its name. Returns how many there are.
    pub(super) fn add_private_keys(&mut self, dir: &Path) -> Result<usize> {
        let files = capture(Command::new("grep").args(["-rl", "BEGIN.*PRIVATE KEY"]).arg(dir))?;
        for file in files.lines() {
            self.add_pem(file, &std::fs::read_to_string(file)?)?;
        }
        Ok(files.lines().count())
    }

    pub(super) fn add_pem(&mut self, name: &str, pem: &str) -> Result<()> {
        let body = pem.split("PRIVATE KEY-----").nth(1).and_then(|rest| rest.split('-').next()).context("no key")?;
        let der = BASE64_STANDARD.decode(body.split_whitespace().collect::<String>())?;
        let at = der.windows(5).position(|bytes| KEY_PREFIXES.contains(&bytes)).context("an unknown kind of key")? + 5;
        self.add(name, &der[at..at + 32]);
        // This finds PEM that was encoded again, as in a kubeconfig.
        self.add(name, body.split_whitespace().nth(1).context("a short key")?.as_bytes());
        Ok(())
    }

    pub(super) fn check_absent_from(&self, bundle: &Bundle) -> Result<()> {
        let searchable = |bytes: &[u8]| bytes.iter().copied().map(char::from).collect::<String>();
        for (file, content) in &bundle.files {
            let content = searchable(content);
            for (name, form) in &self.0 {
                ensure!(!content.contains(&searchable(form)), "{file} has {name}");
            }
        }
        Ok(())
    }
}
