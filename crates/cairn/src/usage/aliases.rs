//! Gives each noun's verbs the other names that rbd, ceph and kubectl have for them.

use clap::Command;

const LIST: &[&str] = &["ls", "list"];
const DELETE: &[&str] = &["rm", "delete", "remove"];

/// Adds the aliases to the verbs of a noun, and of the nouns below it.
pub(crate) fn add(noun: Command) -> Command {
    let is_trash = noun.get_name() == "trash";
    noun.mut_subcommands(|verb| {
        let name = verb.get_name().to_owned();
        let names = match name.as_str() {
            // As `rbd trash rm`.
            "purge" if is_trash => DELETE,
            name => [LIST, DELETE].into_iter().find(|names| names.contains(&name)).unwrap_or_default(),
        };
        add(verb.visible_aliases(names.iter().copied().filter(|alias| *alias != name)))
    })
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::super::descendants;

    #[test]
    fn every_noun_has_all_names_of_ls_and_rm_or_none() {
        let mut checked = 0;
        for (path, noun) in descendants(&crate::Cli::command(), "cairn") {
            for names in [&["ls", "list"][..], &["rm", "delete", "remove"]] {
                let verbs: Vec<_> =
                    names.iter().map(|name| noun.find_subcommand(name).map(|verb| verb.get_name())).collect();
                assert!(verbs.iter().all(|verb| *verb == verbs[0]), "`{path}`: {names:?} are {verbs:?}");
                checked += usize::from(verbs[0].is_some());
            }
        }
        assert!(checked >= 21, "only {checked} verbs were found");
    }
}
