//! The finalized cluster moves from plaintext through permissive mode to enforced TLS, under the writers.

use std::sync::atomic::Ordering;

use anyhow::{Context, Result, ensure};
use cairn_tests::output;

use super::writer::Writer;
use super::{OLD_CLIENT, Scenario};

impl Scenario<'_> {
    pub(super) fn migrate_to_tls(&mut self) -> Result<()> {
        let cluster = self.cluster;
        let (hosts, new) = (cluster.hosts, &cluster.new);
        self.writers.iter_mut().try_for_each(|writer| writer.start(self.rng.word()))?;
        cluster.say("security: permissive");
        let enabled = cluster.json(new, 0, "security enable")?;
        let enrol = format!("security enrol {}", enabled["token"].as_str().context("`security enable` gave no token")?);
        for host in self.order().into_iter().filter(|host| *host != 0) {
            self.writers.iter_mut().try_for_each(Writer::check)?;
            cluster.say(&format!("host {} enrols", hosts.name(host)));
            cluster.cairn(new, host, &enrol)?;
        }
        self.use_cluster(OLD_CLIENT).context("the old build in permissive mode")?;
        let refused = output(&mut hosts.cairn(0, &["security", "enforce"]))?;
        let message = String::from_utf8_lossy(&refused.stderr);
        ensure!(refused.status.code() == Some(1), "TLS was enforced although a host uses plaintext: {message}");
        cluster.say(&format!("enforce is refused: {}", message.trim()));

        cluster.say(&format!("host {} is upgraded and enrols", hosts.name(OLD_CLIENT)));
        for line in ["upgrade host", &enrol] {
            cluster.cairn(new, OLD_CLIENT, line)?;
            self.writers.iter_mut().try_for_each(Writer::check)?;
        }
        cluster.say("security: enforced");
        cluster.cairn(new, 0, "security enforce")?;
        cluster.enforced.store(true, Ordering::Relaxed);
        self.writers.iter_mut().try_for_each(Writer::check)?;
        let old =
            cluster.cairn(&cluster.old, 0, "volume ls").err().context("the old CLI is still served in plaintext")?;
        cluster.say(&format!("the old CLI is refused: {old}"));
        self.writers.iter_mut().try_for_each(Writer::stop)?;
        cluster.scrub(new)
    }
}
