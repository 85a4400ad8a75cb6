//! A minimal generic netlink client: sends one command to a kernel driver and reads its reply.
//!
//! The kernel executes a command while it is being sent, so the answer is there when sending returns: nothing here
//! waits. Numbers are native-endian. Sources: netlink(7), `include/uapi/linux/genetlink.h`.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// The controller family, which resolves family names to ids.
const CONTROL: u16 = 16;
const GET_FAMILY: u8 = 3;
const FAMILY_ID: u16 = 1;
const FAMILY_NAME: u16 = 2;

/// `nlmsghdr` and `genlmsghdr`.
const HEADER: usize = 16;
const COMMAND_HEADER: usize = 4;
const REQUEST_AND_ACK: u16 = 1 | 4;
/// A message that carries an errno, or 0: the end of every answer.
const ERROR: u16 = 2;
const NESTED: u16 = 1 << 15;
/// Size of the receive buffer. Replies are much shorter.
const RECEIVE_BUFFER: usize = 16 << 10;

/// Encoded netlink attributes of a command or reply.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Attributes(Vec<u8>);

impl Attributes {
    pub(crate) fn u32(self, kind: u16, value: u32) -> Self {
        self.put(kind, &value.to_ne_bytes())
    }

    pub(crate) fn u64(self, kind: u16, value: u64) -> Self {
        self.put(kind, &value.to_ne_bytes())
    }

    /// Adds a string, with the terminating NUL that the kernel requires.
    pub(crate) fn text(self, kind: u16, value: &str) -> Self {
        self.put(kind, &[value.as_bytes(), b"\0"].concat())
    }

    pub(crate) fn nested(self, kind: u16, inner: &Self) -> Self {
        self.put(kind | NESTED, &inner.0)
    }

    fn put(mut self, kind: u16, value: &[u8]) -> Self {
        let len = 4 + value.len();
        self.0.extend_from_slice(&(len as u16).to_ne_bytes());
        self.0.extend_from_slice(&kind.to_ne_bytes());
        self.0.extend_from_slice(value);
        self.0.resize(self.0.len() + len.next_multiple_of(4) - len, 0);
        self
    }

    /// The value of the first attribute of this kind.
    pub(crate) fn find(&self, kind: u16) -> Option<&[u8]> {
        let mut rest = &self.0[..];
        loop {
            let (len, found) = (usize::from(number(rest, 0)?), number(rest, 2)?);
            let value = rest.get(4..len)?;
            if found & !NESTED == kind {
                return Some(value);
            }
            rest = rest.get(len.next_multiple_of(4)..)?;
        }
    }
}

/// A socket for the commands of one netlink family.
#[derive(Debug)]
pub(crate) struct Family {
    socket: OwnedFd,
    id: u16,
}

impl Family {
    /// # Errors
    /// `NotFound` when the kernel has no such family: its module is not loaded, or it is not shown in this network
    /// namespace.
    pub(crate) fn open(name: &str) -> io::Result<Self> {
        let socket =
            socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, Some(netlink::GENERIC))?;
        let control = Self { socket, id: CONTROL };
        let answer = control.ask(GET_FAMILY, &Attributes::default().text(FAMILY_NAME, name))?;
        let id = answer.find(FAMILY_ID).and_then(|value| number(value, 0)).ok_or(io::ErrorKind::InvalidData)?;
        Ok(Self { id, ..control })
    }

    /// Like `open`, in the network namespace of this file. A socket stays in the namespace in which it was made, so only a
    /// short-lived thread enters it.
    pub(crate) fn open_in(namespace: &Path, name: &str) -> io::Result<Self> {
        let open = || {
            let enter = |file: File| Ok(move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))?);
            File::open(namespace).and_then(enter).map_err(|error| {
                io::Error::other(format!("cannot enter the network namespace {}: {error}", namespace.display()))
            })?;
            Self::open(name)
        };
        std::thread::scope(|scope| {
            std::thread::Builder::new().spawn_scoped(scope, open)?.join().expect("opening a socket does not panic")
        })
    }

    /// Executes a command, and returns the reply's attributes, which may be empty.
    ///
    /// # Errors
    /// The driver's errno.
    pub(crate) fn ask(&self, command: u8, attributes: &Attributes) -> io::Result<Attributes> {
        send(&self.socket, &message(self.id, command, attributes), SendFlags::empty())?;
        let mut answer = Attributes::default();
        let mut buffer = vec![0; RECEIVE_BUFFER];
        loop {
            let (len, _) = recv(&self.socket, &mut buffer[..], RecvFlags::DONTWAIT)?;
            if collect(&buffer[..len], &mut answer)? {
                return Ok(answer);
            }
        }
    }
}

fn message(family: u16, command: u8, attributes: &Attributes) -> Vec<u8> {
    let len = (HEADER + COMMAND_HEADER + attributes.0.len()) as u32;
    let mut out = Vec::with_capacity(len as usize);
    out.extend_from_slice(&len.to_ne_bytes());
    out.extend_from_slice(&family.to_ne_bytes());
    out.extend_from_slice(&REQUEST_AND_ACK.to_ne_bytes());
    // Sequence number and port id: neither is needed with one command at a time.
    out.extend_from_slice(&[0; 8]);
    out.extend_from_slice(&[command, 1, 0, 0]);
    out.extend_from_slice(&attributes.0);
    out
}

/// Takes the attributes out of received messages; whether the answer is complete.
fn collect(mut received: &[u8], answer: &mut Attributes) -> io::Result<bool> {
    let corrupt = || io::Error::from(io::ErrorKind::InvalidData);
    while !received.is_empty() {
        let len = received.first_chunk().map(|bytes| u32::from_ne_bytes(*bytes) as usize).ok_or_else(corrupt)?;
        let body = received.get(HEADER..len).ok_or_else(corrupt)?;
        if number(received, 4) == Some(ERROR) {
            let errno = body.first_chunk().map(|bytes| i32::from_ne_bytes(*bytes)).ok_or_else(corrupt)?;
            return if errno == 0 { Ok(true) } else { Err(io::Error::from_raw_os_error(-errno)) };
        }
        answer.0.extend_from_slice(body.get(COMMAND_HEADER..).ok_or_else(corrupt)?);
        received = received.get(len.next_multiple_of(4)..).unwrap_or_default();
    }
    Ok(false)
}

fn number(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_ne_bytes([*bytes.get(at)?, *bytes.get(at + 1)?]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_are_laid_out_as_the_kernel_reads_them() {
        let inner = Attributes::default().u32(1, 7);
        let attributes = Attributes::default().text(2, "nbd").nested(3, &inner).u64(4, 1 << 40);
        #[cfg(target_endian = "little")]
        assert_eq!(
            attributes.0,
            [
                [8, 0, 2, 0, b'n', b'b', b'd', 0].as_slice(),
                &[12, 0, 3, 0x80, 8, 0, 1, 0, 7, 0, 0, 0],
                &[12, 0, 4, 0, 0, 0, 0, 0, 0, 1, 0, 0],
            ]
            .concat()
        );
        assert_eq!(attributes.find(4), Some(&(1u64 << 40).to_ne_bytes()[..]));
        assert_eq!(attributes.find(3), Some(&inner.0[..]));
        assert_eq!(attributes.find(9), None);
    }

    #[test]
    fn an_answer_ends_with_its_errno() {
        let data = message(20, 1, &Attributes::default().u32(1, 3));
        let ack = |errno: i32| {
            let mut bytes = message(ERROR, 0, &Attributes::default());
            bytes[HEADER..HEADER + 4].copy_from_slice(&errno.to_ne_bytes());
            bytes
        };
        let mut answer = Attributes::default();
        assert!(!collect(&data, &mut answer).unwrap(), "the end is still to come");
        assert!(collect(&ack(0), &mut answer).unwrap());
        assert_eq!(answer.find(1), Some(&3u32.to_ne_bytes()[..]));
        let refused = collect(&[data.clone(), ack(-libc::EBUSY)].concat(), &mut answer).unwrap_err();
        assert_eq!(refused.raw_os_error(), Some(libc::EBUSY));
        for len in 1..data.len() {
            assert!(collect(&data[..len], &mut answer).is_err(), "cut at {len}");
        }
    }

    #[test]
    fn this_kernel_knows_its_own_families() {
        assert!(Family::open("nlctrl").is_ok_and(|family| family.id == CONTROL));
        assert_eq!(Family::open("no-such-family").unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn a_namespace_that_cannot_be_entered_is_not_taken_for_a_missing_driver() {
        assert!(Family::open_in(Path::new("/proc/self/ns/net"), "nlctrl").is_ok());
        for wrong in ["/no-such-file", "/proc/self/ns/uts"] {
            let error = Family::open_in(Path::new(wrong), "nlctrl").unwrap_err();
            assert!(error.kind() == io::ErrorKind::Other && error.to_string().contains(wrong), "{error}");
        }
    }
}
