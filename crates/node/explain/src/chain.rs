//! The chain: what the subject depends on, each link after those that it depends on itself.

use std::collections::BTreeSet;

use crate::facts::{Facts, Kind, Subject};
use crate::{claim, node, pod, storage, volume};

/// How a link is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// As it should be.
    Whole,
    /// It does not do what the next links need.
    Broken,
    /// Its layer could not be asked.
    Silent,
}

/// One thing that others depend on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Link {
    /// What it is: `claim default/data`. Unique within a chain.
    pub what: String,
    /// How it is.
    pub state: State,
    /// One sentence: of a broken link the cause, of a silent one why nobody answered.
    pub fact: String,
    /// The command that mends a broken one.
    pub remedy: Option<String>,
}

impl Link {
    pub(crate) fn whole(what: impl Into<String>, fact: impl Into<String>) -> Self {
        Self { what: what.into(), state: State::Whole, fact: fact.into(), remedy: None }
    }

    pub(crate) fn broken(what: impl Into<String>, cause: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { what: what.into(), state: State::Broken, fact: cause.into(), remedy: Some(remedy.into()) }
    }

    fn silent(what: impl Into<String>, why: impl Into<String>) -> Self {
        Self { what: what.into(), state: State::Silent, fact: why.into(), remedy: None }
    }
}

/// All links, in the order in which they depend on one another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chain {
    /// The first depends on none of the others.
    pub links: Vec<Link>,
}

impl Chain {
    /// The first broken link: those after it may be broken by it.
    #[must_use]
    pub fn broken(&self) -> Option<&Link> {
        self.links.iter().find(|link| link.state == State::Broken)
    }

    /// The layers that could not be asked.
    pub fn silent(&self) -> impl Iterator<Item = &Link> {
        self.links.iter().filter(|link| link.state == State::Silent)
    }
}

/// Makes the chain. The same facts always make the same.
#[must_use]
pub fn explain(facts: &Facts) -> Chain {
    let mut links: Vec<Link> = facts.objects.silences().into_iter().map(|(why, kinds)| unheard(why, &kinds)).collect();
    match &facts.storage {
        None => {}
        Some(Err(why)) => links.push(Link::silent("metadata service", why)),
        Some(Ok(metadata)) => links.extend(storage::links(facts, metadata)),
    }
    links.extend(match &facts.subject {
        Subject::Claim { namespace, name } => claim::with_users(facts, namespace, name),
        Subject::Pod { namespace, name } => pod::links(facts, namespace, name),
        Subject::Volume { name } => volume::links(facts, name),
        Subject::Node { name } => node::with_volumes(facts, name),
    });
    // Volumes that the API server has never heard of, or says nothing about.
    let stored = facts.metadata().into_iter().flat_map(|storage| &storage.volumes);
    links.extend(stored.filter_map(|one| volume::stored(facts, one.id, None)));
    // What two pods share is told once.
    let mut told = BTreeSet::new();
    links.retain(|link| told.insert(link.what.clone()));
    Chain { links }
}

/// The API server, where it did not say everything.
fn unheard(why: &str, kinds: &[&str]) -> Link {
    match kinds.len() == Kind::ALL.len() {
        true => Link::silent("API server", why),
        false => Link::silent(format!("API server ({})", kinds.join(", ")), why),
    }
}

#[cfg(test)]
#[path = "chain_tests.rs"]
mod tests;
