//! Leader election for daemons of which only one is active, while those on other hosts stand by.

use std::path::PathBuf;

use cairn_events::Election;
use clap::Args;
use tokio_util::sync::CancellationToken;

use crate::failure::{Code, Failure, Outcome};
use crate::kube::{Scope, client};

/// The leader election flag.
#[derive(Args)]
pub(super) struct Candidate {
    /// Run only while elected leader, under this unique name, such as the host name.
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    leader_elect: Option<String>,
}

impl Candidate {
    /// Runs `work` while holding `lease`. A deposed leader exits with an error, so that it restarts without stale state.
    pub(super) async fn run<E: std::fmt::Display>(
        self,
        lease: &str,
        kubeconfig: PathBuf,
        stop: &CancellationToken,
        work: impl Future<Output = Result<(), E>>,
    ) -> Outcome {
        let work = async { work.await.map_err(|error| Failure::new(Code::Failed, error.to_string())) };
        let Some(name) = self.leader_elect else { return work.await };
        let (client, _) = client(&Scope { namespace: None, kubeconfig: Some(kubeconfig), dir: PathBuf::new() }).await?;
        let mut election = Election::new(client, lease, &name);
        let led = stop.run_until_cancelled(election.lead(work)).await;
        election.resign().await;
        led.unwrap_or(Ok(Ok(()))).map_err(|deposed| Failure::new(Code::Unreachable, deposed.to_string()))?
    }
}
