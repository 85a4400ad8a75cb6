//! Injected bugs of the client core, which the simulation must find. See `cairn_types::planted_bugs` for the mechanism.

cairn_types::planted_bugs! {
    /// A request acknowledges all earlier replies, even those that have not arrived.
    AckedTooFar, "acked-too-far";
    /// The session reports that it has drained for a snapshot while earlier writes are still in flight.
    NoDrain, "no-drain";
    /// One of several writers resumes as soon as it has drained, without waiting for the others.
    ResumeEarly, "resume-early";
    /// Absent and zero blocks are decrypted like data.
    DecryptZeros, "decrypt-zeros";
    /// A parent's block is decrypted with the clone's key.
    ChildKeyOnParent, "child-key-on-parent";
    /// Blocks that are copied up from a parent are written without encryption.
    PlainCopyUp, "plain-copy-up";
}
