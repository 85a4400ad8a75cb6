//! Captures the packets that cross the switch of a [`Network`].

use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};

use anyhow::{Context, Result};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, eth, socket_with, sockopt};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::Network;

/// Bytes that the kernel keeps until [`Tap::packets`] reads them. Later packets are dropped.
const BUFFER_LEN: usize = 256 << 20;
/// More than the largest packet that segmentation offload leaves unsplit.
const MAX_PACKET_LEN: usize = 1 << 20;

/// A packet socket on all ports of the switch. It sees a packet when it enters and when it leaves.
#[derive(Debug)]
pub struct Tap(OwnedFd);

impl Tap {
    /// Starts to capture.
    ///
    /// # Errors
    /// When this kernel or this user has no packet sockets.
    pub fn start(network: &Network) -> Result<Self> {
        let switch = File::open(network.switch_namespace())?;
        // A socket stays in the namespace of the thread that made it.
        let open = move || {
            move_into_link_name_space(switch.as_fd(), Some(LinkNameSpaceType::Network))?;
            socket_with(
                AddressFamily::PACKET,
                SocketType::RAW,
                SocketFlags::NONBLOCK | SocketFlags::CLOEXEC,
                Some(eth::ALL),
            )
        };
        let socket =
            std::thread::spawn(open).join().expect("it does not panic").context("cannot open a packet socket")?;
        sockopt::set_socket_recv_buffer_size_force(&socket, BUFFER_LEN)?;
        Ok(Self(socket))
    }

    /// The packets since the start, with their headers.
    ///
    /// # Errors
    /// When the socket cannot be read.
    pub fn packets(self) -> Result<Vec<Vec<u8>>> {
        let (mut packets, mut buffer) = (Vec::new(), vec![0; MAX_PACKET_LEN]);
        loop {
            match rustix::io::read(&self.0, &mut buffer[..]) {
                Err(Errno::AGAIN) => return Ok(packets),
                len => packets.push(buffer[..len?].to_vec()),
            }
        }
    }
}
