//! Starts the supervisor through the package's systemd unit, where that unit is set up for this cluster.
//!
//! A supervisor that is started from a shell belongs to the login session. At shutdown systemd would signal it and all
//! daemons at once, before the volumes are unmounted. As a unit it stops them in order.

use std::path::Path;
use std::process::Command;

use crate::failure::{Code, Failure, Outcome};

const UNIT: &str = "cairn.service";
/// Exists only where systemd is the init system (sd_booted(3)).
const BOOTED: &str = "/run/systemd/system";

/// How the unit relates to one cluster directory.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Unit {
    /// There is no systemd, or no enabled unit that runs this binary.
    Absent,
    /// It runs this binary with another directory.
    OtherDirectory,
    /// It runs this binary with this directory.
    Ours,
}

pub(crate) fn unit(binary: &Path, dir: &Path) -> Unit {
    properties().map_or(Unit::Absent, |properties| classify(&properties, binary, dir))
}

/// Whether the supervisor with this pid is the unit's main process.
///
/// # Errors
/// When it is, and the unit would start the next one from another file than `binary`.
pub(crate) fn runs_supervisor(pid: u32, binary: &Path) -> Result<bool, Failure> {
    properties().map_or(Ok(false), |properties| is_main_process(&properties, pid, binary))
}

fn properties() -> Option<String> {
    if !Path::new(BOOTED).exists() {
        return None;
    }
    let shown = Command::new("systemctl")
        .args(["show", "--property=UnitFileState,ExecStart,Environment,MainPID", UNIT])
        .output();
    Some(String::from_utf8_lossy(&shown.ok()?.stdout).into_owned())
}

fn property<'a>(properties: &'a str, name: &str) -> &'a str {
    properties.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default()
}

fn is_main_process(properties: &str, pid: u32, binary: &Path) -> Result<bool, Failure> {
    if property(properties, "MainPID=").parse() != Ok(pid) {
        return Ok(false);
    }
    let command = property(properties, "ExecStart=").strip_prefix("{ path=").unwrap_or_default();
    let program = command.split(" ;").next().unwrap_or_default();
    if Path::new(program) == binary || std::fs::canonicalize(program).is_ok_and(|program| program == binary) {
        return Ok(true);
    }
    let message = format!(
        "{UNIT} runs this host's supervisor from {program}, not from {}; install the release there first, then pass \
         --binary {program}",
        binary.display()
    );
    Err(Failure::new(Code::Failed, message))
}

pub(crate) fn start() -> Outcome {
    let output = Command::new("systemctl").args(["start", UNIT]).output();
    let output = output.map_err(Failure::while_("cannot run systemctl"))?;
    if output.status.success() {
        return Ok(());
    }
    let cause = String::from_utf8_lossy(&output.stderr);
    Err(Failure::new(Code::Failed, format!("cannot start {UNIT}: {}; see `journalctl -u cairn`", cause.trim())))
}

fn classify(properties: &str, binary: &Path, dir: &Path) -> Unit {
    let property = |name| property(properties, name);
    let runs_binary = property("ExecStart=").starts_with(&format!("{{ path={} ;", binary.display()));
    if property("UnitFileState=") != "enabled" || !runs_binary {
        return Unit::Absent;
    }
    // systemctl quotes an assignment that has a space in it.
    let environment = format!(" {}", property("Environment="));
    let quoted = environment.split_once(" \"CAIRN_DIR=").and_then(|(_, rest)| rest.split('"').next());
    let value = quoted.or_else(|| environment.split_once(" CAIRN_DIR=")?.1.split(' ').next());
    let resolved = |path: &Path| std::fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    match value {
        Some(value) if resolved(Path::new(value)) == resolved(dir) => Unit::Ours,
        _ => Unit::OtherDirectory,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(state: &str, environment: &str, binary: &str, dir: &str) -> Unit {
        let properties = format!(
            "ExecStart={{ path=/usr/bin/cairn ; argv[]=/usr/bin/cairn supervise --dir ${{CAIRN_DIR}} ; pid=0 }}\n\
             Environment={environment}\nUnitFileState={state}\n"
        );
        classify(&properties, Path::new(binary), Path::new(dir))
    }

    #[test]
    fn the_unit_is_used_only_for_its_own_binary_and_directory() {
        let (binary, environment) = ("/usr/bin/cairn", "CAIRN_LOG=debug CAIRN_DIR=/srv/cairn/");
        assert_eq!(of("enabled", environment, binary, "/srv/cairn"), Unit::Ours);
        assert_eq!(of("enabled", "\"CAIRN_DIR=/srv/my disk\" A=b", binary, "/srv/my disk"), Unit::Ours);
        assert_eq!(of("enabled", environment, binary, "/srv/cairn2"), Unit::OtherDirectory);
        assert_eq!(of("enabled", environment, "/root/.cargo/bin/cairn", "/srv/cairn"), Unit::Absent);
        assert_eq!(of("disabled", environment, binary, "/srv/cairn"), Unit::Absent);
        assert_eq!(classify("UnitFileState=\n", Path::new(binary), Path::new("/srv/cairn")), Unit::Absent);
    }

    #[test]
    fn a_supervisor_of_the_unit_restarts_only_on_the_binary_of_the_unit() {
        let properties = "MainPID=41\nExecStart={ path=/usr/bin/cairn ; argv[]=/usr/bin/cairn supervise ; pid=41 }\n";
        assert!(is_main_process(properties, 41, Path::new("/usr/bin/cairn")).unwrap());
        assert!(!is_main_process(properties, 42, Path::new("/opt/cairn")).unwrap());
        let refusal = is_main_process(properties, 41, Path::new("/opt/cairn")).unwrap_err().message;
        assert!(refusal.contains("--binary /usr/bin/cairn"), "{refusal}");
    }
}
