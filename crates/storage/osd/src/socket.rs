//! Non-blocking TCP and Unix sockets behind one type, for the event loop.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, ToSocketAddrs};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use cairn_rpc::Address;
use mio::event::Source;
use mio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use mio::{Interest, Registry, Token};

/// One connected (or connecting) socket.
pub(crate) enum Socket {
    Tcp(TcpStream),
    Unix(UnixStream),
}

impl Socket {
    /// Starts connecting. The socket becomes writable when the attempt succeeds or fails.
    pub(crate) fn connect(address: &Address) -> io::Result<Self> {
        match address {
            Address::Unix(path) => Self::unix(UnixStream::connect(path)?),
            Address::Tcp { host, port } => {
                let resolved = (host.as_str(), *port).to_socket_addrs()?.next();
                let resolved = resolved.ok_or_else(|| io::Error::from(io::ErrorKind::AddrNotAvailable))?;
                let stream = TcpStream::connect(resolved)?;
                cairn_rpc::tune(&stream)?;
                Ok(Self::Tcp(stream))
            }
        }
    }

    fn unix(stream: UnixStream) -> io::Result<Self> {
        cairn_rpc::tune_unix(&stream)?;
        Ok(Self::Unix(stream))
    }

    /// The outcome of connecting, once writable.
    pub(crate) fn connected(&self) -> io::Result<()> {
        let pending = match self {
            Self::Tcp(stream) => stream.take_error()?,
            Self::Unix(stream) => stream.take_error()?,
        };
        pending.map_or(Ok(()), Err)
    }

    /// The other end of a TCP connection.
    pub(crate) fn remote(&self) -> Option<SocketAddr> {
        match self {
            Self::Tcp(stream) => stream.peer_addr().ok(),
            Self::Unix(_) => None,
        }
    }

    fn source(&mut self) -> &mut dyn Source {
        match self {
            Self::Tcp(stream) => stream,
            Self::Unix(stream) => stream,
        }
    }
}

impl Read for Socket {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Tcp(stream) => stream.read(buf),
            Self::Unix(stream) => stream.read(buf),
        }
    }
}

/// Reads a socket for one readiness event. A short read shows that it is drained, which saves a system call.
pub(crate) struct Readable<'a> {
    socket: &'a mut Socket,
    /// End of stream may follow the data, and no second event would announce it.
    may_have_ended: bool,
    empty: bool,
}

impl<'a> Readable<'a> {
    pub(crate) fn new(socket: &'a mut Socket, may_have_ended: bool) -> Self {
        Self { socket, may_have_ended, empty: false }
    }
}

impl Read for Readable<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if self.empty {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let received = self.socket.read(buf)?;
        self.empty = received < buf.len() && !self.may_have_ended;
        Ok(received)
    }
}

impl Write for Socket {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        match self {
            Self::Tcp(stream) => stream.write(buf),
            Self::Unix(stream) => stream.write(buf),
        }
    }

    fn write_vectored(&mut self, bufs: &[io::IoSlice<'_>]) -> io::Result<usize> {
        match self {
            Self::Tcp(stream) => stream.write_vectored(bufs),
            Self::Unix(stream) => stream.write_vectored(bufs),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Source for Socket {
    fn register(&mut self, registry: &Registry, token: Token, interests: Interest) -> io::Result<()> {
        self.source().register(registry, token, interests)
    }

    fn reregister(&mut self, registry: &Registry, token: Token, interests: Interest) -> io::Result<()> {
        self.source().reregister(registry, token, interests)
    }

    fn deregister(&mut self, registry: &Registry) -> io::Result<()> {
        self.source().deregister(registry)
    }
}

/// A listening socket. Dropping a Unix listener removes its file.
pub(crate) enum Listener {
    Tcp(TcpListener),
    Unix(UnixListener, PathBuf),
}

impl Listener {
    /// Binds to the address. A stale Unix socket file is replaced; the new one has mode 0600.
    pub(crate) fn bind(address: &Address) -> io::Result<Self> {
        match address {
            Address::Unix(path) => {
                remove_stale(path)?;
                let listener = UnixListener::bind(path)?;
                std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
                Ok(Self::Unix(listener, path.clone()))
            }
            Address::Tcp { host, port } => {
                let resolved = (host.as_str(), *port).to_socket_addrs()?.next();
                let resolved = resolved.ok_or_else(|| io::Error::from(io::ErrorKind::AddrNotAvailable))?;
                Ok(Self::Tcp(TcpListener::bind(resolved)?))
            }
        }
    }

    /// Accepts the next pending connection.
    pub(crate) fn accept(&self) -> io::Result<Socket> {
        match self {
            Self::Tcp(listener) => {
                let (stream, _) = listener.accept()?;
                cairn_rpc::tune(&stream)?;
                Ok(Socket::Tcp(stream))
            }
            Self::Unix(listener, _) => Socket::unix(listener.accept()?.0),
        }
    }

    pub(crate) fn register(&mut self, registry: &Registry, token: Token) -> io::Result<()> {
        match self {
            Self::Tcp(listener) => registry.register(listener, token, Interest::READABLE),
            Self::Unix(listener, _) => registry.register(listener, token, Interest::READABLE),
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        if let Self::Unix(_, path) = self {
            let _ = std::fs::remove_file(path);
        }
    }
}

/// Removes a socket file left by a killed daemon. Fails if a running daemon still listens on it.
fn remove_stale(path: &Path) -> io::Result<()> {
    match std::os::unix::net::UnixStream::connect(path) {
        Ok(_) => Err(io::Error::new(io::ErrorKind::AddrInUse, "another daemon is listening on this socket")),
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => std::fs::remove_file(path),
        Err(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stale_socket_is_replaced_and_a_living_one_is_not() {
        let folder = tempfile::tempdir().unwrap();
        let address = Address::Unix(folder.path().join("osd.sock"));
        let stale = std::os::unix::net::UnixListener::bind(folder.path().join("osd.sock")).unwrap();
        drop(stale);
        let living = Listener::bind(&address).unwrap();
        assert_eq!(Listener::bind(&address).err().unwrap().kind(), io::ErrorKind::AddrInUse);
        drop(living);
        assert!(!folder.path().join("osd.sock").exists());
    }
}
