//! Problems that only this process can see, such as a full disk. [`crate::announce`] sends them to every metadata
//! member, and `cairn health` shows them until they are cleared or the process ends.
//!
//! The table belongs to the process, like a logger, so that any part of a daemon can report without a handle.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use cairn_proto::meta::{Condition, ConditionKind};
use cairn_proto::{MAX_CONDITIONS, announced_text};
use tokio::sync::watch;

/// Details by kind and subject.
pub(crate) type Table = BTreeMap<(ConditionKind, String), String>;

static TABLE: LazyLock<watch::Sender<Table>> = LazyLock::new(watch::Sender::default);

/// Reports a problem, or replaces its detail. `subject` names what is affected. Texts are cut to 256 bytes.
/// It never blocks, and may be called from any thread.
pub fn raise(kind: ConditionKind, subject: &str, detail: &str) {
    let detail = announced_text(detail);
    TABLE.send_if_modified(|table| table.insert((kind, announced_text(subject)), detail.clone()) != Some(detail));
}

/// Withdraws a problem. It need not have been raised.
pub fn clear(kind: ConditionKind, subject: &str) {
    TABLE.send_if_modified(|table| table.remove(&(kind, announced_text(subject))).is_some());
}

/// The problems that are announced now: the first 64.
#[must_use]
pub fn current() -> Vec<Condition> {
    let condition = |((kind, subject), detail): (&(ConditionKind, String), &String)| Condition {
        kind: (*kind).into(),
        subject: subject.clone(),
        detail: detail.clone(),
    };
    TABLE.borrow().iter().take(MAX_CONDITIONS).map(condition).collect()
}

pub(crate) fn changes() -> watch::Receiver<Table> {
    TABLE.subscribe()
}
