//! Answers a command of rbd, ceph or kubectl that Cairn names differently with Cairn's command.

use clap::error::{ContextKind, ContextValue, ErrorKind};

/// The first words of a command line, and Cairn's command for them.
const EQUIVALENTS: &[(&[&str], &str)] = &[
    (&["-s"], "status"),
    (&["ls", "list", "volumes", "images", "showmapped", "volume showmapped", "volume get"], "volume ls"),
    (&["create"], "volume create NAME --size SIZE"),
    (&["info", "volume describe", "volume show", "volume status", "volume inspect"], "volume info VOLUME"),
    (&["rm", "remove"], "volume rm VOLUME"),
    (&["resize", "volume expand", "volume grow"], "volume resize VOLUME --size SIZE"),
    (&["du"], "volume du"),
    (&["map", "volume map"], "volume attach VOLUME"),
    (&["unmap", "volume unmap"], "volume detach VOLUME"),
    (&["mv", "rename", "volume mv"], "volume rename VOLUME NEW"),
    (&["clone", "volume clone", "snapshot clone"], "volume create NAME --from VOLUME@SNAPSHOT"),
    (&["snapshot rollback", "snapshot revert"], "volume rollback VOLUME --to SNAPSHOT"),
    (&["snapshot describe", "snapshot show"], "snapshot info VOLUME@SNAPSHOT"),
    (&["trash restore", "volume restore"], "volume undelete VOLUME"),
    (&["osd pool", "osd lspools", "pool get", "pool info", "pool describe"], "pool ls -o wide"),
    (&["osd df"], "osd ls -o wide"),
    (&["osd perf", "perf", "iostat"], "top"),
    (&["pg dump", "pg stat"], "pg ls"),
    (&["pg deep-scrub"], "pg scrub PG --deep"),
    (&["mon"], "meta ls"),
    (&["versions"], "upgrade status"),
    (&["describe"], "explain pvc NAME"),
];

/// Adds Cairn's command to the error for `args`, the words after the program's name.
pub(crate) fn add(mut error: clap::Error, program: &str, args: &[String]) -> clap::Error {
    let is_typed = |words: &&str| words.split(' ').eq(args.iter().take(words.split(' ').count()));
    let command = EQUIVALENTS.iter().find(|(theirs, _)| theirs.iter().any(is_typed));
    if let Some(ours) = command.map(|(_, ours)| format!("{program} {ours}")).or_else(|| flag(&error)) {
        error.remove(ContextKind::SuggestedSubcommand);
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![format!("use '{ours}'").into()]));
    }
    error
}

/// Cairn's flag for an unknown one that rbd or ceph has.
fn flag(error: &clap::Error) -> Option<String> {
    let unknown = error.get(ContextKind::InvalidArg).filter(|_| error.kind() == ErrorKind::UnknownArgument)?;
    ["--format", "--json"].contains(&unknown.to_string().as_str()).then(|| "-o json".to_owned())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::Cli;

    #[test]
    fn the_format_flag_of_rbd_is_answered_with_ours() {
        let tip = |flag| add(Cli::try_parse_from(["cairn", "df", flag]).err().unwrap(), "cairn", &[]).to_string();
        assert!(tip("--format=json").contains("tip: use '-o json'") && !tip("--other").contains("-o json"));
    }

    #[test]
    fn each_tip_answers_an_unknown_command_with_one_that_exists() {
        let parse = |line: &str| Cli::try_parse_from(format!("cairn {line}").split(' '));
        for (theirs, ours) in EQUIVALENTS {
            assert!(parse(&ours.replace("SIZE", "1Gi").replace("PG", "1.0")).is_ok(), "{ours}");
            for line in *theirs {
                let error = parse(line).err().unwrap_or_else(|| panic!("`{line}` exists"));
                let text = add(error, "cairn", &line.split(' ').map(str::to_owned).collect::<Vec<_>>()).to_string();
                assert!(text.contains(&format!("tip: use 'cairn {ours}'")), "{text}");
            }
        }
    }
}
