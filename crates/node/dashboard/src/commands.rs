//! The command lines that pages suggest. Every word is quoted for a POSIX shell.

use cairn_proto::meta::Volume;
use cairn_view::text::quote;

/// How the user runs commands against this cluster.
#[derive(Clone, Debug)]
pub struct Commands {
    /// The words before a subcommand: `cairn`, or `kubectl cairn` with its options.
    pub cairn: Vec<String>,
    /// The flags after a subcommand that select the cluster.
    pub flags: Vec<String>,
    /// `kubectl` with the flags that select the cluster.
    pub kubectl: Vec<String>,
}

fn line<'a>(words: impl Iterator<Item = &'a str>) -> String {
    words.map(quote).collect::<Vec<_>>().join(" ")
}

impl Commands {
    pub(crate) fn cairn(&self, words: &[&str]) -> String {
        let (program, flags) = (self.cairn.iter().map(String::as_str), self.flags.iter().map(String::as_str));
        line(program.chain(words.iter().copied()).chain(flags))
    }

    pub(crate) fn kubectl(&self, words: &[&str]) -> String {
        line(self.kubectl.iter().map(String::as_str).chain(words.iter().copied()))
    }

    /// A remedy of `cairn explain`, for this cluster. Some delete data, so none may act on the default cluster instead.
    pub(crate) fn remedy(&self, remedy: &str) -> String {
        const NOUNS: [&str; 9] = ["health", "node", "osd", "pg", "pool", "snapshot", "status", "trash", "volume"];
        // The words of a remedy are quoted already.
        let select = |command: &str| match command.split_once(' ') {
            Some(("kubectl", rest)) => format!("{} {rest}", self.kubectl(&[])),
            Some(("cairn", rest)) if rest.split(' ').next().is_some_and(|noun| NOUNS.contains(&noun)) => {
                let [program, flags] = [&self.cairn, &self.flags].map(|words| line(words.iter().map(String::as_str)));
                format!("{program} {rest} {flags}").trim_end().to_owned()
            }
            _ => command.to_owned(),
        };
        remedy.split(" && ").map(select).collect::<Vec<_>>().join(" && ")
    }
}

/// The argument that names a volume. It is the id if a command would misread the name, or a reader might.
pub(crate) fn volume_argument(volume: &Volume) -> String {
    let name = &volume.name;
    let is_special = ["-", "id:", "pvc/"].iter().any(|prefix| name.starts_with(prefix)) || name.contains('@');
    if is_special || !name.is_ascii() { format!("id:{}", volume.id) } else { name.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn commands(cairn: &[&str], flags: &[&str]) -> Commands {
        let owned = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect();
        Commands { cairn: owned(cairn), flags: owned(flags), kubectl: owned(&["kubectl", "--context=prod"]) }
    }

    #[test]
    fn a_command_selects_the_cluster_and_quotes_every_word() {
        let local = commands(&["cairn"], &["--dir=/my cluster"]);
        assert_eq!(local.cairn(&["volume", "info", "it's $x"]), r"cairn volume info 'it'\''s $x' '--dir=/my cluster'");
        let plugin = commands(&["kubectl", "cairn", "--context=prod"], &[]);
        assert_eq!(plugin.remedy("cairn volume undelete id:3"), "kubectl cairn --context=prod volume undelete id:3");
        assert_eq!(local.remedy("cairn trash purge --all"), "cairn trash purge --all '--dir=/my cluster'");
        assert_eq!(
            plugin.remedy("kubectl patch pv a -p '{}' && kubectl delete pv a"),
            "kubectl --context=prod patch pv a -p '{}' && kubectl --context=prod delete pv a"
        );
        assert_eq!(plugin.remedy("cairn up"), "cairn up");
    }

    #[test]
    fn an_ambiguous_name_is_replaced_by_the_id() {
        let argument = |name: &str| volume_argument(&Volume { id: 7, name: name.to_owned(), ..Volume::default() });
        assert_eq!(argument("my data"), "my data");
        for name in ["--now", "id:3", "pvc/a/b", "a@b", "right\u{202e}left"] {
            assert_eq!(argument(name), "id:7");
        }
    }
}
