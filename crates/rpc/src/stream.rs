//! A tokio socket of either kind, seen from a poll function as a non-blocking reader and writer.

use std::io::{self, IoSlice, Read, Write};
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use rustix::io::Errno;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};

use crate::Address;

/// What was sent and is not acknowledged after this long ends a TCP connection. Longer than the silence after which an
/// OSD is held to be gone; without it, a cut of some seconds would last as long again after its end, until TCP, whose
/// pauses double, tries its luck once more.
const UNACKNOWLEDGED_MS: u32 = 3000;

/// A connection over which nothing was said for this long is asked whether anybody is there: a host that lost its power says
/// no goodbye, and an OSD has only so many connections.
const QUIET: Duration = Duration::from_secs(10);
/// Between two such questions.
const ASK_AGAIN: Duration = Duration::from_secs(1);

/// What every TCP socket of the data path is set to.
///
/// # Errors
/// What the system says.
pub fn tune(socket: &impl AsFd) -> io::Result<()> {
    rustix::net::sockopt::set_tcp_nodelay(socket, true)?;
    rustix::net::sockopt::set_tcp_user_timeout(socket, UNACKNOWLEDGED_MS)?;
    rustix::net::sockopt::set_tcp_keepidle(socket, QUIET)?;
    rustix::net::sockopt::set_tcp_keepintvl(socket, ASK_AGAIN)?;
    rustix::net::sockopt::set_socket_keepalive(socket, true)?;
    Ok(())
}

/// What every unix socket of the data path is set to: its buffer does not grow by itself, as that of TCP does.
///
/// # Errors
/// What the system says. It gives less than is asked for without saying so (`net.core.wmem_max`).
pub fn tune_unix(socket: &impl AsFd) -> io::Result<()> {
    Ok(rustix::net::sockopt::set_socket_send_buffer_size(socket, 1 << 20)?)
}

/// Whether this process, or the machine, may open nothing more: that says nothing of the other side.
#[must_use]
pub fn is_out_of_files(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

/// A connected socket.
#[derive(Debug)]
pub enum Stream {
    /// Unix.
    Unix(UnixStream),
    /// TCP, without delay.
    Tcp(TcpStream),
}

impl Stream {
    /// Connects.
    ///
    /// # Errors
    /// What the system says.
    pub async fn connect(address: &Address) -> io::Result<Self> {
        Ok(match address {
            Address::Unix(path) => {
                let stream = UnixStream::connect(path).await?;
                tune_unix(&stream)?;
                Self::Unix(stream)
            }
            Address::Tcp { host, port } => {
                let stream = TcpStream::connect((host.as_str(), *port)).await?;
                tune(&stream)?;
                Self::Tcp(stream)
            }
        })
    }

    /// This stream as a reader and writer that would block where the task must wait, and then is woken.
    pub(crate) fn polled<'s, 'c, 'w>(&'s mut self, cx: &'c mut Context<'w>) -> Polled<'s, 'c, 'w> {
        Polled { stream: self, cx }
    }
}

pub(crate) struct Polled<'s, 'c, 'w> {
    stream: &'s mut Stream,
    cx: &'c mut Context<'w>,
}

fn or_block<T>(poll: Poll<io::Result<T>>) -> io::Result<T> {
    match poll {
        Poll::Ready(result) => result,
        Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
    }
}

impl Read for Polled<'_, '_, '_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let mut buffer = ReadBuf::new(into);
        or_block(match self.stream {
            Stream::Unix(stream) => Pin::new(stream).poll_read(self.cx, &mut buffer),
            Stream::Tcp(stream) => Pin::new(stream).poll_read(self.cx, &mut buffer),
        })?;
        Ok(buffer.filled().len())
    }
}

impl Write for Polled<'_, '_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        or_block(match self.stream {
            Stream::Unix(stream) => Pin::new(stream).poll_write_vectored(self.cx, slices),
            Stream::Tcp(stream) => Pin::new(stream).poll_write_vectored(self.cx, slices),
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_own_limit_is_told_from_a_silent_neighbour() {
        assert!(is_out_of_files(&Errno::MFILE.into()));
        assert!(!is_out_of_files(&io::ErrorKind::ConnectionRefused.into()));
    }

    #[tokio::test]
    async fn a_connection_to_nowhere_does_not_outlive_its_patience() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("tcp:{}", listener.local_addr().unwrap()).parse().unwrap();
        let Stream::Tcp(stream) = Stream::connect(&address).await.unwrap() else { panic!("not TCP") };
        assert_eq!(rustix::net::sockopt::tcp_user_timeout(&stream).unwrap(), UNACKNOWLEDGED_MS);
        assert!(stream.nodelay().unwrap());
    }
}
