//! The named values of a key file or a Secret, before they are interpreted.
//!
//! A problem is returned as text with its remedy. It never quotes a value, because a secret may stand in the wrong place.

use std::collections::BTreeMap;

use zeroize::Zeroizing;

/// The most bytes in all entries together, and in a key file. Kubernetes has the same limit for a Secret.
pub(crate) const MAX_BYTES: usize = 1 << 20;
/// The most entries.
pub(crate) const MAX_ENTRIES: usize = 4096;
/// A longer name may be a key that was pasted without one, and is not quoted.
const MAX_QUOTED_NAME: usize = 24;

const SETTINGS: [&str; 11] = [
    "current",
    "vault-address",
    "vault-key",
    "vault-mount",
    "vault-token",
    "vault-role",
    "vault-auth-mount",
    "vault-jwt-file",
    "vault-ca-cert",
    "vault-namespace",
    "vault-allow-http",
];

/// Values by name. Every name is known, and no value is empty.
#[derive(Default)]
pub(crate) struct Entries {
    values: BTreeMap<String, Zeroizing<String>>,
    bytes: usize,
}

/// A version number as it is written in `key-N`: from 1, without a sign or leading zeros.
pub(crate) fn version(digits: &str) -> Option<u32> {
    digits.parse().ok().filter(|number: &u32| *number > 0 && number.to_string() == digits)
}

fn key_version(name: &str) -> Option<u32> {
    version(name.strip_prefix("key-")?)
}

/// Without a byte order mark, surrounding white space and surrounding quotes.
fn trimmed(text: &str) -> &str {
    let text = text.trim_start_matches('\u{feff}').trim();
    ['"', '\''].iter().find_map(|quote| text.strip_prefix(*quote)?.strip_suffix(*quote)).unwrap_or(text)
}

/// The bytes of a file as text.
pub(crate) fn text(bytes: &[u8]) -> Result<&str, String> {
    if bytes.len() > MAX_BYTES {
        return Err("it is larger than 1 MiB; check that this is the right file".to_owned());
    }
    let text = std::str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
    text.ok_or_else(|| "it is not UTF-8 text; save it as UTF-8, and write keys in base64".to_owned())
}

impl Entries {
    /// Reads `name=value` lines. Empty lines and lines that begin with `#` are skipped.
    pub(crate) fn parse(bytes: &[u8]) -> Result<Self, String> {
        let mut entries = Self::default();
        let lines = text(bytes)?.lines().flat_map(|line| line.split('\r'));
        for (line, number) in lines.map(|line| line.trim_start_matches('\u{feff}').trim()).zip(1..) {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let Some((name, value)) = line.split_once('=') else {
                return Err(format!("line {number} has no `=`; write each entry as name=value on one line"));
            };
            entries.insert(name.trim(), value).map_err(|problem| format!("line {number}: {problem}"))?;
        }
        Ok(entries)
    }

    pub(crate) fn insert(&mut self, name: &str, value: &str) -> Result<(), String> {
        if key_version(name).is_none() && !SETTINGS.contains(&name) {
            let can_quote =
                (1..=MAX_QUOTED_NAME).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_graphic());
            let entry =
                if can_quote { format!("unknown entry `{name}`") } else { "an entry has an unknown name".to_owned() };
            return Err(format!("{entry}; the entries are key-1, key-2, ..., {}", SETTINGS.join(", ")));
        }
        self.bytes += name.len() + value.len();
        if self.bytes > MAX_BYTES || self.values.len() == MAX_ENTRIES {
            return Err(format!("the limit is {MAX_ENTRIES} entries and 1 MiB; remove keys that are no longer in use"));
        }
        let value = trimmed(value);
        if value.is_empty() {
            return Err(format!("`{name}` is empty; give it a value or remove it"));
        }
        match self.values.insert(name.to_owned(), Zeroizing::new(value.to_owned())) {
            Some(_) => Err(format!("`{name}` is given twice; keep one")),
            None => Ok(()),
        }
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(|value| value.as_str())
    }

    /// The `key-N` entries, as N and the value.
    pub(crate) fn keys(&self) -> impl Iterator<Item = (u32, &str)> {
        self.values.iter().filter_map(|(name, value)| Some((key_version(name)?, value.as_str())))
    }

    pub(crate) fn mentions_vault(&self) -> bool {
        self.values.keys().any(|name| name.starts_with("vault-"))
    }
}
