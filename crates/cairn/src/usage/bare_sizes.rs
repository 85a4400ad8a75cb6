//! Warns about a size without a unit. It means bytes here and MiB to rbd, so a small one is probably a mistake.

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};

use crate::size;

/// Smaller sizes get the warning. As MiB this would be 16 TiB, and as bytes few volumes, disks or limits are below it.
const PLAUSIBLE_BYTES: u64 = 16 << 20;

/// One warning for each such flag on the command line.
pub(crate) fn warnings(command: &Command, matches: &ArgMatches) -> Vec<String> {
    let own = command.get_arguments().filter_map(|arg| warning(arg, matches));
    let below =
        matches.subcommand().and_then(|(name, matches)| Some(warnings(command.find_subcommand(name)?, matches)));
    own.chain(below.into_iter().flatten()).collect()
}

/// A flag is a size if it is a `u64` that help calls `SIZE`. The `--size` of a pool, a number of copies, is neither.
fn warning(arg: &Arg, matches: &ArgMatches) -> Option<String> {
    let (id, flag) = (arg.get_id().as_str(), arg.get_long()?);
    arg.get_value_names()?.first().filter(|name| name.contains("SIZE"))?;
    let bytes = *matches.try_get_one::<u64>(id).ok()??;
    let text = matches.get_raw(id)?.next()?.to_str()?.trim();
    let is_bare =
        matches.value_source(id) == Some(ValueSource::CommandLine) && text.bytes().all(|c| c.is_ascii_digit());
    (is_bare && (1..PLAUSIBLE_BYTES).contains(&bytes)).then(|| {
        let as_mib = size::show(bytes << 20);
        format!("warning: --{flag} {text} means {bytes} bytes; write {bytes}Mi for {as_mib}, or {bytes}B to avoid this warning")
    })
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::super::descendants;
    use super::*;

    fn warned(line: &str) -> Vec<String> {
        let cli = crate::Cli::command();
        warnings(&cli, &cli.clone().try_get_matches_from(line.split(' ')).unwrap())
    }

    #[test]
    fn only_a_small_size_without_a_unit_gets_a_warning() {
        let expected = "warning: --size 1024 means 1024 bytes; write 1024Mi for 1 GiB, or 1024B to avoid this warning";
        assert_eq!(warned("cairn volume create v --size 1024"), [expected]);
        for line in
            ["up --osd-size 100", "pool set p --quota 100", "volume set v --bandwidth 50", "osd create f --size 9"]
        {
            assert_eq!(warned(&format!("cairn {line}")).len(), 1, "{line}");
        }
        for line in [
            "volume create v --size 1024B --sector-size 512 --iops 100",
            "volume create v --size 1073741824",
            "volume create v --from s",
            "pool create p --size 3",
            "pool set p --quota 0",
            "bench --bs 4096",
        ] {
            assert_eq!(warned(&format!("cairn {line}")), [""; 0], "{line}");
        }
    }

    /// Whether the flag's parser takes the text.
    fn accepts(arg: &Arg, text: &str) -> bool {
        let probe = Arg::new("value").value_parser(arg.get_value_parser().clone());
        Command::new("probe").arg(probe).try_get_matches_from(["probe", text]).is_ok()
    }

    /// Finds flags by name, so that one with a plain number parser fails.
    #[test]
    fn every_size_and_duration_flag_takes_units() {
        const DURATIONS: [&str; 9] =
            ["timeout", "interval", "retention", "lifetime", "runtime", "burst", "delay", "hours", "since"];
        let mut wrong = Vec::new();
        for (path, command) in descendants(&crate::Cli::command(), "cairn") {
            for arg in command.get_arguments().filter(|arg| arg.get_action().takes_values()) {
                let flag = arg.get_long().unwrap_or_default();
                let value = arg.get_value_names().and_then(<[_]>::first).map_or("", |name| name.as_str());
                let is_size = ["size", "quota", "bandwidth"].iter().any(|word| flag.ends_with(word))
                    && !["COPIES", "512|4096"].contains(&value);
                let is_duration = DURATIONS.iter().any(|word| flag.contains(word)) || value == "DURATION";
                if (is_size && !(value.contains("SIZE") && accepts(arg, "1.5gi")))
                    || (is_duration && !accepts(arg, "0H60m"))
                {
                    wrong.push(format!("{path} --{flag}"));
                }
            }
        }
        assert!(
            wrong.is_empty(),
            "use a parser of `size` or `duration`, and the value name SIZE for a size: {wrong:#?}"
        );
    }
}
