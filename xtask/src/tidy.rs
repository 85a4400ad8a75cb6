//! `cargo xtask tidy`: checks the repository's rules, and reports all violations in one run.
//!
//! The allowed dependencies between crates are read from the table in `ARCHITECTURE.md`, so the page and the check agree.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use serde_json::Value;

/// The sans-io crates: no I/O, no clock, no threads.
const CORES: &[&str] =
    &["types", "placement", "meta-core", "meta-raft", "osd-core", "client-core", "nbd", "wire", "explain"];

/// Crates that a core may not depend on, and words that may not appear in its code.
const IMPURE_CRATES: &[&str] = &["tokio", "mio", "rustix", "libc", "tonic", "rocksdb"];
const IMPURE_WORDS: &[&str] =
    &["Instant::now", "SystemTime::now", "std::thread", "std::fs", "std::net", "HashMap", "HashSet", "rand::rng()"];

/// The only crates with `unsafe`.
const UNSAFE: &[&str] = &["buffer", "disk", "attach", "fuzz"];

/// A file with more product lines than this must explain in its header why it is "kept in one file".
const LONG_FILE: usize = 600;

/// Runs every rule.
pub(crate) fn run() -> Result<()> {
    let root = cairn_tests::root();
    let mut violations = Vec::new();
    dependencies(&root, &mut violations)?;
    for file in rust_files(&root)? {
        source(&root, &file, &mut violations)?;
    }
    if violations.is_empty() {
        println!("tidy: no violations");
        return Ok(());
    }
    for violation in &violations {
        println!("tidy: {violation}");
    }
    bail!("tidy found {} violations", violations.len())
}

/// Checks that every workspace member has a row in the table, and that the table allows each dependency between members.
fn dependencies(root: &Path, violations: &mut Vec<String>) -> Result<()> {
    let page = std::fs::read_to_string(root.join("ARCHITECTURE.md")).context("cannot read ARCHITECTURE.md")?;
    let allowed = allowed_dependencies(&page);
    let metadata = cairn_tests::capture(&mut cairn_tests::cargo(&["metadata", "--no-deps", "--format-version=1"]))?;
    let metadata: Value = serde_json::from_str(&metadata).context("cargo metadata is not JSON")?;
    for package in metadata["packages"].as_array().into_iter().flatten() {
        let name = short_name(package["name"].as_str().unwrap_or_default());
        let Some(may) = allowed.get(&name) else {
            violations.push(format!("crate `{name}` has no row in ARCHITECTURE.md's table of allowed dependencies"));
            continue;
        };
        for dependency in package["dependencies"].as_array().into_iter().flatten() {
            let to = dependency["name"].as_str().unwrap_or_default();
            let dev = dependency["kind"].as_str() == Some("dev");
            if CORES.contains(&name.as_str()) && !dev && IMPURE_CRATES.contains(&to) {
                violations.push(format!("core `{name}` depends on `{to}`: cores do no I/O"));
            }
            if dependency["path"].is_string() && !dev && !may.contains(&short_name(to)) {
                violations.push(format!("dependency {name} -> {} is not allowed by ARCHITECTURE.md", short_name(to)));
            }
        }
    }
    Ok(())
}

/// Reads the rows `| crate | may import | .. |` below the heading that starts with "Allowed".
fn allowed_dependencies(page: &str) -> BTreeMap<String, BTreeSet<String>> {
    page.lines()
        .skip_while(|line| !line.starts_with("## Allowed "))
        .filter(|line| line.starts_with("| `"))
        .filter_map(|line| {
            let mut cells = line.split('|').skip(1);
            let name = cells.next()?.trim().trim_matches('`').to_owned();
            let may = cells.next()?.split(',').map(|cell| cell.trim().trim_matches('`').to_owned());
            Some((name, may.filter(|cell| !cell.is_empty()).collect()))
        })
        .collect()
}

/// The package's name in the table: `osd-core` for `cairn-osd-core`.
fn short_name(package: &str) -> String {
    package.strip_prefix("cairn-").unwrap_or(package).to_owned()
}

/// The crate that a file below `crates/GROUP/` belongs to, by its name in the table. Empty for any other file.
fn crate_of(path: &str) -> String {
    match path.split('/').collect::<Vec<_>>()[..] {
        ["crates", "cairn", ..] => "cairn".to_owned(),
        ["crates", "meta", "server", ..] => "meta".to_owned(),
        ["crates", "meta", name, ..] => format!("meta-{name}"),
        ["crates", _, name, ..] => name.to_owned(),
        _ => String::new(),
    }
}

fn source(root: &Path, file: &Path, violations: &mut Vec<String>) -> Result<()> {
    let text = std::fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
    let shown = file.strip_prefix(root).unwrap_or(file).display().to_string();
    let name = crate_of(&shown);
    if !text.starts_with("//!") {
        violations.push(format!("{shown}: does not start with a `//!` header that says what the file is for"));
    }
    let product = text.split("#[cfg(test)]").next().unwrap_or_default();
    let is_test = shown.contains("/tests/") || shown.starts_with("tests/");
    let header: String = text.lines().take_while(|line| line.starts_with("//!")).collect();
    if !is_test && product.lines().count() > LONG_FILE && !header.contains("kept in one file") {
        violations.push(format!(
            "{shown}: over {LONG_FILE} lines; split it, or say in its header why it is \"kept in one file\""
        ));
    }
    let root_file = shown.ends_with("src/lib.rs") || shown.ends_with("src/main.rs");
    if root_file && !UNSAFE.contains(&name.as_str()) && !text.contains("#![forbid(unsafe_code)]") {
        violations.push(format!("{shown}: lacks #![forbid(unsafe_code)]"));
    }
    for (number, line) in text.lines().enumerate() {
        words(&shown, number + 1, line, violations);
    }
    if CORES.contains(&name.as_str()) && !is_test {
        for word in IMPURE_WORDS.iter().filter(|word| code(product).any(|line| line.contains(**word))) {
            violations.push(format!("{shown}: `{word}` in a core: clocks, threads and I/O belong in the driver"));
        }
    }
    Ok(())
}

/// Checks a line for banned words and for its length. Each word is split in two here, so that this file passes the check.
fn words(shown: &str, number: usize, line: &str, violations: &mut Vec<String>) {
    const BANNED: &[(&str, &str)] = &[
        (concat!("todo", "!("), "implement it, or return an error"),
        (concat!("unimple", "mented!("), "implement it, or return an error"),
        (concat!("FIX", "ME"), "fix it now, or file an issue"),
        (concat!("#[ig", "nore"), "enable the test, or delete it"),
        (concat!("dbg", "!("), "log through tracing"),
    ];
    for (word, remedy) in BANNED {
        if line.contains(word) {
            violations.push(format!("{shown}:{number}: `{word}`: {remedy}"));
        }
    }
    if line.chars().count() > 130 && !line.contains("http") && !line.trim_start().starts_with('"') {
        violations.push(format!("{shown}:{number}: over 130 columns"));
    }
}

fn code(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| !line.trim_start().starts_with("//"))
}

fn rust_files(root: &Path) -> Result<Vec<PathBuf>> {
    let listed = cairn_tests::capture(std::process::Command::new("git").current_dir(root).args([
        "ls-files",
        "-co",
        "--exclude-standard",
        "*.rs",
    ]))?;
    Ok(listed.lines().map(|line| root.join(line)).filter(|file| file.is_file()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_read_as_people_read_it() {
        let page = "# A\n## Allowed dependencies\n| crate | may import |\n|---|---|\n\
                    | `osd` | `types`, `store` | x |\n| `types` | |\n";
        let allowed = allowed_dependencies(page);
        assert_eq!(allowed["osd"], ["store", "types"].map(str::to_owned).into());
        assert!(allowed["types"].is_empty());
        assert_eq!(allowed.len(), 2);
    }

    #[test]
    fn a_file_belongs_to_its_crate() {
        assert_eq!(crate_of("crates/storage/osd-core/src/lib.rs"), "osd-core");
        assert_eq!(crate_of("crates/meta/raft/src/lib.rs"), "meta-raft");
        assert_eq!(crate_of("crates/meta/server/src/lib.rs"), "meta");
        assert_eq!(crate_of("crates/cairn/src/main.rs"), "cairn");
        assert_eq!(crate_of("csi/src/lib.rs"), "");
    }

    #[test]
    fn a_banned_word_is_found() {
        let mut violations = Vec::new();
        words("a.rs", 3, concat!("    todo", "!(\"later\")"), &mut violations);
        assert_eq!(violations.len(), 1);
    }
}
