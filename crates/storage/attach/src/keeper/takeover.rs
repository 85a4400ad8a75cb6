//! How a keeper takes over from those that run, and how it retires.
//!
//! A new keeper copies the descriptors with the requests that `attach` uses, so this works with a keeper of any release. The
//! old keeper closes nothing before it exits, and the new one repeats each change there. So either may die at any moment.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, bind, listen, socket_with};

use super::{KeeperClient, KeeperError, Kept, MAX_ENTRIES, sockets};

/// How long a predecessor may take for a repeated change. Well below the timeout of the client that waits meanwhile.
const MIRROR_TIMEOUT: Duration = Duration::from_secs(1);
const COPY_ATTEMPTS: u32 = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Descriptors by name.
pub(super) type Entries = BTreeMap<String, Entry>;

pub(super) struct Entry {
    pub(super) metadata: Vec<u8>,
    pub(super) descriptor: OwnedFd,
}

/// This keeper among those of its socket path.
pub(super) struct Instance {
    socket: PathBuf,
    number: u32,
    /// The keepers that ran when this one started. Only they are sent changes, so two keepers never wait for each other.
    predecessors: Vec<KeeperClient>,
}

impl Instance {
    /// Returns the listener too. Requests wait in its queue until the caller serves them.
    pub(super) fn take_over(socket: &Path, entries: &mut Entries) -> Result<(Self, OwnedFd), KeeperError> {
        let _lock = sockets::lock(socket).map_err(KeeperError::system("locking the socket's path"))?;
        let mut running = running(socket)?;
        let next = |running: &[u32]| running.iter().max().map_or(1, |newest| newest + 1);
        let in_charge = |number: &u32| sockets::is_in_charge(socket, *number);
        // A keeper of release 0.1.0 has no numbered path, and would become unreachable.
        if !running.iter().any(in_charge) && KeeperClient::direct(socket).is_running()? {
            let number = next(&running);
            std::fs::hard_link(socket, sockets::numbered(socket, number))
                .map_err(KeeperError::system("linking the running keeper's socket"))?;
            running.push(number);
        }
        running.sort_by_key(|number| !in_charge(number));
        let number = next(&running);
        let listener = listen_on(&sockets::numbered(socket, number))?;
        let predecessors: Vec<_> = running.iter().map(|number| client(socket, *number)).collect();

        let failed = |error| KeeperError::Takeover(Box::new(error));
        let before =
            predecessors.first().map(|first| copy(first, entries, true)).transpose().map_err(failed)?.flatten();
        sockets::put_in_charge(socket, number).map_err(KeeperError::system("replacing the socket"))?;
        // A keeper answers in order of arrival, so this second copy has every change that was sent to the old socket.
        for (index, predecessor) in predecessors.iter().enumerate() {
            match (copy(predecessor, entries, index == 0), &before) {
                (Ok(Some(after)), Some(before)) if index == 0 => {
                    entries.retain(|name, _| after.contains(name) || !before.contains(name));
                }
                (Ok(_), _) => {}
                (Err(error), _) => {
                    tracing::warn!(
                        %error,
                        "an earlier keeper daemon does not answer; devices that only it holds open are not taken over"
                    )
                }
            }
        }
        let predecessors = predecessors.into_iter().map(|client| client.with_timeout(MIRROR_TIMEOUT)).collect();
        Ok((Self { socket: socket.to_owned(), number, predecessors }, listener))
    }

    /// Repeats a change at the predecessors. They need a new descriptor in case this keeper dies, and must close a released one
    /// for its connection to end.
    pub(super) fn mirror(&self, change: impl Fn(&KeeperClient) -> Result<(), KeeperError>) {
        for error in self.predecessors.iter().filter_map(|predecessor| change(predecessor).err()) {
            if !error.is_not_running() {
                tracing::warn!(
                    %error,
                    "cannot update a device descriptor's backup copy in the previous keeper daemon (holds devices open)"
                );
            }
        }
    }

    /// Waits up to `timeout` until a later keeper has every descriptor, and gives up the socket. Another thread must serve
    /// requests meanwhile.
    pub(super) fn retire(&self, timeout: Duration) -> Result<(), KeeperError> {
        let began = Instant::now();
        while !timeout.is_zero() && !self.is_dispensable().unwrap_or(false) {
            if began.elapsed() >= timeout {
                tracing::warn!(
                    ?timeout,
                    "keeper daemon is exiting without a successor; the block devices that it held open \
                     fail if the attach daemon also stops"
                );
                break;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        let socket = &self.socket;
        let _lock = sockets::lock(socket).map_err(KeeperError::system("locking the socket's path"))?;
        if sockets::is_in_charge(socket, self.number) {
            let other = running(socket)?.into_iter().find(|number| *number != self.number);
            other
                .map_or_else(|| sockets::remove(socket), |number| sockets::put_in_charge(socket, number))
                .map_err(KeeperError::system("giving up the socket"))?;
        }
        sockets::remove(&sockets::numbered(socket, self.number)).map_err(KeeperError::system("removing the socket"))
    }

    /// An earlier keeper does not count: it may be about to exit itself.
    fn is_dispensable(&self) -> Result<bool, KeeperError> {
        let own = client(&self.socket, self.number).list()?;
        let has_all = |theirs: Vec<Kept>| own.iter().all(|kept| theirs.iter().any(|other| other.name == kept.name));
        let numbers = sockets::numbers(&self.socket).map_err(KeeperError::system("listing keepers"))?;
        let mut later = numbers.into_iter().filter(|number| *number > self.number);
        Ok(own.is_empty() || later.any(|number| client(&self.socket, number).list().is_ok_and(has_all)))
    }
}

fn client(socket: &Path, number: u32) -> KeeperClient {
    KeeperClient::direct(&sockets::numbered(socket, number))
}

/// The keepers that run, the newest first. Removes the paths of the others, so it needs the lock.
fn running(socket: &Path) -> Result<Vec<u32>, KeeperError> {
    let mut running = Vec::new();
    for number in sockets::numbers(socket).map_err(KeeperError::system("listing keepers"))? {
        if client(socket, number).is_running()? {
            running.push(number);
        } else {
            sockets::remove(&sockets::numbered(socket, number))
                .map_err(KeeperError::system("removing an old socket"))?;
        }
    }
    Ok(running)
}

/// Copies a keeper's entries, and returns their names. `None`: it has exited, and what was copied until then stays.
fn copy(from: &KeeperClient, entries: &mut Entries, replace: bool) -> Result<Option<BTreeSet<String>>, KeeperError> {
    let mut attempt = || -> Result<BTreeSet<String>, KeeperError> {
        let names: BTreeSet<_> = from.list()?.into_iter().map(|kept| kept.name).collect();
        for name in &names {
            let wanted = if entries.contains_key(name) { replace } else { entries.len() < MAX_ENTRIES };
            if wanted && let Some((Kept { name, metadata }, descriptor)) = from.fetch(name)? {
                entries.insert(name, Entry { metadata, descriptor });
            }
        }
        Ok(names)
    };
    let mut attempts = 0;
    loop {
        attempts += 1;
        match attempt() {
            Err(error) if error.is_not_running() => return Ok(None),
            // A keeper that is being killed resets connections before it refuses them.
            Err(_) if attempts < COPY_ATTEMPTS => std::thread::sleep(POLL_INTERVAL),
            copied => return copied.map(Some),
        }
    }
}

fn listen_on(path: &Path) -> Result<OwnedFd, KeeperError> {
    let socket = socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)
        .map_err(KeeperError::system("making a socket"))?;
    let address = SocketAddrUnix::new(path).map_err(KeeperError::system("the socket's path"))?;
    // Set the mode before `listen`, while no client can connect.
    bind(&socket, &address).map_err(KeeperError::system("binding the socket"))?;
    let mode = rustix::fs::Mode::RUSR | rustix::fs::Mode::WUSR;
    rustix::fs::chmod(path, mode).map_err(KeeperError::system("restricting the socket"))?;
    listen(&socket, 64).map_err(KeeperError::system("listening"))?;
    Ok(socket)
}
