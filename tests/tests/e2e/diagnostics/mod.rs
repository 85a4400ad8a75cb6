//! `cairn doctor` and `cairn support-bundle`, on real faults and real clusters.

mod bundle;
mod doctor;
mod long;
mod secrets;

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use cairn_tests::binary;

/// `cairn` without the settings of the machine that runs the test. Words are split at spaces.
fn cairn(line: &str, dir: &Path) -> Result<Command> {
    let mut command = Command::new(std::path::absolute(binary()?)?);
    command.args(line.split(' ')).arg("--dir").arg(dir);
    command.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
    Ok(command)
}

/// As [`cairn`], for the user nobody. The binary is opened first, because that user may not reach the checkout.
fn cairn_as_nobody(line: &str, dir: &Path) -> Result<Command> {
    let script = r#"exec setpriv --reuid=65534 --regid=65534 --clear-groups /proc/self/fd/3 "$@" 3< "$0""#;
    let (plain, mut command) = (cairn(line, dir)?, Command::new("/bin/sh"));
    command.args(["-c", script]).arg(plain.get_program()).args(plain.get_args());
    command.env_clear().env("PATH", "/usr/bin:/bin").current_dir("/");
    Ok(command)
}
