//! A stored list of public items, and its comparison with what the product offers.
//!
//! Most items are offers, which may be added and never removed. An item `OWNER: requires WHAT` is a demand on the user,
//! so the rule is the reverse: it may disappear, and only a new owner may bring a new one.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use cairn_tests::root;

pub(super) type Items = BTreeSet<String>;

const REQUIRES: &str = ": requires ";
/// Recorded when a requirement is dropped, so that it cannot return.
const NO_LONGER_REQUIRES: &str = ": no longer requires ";
const ADD_COMMAND: &str = "CAIRN_SURFACE=add cargo xtask test --only surface";

pub(super) fn requirement(owner: &str, what: &str) -> String {
    format!("{owner}{REQUIRES}{what}")
}

pub(super) struct List {
    file: PathBuf,
    stored: Items,
    /// Record new items instead of failing on them.
    add: bool,
}

impl List {
    pub(super) fn open(name: &str) -> Result<Self> {
        let mode = std::env::var("CAIRN_SURFACE").unwrap_or_default();
        ensure!(mode.is_empty() || mode == "add", "CAIRN_SURFACE is `{mode}`; set it to `add` or leave it unset");
        Self::read(root().join(format!("tests/surface/{name}.txt")), mode == "add")
    }

    fn read(file: PathBuf, add: bool) -> Result<Self> {
        let text = std::fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
        Ok(Self { stored: text.lines().filter(|line| !line.is_empty()).map(str::to_owned).collect(), file, add })
    }

    pub(super) fn stored(&self) -> &Items {
        &self.stored
    }

    /// Fails on every break, and on new items unless it may record them.
    pub(super) fn check(&self, observed: &Items) -> Result<()> {
        let (breaks, mut new) = self.compare(observed);
        if self.add && !new.is_empty() {
            let text: String = self.stored.union(&new).flat_map(|item| [item, "\n"]).collect();
            std::fs::write(&self.file, text).with_context(|| format!("cannot write {}", self.file.display()))?;
            println!("recorded {} new items in {}", new.len(), self.file.display());
            new.clear();
        }
        let file = self.file.display();
        let mut report = Vec::new();
        if !breaks.is_empty() {
            report.push(format!(
                "{file}: the public surface may only grow, because users of earlier releases rely on it. Restore these \
                 items; a new name goes beside the old one, and a new argument or value must be optional:"
            ));
            report.extend(breaks.iter().map(|item| format!("  {item}")));
        }
        if !new.is_empty() {
            report.push(format!("{file} lacks these new items. To promise them for good, run `{ADD_COMMAND}`:"));
            report.extend(new.iter().map(|item| format!("  new: {item}")));
        }
        ensure!(report.is_empty(), "{}", report.join("\n"));
        Ok(())
    }

    /// Returns the breaks and the new items.
    fn compare(&self, observed: &Items) -> (Vec<String>, Items) {
        let mut observed = observed.clone();
        let mut breaks = Vec::new();
        for item in &self.stored {
            if item.contains(REQUIRES) {
                if !observed.contains(item) {
                    observed.insert(item.replacen(REQUIRES, NO_LONGER_REQUIRES, 1));
                }
            } else if item.contains(NO_LONGER_REQUIRES) {
                let original = item.replacen(NO_LONGER_REQUIRES, REQUIRES, 1);
                if observed.contains(&original) {
                    breaks.push(format!("newly required: {original}"));
                }
            } else if !observed.contains(item) {
                breaks.push(format!("removed or changed: {item}"));
            }
        }
        let mut new = Items::new();
        for item in observed.difference(&self.stored) {
            if item.split_once(REQUIRES).is_some_and(|(owner, _)| self.stored.contains(owner)) {
                breaks.push(format!("newly required: {item}"));
            } else {
                new.insert(item.clone());
            }
        }
        (breaks, new)
    }
}

/// Checks `observed` against a file with the `stored` lines. Returns the failure, if any, and the file afterwards.
fn check_lines(stored: &[&str], observed: &[&str], add: bool) -> Result<(Option<String>, Vec<String>)> {
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, stored.join("\n"))?;
    let observed = observed.iter().map(|item| (*item).to_owned()).collect();
    let failure = List::read(file.path().to_owned(), add)?.check(&observed).err().map(|error| error.to_string());
    Ok((failure, std::fs::read_to_string(&file)?.lines().map(str::to_owned).collect()))
}

#[test]
fn a_removed_flag_key_metric_or_field_fails_by_name_even_when_adding() -> Result<()> {
    let stored = [
        "cairn volume create: --pool VALUE",
        "cairn.meta.v1.Volume: field 1 id singular uint64",
        "osd: cairn_osd_pgs gauge",
        "volume info: .size integer",
    ];
    assert_eq!(check_lines(&stored, &stored, false)?.0, None);
    for (removed, add) in stored.into_iter().flat_map(|item| [(item, false), (item, true)]) {
        let observed: Vec<_> = stored.into_iter().filter(|item| *item != removed).collect();
        let (failure, file) = check_lines(&stored, &observed, add)?;
        let failure = failure.context("the removal passed")?;
        assert!(failure.contains("may only grow"), "{failure}");
        assert!(failure.ends_with(&format!(":\n  removed or changed: {removed}")), "{failure}");
        assert_eq!(file, stored);
    }
    Ok(())
}

#[test]
fn a_new_item_fails_until_it_is_recorded() -> Result<()> {
    let (failure, file) = check_lines(&["a", "c"], &["a", "b", "c"], false)?;
    assert!(failure.is_some_and(|failure| failure.contains(ADD_COMMAND) && failure.ends_with("new: b")));
    assert_eq!(file, ["a", "c"]);
    let (failure, file) = check_lines(&["a", "c"], &["a", "b", "c"], true)?;
    assert_eq!(failure, None);
    assert_eq!(file, ["a", "b", "c"]);
    let (failure, file) = check_lines(&["a", "c"], &["a", "b"], true)?;
    assert!(failure.is_some_and(|failure| failure.ends_with("removed or changed: c")));
    assert_eq!(file, ["a", "b", "c"]);
    Ok(())
}

#[test]
fn only_a_new_owner_may_bring_a_requirement() -> Result<()> {
    let required = ["gc", "gc: requires --yes"];
    let is_break = |failure: Option<String>| failure.is_some_and(|text| text.ends_with("required: gc: requires --yes"));
    assert_eq!(check_lines(&[], &required, true)?.0, None);

    let (failure, file) = check_lines(&["gc"], &required, true)?;
    assert!(is_break(failure));
    assert_eq!(file, ["gc"]);

    let relaxed = ["gc", "gc: no longer requires --yes", "gc: requires --yes"];
    let (failure, file) = check_lines(&required, &["gc"], true)?;
    assert_eq!(failure, None);
    assert_eq!(file, relaxed);
    assert_eq!(check_lines(&relaxed, &["gc"], false)?.0, None);
    assert!(is_break(check_lines(&relaxed, &required, true)?.0));
    Ok(())
}
