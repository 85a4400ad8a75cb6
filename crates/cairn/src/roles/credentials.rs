//! A daemon's TLS credentials: their flags and their renewal.

use std::path::PathBuf;
use std::sync::Arc;

use cairn_identity::{CREDENTIALS_ENV, Credentials};
use cairn_meta_client::renewal::{self, Enrolment};
use clap::Args;

use crate::failure::{Code, Failure};
use crate::security::credentials::{directory_parser, is_out_of_date, named};

/// The credential flags of a daemon.
#[derive(Args, Clone)]
pub(crate) struct CredentialArgs {
    /// Directory with this daemon's TLS key and certificate. While it has no certificate, the daemon uses plaintext.
    #[arg(long, env = CREDENTIALS_ENV, value_name = "DIR", value_parser = directory_parser())]
    credentials: Option<PathBuf>,
    /// In a pod: a service account token with which the daemon gets a certificate if it has no valid one.
    #[arg(long, env = "CAIRN_ENROL_TOKEN", value_name = "FILE", requires_all = ["credentials", "enrol_roots"])]
    enrol_token: Option<PathBuf>,
    /// With --enrol-token: the cluster's root certificates (PEM).
    #[arg(long, env = "CAIRN_ENROL_ROOTS", value_name = "FILE", requires = "enrol_token")]
    enrol_roots: Option<PathBuf>,
}

impl CredentialArgs {
    /// Makes them the credentials of this process. Call it before anything dials.
    pub(super) fn install(&self) -> Result<Option<Arc<Credentials>>, Failure> {
        let Some(dir) = named(self.credentials.as_deref()) else { return Ok(None) };
        match Credentials::open(dir) {
            Ok(credentials) => Ok(Some(cairn_identity::install(credentials))),
            Err(error) => Err(Failure::new(Code::Failed, error.to_string())),
        }
    }

    /// Renews an expired certificate, then keeps the credentials current until the process ends.
    pub(super) async fn start_renewal(&self, seeds: Vec<String>, credentials: Arc<Credentials>) {
        let has_expired = credentials.current().ok().flatten().is_some_and(|own| is_out_of_date(&own));
        if has_expired {
            match renewal::renew(&seeds, &credentials).await {
                Ok(()) => tracing::info!("renewed the expired TLS certificate"),
                Err(error) => tracing::warn!(%error, "cannot renew the expired TLS certificate yet"),
            }
        }
        let enrolment = self.enrol_token.clone().zip(self.enrol_roots.clone());
        let enrolment = enrolment.map(|(token, roots)| Enrolment { token, roots });
        tokio::spawn(renewal::keep_renewed(seeds, credentials, enrolment));
    }
}
