//! `--metrics-listen` of `cairn up`, `init` and `join`: the address of the host's metrics endpoint.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};

use cairn_host::process::ProcessId;
use cairn_types::security::SecurityMode;
use clap::Args;
use rustix::process::Signal;

use crate::failure::{Code, Failure, Outcome};
use crate::wait::{require, wait};

/// The flag.
#[derive(Args)]
pub(crate) struct MetricsArgs {
    /// Serve the Prometheus metrics of all this host's daemons on one port, such as 0.0.0.0:7490, with TLS. `cairn up`
    /// changes it later, also while the host is running, and `off` turns it off.
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = parse)]
    metrics_listen: Option<Setting>,
}

/// `None` is `off`.
#[derive(Clone, Copy)]
struct Setting(Option<SocketAddr>);

fn parse(text: &str) -> Result<Setting, String> {
    match text.parse::<SocketAddr>() {
        Ok(address) if address.port() != 0 => Ok(Setting(Some(address))),
        _ if text == "off" => Ok(Setting(None)),
        _ => Err("write an IP address and a port from 1 to 65535, such as 0.0.0.0:7490, or `off`".to_owned()),
    }
}

impl MetricsArgs {
    pub(crate) fn is_given(&self) -> bool {
        self.metrics_listen.is_some()
    }

    /// The address that a host is to have instead of `current`. A new address is checked.
    pub(crate) fn resolve(
        &self,
        current: Option<SocketAddr>,
        mode: SecurityMode,
    ) -> Result<Option<SocketAddr>, Failure> {
        let wanted = self.metrics_listen.map_or(current, |Setting(wanted)| wanted);
        let Some(address) = wanted.filter(|_| wanted != current) else { return Ok(wanted) };
        let refused = |cause: &str| Err(Failure::new(Code::Failed, format!("--metrics-listen {address}: {cause}")));
        if mode == SecurityMode::Off && !address.ip().is_loopback() {
            return refused(
                "this cluster's security is off, and metrics leave a host only over TLS; use a loopback address, or set \
                 this one with `cairn up` after `cairn security enable`",
            );
        }
        // The running supervisor may have this port on another address.
        let is_own_port = current.is_some_and(|current| current.port() == address.port());
        match TcpListener::bind(address) {
            Ok(_) => Ok(wanted),
            Err(error) if error.kind() == ErrorKind::AddrInUse && is_own_port => Ok(wanted),
            Err(error) if error.kind() == ErrorKind::AddrInUse => refused("the port is in use; choose another one"),
            Err(error) => refused(&format!("cannot listen there: {error}; use an address of this host, or 0.0.0.0")),
        }
    }
}

/// Describes the setting.
pub(super) fn describe(address: Option<SocketAddr>) -> String {
    match address {
        Some(address) => format!("this host's metrics are served on {address}"),
        None => "this host's metrics are not served on TCP".to_owned(),
    }
}

/// Makes a running supervisor read the saved setting, and waits until it has moved its listener. No daemon restarts.
pub(super) async fn reload(supervisor: ProcessId, old: Option<SocketAddr>, new: Option<SocketAddr>) -> Outcome {
    supervisor.signal(Signal::HUP);
    let Some(address) = new.or(old) else { return Ok(()) };
    wait("the supervisor to apply --metrics-listen", async || {
        let listens = tokio::net::TcpStream::connect(address).await.is_ok();
        require(listens == new.is_some(), || format!("{address} is still {}", if listens { "open" } else { "closed" }))
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolved(text: &str, current: Option<SocketAddr>, mode: SecurityMode) -> Result<Option<SocketAddr>, String> {
        MetricsArgs { metrics_listen: Some(parse(text)?) }.resolve(current, mode).map_err(|failure| failure.message)
    }

    #[test]
    fn an_address_that_cannot_be_served_is_refused_with_a_remedy() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let taken = listener.local_addr().unwrap();
        let refusal = |text: &str, mode| resolved(text, None, mode).unwrap_err();
        for text in ["", "7490", "localhost:7490", "127.0.0.1:0"] {
            assert!(refusal(text, SecurityMode::Enforced).contains("such as 0.0.0.0:7490"), "{text}");
        }
        assert!(refusal("0.0.0.0:7490", SecurityMode::Off).contains("cairn security enable"));
        assert!(refusal(&taken.to_string(), SecurityMode::Off).contains("in use"));
        assert_eq!(resolved(&taken.to_string(), Some(taken), SecurityMode::Off), Ok(Some(taken)));
        assert_eq!(resolved("off", Some(taken), SecurityMode::Off), Ok(None));
    }
}
