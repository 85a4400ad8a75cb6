//! Control commands of the ublk driver: adding, starting, recovering, deleting and listing devices. All of it blocks: call it
//! from blocking threads only.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::time::Duration;

use cairn_types::BLOCK_SIZE;
use io_uring::{IoUring, opcode, squeue, types};
use rustix::ioctl::opcode::{read, read_write};

use super::{DEPTH, SECTOR};
use crate::device_node::{self, Class};
use crate::numbered;

const CONTROL: &str = "ublk-control";
/// The oldest Linux that this was seen working with. Before 6.11 a device that is open cannot be deleted without waiting.
const OLDEST: [u32; 2] = [6, 12];

/// `struct ublksrv_ctrl_cmd`. Its size is encoded in each command's number.
type Header = [u8; 32];
const GET_INFO: u32 = read::<Header>(b'u', 0x02);
const ADD: u32 = read_write::<Header>(b'u', 0x04);
const START: u32 = read_write::<Header>(b'u', 0x06);
const SET_PARAMETERS: u32 = read_write::<Header>(b'u', 0x08);
const BEGIN_RECOVERY: u32 = read_write::<Header>(b'u', 0x10);
const END_RECOVERY: u32 = read_write::<Header>(b'u', 0x11);
const GET_FEATURES: u32 = read::<Header>(b'u', 0x13);
const DELETE_WITHOUT_WAITING: u32 = read::<Header>(b'u', 0x14);

const RECOVERY: u64 = 1 << 3;
const REISSUE: u64 = 1 << 4;
const USER_COPY: u64 = 1 << 7;

/// Maximum bytes of one read or write, and of one discard.
const MAX_DATA: u32 = 1 << 20;
const MAX_ZERO: u32 = 1 << 30;
/// If a server dies while it has all [`DEPTH`] requests, the driver notices only when a request times out.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// `struct ublksrv_ctrl_dev_info`: its bytes, and where its fields begin.
mod info {
    pub(super) const LEN: usize = 64;
    pub(super) const QUEUES: usize = 0;
    pub(super) const DEPTH: usize = 2;
    pub(super) const MAX_DATA: usize = 8;
    pub(super) const NUMBER: usize = 12;
    pub(super) const FLAGS: usize = 24;
    pub(super) const LABEL: usize = 32;
}

/// `struct ublk_params`, as far as its basic part and that for discards.
mod parameters {
    pub(super) const LEN: usize = 64;
    pub(super) const OWN_LEN: usize = 0;
    pub(super) const PARTS: usize = 4;
    pub(super) const READ_ONLY: usize = 8;
    pub(super) const LOGICAL_SHIFT: usize = 12;
    /// Three bytes: the physical block size, and the optimal and the minimum I/O size.
    pub(super) const BLOCK_SHIFTS: usize = 13;
    pub(super) const MAX_SECTORS: usize = 16;
    pub(super) const SECTORS: usize = 24;
    pub(super) const DISCARD_BLOCK: usize = 44;
    pub(super) const MAX_DISCARD_SECTORS: usize = 48;
    pub(super) const MAX_ZERO_SECTORS: usize = 52;
    pub(super) const MAX_DISCARD_RANGES: usize = 56;
}

/// One device, by number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct UblkDevice {
    /// The N of `/dev/ublkbN`.
    number: u32,
}

/// The parameters of a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Shape {
    /// Size in bytes.
    pub(crate) size: u64,
    /// Logical sector size in bytes. The physical one is always a block.
    pub(crate) sector_size: u32,
    pub(crate) read_only: bool,
}

impl Shape {
    /// As a `struct ublk_params`.
    fn parameters(self) -> [u8; parameters::LEN] {
        let sectors = |bytes: u32| (bytes / SECTOR as u32).to_ne_bytes();
        build_struct(&[
            (parameters::OWN_LEN, &(parameters::LEN as u32).to_ne_bytes()),
            (parameters::PARTS, &0b11_u32.to_ne_bytes()),
            (parameters::READ_ONLY, &u32::from(self.read_only).to_ne_bytes()),
            (parameters::LOGICAL_SHIFT, &[self.sector_size.ilog2() as u8]),
            (parameters::BLOCK_SHIFTS, &[BLOCK_SIZE.ilog2() as u8; 3]),
            (parameters::MAX_SECTORS, &sectors(MAX_DATA)),
            (parameters::SECTORS, &(self.size / SECTOR).to_ne_bytes()),
            (parameters::DISCARD_BLOCK, &BLOCK_SIZE.to_ne_bytes()),
            (parameters::MAX_DISCARD_SECTORS, &sectors(MAX_ZERO)),
            (parameters::MAX_ZERO_SECTORS, &sectors(MAX_ZERO)),
            (parameters::MAX_DISCARD_RANGES, &1_u16.to_ne_bytes()),
        ])
    }
}

/// Whether the driver answers.
///
/// # Errors
/// What is missing, and how to get it.
pub(crate) fn probe() -> Result<(), String> {
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    if release.split(['.', '-']).map_while(|part| part.parse::<u32>().ok()).lt(OLDEST) {
        return Err(format!("Linux {}.{} or later is needed", OLDEST[0], OLDEST[1]));
    }
    UblkDevice::ANY.command(GET_FEATURES, &mut [0; 8]).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => {
            "the kernel's ublk driver is not loaded; load it with `modprobe ublk_drv`".to_owned()
        }
        _ => format!("the kernel's ublk driver is not accessible ({error}); run as root, and allow io_uring"),
    })
}

/// Every device with its label, also those that were never started. Without the driver there is none.
pub(crate) fn devices() -> io::Result<Vec<(UblkDevice, u64)>> {
    let entries = match std::fs::read_dir("/sys/class/ublk-char") {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut found = Vec::new();
    for entry in entries {
        let name = entry?.file_name();
        let Some(number) = name.to_str().and_then(|name| name.strip_prefix("ublkc")?.parse().ok()) else { continue };
        let device = UblkDevice { number };
        found.extend(device.label()?.map(|label| (device, label)));
    }
    Ok(found)
}

impl UblkDevice {
    /// Lets the driver choose the number.
    const ANY: Self = Self { number: u32::MAX };

    /// A new device, which is no block device before it is started. The driver keeps the label and does not look at it.
    pub(crate) fn add(label: u64) -> io::Result<Self> {
        let mut wanted = build_struct::<{ info::LEN }>(&[
            (info::QUEUES, &1_u16.to_ne_bytes()),
            (info::DEPTH, &DEPTH.to_ne_bytes()),
            (info::MAX_DATA, &MAX_DATA.to_ne_bytes()),
            (info::NUMBER, &Self::ANY.number.to_ne_bytes()),
            (info::FLAGS, &(RECOVERY | REISSUE | USER_COPY).to_ne_bytes()),
            (info::LABEL, &label.to_ne_bytes()),
        ]);
        Self::ANY.command(ADD, &mut wanted)?;
        Ok(Self { number: u32::from_ne_bytes(field(&wanted, info::NUMBER)) })
    }

    /// Makes the block device appear. Its queue must be served already. It has no cache, so that it is sent no flushes.
    pub(crate) fn start(self, shape: Shape) -> io::Result<()> {
        self.command(SET_PARAMETERS, &mut shape.parameters())?;
        self.command(START, &mut [])?;
        device_node::ensure(Class::Block, &self.node())?;
        std::fs::write(format!("/sys/block/{}/queue/io_timeout", self.node()), CHECK_INTERVAL.as_millis().to_string())
    }

    /// Prepares for a new server, once the driver has noticed that the previous one has exited.
    pub(crate) fn begin_recovery(self) -> io::Result<()> {
        let busy = || match self.command(BEGIN_RECOVERY, &mut []) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => Ok(true),
            // A predecessor has begun the recovery already.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(false),
            begun => begun.map(|()| false),
        };
        if numbered::ends_within(CHECK_INTERVAL * 3, busy)? { Ok(()) } else { Err(io::ErrorKind::ResourceBusy.into()) }
    }

    /// Resumes requests. The queue must be served already.
    pub(crate) fn end_recovery(self) -> io::Result<()> {
        self.command(END_RECOVERY, &mut [])
    }

    /// Deletes the device if it still has this label; its users get errors. Waits for requests that a server has fetched.
    pub(crate) fn delete(self, label: u64) -> io::Result<()> {
        if self.label()? == Some(label) { self.command(DELETE_WITHOUT_WAITING, &mut []) } else { Ok(()) }
    }

    /// The label that it was added with; `None` once it is deleted.
    pub(crate) fn label(self) -> io::Result<Option<u64>> {
        let mut told = [0; info::LEN];
        match self.command(GET_INFO, &mut told) {
            // The second is what devices of users without privileges answer.
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENODEV | libc::EINVAL)) => Ok(None),
            asked => asked.map(|()| Some(u64::from_ne_bytes(field(&told, info::LABEL)))),
        }
    }

    /// Its parameters as its users see them; `None` if it was not started.
    pub(crate) fn shape(self) -> io::Result<Option<Shape>> {
        let Some(read_only) = numbered::attribute(&self.node(), "ro")? else { return Ok(None) };
        let Some(sector_size) = numbered::attribute(&self.node(), "queue/logical_block_size")? else { return Ok(None) };
        let sector_size = sector_size.parse().map_err(io::Error::other)?;
        Ok(Some(Shape { size: numbered::size(&self.node())?, sector_size, read_only: read_only == "1" }))
    }

    /// The block device's node.
    pub(crate) fn path(self) -> PathBuf {
        PathBuf::from(format!("/dev/{}", self.node()))
    }

    /// The server's end, which one process at a time can have open.
    pub(super) fn open(self) -> io::Result<File> {
        File::options().read(true).write(true).open(device_node::ensure(Class::Ublk, &format!("ublkc{}", self.number))?)
    }

    fn node(self) -> String {
        format!("ublkb{}", self.number)
    }

    /// One command on a ring of its own. The driver reads or fills `argument`.
    fn command(self, command: u32, argument: &mut [u8]) -> io::Result<()> {
        let control = File::options().read(true).write(true).open(device_node::ensure(Class::Misc, CONTROL)?)?;
        let mut ring = IoUring::<squeue::Entry128>::builder().build(1)?;
        let mut lent = argument.to_vec();
        let address = if lent.is_empty() { 0 } else { lent.as_mut_ptr() as u64 };
        // Fields: device, no specific queue, the argument, and the server's process id.
        let header = build_struct(&[
            (0, &self.number.to_ne_bytes()),
            (4, &u16::MAX.to_ne_bytes()),
            (6, &(lent.len() as u16).to_ne_bytes()),
            (8, &address.to_ne_bytes()),
            (16, &u64::from(std::process::id()).to_ne_bytes()),
        ]);
        let entry = opcode::UringCmd80::new(types::Fd(control.as_raw_fd()), command).cmd(header).build();
        // SAFETY: the entry points at `lent` alone, which is neither touched nor freed before the command has completed.
        unsafe { ring.submission().push(&entry) }.expect("a new ring is not full");
        let result = loop {
            if let Some(completed) = ring.completion().next() {
                break completed.result();
            }
            match ring.submit_and_wait(1) {
                Err(error) if error.kind() != io::ErrorKind::Interrupted => {
                    // The driver may still write there.
                    std::mem::forget(lent);
                    return Err(error);
                }
                _ => {}
            }
        };
        argument.copy_from_slice(&lent);
        if result < 0 { Err(io::Error::from_raw_os_error(-result)) } else { Ok(()) }
    }
}

/// Builds a kernel structure with these fields at these offsets, and zeros elsewhere.
pub(super) fn build_struct<const LEN: usize>(fields: &[(usize, &[u8])]) -> [u8; LEN] {
    let mut bytes = [0; LEN];
    for (at, value) in fields {
        bytes[*at..][..value.len()].copy_from_slice(value);
    }
    bytes
}

fn field<const LEN: usize>(bytes: &[u8], at: usize) -> [u8; LEN] {
    *bytes[at..].first_chunk().expect("a field lies within its structure")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_logical_sector_size_follows_the_volume() {
        let parameters = |sector_size| Shape { size: 1 << 20, sector_size, read_only: false }.parameters();
        let (mut small, large) = (parameters(512), parameters(4096));
        // logical_bs_shift, physical_bs_shift, io_opt_shift and io_min_shift of `struct ublk_param_basic`.
        assert_eq!(small[12..16], [9, 12, 12, 12]);
        small[12] = 12;
        assert_eq!(small, large);
    }
}
