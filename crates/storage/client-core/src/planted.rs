//! The planted bugs of the client core, which the simulation must find. How that works: `cairn_types::planted_bugs`.

cairn_types::planted_bugs! {
    /// A request says that everything before it was answered, whether it was or not.
    AckedTooFar, "acked-too-far";
    /// A snapshot is said to hold what was acknowledged while writes before it are still on their way.
    NoDrain, "no-drain";
    /// One of several holders goes on as soon as it has stopped, whatever the others do.
    ResumeEarly, "resume-early";
}
