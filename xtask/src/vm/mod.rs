//! `cargo xtask vm`: tests the nbd and ublk exporters under Debian's kernel.
//!
//! The test machine may have another kernel and no modules, so this boots a QEMU guest. The guest uses Debian's kernel
//! package, unpacked but never installed, and a freshly built initramfs with the binaries. It runs the scenario ([`guest`])
//! and reports on its console. This module watches the console and always cleans up afterwards.

mod guest;
mod image;
mod pod;
mod writer;

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use cairn_tests::interrupt;
use clap::{Args, ValueEnum};

use crate::binary::{self, Profile};
use crate::machine::{self, Need, Package};

const QEMU: Package = Package {
    name: "qemu-system-x86",
    shown_by: &["/usr/bin/qemu-system-x86_64"],
    purpose: "boots a machine with another kernel",
};

/// Size of the guest's disk, a sparse file.
const DISK_BYTES: u64 = 8 << 30;
/// The guest reports each step and enforces step timeouts by its own clock. If it prints nothing for this long, it has hung.
const HANG_TIMEOUT: Duration = Duration::from_secs(900);
/// Timeout for the whole run, allowing for emulation on a busy machine.
const LIMIT: Duration = Duration::from_secs(3600);

/// What one guest tests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Suite {
    /// Every exporter, on Debian's newest kernel.
    Devices,
    /// The attach daemon as the chart runs it, on Debian's default kernel.
    Pod,
}

#[derive(Args)]
pub(crate) struct Options {
    /// Run the scenario itself; used inside the guest.
    #[arg(long, hide = true)]
    inside: bool,
    /// Only this suite. Each boots a guest of its own.
    #[arg(long, value_enum, conflicts_with = "run")]
    suite: Option<Suite>,
    /// A kernel's package instead of this Debian's: linux-image-....deb.
    #[arg(long, value_name = "PATH")]
    kernel: Option<PathBuf>,
    /// Run this shell command instead of the scenario, in a guest that has cgroup v2 and can read this machine's files.
    #[arg(long, value_name = "LINE")]
    run: Option<String>,
}

/// Boots the guest and follows it to its end.
pub(crate) fn run(options: &Options) -> Result<()> {
    if options.inside {
        return guest::run(options.suite.unwrap_or(Suite::Devices));
    }
    machine::prepare(Need::Run)?;
    machine::install(&[&QEMU])?;
    interrupt::install()?;
    if let Some(line) = &options.run {
        return boot(image::Workload::Line(line), options);
    }
    let cairn = binary::cairn(Profile::Dev)?;
    let suites = options.suite.as_ref().map_or(Suite::value_variants(), std::slice::from_ref);
    suites.iter().try_for_each(|suite| boot(image::Workload::Suite(*suite, &cairn), options))
}

fn boot(workload: image::Workload<'_>, options: &Options) -> Result<()> {
    let folder = Folder::make()?;
    let image = image::make(&folder.0, workload, options.kernel.as_deref())?;
    let disk = folder.0.join("disk");
    File::create(&disk).and_then(|file| file.set_len(DISK_BYTES)).context("cannot make the guest's disk")?;
    println!("\nbooting {} (emulated: expect minutes)", image.release);
    let start = Instant::now();
    Guest::boot(&image, &disk, options.run.is_some())?.follow(start)?;
    println!("the guest's scenario passed in {} s", start.elapsed().as_secs());
    Ok(())
}

/// The working directory of one run, removed on drop.
struct Folder(PathBuf);

impl Folder {
    fn make() -> Result<Self> {
        let folder = Self(PathBuf::from(format!("/var/tmp/cairn-vm-{}", std::process::id())));
        std::fs::create_dir(&folder.0).with_context(|| format!("cannot make {}", folder.0.display()))?;
        Ok(folder)
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// A running QEMU process, killed on drop.
struct Guest {
    process: Child,
    lines: Receiver<String>,
}

impl Guest {
    fn boot(image: &image::Image, disk: &Path, borrows: bool) -> Result<Self> {
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "nice", "-n", "15", "qemu-system-x86_64"]);
        command.args([
            "-accel",
            "tcg",
            "-cpu",
            "max",
            "-smp",
            "1",
            "-m",
            if borrows { "3072" } else { "1024" },
            "-nodefaults",
            "-no-reboot",
        ]);
        // The guest's clock counts instructions and skips idle time, so its timeouts and pauses do not depend on host load.
        let clock = if borrows { "shift=0,sleep=off" } else { "shift=2,sleep=off" };
        command.args(["-icount", clock, "-display", "none", "-serial", "stdio"]);
        command.arg("-kernel").arg(&image.kernel).arg("-initrd").arg(&image.initramfs);
        command.args(["-append", "console=ttyS0 quiet panic=-1 no_timer_check"]);
        command.args(["-drive", &format!("file={},if=virtio,format=raw,cache=unsafe", disk.display())]);
        if borrows {
            command.args(["-virtfs", "local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap"]);
        }
        let mut process = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot start `setpriv`; Debian's package util-linux has it")?;
        let console = BufReader::new(process.stdout.take().context("QEMU has no console")?);
        let (said, lines) = channel();
        std::thread::spawn(move || {
            for line in console.split(b'\n').map_while(Result::ok) {
                if said.send(String::from_utf8_lossy(&line).trim_end().to_owned()).is_err() {
                    return;
                }
            }
        });
        Ok(Self { process, lines })
    }

    /// Prints the guest's console until it powers off, and checks that it reported success.
    fn follow(mut self, start: Instant) -> Result<()> {
        let (mut held, mut heard) = (false, Instant::now());
        loop {
            interrupt::check()?;
            match self.lines.recv_timeout(Duration::from_millis(200)) {
                Ok(line) => {
                    println!("{line}");
                    heard = Instant::now();
                    held |= line == guest::PASSED;
                }
                Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) if heard.elapsed() > HANG_TIMEOUT => {
                    bail!("the guest has hung: no output for {} s", HANG_TIMEOUT.as_secs())
                }
                Err(RecvTimeoutError::Timeout) => {}
            }
            if start.elapsed() > LIMIT {
                bail!("the guest took longer than {} s", LIMIT.as_secs());
            }
        }
        let status = self.process.wait().context("cannot wait for QEMU")?;
        if !held || !status.success() {
            bail!("the scenario failed in the guest; see its last lines (QEMU ended with {status})");
        }
        Ok(())
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
