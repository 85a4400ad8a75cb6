//! Keeps the metadata members reachable for commands that run for hours, such as `top` and `dashboard`.
//!
//! A port forward ends when its pod restarts or its connection breaks, and a borrowed credential expires or loses its CA.
//! So the command dials one loopback listener per member, which opens a new forward when it needs one, and the credential is
//! borrowed again from time to time. Nothing is printed meanwhile, because the command owns the terminal.

use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use cairn_identity::Credentials;
use futures::stream::{FuturesUnordered, StreamExt};
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;

use super::PRINCIPAL;
use super::kubectl::{self, Forward, PodContainer, Stderr};
use super::route::Options;
use crate::failure::Failure;
use crate::pod_identity::loan::{FILES, Loan, scratch_dir};

/// Age at which the credential is replaced. It is valid for a day.
const REFRESH_AGE: Duration = Duration::from_secs(3600);
/// Interval at which that age is checked. It is measured on the wall clock, which also advances during a suspend.
const AGE_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Minimum time between two attempts to borrow, and the limit for one.
const BORROW_INTERVAL: Duration = Duration::from_secs(15);
/// Minimum time between two attempts to open a member's forward.
const REOPEN_INTERVAL: Duration = Duration::from_secs(2);
/// A forward through which no new connection got an answer for this long is replaced.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(15);
/// Per member. Further connections wait in the listener's backlog.
const MAX_CONNECTIONS: usize = 64;

pub(super) struct Session {
    members: Vec<PodContainer>,
    relays: Vec<Relay>,
    /// `None` while security is off.
    credential: Option<Credential>,
}

impl Session {
    /// Fails if no member can be reached now.
    pub(super) async fn open(options: &Options) -> Result<Self, Failure> {
        let (members, running) = kubectl::all_members(options).await?;
        let loan = kubectl::borrow(options, &running, PRINCIPAL, Stderr::Shown).await;
        let credential = loan.as_ref().map(Credential::install).transpose()?;
        let mut forwards = kubectl::forward_all(options, &running, Stderr::Hidden).await?;
        let mut relays = Vec::new();
        for member in &members {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await;
            let listener = listener.map_err(Failure::while_("cannot listen on loopback"))?;
            let forward = forwards.extract_if(.., |forward| forward.pod == member.pod).next();
            relays.push(Relay { member: member.clone(), listener, forward });
        }
        // Members that run now are asked first.
        let others: Vec<_> = members.into_iter().filter(|member| !running.contains(member)).collect();
        Ok(Self { members: [running, others].concat(), relays, credential })
    }

    /// The addresses of the members for the whole session.
    pub(super) fn addresses(&self) -> Vec<String> {
        self.relays.iter().filter_map(|relay| relay.listener.local_addr().ok()).map(|own| own.to_string()).collect()
    }

    /// Serves until it is dropped.
    pub(super) async fn serve(self, options: &Options) -> Infallible {
        let dialled = Notify::new();
        let relays = futures::future::join_all(self.relays.into_iter().map(|relay| relay.serve(options, &dialled)));
        let refresh = async {
            match &self.credential {
                Some(credential) => credential.keep_fresh(options, self.members, &dialled).await,
                None => std::future::pending().await,
            }
        };
        tokio::join!(relays, refresh).1
    }
}

/// The borrowed credential of this process. Its directory stays, so that no other user can take the path, and is empty.
struct Credential {
    dir: TempDir,
    loaded: Arc<Credentials>,
}

impl Credential {
    fn install(loan: &Loan) -> Result<Self, Failure> {
        let dir = scratch_dir()?;
        let credential = Self { loaded: Credentials::unloaded(dir.path()), dir };
        credential.load(loan)?;
        cairn_identity::install(Arc::clone(&credential.loaded));
        Ok(credential)
    }

    fn load(&self, loan: &Loan) -> Result<(), Failure> {
        let path = |name: &str| self.dir.path().join(name);
        let written = FILES.iter().try_for_each(|name| std::fs::write(path(name), &loan.0[*name]));
        let loaded = written
            .map_err(Failure::while_("cannot load the admin credential"))
            .and_then(|()| Ok(self.loaded.reload()?));
        FILES.iter().for_each(|name| drop(std::fs::remove_file(path(name))));
        loaded.map(drop)
    }

    /// Connections are long-lived, so a new one may mean that the members refuse the credential, as after a CA rotation.
    async fn keep_fresh(&self, options: &Options, mut members: Vec<PodContainer>, dialled: &Notify) -> Infallible {
        let mut borrowed = SystemTime::now();
        tokio::time::sleep(BORROW_INTERVAL).await;
        loop {
            let was_dialled = tokio::time::timeout(AGE_CHECK_INTERVAL, dialled.notified()).await.is_ok();
            if !was_dialled && borrowed.elapsed().is_ok_and(|age| age < REFRESH_AGE) {
                continue;
            }
            let loan =
                tokio::time::timeout(BORROW_INTERVAL, kubectl::borrow(options, &members, PRINCIPAL, Stderr::Hidden));
            match loan.await {
                Ok(Some(loan)) if self.load(&loan).is_ok() => borrowed = SystemTime::now(),
                // The first member may be on a lost node. The previous credential stays in use.
                _ => members.rotate_left(1),
            }
            tokio::time::sleep(BORROW_INTERVAL).await;
        }
    }
}

/// Passes connections to one member.
struct Relay {
    member: PodContainer,
    listener: TcpListener,
    forward: Option<Forward>,
}

/// When the first connection was made that the member has not answered since.
type Unanswered = Arc<Mutex<Option<Instant>>>;

impl Relay {
    async fn serve(mut self, options: &Options, dialled: &Notify) -> Infallible {
        let (mut connections, mut unanswered, mut tried) =
            (FuturesUnordered::new(), Unanswered::default(), None::<Instant>);
        loop {
            let accepted = tokio::select! {
                Some(()) = connections.next() => continue,
                accepted = self.listener.accept(), if connections.len() < MAX_CONNECTIONS => accepted,
            };
            let Ok((client, _)) = accepted else {
                tokio::time::sleep(REOPEN_INTERVAL).await;
                continue;
            };
            dialled.notify_one();
            let since = *unanswered.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert_with(Instant::now);
            self.forward.take_if(|forward| forward.has_ended() || since.elapsed() > SILENCE_TIMEOUT);
            if self.forward.is_none() && tried.is_none_or(|tried| tried.elapsed() > REOPEN_INTERVAL) {
                connections.clear();
                self.forward = kubectl::forward(options, &self.member, Stderr::Hidden).await.ok();
                (unanswered, tried) = (Unanswered::default(), Some(Instant::now()));
            }
            // Without a forward the connection closes, and the client tries another member.
            if let Some(forward) = &self.forward {
                connections.push(pass(client, forward.address.clone(), Arc::clone(&unanswered)));
            }
        }
    }
}

/// Copies in both directions until either side closes.
async fn pass(mut client: TcpStream, address: String, unanswered: Unanswered) {
    let Ok(mut member) = TcpStream::connect(address).await else { return };
    let _ = (client.set_nodelay(true), member.set_nodelay(true));
    let ((mut from_client, mut to_client), (mut from_member, mut to_member)) = (client.split(), member.split());
    let answers = async {
        if from_member.peek(&mut [0]).await? > 0 {
            *unanswered.lock().unwrap_or_else(PoisonError::into_inner) = None;
        }
        tokio::io::copy(&mut from_member, &mut to_client).await
    };
    tokio::select! {
        _ = answers => {}
        _ = tokio::io::copy(&mut from_client, &mut to_member) => {}
    }
}
