//! The metrics that every daemon has about itself: its build, and the dates of its certificate.

use std::sync::Arc;

use cairn_identity::Credentials;

use crate::{Gauges, Metrics};

impl Metrics {
    /// Creates the registry of a daemon. The certificate is read on each scrape, so a renewal shows at once.
    #[must_use]
    pub fn of_daemon(role: &'static str, version: &'static str, credentials: Option<Arc<Credentials>>) -> Self {
        let metrics = Self::new(role);
        metrics.add_source(move |_| std::future::ready(describe(role, version, credentials.as_deref())));
        metrics
    }
}

fn describe(role: &'static str, version: &str, credentials: Option<&Credentials>) -> String {
    let mut gauges = Gauges::new(role);
    gauges.family("build_info", "The build of this daemon; always 1", ["version"], [([version], 1)]);
    if let Some(identity) = credentials.and_then(|credentials| credentials.current().ok().flatten()) {
        let (principal, certificate) = (identity.principal().to_string(), &identity.certificate);
        for (name, help, seconds) in [
            ("certificate_issued_timestamp_seconds", "When its certificate was issued", certificate.issued_at_s),
            ("certificate_expiry_timestamp_seconds", "When its certificate expires", certificate.expires_at_s),
        ] {
            gauges.family(name, help, ["principal"], [([&principal], seconds)]);
        }
    }
    gauges.finish()
}
