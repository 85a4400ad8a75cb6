//! Devices of the kernel's nbd driver: connected to a socket, given another one, resized, disconnected, found again.
//!
//! A device has one connection and no limit to how long a request may take. With more connections, or with a limit,
//! the driver takes a slow answer for a dead server, hangs up and sends the request again, though it is being
//! executed. So it sends again only what was under way on a connection that has ended, once it has another one; it
//! looks for such requests every [`LOOKS_EVERY`].
//!
//! The driver keeps a text with each device, which tells us ours; numbers are used again. Source:
//! `include/uapi/linux/nbd-netlink.h`. All of it blocks: called from blocking threads only.

use std::fs::OpenOptions;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::device_node::{self, Class};
use crate::exporter::ExportError;
use crate::netlink::{Attributes, Family};
use crate::numbered;

const CONNECT: u8 = 1;
const DISCONNECT: u8 = 2;
const RECONFIGURE: u8 = 3;

const INDEX: u16 = 1;
const SIZE: u16 = 2;
const BLOCK: u16 = 3;
const TIMEOUT: u16 = 4;
const SERVER_FLAGS: u16 = 5;
const CLIENT_FLAGS: u16 = 6;
const SOCKETS: u16 = 7;
const DEAD_CONNECTION_TIMEOUT: u16 = 8;
const BACKEND: u16 = 10;

/// Both of a list of sockets and of what one of them is made of.
const SOCKET_ITEM: u16 = 1;
const SOCKET_FD: u16 = 1;
const DISCONNECT_ON_CLOSE: u64 = 1 << 1;

/// How often the driver looks for requests whose connection has ended. It writes a line into the kernel's log for each
/// that takes longer, whatever the reason.
const LOOKS_EVERY: Duration = Duration::from_secs(5);
/// How long requests wait for a successor before they fail: after that a machine can be shut down again.
const WAITS_FOR_SUCCESSOR: Duration = Duration::from_secs(600);

static HOST_NETWORK: OnceLock<PathBuf> = OnceLock::new();

/// One device, by number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NbdDevice {
    /// The N of `/dev/nbdN`.
    pub(crate) number: u32,
}

/// What a device is to be.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shape<'a> {
    /// The text by which it is found again.
    pub(crate) name: &'a str,
    /// Bytes.
    pub(crate) size: u64,
    /// Bytes. The driver reports it as both the logical and the physical sector size, and keeps it when it is reconfigured.
    pub(crate) sector_size: u32,
    /// What the server can do, in the protocol's flags.
    pub(crate) flags: u16,
}

/// Whether the driver answers.
///
/// # Errors
/// `NotFound` when its module is not loaded, or it cannot be reached from this network namespace.
pub(crate) fn probe() -> io::Result<()> {
    driver().map(drop)
}

/// Before Linux 6.4 the driver answers only in the host's network namespace. Names the file of that namespace, for this process.
pub(crate) fn set_host_network(namespace: &Path) {
    HOST_NETWORK.get_or_init(|| namespace.to_owned());
}

/// Has the kernel run the host's `modprobe nbd`, and waits for it. [`probe`] tells the result.
///
/// When a process with CAP_SYS_MODULE asks for a network interface that does not exist, the kernel loads the module of that name
/// (`dev_load` in `net/core/dev_ioctl.c`). So a container needs neither the host's modules nor a modprobe that can read them.
pub(crate) fn load_module() {
    if let Ok(socket) = UnixDatagram::unbound() {
        // It fails also when the module has been loaded, since nbd is no interface.
        let _ = rustix::net::netdevice::name_to_index(&socket, "nbd");
    }
}

fn driver() -> io::Result<Family> {
    match (Family::open("nbd"), HOST_NETWORK.get()) {
        (Err(error), Some(namespace)) if error.kind() == io::ErrorKind::NotFound => Family::open_in(namespace, "nbd"),
        (opened, _) => opened,
    }
}

impl NbdDevice {
    /// Has the driver speak to whoever serves the other end of this socket, from a free device. Nothing is read before
    /// somebody opens it.
    ///
    /// # Errors
    /// When the driver refuses, or is older than Linux 5.14; no device is left then.
    pub(crate) fn connect(socket: OwnedFd, shape: Shape<'_>) -> Result<Self, ExportError> {
        let step = "connecting a device of the nbd driver";
        let wanted = Attributes::default()
            .u64(SIZE, shape.size)
            .u64(BLOCK, u64::from(shape.sector_size))
            .u64(TIMEOUT, 0)
            .u64(SERVER_FLAGS, u64::from(shape.flags))
            .u64(DEAD_CONNECTION_TIMEOUT, WAITS_FOR_SUCCESSOR.as_secs())
            .nested(SOCKETS, &sockets(&socket))
            .text(BACKEND, shape.name);
        let answer = driver().and_then(|driver| driver.ask(CONNECT, &wanted)).map_err(ExportError::system(step))?;
        let number = answer.find(INDEX).and_then(|value| value.first_chunk()).map(|bytes| u32::from_ne_bytes(*bytes));
        let number = number.ok_or(io::ErrorKind::InvalidData).map_err(ExportError::system(step))?;
        let device = Self { number };
        device.settle(shape.name).inspect_err(|_| drop(device.hang_up()))?;
        Ok(device)
    }

    fn settle(self, name: &str) -> Result<(), ExportError> {
        if !self.is_of(name).map_err(ExportError::system("looking at the nbd device"))? {
            let reason = "the kernel's nbd driver does not keep names of devices; Linux 5.14 or later is needed".into();
            return Err(ExportError::Unavailable { exporter: "kernel-nbd", reason });
        }
        device_node::ensure(Class::Block, &self.node())
            .map_err(ExportError::system("creating the nbd device's node"))?;
        let clock = format!("/sys/block/{}/queue/io_timeout", self.node());
        std::fs::write(clock, LOOKS_EVERY.as_millis().to_string())
            .map_err(ExportError::system("setting how often the nbd driver looks for lost requests"))
    }

    /// Its node.
    pub(crate) fn path(self) -> PathBuf {
        PathBuf::from(format!("/dev/{}", self.node()))
    }

    /// The device that a node is of.
    pub(crate) fn of_path(path: &Path) -> Option<Self> {
        let number = path.to_str()?.strip_prefix("/dev/nbd")?.parse().ok()?;
        Some(Self { number })
    }

    /// The text it was connected with; none once it is disconnected and nobody has it open any more.
    ///
    /// # Errors
    /// When the kernel cannot be asked.
    pub(crate) fn name(self) -> io::Result<Option<String>> {
        numbered::attribute(&self.node(), "backend")
    }

    /// Whether it was connected with this text, and still is.
    ///
    /// # Errors
    /// When the kernel cannot be asked.
    pub(crate) fn is_of(self, name: &str) -> io::Result<bool> {
        Ok(self.name()?.as_deref() == Some(name))
    }

    /// Bytes, as whoever has it open sees it.
    ///
    /// # Errors
    /// When the kernel does not know the device.
    pub(crate) fn size(self) -> io::Result<u64> {
        numbered::size(&self.node())
    }

    /// Whether it refuses writes.
    ///
    /// # Errors
    /// When the kernel cannot be asked.
    pub(crate) fn is_read_only(self) -> io::Result<bool> {
        Ok(numbered::attribute(&self.node(), "ro")?.as_deref() == Some("1"))
    }

    /// Gives the device another connection in place of one that has ended: `ours` is the end that we serve, `theirs`
    /// the driver's. `false` while the old one has not ended for the driver: ask again.
    ///
    /// The size is not told here, though it may have changed: newer drivers wait with it for the requests under way,
    /// and these wait for the connection. What a predecessor may have begun, `disconnect_idle`, is taken back.
    ///
    /// # Errors
    /// When the device is not connected under this name any more.
    pub(crate) fn reconnect(self, name: &str, ours: impl AsFd, theirs: OwnedFd) -> io::Result<bool> {
        let wanted = self.named(name).u64(CLIENT_FLAGS, 0).nested(SOCKETS, &sockets(&theirs));
        driver()?.ask(RECONFIGURE, &wanted)?;
        // The driver does not say whether it had use for a socket. If not, nobody has the other end now.
        drop(theirs);
        let mut end = [PollFd::new(&ours, PollFlags::empty())];
        poll(&mut end, Some(&Timespec { tv_sec: 0, tv_nsec: 0 }))?;
        Ok(!end[0].revents().contains(PollFlags::HUP))
    }

    /// The device has this many bytes from here on. Newer drivers wait until the requests under way are answered, and
    /// take no other command for any device meanwhile: only for a device that is served, by a cluster that answers.
    ///
    /// # Errors
    /// When the driver refuses.
    pub(crate) fn resize(self, name: &str, size: u64) -> io::Result<()> {
        driver()?.ask(RECONFIGURE, &self.named(name).u64(SIZE, size)).map(drop)
    }

    /// Ends the connection, and fails whatever is under way. The device is free once nobody has it open. One that is
    /// not connected under this name any more is left alone.
    ///
    /// # Errors
    /// When the driver refuses.
    pub(crate) fn disconnect(self, name: &str) -> io::Result<()> {
        // The driver itself asks for no name here.
        if self.is_of(name)? { self.hang_up() } else { Ok(()) }
    }

    fn hang_up(self) -> io::Result<()> {
        driver()?.ask(DISCONNECT, &Attributes::default().u32(INDEX, self.number)).map(drop)
    }

    /// Disconnects it once nobody has it open any more, and waits for that up to `patience`. Returns whether it is
    /// disconnected; otherwise that happens at the last close, unless `keep_connected` is called.
    ///
    /// # Errors
    /// When the driver refuses.
    pub(crate) fn disconnect_idle(self, name: &str, patience: Duration) -> io::Result<bool> {
        driver()?.ask(RECONFIGURE, &self.named(name).u64(CLIENT_FLAGS, DISCONNECT_ON_CLOSE))?;
        numbered::ends_within(patience, || {
            if self.is_of(name)? {
                // What counts is a close: here is one.
                drop(OpenOptions::new().read(true).open(self.path())?);
            }
            self.is_of(name)
        })
    }

    /// Takes back a `disconnect_idle` that found the device open. Returns whether it is connected still.
    ///
    /// # Errors
    /// When the driver refuses.
    pub(crate) fn keep_connected(self, name: &str) -> io::Result<bool> {
        match driver()?.ask(RECONFIGURE, &self.named(name).u64(CLIENT_FLAGS, 0)) {
            // It was closed just now.
            Err(_) if !self.is_of(name)? => Ok(false),
            kept => kept.map(|_| true),
        }
    }

    /// The driver changes a device only for who knows its name.
    fn named(self, name: &str) -> Attributes {
        Attributes::default().u32(INDEX, self.number).text(BACKEND, name)
    }

    fn node(self) -> String {
        format!("nbd{}", self.number)
    }
}

fn sockets(socket: &OwnedFd) -> Attributes {
    let socket = Attributes::default().u32(SOCKET_FD, socket.as_raw_fd() as u32);
    Attributes::default().nested(SOCKET_ITEM, &socket)
}

/// Every device whose name satisfies `wanted`, with that name. Without the driver there is none.
///
/// # Errors
/// When the kernel's list cannot be read.
pub(crate) fn connected(wanted: impl Fn(&str) -> bool) -> io::Result<Vec<(NbdDevice, String)>> {
    let found = numbered::known("nbd", |number| NbdDevice { number }.name(), wanted)?;
    Ok(found.into_iter().map(|(number, name)| (NbdDevice { number }, name)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_names_its_device() {
        let device = NbdDevice { number: 12 };
        assert_eq!(NbdDevice::of_path(&device.path()), Some(device));
        assert_eq!(NbdDevice::of_path(Path::new("/dev/nbd0p1")), None);
        assert_eq!(NbdDevice::of_path(Path::new("/dev/loop1")), None);
    }
}
