//! An HTTP proxy in front of an S3 server, which counts requests and injects faults.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// What the proxy does to requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum S3Fault {
    /// Passes them on.
    #[default]
    None,
    /// Closes the connection.
    Down,
    /// Delays each one.
    Slow(Duration),
    /// Answers every second one with 503 `SlowDown`.
    Throttling,
    /// Refuses uploads as MinIO does when its disk is full.
    Full,
}

/// The requests that reached the server, and those that did not.
#[derive(Clone, Copy, Debug, Default)]
pub struct S3Counts {
    /// Uploads.
    pub puts: u64,
    /// Their bytes.
    pub put_bytes: u64,
    /// Requests for a further page of a list.
    pub continued_lists: u64,
    /// Requests that a fault has refused.
    pub refused: u64,
    all: u64,
}

type Shared = Arc<Mutex<(S3Fault, S3Counts)>>;

/// A proxy on loopback. Its threads end with the process.
pub struct S3Proxy {
    address: SocketAddr,
    shared: Shared,
}

fn lock(shared: &Shared) -> MutexGuard<'_, (S3Fault, S3Counts)> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

impl S3Proxy {
    /// Starts a proxy for `server`.
    ///
    /// # Errors
    /// When it cannot listen.
    pub fn start(server: SocketAddr) -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let proxy = Self { address: listener.local_addr()?, shared: Shared::default() };
        let shared = Arc::clone(&proxy.shared);
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let shared = Arc::clone(&shared);
                std::thread::spawn(move || {
                    let _ = serve(&client, server, &shared);
                    client.shutdown(Shutdown::Both)
                });
            }
        });
        Ok(proxy)
    }

    /// Its URL.
    #[must_use]
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Applies to the requests from now on.
    pub fn set(&self, fault: S3Fault) {
        lock(&self.shared).0 = fault;
    }

    /// The counts so far.
    #[must_use]
    pub fn counts(&self) -> S3Counts {
        lock(&self.shared).1
    }
}

/// A client sends its next request only after an answer, so the answers need no parsing.
fn serve(mut client: &TcpStream, server: SocketAddr, shared: &Shared) -> io::Result<()> {
    let (mut requests, mut upstream) = (BufReader::new(client), TcpStream::connect(server)?);
    client.set_nodelay(true).and(upstream.set_nodelay(true))?;
    let (mut answers, mut back) = (upstream.try_clone()?, client.try_clone()?);
    std::thread::spawn(move || io::copy(&mut answers, &mut back).map(drop).and(back.shutdown(Shutdown::Both)));
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if requests.read_line(&mut head)? == 0 {
                return upstream.shutdown(Shutdown::Both);
            }
        }
        let length = head.lines().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
        let (mut body, is_put) = ((&mut requests).take(length.unwrap_or(0)), head.starts_with("PUT "));
        let (fault, number) = {
            let mut shared = lock(shared);
            shared.1.all += 1;
            (shared.0, shared.1.all)
        };
        let (status, code) = match fault {
            S3Fault::Down => {
                lock(shared).1.refused += 1;
                return upstream.shutdown(Shutdown::Both);
            }
            S3Fault::Throttling if number % 2 == 0 => ("503 Service Unavailable", "SlowDown"),
            S3Fault::Full if is_put => ("507 Insufficient Storage", "XMinioStorageFull"),
            _ => {
                if let S3Fault::Slow(delay) = fault {
                    std::thread::sleep(delay);
                }
                upstream.write_all(head.as_bytes())?;
                let (bytes, mut shared) = (io::copy(&mut body, &mut upstream)?, lock(shared));
                shared.1.puts += u64::from(is_put);
                shared.1.put_bytes += bytes;
                shared.1.continued_lists += u64::from(head.contains("continuation-token="));
                continue;
            }
        };
        io::copy(&mut body, &mut io::sink())?;
        lock(shared).1.refused += 1;
        let xml = format!("<Error><Code>{code}</Code><Message>Injected.</Message></Error>");
        client.write_all(format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{xml}", xml.len()).as_bytes())?;
    }
}
