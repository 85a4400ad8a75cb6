//! Events about states that last: each is recorded when it begins and then at long intervals, not at every reconcile.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cairn_events::{Recorder, Severity};
use k8s_openapi::api::core::v1::ObjectReference;

/// Kubernetes keeps an event for an hour.
const REPEAT: Duration = Duration::from_secs(300);

/// When each event was last recorded. Entries expire after [`REPEAT`].
#[derive(Default)]
pub(crate) struct Notices(BTreeMap<(Option<String>, Option<String>, &'static str), Instant>);

impl Notices {
    /// Logs and records a warning, unless the object had one with this reason recently.
    pub(crate) async fn warn(
        &mut self,
        events: &Recorder,
        about: &ObjectReference,
        reason: &'static str,
        message: &str,
    ) {
        if self.is_due(about, reason, Instant::now()) {
            tracing::warn!(
                kind = about.kind,
                namespace = about.namespace,
                name = about.name,
                reason,
                detail = message,
                "recording a Kubernetes event"
            );
            events.record(about, Severity::Warning, reason, message).await;
        }
    }

    fn is_due(&mut self, about: &ObjectReference, reason: &'static str, now: Instant) -> bool {
        self.0.retain(|_, recorded| now.duration_since(*recorded) < REPEAT);
        let key = (about.uid.clone(), about.name.clone(), reason);
        !self.0.contains_key(&key) && self.0.insert(key, now).is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_is_repeated_only_after_a_while() {
        let (mut notices, start) = (Notices::default(), Instant::now());
        let mut due = |uid: &str, reason, after_s| {
            let about = ObjectReference { uid: Some(uid.to_owned()), ..ObjectReference::default() };
            notices.is_due(&about, reason, start + Duration::from_secs(after_s))
        };
        assert_eq!(
            [due("1", "A", 0), due("1", "A", 299), due("1", "B", 299), due("2", "A", 299)],
            [true, false, true, true]
        );
        assert!(due("1", "A", 300));
    }
}
