//! The properties that every run must satisfy, with one checker per file.

pub(crate) mod access;
pub(crate) mod epochs;
pub(crate) mod flush;
pub(crate) mod linear;
pub(crate) mod lost;
pub(crate) mod once;
pub(crate) mod prefix;
pub(crate) mod replicas;
pub(crate) mod states;

/// A checked property.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Check {
    /// Each block behaves as one register.
    Linearizable,
    /// What was acknowledged is read until something newer was written.
    NothingLost,
    /// A session that was replaced changes nothing any more.
    Fence,
    /// A request is executed once.
    Once,
    /// Committed prefixes are equal everywhere.
    Prefix,
    /// Nothing is acknowledged before every in-sync disk has it.
    Flush,
    /// Blocks that are reported as unallocated or unchanged really are.
    States,
    /// Epochs and configurations go forward only.
    Epochs,
    /// At the end all in-sync disks hold the same bytes.
    Replicas,
    /// Nothing is left of what was deleted or moved away.
    Cleared,
    /// Once healed, everything works within a bound.
    Liveness,
    /// A planned move costs no copy.
    Copies,
    /// No client operation fails unexpectedly.
    Client,
    /// The store does not fail on a healthy disk.
    Store,
    /// Every member can be rolled back until a finalize begins, and none is left behind by it.
    Versions,
    /// A request succeeds only with a grant, and a client with a grant is never denied.
    Access,
    /// No OSD sees the plaintext of an encrypted volume, and every key that is needed has its envelope.
    Encryption,
    /// No assertion of the code itself fails.
    Assertion,
}

impl Check {
    /// The name used in tables.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Linearizable => "linearizable",
            Self::NothingLost => "nothing lost",
            Self::Fence => "fence",
            Self::Once => "executed once",
            Self::Prefix => "committed prefix",
            Self::Flush => "flush oracle",
            Self::States => "states",
            Self::Epochs => "epochs",
            Self::Replicas => "replicas equal",
            Self::Cleared => "cleared",
            Self::Liveness => "liveness",
            Self::Copies => "copies kept",
            Self::Client => "client",
            Self::Store => "store",
            Self::Versions => "versions",
            Self::Access => "access",
            Self::Encryption => "encryption",
            Self::Assertion => "assertion",
        }
    }
}

/// A failed check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The property that was violated.
    pub check: Check,
    /// A description of the violation.
    pub what: String,
}

impl Violation {
    pub(crate) fn new(check: Check, what: impl Into<String>) -> Self {
        Self { check, what: what.into() }
    }
}

impl std::fmt::Display for Violation {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "[{}] {}", self.check.name(), self.what)
    }
}
