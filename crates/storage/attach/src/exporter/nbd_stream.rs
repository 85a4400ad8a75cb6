//! The socket of an NBD connection, polled for writability only while its send buffer is full.
//!
//! tokio's own stream is always polled in both directions, and a unix socket reports writability whenever its peer has read.
//! So each reply would cause a needless wakeup.

use std::io::{self, IoSlice, Write};
use std::os::unix::net::UnixStream;

use bytes::BytesMut;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Bytes that the kernel is asked to hold for the client, so that a large answer leaves in one piece. It grants at most
/// `net.core.wmem_max`.
const SEND_BUFFER: usize = 1 << 20;

/// A socket that never blocks, watched by the runtime within which it was made.
pub(super) struct Stream {
    socket: AsyncFd<UnixStream>,
    awaits_writable: bool,
}

impl Stream {
    pub(super) fn new(socket: UnixStream) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        rustix::net::sockopt::set_socket_send_buffer_size(&socket, SEND_BUFFER)?;
        Self::watched(socket, false)
    }

    /// The same socket, with or without interest in writability.
    pub(super) fn awaiting_writable(self, awaits_writable: bool) -> io::Result<Self> {
        if awaits_writable == self.awaits_writable {
            Ok(self)
        } else {
            Self::watched(self.socket.into_inner(), awaits_writable)
        }
    }

    /// Writes what fits now, which may be nothing.
    pub(super) fn send_now(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match self.socket.get_ref().write_vectored(slices) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(0),
            written => written,
        }
    }

    /// Waits until it is worth trying to send again.
    pub(super) async fn writable(&self) -> io::Result<()> {
        self.socket.writable().await.map(|mut ready| ready.clear_ready())
    }

    /// Appends to `input`, which must have spare capacity. Returns 0 at the end of the stream. Cancel-safe.
    pub(super) async fn receive(&self, input: &mut BytesMut) -> io::Result<usize> {
        loop {
            let mut ready = self.socket.readable().await?;
            let read = ready.try_io(|socket| Ok(rustix::io::read(socket, input.spare_capacity_mut())?.0.len()));
            let Ok(read) = read else { continue };
            let len = read?;
            // SAFETY: the kernel has filled that many bytes at the start of the spare capacity.
            unsafe { input.set_len(input.len() + len) };
            // The socket is drained, so another read would only block.
            if input.len() < input.capacity() {
                ready.clear_ready();
            }
            return Ok(len);
        }
    }

    fn watched(socket: UnixStream, awaits_writable: bool) -> io::Result<Self> {
        let interest = if awaits_writable { Interest::READABLE | Interest::WRITABLE } else { Interest::READABLE };
        // SAFETY: the descriptor is owned by what is registered and stays open as long as it lives.
        let socket = unsafe { AsyncFd::register_with_interest(socket, interest) }?;
        Ok(Self { socket, awaits_writable })
    }
}
