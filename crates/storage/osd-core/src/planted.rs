//! Bugs that can be injected into replication and that the simulation must detect. See `cairn_types::planted_bugs`.

cairn_types::planted_bugs! {
    /// A write counts as committed when the primary alone has it.
    AckBeforeReplicas, "ack-before-replicas";
    /// A replica acknowledges what it received, flushed or not.
    AckBeforeFlush, "ack-before-flush";
    /// While a proposal is in flight, only the old in-sync set counts.
    ForgetUnion, "forget-union";
    /// A proposal whose outcome is unknown counts as failed.
    UnknownIsFailed, "unknown-is-failed";
    /// Reads are answered without a lease.
    ReadWithoutLease, "read-without-lease";
    /// A lease counts from when the grant arrived, not from when it was requested.
    LeaseFromReceipt, "lease-from-receipt";
    /// A grantor honours its grant for less time than the holder uses it.
    GrantShort, "grant-short";
    /// A new primary does not wait until earlier leases have run out.
    ServeBeforeLeasesEnd, "serve-before-leases-end";
    /// An OSD that starts forgets that it may have granted a lease just before.
    ForgetGrants, "forget-grants";
    /// An OSD that refuses a connection counts as dead, and its lease as ended.
    RefusalIsDeath, "refusal-is-death";
    /// A grant is used before the grantor's map is applied.
    GrantBeforeMap, "grant-before-map";
    /// A read does not wait for overlapping entries above the commit point.
    ReadAboveCommit, "read-above-commit";
    /// A new primary cuts inherited entries of a fenced generation, acknowledged or not.
    CutUncertain, "cut-uncertain";
    /// A new primary serves without querying the other members.
    ActivateAlone, "activate-alone";
    /// Replicas do not check generations.
    NoFenceAtReplica, "no-fence-at-replica";
    /// No OSD checks generations.
    NoFence, "no-fence";
    /// A resent request is executed again.
    ExecuteTwice, "execute-twice";
    /// The dup table is not sent to a recovering member.
    LoseDups, "lose-dups";
    /// Replies are forgotten with the log entries.
    TrimDups, "trim-dups";
    /// A push lands on blocks that were written since.
    PushOverWrites, "push-over-writes";
    /// A member joins before its missing blocks have come.
    JoinEarly, "join-early";
    /// Entries that were uncommitted when a member left are not marked dirty for it.
    ForgetOpenEntries, "forget-open-entries";
    /// Entries truncated from the log are not marked dirty for members that may still have them.
    ForgetCutEntries, "forget-cut-entries";
    /// The dirty map is not kept when the log forgets entries.
    TrimDirty, "trim-dirty";
    /// The primary stops waiting for a slow replica without the metadata service's approval.
    DropWithoutCas, "drop-without-cas";
    /// Entries of an older configuration are acknowledged although they are not accepted.
    AckOldConfiguration, "ack-old-configuration";
    /// A member that comes back keeps the end of its log, though it diverged.
    KeepDivergedEnd, "keep-diverged-end";
    /// A backfill overwrites blocks that were written ahead of its cursor.
    FillOverWrites, "fill-over-writes";
    /// Fewer copies than `min_size` are enough when the others are down.
    IgnoreMinSize, "ignore-min-size";
    /// What is committed while too few members are in sync is acknowledged.
    AckOnTooFew, "ack-on-too-few";
    /// A block that cannot be read is answered as zeros.
    ServeZeros, "serve-zeros";
    /// Zero writes and discards are not marked dirty for absent members.
    ForgetZeros, "forget-zeros";
    /// A push is accepted although an earlier one has not arrived.
    PushGap, "push-gap";
    /// A PG splits though not everything in its log is committed.
    SplitUncommitted, "split-uncommitted";
    /// A primary keeps appending entries while its PG splits.
    SplitWhileOrdering, "split-while-ordering";
    /// A member that lacks some of the log splits what it has.
    SplitStale, "split-stale";
    /// The child PG of a split does not know which requests were executed.
    SplitWithoutDups, "split-without-dups";
    /// A write goes below a deleted snapshot's layer before that layer is joined.
    HiddenLayer, "hidden-layer";
    /// A discard makes a block absent although an older layer has it.
    DiscardUncovers, "discard-uncovers";
    /// A view is read from its uppermost layer only.
    ShallowView, "shallow-view";
    /// A deleted snapshot's layer is removed before its content is copied down.
    JoinForgets, "join-forgets";
    /// A join misses a layer that it created itself.
    JoinUnlisted, "join-unlisted";
    /// What was written directly after a snapshot does not count as changed since.
    SinceSkips, "since-skips";
    /// A write is accepted although its context is older than a complete snapshot.
    AcceptStaleContext, "accept-stale-context";
    /// A principal may use a generation that belongs to another.
    AnyGeneration, "any-generation";
    /// A principal that may read one volume may read every snapshot, not only that volume's parents.
    NoParentCheck, "no-parent-check";
    /// A clone may not read its parents.
    DenyParents, "deny-parents";
}
