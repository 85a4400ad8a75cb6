//! Rules that hold for the whole command line. They are applied to the clap tree, so a new command cannot miss them.

pub(crate) mod aliases;
pub(crate) mod bare_sizes;
pub(crate) mod help;
pub(crate) mod tips;

/// Every command below `command` with its full name, depth first.
#[cfg(test)]
fn descendants(command: &clap::Command, path: &str) -> Vec<(String, clap::Command)> {
    let with_children = |child: &clap::Command| {
        let path = format!("{path} {}", child.get_name());
        [vec![(path.clone(), child.clone())], descendants(child, &path)].concat()
    };
    command.get_subcommands().flat_map(with_children).collect()
}
