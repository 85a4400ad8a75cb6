//! `cairn dashboard`: its options, its credentials and its signals. `cairn-dashboard` serves the pages.

mod host;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cairn_dashboard::{Commands, Config, Server, TlsFiles};
use cairn_meta_client::{MetaClient, renewal};
use cairn_proto::meta::ListNodesRequest;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use self::host::ThisHost;
use crate::admin::Target;
use crate::failure::{Code, Failure, Outcome};
use crate::security::credentials;
use crate::{plugin, roles};

/// How long the start waits to learn whether the credential may read the cluster.
const ACCESS_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(clap::Args)]
pub(crate) struct Dashboard {
    /// IP address and port to listen on; port 0 picks a free one. Any address but loopback needs --tls-cert.
    #[arg(long, default_value = "127.0.0.1:7380", value_name = "IP:PORT", value_parser = address)]
    listen: SocketAddr,
    /// A DNS name or IP address by which browsers reach it; give the flag once per name. Links use the first.
    #[arg(long, value_name = "NAME")]
    hostname: Vec<String>,
    /// Serve HTTPS with this PEM certificate, followed by its intermediates. It is read again when it changes.
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// The certificate's PEM private key.
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Kubeconfig file, for the claim and the pods on a volume's page; by default the one in --dir.
    #[arg(long, env = "KUBECONFIG", value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    #[command(flatten)]
    target: Target,
}

fn address(text: &str) -> Result<SocketAddr, &'static str> {
    text.parse().map_err(|_| "write an IP address and a port, such as 127.0.0.1:7380 or [::1]:7380")
}

/// Serves until SIGINT or SIGTERM.
pub(crate) async fn run(options: Dashboard) -> Outcome {
    let Dashboard { listen, hostname, tls_cert, tls_key, kubeconfig, target } = options;
    roles::log_to_stderr();
    let stop = CancellationToken::new();
    roles::stop_on_signals(stop.clone()).map_err(Failure::while_("cannot handle signals"))?;
    // Commands end on SIGPIPE. This one must outlive a browser that leaves in the middle of a response.
    let _pipe = signal(SignalKind::pipe()).map_err(Failure::while_("cannot handle signals"))?;

    let (client, members) = (target.connect()?.0, target.members()?);
    let config = Config {
        listen,
        hostnames: hostname,
        tls: tls_cert.zip(tls_key).map(|(certificate, key)| TlsFiles { certificate, key }),
        client: client.clone(),
        members: members.clone(),
        commands: commands(&target, kubeconfig.as_deref()),
        host: Arc::new(ThisHost::new(target, kubeconfig)?),
    };
    let server = Server::bind(config).await.map_err(|error| Failure::new(Code::Failed, error.to_string()))?;
    check_access(&client).await?;
    // The plugin replaces its borrowed credential itself.
    if let Some(own) = client.credentials().filter(|own| !plugin::is_invoked() && credentials::is_writable(own)) {
        tokio::spawn(renewal::keep_renewed(members, own, None));
    }
    tokio::select! {
        never = server.run() => match never {},
        () = stop.cancelled() => Ok(()),
    }
}

/// Fails if the cluster refuses the credential. An outage is no failure, because the dashboard shows it.
async fn check_access(client: &MetaClient) -> Outcome {
    match tokio::time::timeout(ACCESS_TIMEOUT, client.list_nodes(ListNodesRequest {})).await {
        Ok(Err(error)) if matches!(error.code(), tonic::Code::PermissionDenied | tonic::Code::Unauthenticated) => {
            Err(Failure::new(Code::Failed, format!("the dashboard needs a viewer or admin credential: {error}")))
        }
        _ => Ok(()),
    }
}

/// Suggested commands reach the cluster the way that this one does.
fn commands(target: &Target, kubeconfig: Option<&std::path::Path>) -> Commands {
    let words =
        |program: &[&str], flags: Vec<String>| program.iter().map(|word| (*word).to_owned()).chain(flags).collect();
    if plugin::is_invoked() {
        // The plugin's namespace is Cairn's, not that of a claim.
        let cluster = plugin::flags().into_iter().filter(|flag| !flag.starts_with("--namespace=")).collect();
        let (cairn, kubectl) = (words(&["kubectl", "cairn"], plugin::flags()), words(&["kubectl"], cluster));
        return Commands { cairn, flags: Vec::new(), kubectl };
    }
    let file =
        kubeconfig.map(PathBuf::from).or_else(|| Some(target.dir.join("kubeconfig")).filter(|file| file.exists()));
    let flag = file.map(|file| format!("--kubeconfig={}", file.display()));
    let kubectl = words(&["kubectl"], flag.into_iter().collect());
    Commands { cairn: words(&["cairn"], Vec::new()), flags: target.flags(), kubectl }
}
