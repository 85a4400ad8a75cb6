//! What the dashboard needs from the CLI: printed login links, this host's health checks, and explain chains.

use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};

use cairn_dashboard::{Host, LoginLink};
use cairn_explain::{Chain, Subject};
use cairn_proto::claim::Claim;
use cairn_proto::meta::{HealthReply, Volume};
use futures::future::BoxFuture;
use serde_json::json;

use crate::admin::{Target, add_failing_daemons};
use crate::failure::Failure;
use crate::kube::Scope;
use crate::output::{self, Format};

/// Further links are dropped while standard output is blocked.
const MAX_UNPRINTED: usize = 4;

pub(super) struct ThisHost {
    cluster: Arc<(Scope, Target)>,
    links: SyncSender<LoginLink>,
}

impl ThisHost {
    pub(super) fn new(target: Target, kubeconfig: Option<PathBuf>) -> Result<Self, Failure> {
        let ((links, unprinted), format) = (sync_channel(MAX_UNPRINTED), target.output);
        // A stopped terminal or a closed pipe must not stop the pages.
        let print = move || {
            for link in unprinted {
                let _ = std::io::stdout().write_all(text(&link, format).as_bytes());
            }
        };
        std::thread::Builder::new().spawn(print).map_err(Failure::while_("cannot start a thread"))?;
        let scope = Scope { namespace: None, kubeconfig, dir: target.dir.clone() };
        Ok(Self { cluster: Arc::new((scope, target)), links })
    }
}

fn text(link: &LoginLink, format: Format) -> String {
    let LoginLink { url, login_url, expires_at_s } = link;
    let value = json!({"url": url, "login_url": login_url, "expires_at_s": expires_at_s});
    match format {
        Format::Json => format!("{value:#}\n"),
        Format::Yaml => format!("---\n{}", output::yaml::document(&value)),
        Format::Table | Format::Wide => format!(
            "The dashboard runs at {url} until you press Ctrl-C. This link logs in one browser, until {}:\n\n  {login_url}\n\n",
            output::time(*expires_at_s)
        ),
    }
}

/// A provisioned volume has the name of its PersistentVolume. Any name that Kubernetes would refuse is replaced by the id.
fn subject(volume: &Volume) -> Subject {
    let is_object_name = volume.name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && volume.name.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '-' | '.'));
    Subject::Volume { name: if is_object_name { volume.name.clone() } else { format!("id:{}", volume.id) } }
}

impl Host for ThisHost {
    fn show_link(&self, link: LoginLink) {
        let _ = self.links.try_send(link);
    }

    fn add_local_checks(&self, health: &mut HealthReply) {
        add_failing_daemons(health, &self.cluster.1);
    }

    fn explain(&self, volume: Volume) -> BoxFuture<'static, Result<Chain, String>> {
        let cluster = Arc::clone(&self.cluster);
        Box::pin(async move {
            let (scope, target) = &*cluster;
            let chain = crate::explain::chain(scope, target, subject(&volume)).await;
            let mut chain = chain.map_err(|failure| failure.message)?;
            // Without a kubeconfig no API server was asked, which matters only for the volume of a claim.
            if scope.kubeconfig.is_none() && !scope.dir.join("kubeconfig").exists() {
                chain.links.retain_mut(|link| {
                    if link.what != "API server" {
                        return true;
                    }
                    link.fact = "start the dashboard with --kubeconfig to see the claim and its pods".to_owned();
                    Claim::of(&volume.labels).is_some()
                });
            }
            Ok(chain)
        })
    }
}
