//! The top-level help, with the commands in groups. clap itself lists subcommands under a single heading.

use clap::Command;

/// The same limit as for the help that clap formats.
pub(crate) const MAX_WIDTH: usize = 100;
const MIN_WIDTH: usize = 60;

/// Each heading ends in `commands`, by which the surface test finds them.
const GROUPS: [(&str, &[&str]); 7] = [
    (
        "Daily commands",
        &["status", "health", "df", "top", "dashboard", "volume", "snapshot", "backup", "trash", "explain"],
    ),
    (
        "Administration commands",
        &[
            "pool",
            "osd",
            "pg",
            "meta",
            "node",
            "disk",
            "volume-group",
            "snapshot-group",
            "key",
            "tenant",
            "security",
            "gc",
        ],
    ),
    ("Setup commands", &["doctor", "up", "down", "init", "join", "token", "upgrade", "reset", "kubectl-plugin"]),
    ("Kubernetes commands", &["apply", "get", "delete", "logs", "exec", "example"]),
    ("Support commands", &["version", "support-bundle", "bench", "completion", "man"]),
    (
        "Daemon commands",
        &[
            "attach",
            "keeper",
            "csi",
            "backup-worker",
            "operator",
            "apiserver",
            "controllers",
            "scheduler",
            "agent",
            "relay",
        ],
    ),
    ("Probe and init container commands", &["ready", "locate"]),
];

/// Makes the help of `cli` list its visible commands by group.
pub(crate) fn grouped(cli: Command) -> Command {
    let columns = console::Term::stdout().size_checked().map_or(MAX_WIDTH, |(_, columns)| columns.into());
    let (list, header) = (listing(&cli, columns.clamp(MIN_WIDTH, MAX_WIDTH)), *cli.get_styles().get_header());
    cli.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{list}{header}Options:{header:#}\n{{options}}{{after-help}}"
    ))
}

fn listing(cli: &Command, width: usize) -> String {
    let (header, literal) = (cli.get_styles().get_header(), cli.get_styles().get_literal());
    let visible = |name: &&str| cli.find_subcommand(name).filter(|command| !command.is_hide_set());
    let longest = GROUPS.iter().flat_map(|(_, names)| names.iter()).map(|name| name.len()).max().unwrap_or(0);
    let indent = longest + 4;
    let mut text = String::new();
    for (heading, names) in GROUPS.iter().filter(|(_, names)| names.iter().any(|name| visible(name).is_some())) {
        text += &format!("{header}{heading}:{header:#}\n");
        for command in names.iter().filter_map(visible) {
            let (name, about) = (command.get_name(), command.get_about().map(ToString::to_string).unwrap_or_default());
            let about = wrap(&about, width - indent).join(&format!("\n{:indent$}", ""));
            text += &format!("  {literal}{name}{literal:#}{}{about}\n", " ".repeat(indent - 2 - name.len()));
        }
        text.push('\n');
    }
    text
}

fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < width => line.extend([" ", word]),
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn every_visible_command_is_in_exactly_one_group() {
        let cli = crate::Cli::command();
        let mut visible: Vec<_> =
            cli.get_subcommands().filter(|one| !one.is_hide_set()).map(Command::get_name).collect();
        let mut listed: Vec<_> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        visible.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, visible, "put each command into one of GROUPS");
    }

    #[test]
    fn a_group_of_hidden_commands_is_left_out_and_lines_fit() {
        let cli = crate::Cli::command().mut_subcommand("ready", |one| one.hide(true));
        let text = listing(&cli.mut_subcommand("locate", |one| one.hide(true)), MIN_WIDTH);
        assert!(text.contains("Daemon commands:") && !text.contains("Probe"), "{text}");
        assert!(text.lines().all(|line| console::measure_text_width(line) <= MIN_WIDTH), "{text}");
    }
}
