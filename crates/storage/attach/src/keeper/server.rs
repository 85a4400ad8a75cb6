//! The keeper's process: a loop of accept, one packet, one answer.

use std::io::{IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    SocketFlags, accept_with, recvmsg, sendmsg,
};

use super::packet::{MAX_PACKET, Reply, Request};
use super::takeover::{Entries, Entry, Instance};
use super::{KeeperError, Kept, MAX_ENTRIES};

/// Where the keeper listens and when it ends.
#[derive(Debug)]
pub struct KeeperConfig {
    /// Path of its unix socket; its directory exists.
    pub socket: PathBuf,
    /// Becomes readable (or its other end closes) when the keeper shall end; without one it runs until it is killed.
    pub stop: Option<OwnedFd>,
    /// How long it serves on after that while it holds descriptors that no later keeper has. May be zero.
    pub handover_timeout: Duration,
}

/// Takes over from a running keeper, if there is one, and holds descriptors until it is told to stop. It closes them when it
/// returns, which ends the connections that no other process has open.
///
/// # Errors
/// When the socket cannot be made, or a running keeper does not answer.
pub fn run_keeper(config: KeeperConfig) -> Result<(), KeeperError> {
    crate::process::protect("keeper");
    let mut entries = Entries::new();
    let (instance, listener) = Instance::take_over(&config.socket, &mut entries)?;
    tracing::info!(
        socket = %config.socket.display(), descriptors_taken_over = entries.len(),
        "keeper daemon ready: it holds volume devices open while the attach daemon restarts"
    );
    serve_until(config.stop.as_ref(), &listener, &instance, &mut entries)?;

    tracing::info!(
        descriptors = entries.len(),
        "keeper daemon was asked to stop; it holds the block devices open until it exits"
    );
    let (retired, retiring) = std::io::pipe().map_err(KeeperError::system("making a pipe"))?;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            if let Err(error) = instance.retire(config.handover_timeout) {
                tracing::warn!(%error, "keeper daemon (holds devices open) cannot release its listening socket; stopping anyway");
            }
            drop(retiring);
        });
        serve_until(Some(&retired.into()), &listener, &instance, &mut entries)
    })?;
    // First the descriptors, so that a thaw does not wait for a device that only this process keeps alive.
    drop((listener, entries));
    crate::freeze::worker::wait_for_children();
    Ok(())
}

fn serve_until(
    stop: Option<&OwnedFd>,
    listener: &OwnedFd,
    instance: &Instance,
    entries: &mut Entries,
) -> Result<(), KeeperError> {
    while wait(listener, stop)? {
        match accept_with(listener, SocketFlags::CLOEXEC) {
            Ok(peer) => {
                if let Err(error) = serve(&peer, instance, entries) {
                    tracing::warn!(
                        %error,
                        "keeper daemon cannot answer a request; it still holds the block devices open"
                    );
                }
            }
            Err(error) => {
                tracing::warn!(%error, "keeper daemon cannot accept a connection; it still holds the block devices open")
            }
        }
    }
    Ok(())
}

/// Waits for a connection; false when told to stop.
fn wait(listener: &OwnedFd, stop: Option<&OwnedFd>) -> Result<bool, KeeperError> {
    let mut fds = vec![PollFd::new(listener, PollFlags::IN)];
    fds.extend(stop.map(|stop| PollFd::new(stop, PollFlags::IN)));
    loop {
        match poll(&mut fds, None) {
            Ok(_) => return Ok(fds.get(1).is_none_or(|stop| stop.revents().is_empty())),
            Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(KeeperError::System { step: "waiting", source: error.into() }),
        }
    }
}

fn serve(peer: &OwnedFd, instance: &Instance, entries: &mut Entries) -> Result<(), KeeperError> {
    // A silent peer must not block the others.
    let timeout = Some(Duration::from_secs(2));
    for side in [rustix::net::sockopt::Timeout::Recv, rustix::net::sockopt::Timeout::Send] {
        rustix::net::sockopt::set_socket_timeout(peer, side, timeout)
            .map_err(|error| KeeperError::System { step: "setting a socket timeout", source: error.into() })?;
    }
    let Some((packet, descriptor)) = receive(peer)? else { return Ok(()) };
    let (reply, descriptor) = match Request::decode(&packet) {
        Ok(request) => answer(request, descriptor, instance, entries),
        Err(error) => {
            tracing::warn!(%error, "keeper daemon refused an invalid packet; it still holds the block devices open");
            (Reply::Refused, None)
        }
    };
    send(peer, &reply.encode()?, descriptor)
}

fn answer<'a>(
    request: Request,
    descriptor: Option<OwnedFd>,
    instance: &Instance,
    entries: &'a mut Entries,
) -> (Reply, Option<BorrowedFd<'a>>) {
    match (request, descriptor) {
        (Request::Put(kept), Some(descriptor)) => {
            if entries.len() >= MAX_ENTRIES && !entries.contains_key(&kept.name) {
                return (Reply::Full, None);
            }
            instance.mirror(|keeper| keeper.put(kept.clone(), &descriptor));
            entries.insert(kept.name, Entry { metadata: kept.metadata, descriptor });
            (Reply::Done, None)
        }
        (Request::StartFreezeWorker, Some(socket)) => match crate::freeze::worker::spawn(socket) {
            Ok(()) => (Reply::Done, None),
            Err(error) => {
                tracing::warn!(
                    %error,
                    "keeper daemon (holds devices open) cannot start the process that freezes filesystems for snapshots"
                );
                (Reply::Refused, None)
            }
        },
        (Request::Put(_) | Request::StartFreezeWorker, None) => (Reply::Refused, None),
        (Request::Fetch(name), _) => match entries.get(&name) {
            Some(entry) => {
                let kept = Kept { name, metadata: entry.metadata.clone() };
                (Reply::Entry(kept), Some(entry.descriptor.as_fd()))
            }
            None => (Reply::Absent, None),
        },
        (Request::Release(name), _) => {
            instance.mirror(|keeper| keeper.release(&name));
            entries.remove(&name);
            (Reply::Done, None)
        }
        (Request::List, _) => {
            let kept = |(name, entry): (&String, &Entry)| Kept { name: name.clone(), metadata: entry.metadata.clone() };
            (Reply::Entries(entries.iter().map(kept).collect()), None)
        }
    }
}

/// A packet and the descriptor that came with it.
pub(crate) type Received = (Vec<u8>, Option<OwnedFd>);

/// Waits for one packet. `None`: the peer closed the connection without sending one.
pub(crate) fn receive(peer: &OwnedFd) -> Result<Option<Received>, KeeperError> {
    let mut packet = vec![0; MAX_PACKET];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received = loop {
        let parts = &mut [IoSliceMut::new(&mut packet)];
        match recvmsg(peer, parts, &mut control, RecvFlags::CMSG_CLOEXEC) {
            Err(rustix::io::Errno::INTR) => {}
            other => break other,
        }
    };
    let received = received.map_err(|error| KeeperError::System { step: "receiving", source: error.into() })?;
    let mut descriptor = None;
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(rights) = message {
            descriptor = rights.into_iter().last().or(descriptor);
        }
    }
    if received.bytes == 0 {
        return Ok(None);
    }
    packet.truncate(received.bytes);
    Ok(Some((packet, descriptor)))
}

/// Sends one packet, optionally with a descriptor.
pub(crate) fn send(peer: &OwnedFd, packet: &[u8], descriptor: Option<BorrowedFd<'_>>) -> Result<(), KeeperError> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let rights: Vec<BorrowedFd<'_>> = descriptor.into_iter().collect();
    if !rights.is_empty() {
        assert!(control.push(SendAncillaryMessage::ScmRights(&rights)), "the buffer fits one descriptor");
    }
    loop {
        match sendmsg(peer, &[IoSlice::new(packet)], &mut control, SendFlags::NOSIGNAL) {
            Ok(_) => return Ok(()),
            Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(KeeperError::System { step: "sending", source: error.into() }),
        }
    }
}
