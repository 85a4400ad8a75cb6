//! The result of one check.

use serde::Serialize;

/// Ordered by severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Status {
    Ok,
    /// Cairn runs with a limitation, or the check could not be made.
    Warning,
    Failed,
}

#[derive(Debug, Serialize)]
pub(super) struct Check {
    /// Scripts rely on these names.
    #[serde(rename = "check")]
    pub(super) name: &'static str,
    /// The device, port, directory or filesystem that was checked.
    pub(super) subject: Option<String>,
    pub(super) status: Status,
    pub(super) finding: String,
    /// Present unless the status is ok.
    pub(super) remedy: Option<String>,
}

impl Check {
    pub(super) fn ok(name: &'static str, finding: impl Into<String>) -> Self {
        Self { name, subject: None, status: Status::Ok, finding: finding.into(), remedy: None }
    }

    pub(super) fn warning(name: &'static str, finding: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self::problem(false, name, finding, remedy)
    }

    pub(super) fn failed(name: &'static str, finding: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self::problem(true, name, finding, remedy)
    }

    pub(super) fn problem(
        is_fatal: bool,
        name: &'static str,
        finding: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        let status = if is_fatal { Status::Failed } else { Status::Warning };
        Self { status, remedy: Some(remedy.into()), ..Self::ok(name, finding) }
    }

    pub(super) fn about(self, subject: impl std::fmt::Display) -> Self {
        Self { subject: Some(subject.to_string()), ..self }
    }

    /// Asserts the status, and that the finding or the remedy has these words.
    #[cfg(test)]
    #[track_caller]
    pub(super) fn assert(&self, status: Status, words: &str) {
        let text = format!("{} {}", self.finding, self.remedy.as_deref().unwrap_or_default());
        assert!(self.status == status && text.contains(words), "expected {status:?} with `{words}`: {self:?}");
    }
}
