//! The injected bugs of the metadata service, which the simulation must find. See `cairn_types::planted_bugs`.

cairn_types::planted_bugs! {
    /// Any available member becomes a PG's primary, even if it is not in sync.
    ElectAnybody, "elect-anybody";
    /// A snapshot with several attached nodes completes when only one of them has paused.
    HaltForOne, "halt-for-one";
    /// A command that needs a newer cluster version enters the log before the upgrade is finalized.
    UngatedCommand, "ungated-command";
    /// Finalize neither checks nor prepares learners.
    FinalizeSkipsLearner, "finalize-skips-learner";
}
