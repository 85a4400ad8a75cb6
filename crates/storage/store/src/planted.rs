//! Bugs that can be injected into the store and that crash enumeration must detect. See `cairn_types::planted_bugs`.

cairn_types::planted_bugs! {
    /// Entries take effect when they are durable, committed or not.
    ApplyBeforeCommit, "apply-before-commit";
    /// A short write is copied over committed bytes before it is committed.
    CopyBeforeCommit, "copy-before-commit";
    /// A long write overwrites committed data in place.
    WriteInPlace, "write-in-place";
    /// A transaction is acknowledged when it is written, flushed or not.
    AckUnflushed, "ack-unflushed";
    /// The flush does not wait for long writes to their extents.
    FlushBeforeWrites, "flush-before-writes";
    /// A record is written with FUA once its long writes have completed, and nothing flushes those.
    FuaAfterWrites, "fua-after-writes";
    /// A freed block is used again at once.
    ReuseBeforeCheckpoint, "reuse-before-checkpoint";
    /// The old index's nodes are used again before the new one is durable.
    ReuseTreeNodes, "reuse-tree-nodes";
    /// The superblock is written before the data that it refers to is durable.
    IndexBeforeData, "index-before-data";
    /// A checkpoint does not wait until short writes are copied to their places.
    ForgetDeferred, "forget-deferred";
    /// A checkpoint does not log pending entries again.
    ForgetPending, "forget-pending";
    /// There is one superblock, written over itself.
    OneSuperblock, "one-superblock";
    /// Replay drops a long write that a later short one has overwritten.
    DropOverlaid, "drop-overlaid";
    /// Replay trusts the data of a record that may not have been flushed.
    TrustUnflushed, "trust-unflushed";
    /// Replay does not record what it dropped.
    ForgetDropped, "forget-dropped";
    /// Replay treats the first break in the chain as the end of the log, whatever follows it.
    CutAtRot, "cut-at-rot";
    /// A masked record is written while the first superblock with the `incompat` bit is not durable.
    RecordBeforeIncompat, "record-before-incompat";
    /// The conversion puts the `incompat` bit in one copy of the superblock only.
    IncompatInOneCopy, "incompat-in-one-copy";
}
