//! What runs beside every daemon: its runtime, its metrics endpoint, the renewal of its certificate, and signal handling.

use cairn_host::metrics::revocation_check;
use cairn_metrics::Access;
use clap::error::ErrorKind;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio_util::sync::CancellationToken;

use super::{CommonArgs, runtime};
use crate::failure::{Code, Failure, Outcome};

/// A daemon that is about to start.
pub(super) struct Daemon {
    name: &'static str,
    flags: CommonArgs,
    /// The members that renew its certificate. Empty if it does not renew it here.
    renewal_seeds: Vec<String>,
    /// The members from which its metrics endpoint learns revocations. Empty if its role may not read the map.
    map_seeds: Vec<String>,
}

impl Daemon {
    pub(super) fn new(name: &'static str, flags: &CommonArgs) -> Self {
        Self { name, flags: flags.clone(), renewal_seeds: Vec::new(), map_seeds: Vec::new() }
    }

    pub(super) fn renewing_at(self, members: &[String]) -> Self {
        Self { renewal_seeds: members.to_vec(), ..self }
    }

    pub(super) fn reading_map_at(self, members: &[String]) -> Self {
        Self { map_seeds: members.to_vec(), ..self }
    }

    pub(super) fn client_of(self, members: &[String]) -> Self {
        self.renewing_at(members).reading_map_at(members)
    }

    /// Installs the daemon's credentials, and returns the access rules of its metrics endpoint.
    pub(super) fn install_credentials(&self) -> Result<Access, Failure> {
        let credentials = self.flags.credentials.install()?;
        if let Some(Err(error)) = self.flags.metrics.as_ref().map(|listen| listen.check(credentials.is_some())) {
            clap::Error::raw(ErrorKind::ValueValidation, format!("invalid value for --metrics: {error}\n")).exit();
        }
        let is_revoked =
            (!self.map_seeds.is_empty()).then(|| revocation_check(self.map_seeds.clone(), credentials.clone()));
        Ok(Access { credentials, is_revoked })
    }

    /// Runs the daemon on a runtime with this many threads. SIGTERM and SIGINT cancel its token.
    pub(super) fn serve<F: Future<Output = Result<(), E>>, E: std::fmt::Display>(
        self,
        threads: usize,
        role: impl FnOnce(CancellationToken) -> F,
    ) -> Outcome {
        allow_open_files();
        let (name, runtime) = (self.name, runtime(threads)?);
        let outcome = runtime.block_on(self.run(role));
        runtime.shutdown_timeout(std::time::Duration::from_secs(1));
        outcome.map_err(|error| {
            tracing::error!(daemon = name, "daemon is exiting after a fatal error: {error}");
            Failure::new(Code::Failed, error)
        })
    }

    async fn run<F: Future<Output = Result<(), E>>, E: std::fmt::Display>(
        self,
        role: impl FnOnce(CancellationToken) -> F,
    ) -> Result<(), String> {
        let stop = CancellationToken::new();
        let access = self.install_credentials().map_err(|failure| failure.message)?;
        let credentials = access.credentials.clone();
        if let Some(listen) = self.flags.metrics {
            let metrics = cairn_metrics::Metrics::of_daemon(self.name, env!("CAIRN_VERSION"), credentials.clone());
            cairn_metrics::install(&metrics);
            let served = metrics.serve(listen, access, stop.clone());
            // The daemon keeps running if its metrics endpoint fails.
            tokio::spawn(async move {
                if let Err(error) = served.await {
                    tracing::error!("the metrics endpoint failed; the daemon keeps running: {error}");
                }
            });
        }
        let signals = stop_on_signals(stop.clone()).map_err(|error| error.to_string())?;
        if let Some(credentials) = credentials.filter(|_| !self.renewal_seeds.is_empty()) {
            let renewal = self.flags.credentials.start_renewal(self.renewal_seeds, credentials);
            if stop.run_until_cancelled(renewal).await.is_none() {
                return Ok(());
            }
        }
        let outcome = role(stop.clone()).await.map_err(|error| error.to_string());
        stop.cancel();
        signals.abort();
        outcome
    }
}

/// Raises the open file limit to the hard limit. An attached volume has a socket to every OSD that it uses, and an OSD has
/// one to each client. The usual limit of 1024 exists for programs that use select(2).
fn allow_open_files() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        tracing::warn!(%error, "cannot raise the limit of open files; this daemon may run out of connections");
    }
}

pub(crate) fn stop_on_signals(stop: CancellationToken) -> std::io::Result<tokio::task::JoinHandle<()>> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(tokio::spawn(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        tracing::info!("received stop signal; shutting down");
        stop.cancel();
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_daemon_may_open_as_many_files_as_the_machine_lets_it() {
        allow_open_files();
        let limit = getrlimit(Resource::Nofile);
        assert_eq!(limit.current, limit.maximum);
    }
}
