//! The dependency chain of a subject. Each link comes after the links that it depends on.

use std::collections::BTreeSet;

use crate::input::{Input, Kind, Subject};
use crate::{claim, node, pod, storage, volume};

/// The state of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// It works.
    Healthy,
    /// It does not provide what the later links need.
    Broken,
    /// Its layer did not answer.
    Silent,
}

/// One dependency.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Link {
    /// The object's name, such as `claim default/data`. Unique within a chain.
    pub what: String,
    /// Whether it works.
    pub state: State,
    /// One sentence: the status, the cause of a broken link, or why a silent one did not answer.
    pub fact: String,
    /// The command that fixes a broken link.
    pub remedy: Option<String>,
}

impl Link {
    pub(crate) fn healthy(what: impl Into<String>, fact: impl Into<String>) -> Self {
        Self { what: what.into(), state: State::Healthy, fact: fact.into(), remedy: None }
    }

    pub(crate) fn broken(what: impl Into<String>, cause: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { what: what.into(), state: State::Broken, fact: cause.into(), remedy: Some(remedy.into()) }
    }

    fn silent(what: impl Into<String>, why: impl Into<String>) -> Self {
        Self { what: what.into(), state: State::Silent, fact: why.into(), remedy: None }
    }
}

/// All links, in dependency order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chain {
    /// The first depends on none of the others.
    pub links: Vec<Link>,
}

impl Chain {
    /// The first broken link. Later broken links may be its consequences.
    #[must_use]
    pub fn broken(&self) -> Option<&Link> {
        self.links.iter().find(|link| link.state == State::Broken)
    }

    /// The layers that did not answer.
    pub fn silent(&self) -> impl Iterator<Item = &Link> {
        self.links.iter().filter(|link| link.state == State::Silent)
    }
}

/// Builds the chain. The result depends only on the input.
#[must_use]
pub fn explain(input: &Input) -> Chain {
    let mut links: Vec<Link> =
        input.objects.errors().into_iter().map(|(why, kinds)| unavailable(why, &kinds)).collect();
    match &input.storage {
        None => {}
        Some(Err(why)) => links.push(Link::silent("metadata service", why)),
        Some(Ok(metadata)) => links.extend(storage::links(input, metadata)),
    }
    links.extend(match &input.subject {
        Subject::Claim { namespace, name } => claim::with_users(input, namespace, name),
        Subject::Pod { namespace, name } => pod::links(input, namespace, name),
        Subject::Volume { name } => volume::links(input, name),
        Subject::Node { name } => node::with_volumes(input, name),
    });
    // Volumes that have no known PersistentVolume.
    let stored = input.metadata().into_iter().flat_map(|storage| &storage.volumes);
    links.extend(stored.filter_map(|one| volume::stored(input, one.id, None)));
    // A link that two pods share is listed once.
    let mut told = BTreeSet::new();
    links.retain(|link| told.insert(link.what.clone()));
    Chain { links }
}

/// The link for an API server that failed to return these kinds.
fn unavailable(why: &str, kinds: &[&str]) -> Link {
    match kinds.len() == Kind::ALL.len() {
        true => Link::silent("API server", why),
        false => Link::silent(format!("API server ({})", kinds.join(", ")), why),
    }
}

#[cfg(test)]
#[path = "chain_tests.rs"]
mod tests;
