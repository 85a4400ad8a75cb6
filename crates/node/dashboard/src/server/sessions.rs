//! The one valid login link, and the sessions that links have started. The time is an argument.

use std::collections::VecDeque;

use base64::Engine;
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom, SystemRandom};

const LINK_LIFETIME_S: u64 = 15 * 60;
/// Anyone who reaches the port may ask for a link to be printed, so this limits the output.
const PRINT_INTERVAL_S: u64 = 5;
pub(super) const SESSION_LIFETIME_S: u64 = 24 * 3600;
/// A further login ends the oldest session.
const MAX_SESSIONS: usize = 64;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Secret {
    pub(super) token: String,
    pub(super) expires_at_s: u64,
}

impl Secret {
    fn new(expires_at_s: u64) -> Self {
        let mut bytes = [0; 32];
        SystemRandom::new().fill(&mut bytes).expect("the kernel provides random bytes");
        Self { token: base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(bytes), expires_at_s }
    }

    /// Compares digests, so that the time it takes says nothing about the token.
    fn accepts(&self, now_s: u64, token: &str) -> bool {
        let hash = |text: &str| digest(&SHA256, text.as_bytes());
        now_s < self.expires_at_s && hash(token).as_ref() == hash(&self.token).as_ref()
    }
}

#[derive(Default)]
pub(super) struct Sessions {
    link: Option<Secret>,
    printed_at_s: u64,
    /// The oldest first.
    sessions: VecDeque<Secret>,
}

impl Sessions {
    /// The link to print; `None` if it was printed just now. A recent link is repeated, so that a stranger's request cannot
    /// invalidate it.
    pub(super) fn link(&mut self, now_s: u64) -> Option<Secret> {
        self.link.take_if(|link| link.expires_at_s < now_s + LINK_LIFETIME_S / 3);
        if self.link.is_some() && now_s.abs_diff(self.printed_at_s) < PRINT_INTERVAL_S {
            return None;
        }
        self.printed_at_s = now_s;
        Some(self.link.get_or_insert_with(|| Secret::new(now_s + LINK_LIFETIME_S)).clone())
    }

    /// Uses up the link, and returns the token of a new session.
    pub(super) fn log_in(&mut self, now_s: u64, token: &str) -> Option<String> {
        self.link.take_if(|link| link.accepts(now_s, token))?;
        if self.sessions.len() == MAX_SESSIONS {
            self.sessions.pop_front();
        }
        let session = Secret::new(now_s + SESSION_LIFETIME_S);
        self.sessions.push_back(session.clone());
        Some(session.token)
    }

    pub(super) fn is_valid(&self, now_s: u64, token: &str) -> bool {
        self.sessions.iter().any(|session| session.accepts(now_s, token))
    }

    pub(super) fn log_out(&mut self, now_s: u64, token: &str) {
        self.sessions.retain(|session| !session.accepts(now_s, token));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn logged_in(sessions: &mut Sessions, now_s: u64) -> String {
        let link = sessions.link(now_s).unwrap();
        sessions.log_in(now_s, &link.token).unwrap()
    }

    #[test]
    fn a_link_works_once_and_until_it_expires() {
        let mut sessions = Sessions::default();
        let link = sessions.link(100).unwrap();
        assert!(!sessions.is_valid(100, &link.token), "a link is no session");
        assert_eq!((sessions.log_in(100, ""), sessions.log_in(link.expires_at_s, &link.token)), (None, None));
        assert!(sessions.log_in(link.expires_at_s - 1, &link.token).is_some());
        assert_eq!(sessions.log_in(101, &link.token), None);
    }

    #[test]
    fn asking_for_links_neither_floods_the_terminal_nor_invalidates_a_recent_one() {
        let mut sessions = Sessions::default();
        let link = sessions.link(100).unwrap();
        assert_eq!((sessions.link(101), sessions.link(100 + PRINT_INTERVAL_S)), (None, Some(link.clone())));
        assert_ne!(sessions.link(link.expires_at_s - 1).unwrap().token, link.token);
    }

    #[test]
    fn a_session_ends_by_age_by_logout_or_when_there_are_too_many() {
        let mut sessions = Sessions::default();
        let [first, second, third] = [(); 3].map(|()| logged_in(&mut sessions, 100));
        assert!(
            sessions.is_valid(99 + SESSION_LIFETIME_S, &first) && !sessions.is_valid(100 + SESSION_LIFETIME_S, &first)
        );
        sessions.log_out(100, &third);
        (1..MAX_SESSIONS).for_each(|_| drop(logged_in(&mut sessions, 100)));
        assert_eq!([first, second, third].map(|token| sessions.is_valid(100, &token)), [false, true, false]);
    }
}
