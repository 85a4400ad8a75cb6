//! A tokio socket of either kind, seen from a poll function as a non-blocking reader and writer.

use std::io::{self, IoSlice, Read, Write};
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use rustix::io::Errno;
use rustix::net::{SendAncillaryBuffer, SendFlags, sendmsg};
use tokio::io::{AsyncRead, Interest, ReadBuf};
use tokio::net::unix::pipe;
use tokio::net::{TcpStream, UnixStream};

use crate::Address;

/// A TCP connection ends when sent data stays unacknowledged this long. It is longer than the silence after which an OSD
/// counts as down. Without it, TCP's exponential retransmission backoff could double the length of a network outage.
const UNACKNOWLEDGED_MS: u32 = 3000;

/// Idle time before TCP keepalive probes start. A host that loses power does not close its connections, and an OSD has a
/// limited number of them.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
/// Interval between keepalive probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// A send of at most this many bytes is not expected to fill a unix socket's buffer.
const SMALL_SEND: usize = 16 << 10;

/// Sets the options of a data-path TCP socket.
///
/// # Errors
/// The OS error.
pub fn tune(socket: &impl AsFd) -> io::Result<()> {
    rustix::net::sockopt::set_tcp_nodelay(socket, true)?;
    rustix::net::sockopt::set_tcp_user_timeout(socket, UNACKNOWLEDGED_MS)?;
    rustix::net::sockopt::set_tcp_keepidle(socket, KEEPALIVE_IDLE)?;
    rustix::net::sockopt::set_tcp_keepintvl(socket, KEEPALIVE_INTERVAL)?;
    rustix::net::sockopt::set_socket_keepalive(socket, true)?;
    Ok(())
}

/// Sets the buffer size of a data-path unix socket, which unlike that of TCP does not grow automatically.
///
/// # Errors
/// The OS error. The kernel silently caps the size at `net.core.wmem_max`.
pub fn tune_unix(socket: &impl AsFd) -> io::Result<()> {
    Ok(rustix::net::sockopt::set_socket_send_buffer_size(socket, 1 << 20)?)
}

/// Whether this process or the machine is out of file descriptors, which says nothing about the peer.
#[must_use]
pub fn is_out_of_files(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

/// A connected socket.
#[derive(Debug)]
pub enum Stream {
    /// A unix socket.
    Unix(UnixSocket),
    /// A TCP socket with `TCP_NODELAY`.
    Tcp(TcpStream),
}

/// A unix socket that is polled for writability only when its buffer may be full. tokio's own stream is always polled in both
/// directions, and a unix socket reports writability whenever its peer has read, so each request would cause a needless
/// wakeup.
#[derive(Debug)]
pub struct UnixSocket(Watched);

#[derive(Debug)]
enum Watched {
    /// tokio accepts any descriptor as the end of a pipe, and polls it in one direction only.
    ForInput(pipe::Receiver),
    BothWays(UnixStream),
    /// Changing from one to the other failed.
    Closed,
}

impl UnixSocket {
    fn poll_read(&mut self, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match &mut self.0 {
            Watched::ForInput(socket) => Pin::new(socket).poll_read(cx, buffer),
            Watched::BothWays(socket) => Pin::new(socket).poll_read(cx, buffer),
            Watched::Closed => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
        }
    }

    fn send(&mut self, cx: &mut Context<'_>, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let (sent, change) = match &self.0 {
            Watched::ForInput(socket) => {
                let sent = send(socket, slices);
                let full = would_block(&sent);
                (sent, full)
            }
            Watched::BothWays(socket) => {
                let attempt = || socket.try_io(Interest::WRITABLE, || send(socket, slices));
                let sent = when_ready(|| socket.poll_write_ready(cx), attempt)?;
                (Ok(sent), sent <= SMALL_SEND)
            }
            Watched::Closed => return Err(io::ErrorKind::NotConnected.into()),
        };
        if change {
            self.watch_otherwise()?;
            // The task's waker registration is lost, so the task polls again.
            cx.waker().wake_by_ref();
        }
        sent
    }

    fn watch_otherwise(&mut self) -> io::Result<()> {
        self.0 = match std::mem::replace(&mut self.0, Watched::Closed) {
            Watched::ForInput(socket) => Watched::BothWays(UnixStream::from_std(socket.into_nonblocking_fd()?.into())?),
            Watched::BothWays(socket) => {
                Watched::ForInput(pipe::Receiver::from_owned_fd_unchecked(socket.into_std()?.into())?)
            }
            Watched::Closed => Watched::Closed,
        };
        Ok(())
    }
}

/// Sends without SIGPIPE, which would kill a CLI command when an OSD exits.
fn send(socket: &impl AsFd, slices: &[IoSlice<'_>]) -> io::Result<usize> {
    Ok(sendmsg(socket, slices, &mut SendAncillaryBuffer::default(), SendFlags::NOSIGNAL)?)
}

fn would_block(sent: &io::Result<usize>) -> bool {
    sent.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
}

/// Would block only when the task is going to be woken.
fn when_ready(
    mut ready: impl FnMut() -> Poll<io::Result<()>>,
    attempt: impl Fn() -> io::Result<usize>,
) -> io::Result<usize> {
    loop {
        or_block(ready())?;
        let sent = attempt();
        if !would_block(&sent) {
            return sent;
        }
    }
}

impl Stream {
    /// Connects to a unix or TCP address.
    ///
    /// # Errors
    /// The OS error.
    pub async fn connect(address: &Address) -> io::Result<Self> {
        Ok(match address {
            Address::Unix(path) => {
                let stream = UnixStream::connect(path).await?;
                tune_unix(&stream)?;
                Self::Unix(UnixSocket(Watched::BothWays(stream)))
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
            Stream::Unix(socket) => socket.poll_read(self.cx, &mut buffer),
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
        match self.stream {
            Stream::Unix(socket) => socket.send(self.cx, slices),
            Stream::Tcp(socket) => {
                let attempt = || socket.try_io(Interest::WRITABLE, || send(socket, slices));
                when_ready(|| socket.poll_write_ready(self.cx), attempt)
            }
        }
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

    async fn send_all(stream: &mut Stream, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let write = |cx: &mut Context<'_>| match stream.polled(cx).write(bytes) {
                sent if would_block(&sent) => Poll::Pending,
                sent => Poll::Ready(sent),
            };
            bytes = &bytes[std::future::poll_fn(write).await?..];
        }
        Ok(())
    }

    #[tokio::test]
    async fn a_unix_socket_waits_for_room_only_when_full_and_its_end_is_no_signal() {
        use tokio::io::AsyncReadExt as _;
        use tokio::signal::unix::{SignalKind, signal};
        let mut signals = signal(SignalKind::pipe()).unwrap();
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let mut stream = Stream::Unix(UnixSocket(Watched::BothWays(ours)));
        for len in [1, 4 << 20, 1] {
            let (bytes, mut got) = (vec![7; len], vec![0; len]);
            let both = async { tokio::try_join!(send_all(&mut stream, &bytes), theirs.read_exact(&mut got)) };
            tokio::time::timeout(Duration::from_secs(30), both).await.unwrap().unwrap();
            assert!(got == bytes);
        }
        assert!(matches!(stream, Stream::Unix(UnixSocket(Watched::ForInput(_)))));
        drop(theirs);
        assert_eq!(send_all(&mut stream, &[1]).await.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
        assert!(tokio::time::timeout(Duration::from_millis(100), signals.recv()).await.is_err());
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
