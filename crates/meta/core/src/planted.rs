//! The planted bugs of the metadata service, which the simulation must find. How that works: `cairn_types::planted_bugs`.

cairn_types::planted_bugs! {
    /// Whoever is there leads a group, in sync or not.
    ElectAnybody, "elect-anybody";
    /// A snapshot of several holders is complete when one of them has stopped.
    HaltForOne, "halt-for-one";
    /// A command that needs a newer cluster version enters the log before the upgrade is finalized.
    UngatedCommand, "ungated-command";
    /// Finalize neither checks nor prepares learners.
    FinalizeSkipsLearner, "finalize-skips-learner";
}
