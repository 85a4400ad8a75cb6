//! The credentials of a bucket, from a file, a mounted Secret or the environment. No error quotes a value.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::Path;

use zeroize::Zeroizing;

const KEY_ID: &str = "AWS_ACCESS_KEY_ID";
const SECRET: &str = "AWS_SECRET_ACCESS_KEY";
const TOKEN: &str = "AWS_SESSION_TOKEN";
/// PEM certificates of the endpoint's CA. Longhorn's Secrets have them under this name.
const CA: &str = "AWS_CERT";
/// The entry in which Velero's Secret has a whole credentials file.
const VELERO_FILE: &str = "cloud";
const NAMES: [&str; 4] = [KEY_ID, SECRET, TOKEN, CA];
const MAX_BYTES: u64 = 1 << 20;

/// Values by the names of the AWS environment variables.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Credentials(BTreeMap<&'static str, Zeroizing<String>>);

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

fn read_text(path: &Path) -> Result<Zeroizing<String>, String> {
    let mut bytes = Zeroizing::new(Vec::new());
    let read = std::fs::File::open(path).and_then(|file| file.take(MAX_BYTES + 1).read_to_end(&mut bytes));
    if read.map_err(|error| format!("cannot read {}: {error}", path.display()))? as u64 > MAX_BYTES {
        return Err(format!("{} is larger than 1 MiB; check that this is the right file", path.display()));
    }
    let text = std::str::from_utf8(&bytes).ok().filter(|text| !text.contains('\0'));
    Ok(Zeroizing::new(
        text.ok_or_else(|| format!("{} is not UTF-8 text; save it as UTF-8", path.display()))?.to_owned(),
    ))
}

fn unquoted(text: &str) -> &str {
    let text = text.trim_start_matches('\u{feff}').trim();
    ['"', '\''].iter().find_map(|quote| text.strip_prefix(*quote)?.strip_suffix(*quote)).unwrap_or(text)
}

impl Credentials {
    /// Reads a file, or a directory with one file for each name.
    ///
    /// # Errors
    /// When it cannot be read, or is malformed.
    pub fn load(path: &Path) -> Result<Self, String> {
        let in_file = |problem: String| format!("{}: {problem}", path.display());
        if !path.is_dir() {
            return Self::parse(&read_text(path)?).map_err(in_file);
        }
        let mut all =
            if path.join(VELERO_FILE).is_file() { Self::load(&path.join(VELERO_FILE))? } else { Self::default() };
        for name in NAMES.into_iter().filter(|name| path.join(name).is_file()) {
            all.set(name, &read_text(&path.join(name))?);
        }
        all.checked().map_err(in_file)
    }

    /// From this process's environment.
    ///
    /// # Errors
    /// When only one half of the access key is set.
    pub fn from_environment() -> Result<Self, String> {
        let mut all = Self::default();
        for name in NAMES {
            all.set(name, &Zeroizing::new(std::env::var(name).unwrap_or_default()));
        }
        all.checked().map_err(|problem| format!("the environment: {problem}"))
    }

    /// `NAME=value` lines in any case, with or without `export`.
    /// Of an AWS credentials file, the profile `default` or the only one.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let (mut profiles, mut profile) = (BTreeMap::<&str, Self>::new(), "default");
        for (line, number) in text.lines().flat_map(|line| line.split('\r')).map(unquoted).zip(1..) {
            if let Some(name) = line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) {
                profile = name.trim();
            } else if let Some((name, value)) = line.split_once('=').filter(|_| !line.starts_with(['#', ';'])) {
                let name = name.trim_start_matches("export ").trim();
                if let Some(known) = [KEY_ID, SECRET, TOKEN].into_iter().find(|known| known.eq_ignore_ascii_case(name))
                {
                    profiles.entry(profile).or_default().set(known, value);
                }
            } else if !line.is_empty() && !line.starts_with(['#', ';']) {
                return Err(format!("line {number} has no `=`; write {KEY_ID}=... and {SECRET}=... on one line each"));
            }
        }
        match profiles.remove("default") {
            Some(chosen) => chosen.checked(),
            None if profiles.len() > 1 => Err("it has several profiles, and none is [default]; keep one".to_owned()),
            None => profiles.pop_first().ok_or_else(|| format!("it has no {KEY_ID} and {SECRET}"))?.1.checked(),
        }
    }

    fn set(&mut self, name: &'static str, value: &str) {
        if !unquoted(value).is_empty() {
            self.0.insert(name, Zeroizing::new(unquoted(value).to_owned()));
        }
    }

    /// These values go into HTTP headers.
    fn checked(self) -> Result<Self, String> {
        let is_odd =
            |name: &&str| self.get(name).is_some_and(|value| !value.bytes().all(|byte| byte.is_ascii_graphic()));
        match ([KEY_ID, SECRET, TOKEN].into_iter().find(is_odd), self.get(KEY_ID), self.get(SECRET)) {
            (Some(name), _, _) => Err(format!("{name} has a space or a character that is not ASCII; copy it again")),
            (_, Some(_), None) => Err(format!("{SECRET} is missing")),
            (_, None, Some(_)) => Err(format!("{KEY_ID} is missing")),
            _ => Ok(self),
        }
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(|value| value.as_str())
    }

    /// The key's id and secret.
    #[must_use]
    pub fn access_key(&self) -> Option<(&str, &str)> {
        self.get(KEY_ID).zip(self.get(SECRET))
    }

    pub(crate) fn token(&self) -> Option<&str> {
        self.get(TOKEN)
    }

    pub(crate) fn ca(&self) -> Option<&str> {
        self.get(CA)
    }

    /// Trusts the certificates in a PEM file too.
    ///
    /// # Errors
    /// When it cannot be read.
    pub fn add_ca(&mut self, file: &Path) -> Result<(), String> {
        self.set(CA, &read_text(file)?);
        Ok(())
    }

    /// The files of a directory that [`Self::load`] reads.
    pub fn entries(&self) -> impl Iterator<Item = (&'static str, &str)> {
        self.0.iter().map(|(name, value)| (*name, value.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_read_as_people_save_them() {
        for text in [
            "AWS_ACCESS_KEY_ID=id\nAWS_SECRET_ACCESS_KEY=s/+=",
            "\u{feff}export AWS_ACCESS_KEY_ID='id'\r\n\r\n# a=b\r\nexport AWS_SECRET_ACCESS_KEY=\"s/+=\" \r\n",
            "[other]\naws_access_key_id = x\n[default]\nregion = eu\naws_access_key_id = id\naws_secret_access_key = s/+=\n",
            "[backup]\raws_access_key_id = id\raws_secret_access_key = s/+=\r",
        ] {
            assert_eq!(Credentials::parse(text).unwrap().access_key(), Some(("id", "s/+=")), "{text}");
        }
    }

    #[test]
    fn an_error_names_the_problem_and_no_value() {
        for (text, problem) in [
            ("", "has no AWS_ACCESS_KEY_ID"),
            ("hunter2", "line 1 has no `=`"),
            ("AWS_SECRET_ACCESS_KEY=hunter2", "AWS_ACCESS_KEY_ID is missing"),
            ("AWS_ACCESS_KEY_ID=hunter2 é\nAWS_SECRET_ACCESS_KEY=s", "not ASCII"),
            ("[a]\naws_access_key_id=hunter2\n[b]\naws_access_key_id=y", "several profiles"),
        ] {
            let error = Credentials::parse(text).unwrap_err();
            assert!(error.contains(problem) && !error.contains("hunter2"), "{error}");
        }
    }
}
