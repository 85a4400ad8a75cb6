//! Injected bugs, which the simulation must find. They exist only in this crate's tests.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
    /// A new state counts as published without a confirmation of the lease.
    NoConfirm,
    /// A backup is committed while its packs are still being uploaded.
    CommitBeforeUpload,
    /// A backup reuses any pack that the bucket lists.
    ReuseCondemned,
    /// Packs are deleted before the state that condemns them is published.
    DeleteBeforePublish,
    /// Collection forgets that pages are stored in packs too.
    ForgetPages,
    /// An incremental backup keeps a chunk that has become zero.
    KeepZeroedChunk,
    /// An incremental backup keeps the references of its base to packs that are lost.
    InheritLostPacks,
}

#[cfg(test)]
thread_local! {
    pub(crate) static CHOSEN: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
}

#[cfg(test)]
pub(crate) fn injected(bug: Bug) -> bool {
    CHOSEN.get() == Some(bug)
}

#[cfg(not(test))]
pub(crate) const fn injected(_: Bug) -> bool {
    false
}
