//! `cargo xtask vm`: volumes as devices of the kernel's nbd and ublk drivers, seen working under Debian's own kernel.
//!
//! The machine that tests run on may have another kernel, and no modules. So a guest is booted in QEMU: Debian's kernel
//! package, unpacked and never installed, and an initramfs with the finished binaries, which is made on the spot. The
//! guest tells its story on its console ([`guest`]); here it is only watched, and whatever became of it nothing stays.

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

/// What the guest's cluster writes to; the file is sparse.
const DISK_BYTES: u64 = 8 << 30;
/// The guest says what it does, step by step, and ends a step that takes too long by its own clock. One that says nothing
/// for so long is hung.
const SILENCE: Duration = Duration::from_secs(900);
/// All of it, in a processor that is emulated by a busy one.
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
    /// The story itself, within the guest.
    #[arg(long, hide = true)]
    inside: bool,
    /// Only this suite. Each boots a guest of its own.
    #[arg(long, value_enum, conflicts_with = "run")]
    suite: Option<Suite>,
    /// A kernel's package instead of this Debian's: linux-image-....deb.
    #[arg(long, value_name = "PATH")]
    kernel: Option<PathBuf>,
    /// Instead of the story: a line of shell, in a guest that has cgroup v2 and reads this machine's files.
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
        return boot(image::Story::Line(line), options);
    }
    let cairn = binary::cairn(Profile::Dev)?;
    let suites = options.suite.as_ref().map_or(Suite::value_variants(), std::slice::from_ref);
    suites.iter().try_for_each(|suite| boot(image::Story::Suite(*suite, &cairn), options))
}

fn boot(story: image::Story<'_>, options: &Options) -> Result<()> {
    let folder = Folder::make()?;
    let image = image::make(&folder.0, story, options.kernel.as_deref())?;
    let disk = folder.0.join("disk");
    File::create(&disk).and_then(|file| file.set_len(DISK_BYTES)).context("cannot make the guest's disk")?;
    println!("\nbooting {} (emulated: expect minutes)", image.release);
    let start = Instant::now();
    Guest::boot(&image, &disk, options.run.is_some())?.follow(start)?;
    println!("the guest's story held; {} s", start.elapsed().as_secs());
    Ok(())
}

/// Everything of one run. Dropping it takes it away.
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

/// A running QEMU. Dropping it ends it.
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
        // The guest's clock goes by its instructions, and skips what it idles away: its time limits and its pauses are the
        // same on a busy machine.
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

    /// Shows what the guest says until it is off, and whether it said that all held.
    fn follow(mut self, start: Instant) -> Result<()> {
        let (mut held, mut heard) = (false, Instant::now());
        loop {
            interrupt::check()?;
            match self.lines.recv_timeout(Duration::from_millis(200)) {
                Ok(line) => {
                    println!("{line}");
                    heard = Instant::now();
                    held |= line == guest::HELD;
                }
                Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) if heard.elapsed() > SILENCE => {
                    bail!("the guest hangs: it has said nothing for {} s", SILENCE.as_secs())
                }
                Err(RecvTimeoutError::Timeout) => {}
            }
            if start.elapsed() > LIMIT {
                bail!("the guest took longer than {} s", LIMIT.as_secs());
            }
        }
        let status = self.process.wait().context("QEMU cannot be waited for")?;
        if !held || !status.success() {
            bail!("the story did not hold in the guest; its last lines say why (QEMU ended with {status})");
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
