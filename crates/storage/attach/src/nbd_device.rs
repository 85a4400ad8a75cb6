//! Devices of the kernel's nbd driver: connecting, reconnecting, resizing, disconnecting and listing.
//!
//! A device has one connection and no request timeout. With more connections or a timeout, the driver would take a slow reply
//! for a dead server, disconnect, and resend a request that is still executing. As configured, it resends only the requests
//! of a closed connection, once it has a new one. It checks for such requests every [`CHECK_INTERVAL`].
//!
//! Device numbers are reused, so Cairn identifies its devices by the name that the driver stores with each. Source:
//! `include/uapi/linux/nbd-netlink.h`. All of it blocks: call it from blocking threads only.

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

/// Attribute type of an item in a socket list. The descriptor inside an item has the same number.
const SOCKET_ITEM: u16 = 1;
const SOCKET_FD: u16 = 1;
const DISCONNECT_ON_CLOSE: u64 = 1 << 1;

/// How often the driver checks for requests whose connection has closed. It writes a kernel log line for each request that
/// takes longer, whatever the reason.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long requests wait for a successor before they fail. The limit lets a machine shut down eventually.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(600);

static HOST_NETWORK: OnceLock<PathBuf> = OnceLock::new();

/// One device, by number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NbdDevice {
    /// The N of `/dev/nbdN`.
    pub(crate) number: u32,
}

/// The parameters of a new device.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shape<'a> {
    /// The name that identifies the device.
    pub(crate) name: &'a str,
    /// Size in bytes.
    pub(crate) size: u64,
    /// Bytes. The driver reports it as both the logical and the physical sector size, and keeps it when it is reconfigured.
    pub(crate) sector_size: u32,
    /// The server's NBD transmission flags.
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
    /// Connects a free device to the server at the other end of `socket`. Nothing is read until the device is opened.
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
            .u64(DEAD_CONNECTION_TIMEOUT, SUCCESSOR_TIMEOUT.as_secs())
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
        if !self.is_of(name).map_err(ExportError::system("inspecting the nbd device"))? {
            let reason = "the kernel's nbd driver does not keep names of devices; Linux 5.14 or later is needed".into();
            return Err(ExportError::Unavailable { exporter: "kernel-nbd", reason });
        }
        device_node::ensure(Class::Block, &self.node())
            .map_err(ExportError::system("creating the nbd device's node"))?;
        let clock = format!("/sys/block/{}/queue/io_timeout", self.node());
        std::fs::write(clock, CHECK_INTERVAL.as_millis().to_string())
            .map_err(ExportError::system("setting the nbd driver's check interval for lost requests"))
    }

    /// The path of the device node.
    pub(crate) fn path(self) -> PathBuf {
        PathBuf::from(format!("/dev/{}", self.node()))
    }

    /// The nbd device with this node path.
    pub(crate) fn of_path(path: &Path) -> Option<Self> {
        let number = path.to_str()?.strip_prefix("/dev/nbd")?.parse().ok()?;
        Some(Self { number })
    }

    /// The name that it was connected with; `None` once it is disconnected and closed.
    ///
    /// # Errors
    /// When the kernel cannot be asked.
    pub(crate) fn name(self) -> io::Result<Option<String>> {
        numbered::attribute(&self.node(), "backend")
    }

    /// Whether it is still connected under this name.
    ///
    /// # Errors
    /// When the kernel cannot be asked.
    pub(crate) fn is_of(self, name: &str) -> io::Result<bool> {
        Ok(self.name()?.as_deref() == Some(name))
    }

    /// The size in bytes, as the device's users see it.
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

    /// Replaces the device's closed connection: `ours` is the server's end, `theirs` the driver's. Returns `false` while the
    /// driver has not noticed that the old one is closed; retry then.
    ///
    /// The size is not set here, although it may have changed: newer drivers would wait for the in-flight requests, which
    /// wait for the connection. A predecessor's pending `disconnect_idle` is cancelled.
    ///
    /// # Errors
    /// When the device is not connected under this name any more.
    pub(crate) fn reconnect(self, name: &str, ours: impl AsFd, theirs: OwnedFd) -> io::Result<bool> {
        let wanted = self.named(name).u64(CLIENT_FLAGS, 0).nested(SOCKETS, &sockets(&theirs));
        driver()?.ask(RECONFIGURE, &wanted)?;
        // The driver does not report whether it took the socket. If it did not, the other end is closed now.
        drop(theirs);
        let mut end = [PollFd::new(&ours, PollFlags::empty())];
        poll(&mut end, Some(&Timespec { tv_sec: 0, tv_nsec: 0 }))?;
        Ok(!end[0].revents().contains(PollFlags::HUP))
    }

    /// Sets the size in bytes. Newer drivers wait for the in-flight requests, and block commands for all devices meanwhile.
    /// So call it only for a device that is served by a responsive cluster.
    ///
    /// # Errors
    /// When the driver refuses.
    pub(crate) fn resize(self, name: &str, size: u64) -> io::Result<()> {
        driver()?.ask(RECONFIGURE, &self.named(name).u64(SIZE, size)).map(drop)
    }

    /// Closes the connection, and fails the in-flight requests. The device becomes free at its last close. Does nothing if it
    /// is no longer connected under this name.
    ///
    /// # Errors
    /// When the driver refuses.
    pub(crate) fn disconnect(self, name: &str) -> io::Result<()> {
        // The driver does not check the name for this command.
        if self.is_of(name)? { self.hang_up() } else { Ok(()) }
    }

    fn hang_up(self) -> io::Result<()> {
        driver()?.ask(DISCONNECT, &Attributes::default().u32(INDEX, self.number)).map(drop)
    }

    /// Disconnects the device at its last close, and waits for that up to `timeout`. Returns whether it is disconnected;
    /// otherwise that happens at the last close, unless `keep_connected` is called.
    ///
    /// # Errors
    /// When the driver refuses.
    pub(crate) fn disconnect_idle(self, name: &str, timeout: Duration) -> io::Result<bool> {
        driver()?.ask(RECONFIGURE, &self.named(name).u64(CLIENT_FLAGS, DISCONNECT_ON_CLOSE))?;
        numbered::ends_within(timeout, || {
            if self.is_of(name)? {
                // The driver disconnects only on a close, so cause one.
                drop(OpenOptions::new().read(true).open(self.path())?);
            }
            self.is_of(name)
        })
    }

    /// Cancels a `disconnect_idle` that found the device open. Returns whether it is still connected.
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

    /// The driver reconfigures a device only if the command has its name.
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
