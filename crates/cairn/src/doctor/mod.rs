//! `cairn doctor`: checks that this host can run Cairn, and says what to fix.
//!
//! It changes nothing and contacts no other host. Each module gathers facts, and judges them in functions without I/O.

mod check;
mod device;
mod directory;
mod host;
mod kernel;
mod modules;
mod ports;
mod setup;

use std::net::IpAddr;
use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use self::check::{Check, Status};
use self::setup::Setup;
use crate::failure::{Code, Failure, Outcome};
use crate::output::{Format, printable};

/// A host has no more OSDs than this.
const MAX_DEVICES: usize = 64;

/// Flags of `cairn doctor`.
#[derive(Args)]
pub(crate) struct Doctor {
    /// The cluster's directory on this host. It need not exist. A cluster in it decides the ports and --storage-only.
    #[arg(long, env = "CAIRN_DIR", default_value = crate::DEFAULT_DIR)]
    dir: PathBuf,
    /// A block device or file that is to become an OSD. It is only read. May be repeated.
    #[arg(long, value_name = "PATH")]
    device: Vec<PathBuf>,
    /// Do not check what the orchestrator needs to run pods.
    #[arg(long)]
    storage_only: bool,
    /// First port of a new cluster; 0 skips the check of the ports.
    #[arg(long, default_value_t = 7400, value_parser = clap::value_parser!(u16).range(..=i64::from(ports::MAX_BASE_PORT)))]
    base_port: u16,
    /// The IP address on which a new cluster will listen. By default the ports must be free on all addresses.
    #[arg(long)]
    address: Option<IpAddr>,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    output: Format,
}

/// Fails with [`Code::Unhealthy`] if a check fails. Warnings do not change the exit code.
pub(crate) async fn run(options: Doctor) -> Outcome {
    if options.device.len() > MAX_DEVICES {
        return Err(Failure::new(
            Code::Failed,
            format!("a host has at most {MAX_DEVICES} OSDs; give fewer --device flags"),
        ));
    }
    let checks = examine(&options)?;
    let count = |status| checks.iter().filter(|check| check.status == status).count();
    let (warnings, failures) = (count(Status::Warning), count(Status::Failed));
    if options.output.is_structured() {
        let status = checks.iter().map(|check| check.status).max();
        options.output.print(&json!({"status": status, "checks": checks}));
    } else {
        print!("{}", text(&checks));
        println!("\n{} ok, {warnings} with a warning, {failures} failed", count(Status::Ok));
        if options.device.is_empty() {
            println!("To check a disk before it becomes an OSD, add --device PATH.");
        }
    }
    match failures {
        0 => Ok(()),
        _ => Err(Failure::new(Code::Unhealthy, "this host is not ready; fix the failed checks, and run this again")),
    }
}

fn examine(options: &Doctor) -> Result<Vec<Check>, Failure> {
    let setup = Setup::discover(&options.dir, options.storage_only)?;
    let mut checks = kernel::judge(&kernel::gather(&setup), setup.profile);
    checks.extend(host::judge(&host::gather(&setup, options.device.len()), setup.profile));
    checks.extend(directory::judge(&directory::gather(&setup), setup.profile));
    // A pod has its own network namespace.
    if !setup.profile.in_pod {
        checks.extend(ports::judge(&ports::gather(&setup, options.base_port, options.address)));
    }
    checks.extend(device::gather(&setup, &options.device).iter().map(|facts| device::judge(facts, setup.profile)));
    Ok(checks)
}

fn text(checks: &[Check]) -> String {
    let width = checks.iter().map(|check| check.name.len()).max().unwrap_or(0);
    let lines = |check: &Check| {
        let status = match check.status {
            Status::Ok => "ok",
            Status::Warning => "WARNING",
            Status::Failed => "FAILED",
        };
        let subject = check.subject.as_ref().map_or_else(String::new, |subject| format!("{subject}: "));
        let mut lines = format!("{status:<7}  {:<width$}  {}\n", check.name, printable(&(subject + &check.finding)));
        if let Some(remedy) = &check.remedy {
            lines += &format!("{:<7}  {:<width$}  fix: {}\n", "", "", printable(remedy));
        }
        lines
    };
    checks.iter().map(lines).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_remedy_stands_below_its_finding_and_a_path_cannot_forge_a_line() {
        let checks = [Check::ok("clock", "fine"), Check::failed("device", "is bad", "replace it").about("/a\nok")];
        assert_eq!(
            text(&checks),
            "ok       clock   fine\nFAILED   device  /a?ok: is bad\n                 fix: replace it\n"
        );
    }
}
