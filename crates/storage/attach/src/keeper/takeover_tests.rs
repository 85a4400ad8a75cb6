//! Keepers that start and stop beside each other, as threads on real sockets. A pipe stands for a device.

use std::io::{PipeReader, PipeWriter, Read};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::net::{AddressFamily, SocketAddrUnix, SocketType};

use super::{KeeperClient, KeeperConfig, KeeperError, Kept, keeper_readiness, run_keeper, sockets};

/// Longer than a test may take.
const FOR_EVER: Duration = Duration::from_secs(3600);

struct Keeper {
    stop: PipeWriter,
    thread: JoinHandle<Result<(), KeeperError>>,
}

impl Keeper {
    /// Returns when it serves as number `number`.
    fn start(socket: &Path, number: u32, handover_timeout: Duration) -> Self {
        let (reader, stop) = std::io::pipe().unwrap();
        let config = KeeperConfig { socket: socket.to_owned(), stop: Some(reader.into()), handover_timeout };
        let thread = std::thread::spawn(move || run_keeper(config));
        let serves = || Ok(KeeperClient::direct(&sockets::numbered(socket, number)).list().is_err());
        assert!(crate::numbered::ends_within(Duration::from_secs(60), serves).unwrap());
        Self { stop, thread }
    }

    fn stop(self) {
        drop(self.stop);
        self.thread.join().unwrap().unwrap();
    }
}

fn socket() -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("keeper.sock");
    (dir, socket)
}

/// The reader sees the end of the stream when no keeper has the descriptor any more.
fn put(socket: &Path, name: &str) -> PipeReader {
    let (reader, writer) = std::io::pipe().unwrap();
    KeeperClient::direct(socket).put(Kept { name: name.into(), metadata: name.into() }, writer).unwrap();
    reader
}

fn names(keeper: &KeeperClient) -> Vec<String> {
    let fetch = |kept: Kept| keeper.fetch(&kept.name).unwrap().unwrap().0;
    keeper.list().unwrap().into_iter().map(|kept| String::from_utf8(fetch(kept).metadata).unwrap()).collect()
}

#[test]
fn a_stopping_keeper_serves_until_a_successor_has_its_descriptors() {
    let (_dir, socket) = socket();
    assert!(keeper_readiness(&socket).is_err());
    let Keeper { stop, thread } = Keeper::start(&socket, 1, FOR_EVER);
    let _a = put(&socket, "a");
    drop(stop);
    let _b = put(&socket, "b");
    let new = Keeper::start(&socket, 2, FOR_EVER);
    thread.join().unwrap().unwrap();
    let client = KeeperClient::direct(&socket);
    assert_eq!(names(&client), ["a", "b"]);
    assert_eq!((sockets::numbers(&socket).unwrap(), keeper_readiness(&socket)), (vec![2], Ok(())));
    // Without descriptors it waits for no successor.
    ["a", "b"].iter().for_each(|name| client.release(name).unwrap());
    new.stop();
    assert!(!socket.exists());
}

#[test]
fn a_keeper_without_a_numbered_path_follows_changes_and_gets_the_socket_back() {
    let (_dir, socket) = socket();
    let old = Keeper::start(&socket, 1, Duration::ZERO);
    // As a keeper of release 0.1.0 listens.
    std::fs::remove_file(sockets::numbered(&socket, 1)).unwrap();
    let (mut a, _b) = (put(&socket, "a"), put(&socket, "b"));
    let new = Keeper::start(&socket, 2, Duration::ZERO);
    let (client, _c) = (KeeperClient::direct(&socket), put(&socket, "c"));
    client.release("a").unwrap();
    assert!(sockets::is_in_charge(&socket, 2));
    new.stop();
    assert_eq!(names(&client), ["b", "c"]);
    assert_eq!(a.read(&mut [0]).unwrap(), 0);
    old.stop();
}

#[test]
fn after_a_successor_has_died_the_old_keeper_is_found() {
    let (_dir, socket) = socket();
    let old = Keeper::start(&socket, 1, Duration::ZERO);
    let _a = put(&socket, "a");
    drop(UnixListener::bind(sockets::numbered(&socket, 2)).unwrap());
    sockets::put_in_charge(&socket, 2).unwrap();
    assert_eq!(names(&KeeperClient::new(&socket)), ["a"]);
    let restarted = Keeper::start(&socket, 2, Duration::ZERO);
    old.stop();
    assert_eq!(names(&KeeperClient::direct(&socket)), ["a"]);
    restarted.stop();
}

#[test]
fn a_keeper_that_cannot_be_copied_keeps_its_socket() {
    let (_dir, socket) = socket();
    let listener = rustix::net::socket(AddressFamily::UNIX, SocketType::SEQPACKET, None).unwrap();
    rustix::net::bind(&listener, &SocketAddrUnix::new(&socket).unwrap()).unwrap();
    rustix::net::listen(&listener, 8).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while let Ok(peer) = rustix::net::accept(&listener) {
                if super::receive(&peer).unwrap().is_some() {
                    super::send(&peer, &[9, 0, 6], None).unwrap();
                }
            }
        });
        let ended = run_keeper(KeeperConfig { socket: socket.clone(), stop: None, handover_timeout: Duration::ZERO });
        rustix::net::shutdown(&listener, rustix::net::Shutdown::Both).unwrap();
        let error = ended.unwrap_err().to_string();
        assert!(error.contains("stays in charge") && error.contains("version 9"), "{error}");
    });
    assert!(sockets::is_in_charge(&socket, 1));
}
