//! Credentials of the chart's pods. `docs/operating/security-kubernetes.md` describes them.
//!
//! The metadata members share the storage CA through a Secret, and sign their own certificates. Every other pod proves
//! itself to a member with a service account token.

mod enrol;
pub(crate) mod loan;
mod member;
mod objects;
mod plan;
mod review;
mod scraper;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cairn_identity::IdentityError;
use cairn_meta_client::renewal;
use clap::Subcommand;
use kube::Client;

use self::member::Member;
use crate::failure::{Code, Failure, Outcome};

/// In a member's pod: the directory with the subdirectories `meta` and `admin`. It is named after the pod.
pub(crate) const MEMBER_ENV: &str = "CAIRN_POD_CREDENTIALS";

/// A request through a Service that is not routed yet gets no answer at all.
const API_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Subcommands of `cairn pod-identity`.
#[derive(Subcommand)]
pub(crate) enum PodIdentity {
    /// Create or read the storage CA, and enrol the metadata member of this pod.
    Member {
        /// The member's data directory.
        #[arg(long)]
        dir: PathBuf,
    },
    /// Wait until this pod has a certificate, if the cluster requires one.
    Enrol(enrol::Enrol),
    /// In a member's pod: print an admin credential for one command of `kubectl cairn`.
    Lend {
        /// The name of its principal.
        name: String,
    },
}

pub(crate) async fn run(verb: PodIdentity) -> Outcome {
    match verb {
        PodIdentity::Member { dir } => Member::of_pod(&dir)?.prepare(Client::try_default().await?).await,
        PodIdentity::Enrol(flags) => enrol::run(flags).await,
        PodIdentity::Lend { name } => loan::lend(&name),
    }
}

/// If this member runs in the chart's pod: lets it enrol other pods, and keeps the Secrets, the ConfigMap and the pod's admin
/// credential current until the process ends.
pub(crate) async fn serve_pods(config: &mut cairn_meta::Config) {
    let Some(credentials) = config.credentials.clone().filter(|_| std::env::var_os(MEMBER_ENV).is_some()) else {
        return;
    };
    let start = async {
        let member = Arc::new(Member::of_pod(&config.dir)?.using(Arc::clone(&credentials)));
        tokio::spawn(Arc::clone(&member).keep_admin_current());
        // It acknowledges each policy, for which a CA rotation waits.
        tokio::spawn(renewal::keep_renewed(config.peers.clone(), Arc::clone(&member.admin), None));
        let client = Client::try_default().await?;
        tokio::spawn(scraper::keep_current(credentials, client.clone()));
        tokio::spawn(member.keep_objects_current(client.clone()));
        Ok::<_, Failure>(client)
    };
    match start.await {
        Ok(client) => config.token_reviewer = Some(Arc::new(review::Reviewer { client })),
        Err(error) => tracing::error!(%error, "this member cannot enrol pods; check its pod's service account token"),
    }
}

impl From<IdentityError> for Failure {
    fn from(error: IdentityError) -> Self {
        Self::new(Code::Failed, error.to_string())
    }
}

/// One request to the API server.
async fn request<T>(call: impl Future<Output = Result<T, kube::Error>>) -> Result<T, Failure> {
    let silent = |_| Failure::new(Code::Unreachable, "the Kubernetes API server does not answer");
    Ok(tokio::time::timeout(API_TIMEOUT, call).await.map_err(silent)??)
}

/// Reports a lasting problem once.
#[derive(Default)]
struct LastProblem(String);

impl LastProblem {
    fn is_new(&mut self, problem: &str) -> bool {
        // A message may say how long an attempt took.
        let problem = problem.replace(|c: char| c.is_ascii_digit(), "");
        std::mem::replace(&mut self.0, problem.clone()) != problem
    }
}
