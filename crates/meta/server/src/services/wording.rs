//! Clearer wording for the state machine's refusals.
//!
//! A refusal is stored in the replicated state, so its text must stay as release 0.1.0 wrote it, or members of different
//! releases would diverge (`docs/design/upgrades.md`). It is reworded here, on its way to the caller.

/// A stored phrase, and the phrase that is shown instead.
const PHRASES: &[(&str, &str)] = &[
    ("on it: that makes it known", "on it, which registers the node"),
    ("volumes already, and can hold", "volumes already, and its limit is"),
    ("attach it anew", "attach it again"),
    ("was not attached for that", "was not attached for a rollback or an exclusive flatten"),
    ("since, and reads what it left", "since, and now has other parents"),
    ("begin again", "run the command again"),
    ("is no complete snapshot of", "is not a complete snapshot of"),
    ("a volume is rolled back by whoever has it alone", "a rollback needs an exclusive attachment"),
    ("where that was interrupted, finish it", "if that was interrupted, finish it"),
    ("the other holder's writes", "the other node's writes"),
    (" (alone)", " (exclusive)"),
    ("IOPS is none", "IOPS is too high"),
    ("a volume cannot save up", "a volume's burst allowance cannot be"),
    ("take some away, or make them shorter", "remove some labels, or shorten them"),
    ("say --min-size too", "also pass --min-size"),
    ("and has room for", "and its free space is"),
    ("the others have room for", "the other OSDs' free space is"),
    (
        "OSDs are awaited: nobody knows yet who had what in sync",
        "not all OSDs have reported, so it is not known yet which copies are in sync",
    ),
    ("if its disk is to go", "to remove its disk"),
    ("could go on with", "could continue on"),
    ("the command carries nothing that this version knows", "this version does not know the command"),
    ("the cluster has no name yet", "the cluster is not initialized yet"),
    ("are not written down yet", "are not recorded yet"),
    ("or take it back:", "or remove it:"),
    (
        "began with another directory, and what it promised is lost",
        "was started with another directory, so its Raft votes and log are lost",
    ),
    ("take it back and add it anew", "remove it and add it again"),
    (
        "is the last one that votes, and the service would end with it",
        "is the last voting member, so it cannot be removed",
    ),
    (
        "its directory begins anew: what it had promised is lost with the old contents",
        "its directory is empty, so its Raft votes and log are lost",
    ),
    ("is no address of a member", "is not a valid member address"),
    ("a weight of 0 places nothing", "an OSD's weight must be above 0"),
    ("cannot take its own place", "cannot replace itself"),
    ("and placement counts on it", "and data is still placed on it"),
    ("the time until which it is to be muted has passed", "the end time of the mute is in the past"),
    (" is no network", " is not a valid network"),
    ("is no address of node", "is not a valid address for node"),
    ("once it may write again", "to lift the fence"),
    ("is fenced off: it asks from", "is fenced off: its request comes from"),
    ("is to be fenced and not to be fenced", "is both fenced and unfenced by this request"),
    (
        "has not said its addresses, so that it may be one of those that are to be fenced",
        "has not registered its addresses, so the fence might miss it",
    ),
    (" anew on it", " on it again"),
    ("does not say where it stands", "does not give its location"),
    ("does not say which host it stands on", "does not give its host"),
    ("has been at work: the disk", "has already run: the disk"),
    ("and is filled from the others", "and is backfilled from the others"),
    ("calls itself", "is labelled"),
    ("the report brings no evidence", "the report that an OSD is down gives no cause"),
    ("is no witness: it is down, unknown or", "cannot report an OSD as down: it is down, unknown or"),
    ("is no page token", "is not a valid page token"),
    ("which is not out for good", "which is not permanently out"),
    ("placement does not want this group on it", "this placement group is not placed on it"),
    ("do not hear each other", "cannot reach each other"),
    ("and register anew", "and register again"),
    ("only who has it alone can bring it to another pool", "a pool move needs an exclusive attachment"),
    ("has not arrived in pool", "has not finished moving to pool"),
    ("what there is: cairn", "to list them: cairn"),
    ("this session was forgotten", "this client's metadata session has expired"),
    ("look at the present state", "check the present state"),
    (
        "must be down for a second at least before it is taken out",
        "must be down for at least 1 s before it is marked out",
    ),
    ("groups may be filled at once at one OSD", "placement groups may backfill at once on one OSD"),
    ("a volume that is no clone", "a volume that is not a clone"),
    (", and goes with it", ", and can only be deleted with that group"),
    ("and wait until they have gone", "and wait until their deletion has finished"),
    ("and groups are never joined again", "and placement groups cannot be merged"),
    ("cannot come back as", "cannot be restored as"),
    ("another volume is called that by now", "another volume has that name now"),
    ("to have it back: cairn", "to restore it: cairn"),
    ("it was made of something else", "it was created from another source"),
    ("its labels are others", "it has other labels"),
    ("its limits are others", "it has other limits"),
    ("it is kept for another time once it is deleted", "it has another retention"),
    ("already, with others in it", "already, with other volumes"),
];

/// Names stand between backticks, and are left as they are.
pub(super) fn shown(stored: &str) -> String {
    let reword = |text: &str| PHRASES.iter().fold(text.to_owned(), |text, (old, new)| text.replace(old, new));
    let parts = stored.split('`').enumerate();
    parts.map(|(index, part)| if index % 2 == 0 { reword(part) } else { part.to_owned() }).collect::<Vec<_>>().join("`")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn phrases_are_reworded_and_names_are_not() {
        assert_eq!(shown("a limit of 9999999999 IOPS is none"), "a limit of 9999999999 IOPS is too high");
        assert_eq!(shown("`begin again` is no page token"), "`begin again` is not a valid page token");
    }

    #[test]
    fn a_refusal_that_another_member_forwards_is_not_reworded_twice() {
        for (old, new) in PHRASES {
            assert_eq!([shown(old), shown(new)], [*new; 2]);
        }
    }
}
