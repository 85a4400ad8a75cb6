//! Derives commands, flags and arguments from the binary's help.
//!
//! Help omits hidden commands, flags, aliases and values. Every stored one that help does not show is therefore tried on
//! the binary's parser. Each call ends in `-h`, so no command runs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, anyhow};
use cairn_tests::output;

use super::list::{Items, requirement};

/// Help indents the first line of an entry by at most this, and its further lines by more.
const ENTRY_INDENT: usize = 6;

#[derive(Default)]
pub(super) struct Commands {
    pub(super) items: Items,
    /// The commands that can be run, by their main names without `cairn`.
    pub(super) runnable: BTreeSet<String>,
}

impl Commands {
    /// The runnable commands that have this item, such as `--metrics VALUE`.
    pub(super) fn with(&self, item: &str) -> impl Iterator<Item = &str> {
        self.runnable
            .iter()
            .map(String::as_str)
            .filter(move |name| self.items.contains(&format!("cairn {name}: {item}")))
    }
}

pub(super) fn observe(binary: &Path, stored: &Items) -> Result<Commands> {
    let mut walk = Walk { binary, stored, found: Commands::default() };
    walk.visit("cairn")?;
    Ok(walk.found)
}

/// A flag or a positional argument.
#[derive(Clone, Debug, Default, PartialEq)]
struct Argument {
    /// `--long` and its aliases, or `argument N`.
    names: Vec<String>,
    short: Option<String>,
    /// What follows the name in its item: ` VALUE` for a flag that takes one.
    takes: &'static str,
    repeats: bool,
    required: bool,
    variable: Option<String>,
    values: Vec<String>,
}

#[derive(Debug, Default)]
struct Help {
    /// The command's main name, also where it was called by an alias.
    name: String,
    subcommands: BTreeSet<String>,
    arguments: Vec<Argument>,
    /// Requirements other than single arguments: a subcommand, `--`, one of a group.
    demands: Vec<String>,
}

/// The list in a note such as `[possible values: a, b]`.
fn note(text: &str, titles: &[&str]) -> Vec<String> {
    let lists = titles.iter().filter_map(|title| text.split_once(&format!("[{title}: "))?.1.split_once(']'));
    lists.flat_map(|(list, _)| list.split(", ")).map(str::to_owned).collect()
}

/// The entries of all sections, each as its heading and its text on one line.
fn entries(help: &str) -> Vec<(&str, String)> {
    let mut entries: Vec<(&str, String)> = Vec::new();
    let mut heading = None;
    for line in help.lines().filter(|line| !line.trim().is_empty()) {
        match (line.len() - line.trim_start().len(), heading, entries.last_mut()) {
            (0, ..) => heading = line.strip_suffix(':'),
            (_, None, _) => {}
            // Two spaces end the names, as they do where the description starts on the same line.
            (..=ENTRY_INDENT, Some(heading), _) => entries.push((heading, format!("{} ", line.trim()))),
            (_, _, Some((_, text))) => *text = format!("{text} {}", line.trim()),
            (_, _, None) => {}
        }
    }
    entries
}

fn parse(text: &str) -> Result<Help> {
    let usage = text.lines().find_map(|line| line.strip_prefix("Usage: ")).context("the help has no usage line")?;
    let usage: Vec<&str> = usage.split(' ').skip(1).collect();
    let name: Vec<&str> = usage.iter().copied().take_while(|word| word.starts_with(char::is_alphabetic)).collect();
    let mut help = Help { name: name.join(" "), ..Help::default() };
    let mut position = 0;
    for (heading, entry) in entries(text) {
        let (head, description) = entry.split_once("  ").unwrap_or((&entry, ""));
        let description = description.split_whitespace().collect::<Vec<_>>().join(" ");
        let (head, aliases) = (head.trim(), note(&description, &["alias", "aliases"]));
        if heading == "Commands" || heading.ends_with(" commands") {
            help.subcommands.extend(aliases.into_iter().chain([head.to_owned()]).filter(|name| name != "help"));
            continue;
        }
        let mut argument = Argument {
            repeats: head.ends_with("..."),
            variable: note(&description, &["env"]).first().and_then(|env| Some(env.split_once('=')?.0.to_owned())),
            values: note(&description, &["possible values"]),
            ..Argument::default()
        };
        if head.starts_with('-') {
            let flags = head.split([' ', ',', '[', '=', '.']).filter(|word| word.starts_with('-'));
            let (long, short): (Vec<_>, Vec<_>) = flags.map(str::to_owned).partition(|flag| flag.starts_with("--"));
            argument.short = short.first().filter(|_| !long.is_empty()).cloned();
            argument.names = if long.is_empty() { short } else { long };
            argument.names.extend(aliases);
            argument.takes = if head.contains(" <") { " VALUE" } else { "" };
            argument.required = usage.contains(&argument.names[0].as_str());
        } else {
            position += 1;
            argument.names = vec![format!("argument {position}")];
            argument.required = head.starts_with('<');
        }
        if argument.names[0] != "--help" {
            help.arguments.push(argument);
        }
    }
    if !help.subcommands.is_empty() && usage.contains(&"<COMMAND>") {
        help.demands.push("a subcommand".to_owned());
    }
    let demands = usage.iter().filter(|word| **word == "--" || word.starts_with("<-") || word.contains("|--"));
    help.demands.extend(demands.map(|word| (*word).to_owned()));
    Ok(help)
}

struct Walk<'a> {
    binary: &'a Path,
    stored: &'a Items,
    found: Commands,
}

impl Walk<'_> {
    /// The help that `command` prints after `words`, or the parser's complaint about them.
    fn ask(&self, command: &str, words: &[&str]) -> Result<Result<String, String>> {
        let mut call = Command::new(self.binary);
        // Twice, in case a flag takes the first as its value.
        call.args(command.split(' ').skip(1)).args(words).args(["-h", "-h"]).env_clear();
        let answer = output(&mut call)?;
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        Ok(if answer.status.success() { Ok(text(&answer.stdout)) } else { Err(text(&answer.stderr)) })
    }

    /// The rest of each stored item that starts with `prefix`.
    fn stored_after(&self, prefix: &str) -> BTreeSet<&str> {
        self.stored.range(prefix.to_owned()..).map_while(|item| item.strip_prefix(prefix)).collect()
    }

    fn visit(&mut self, command: &str) -> Result<()> {
        let text = self.ask(command, &[])?.map_err(|error| anyhow!("`{command} -h` failed: {error}"))?;
        let mut help = parse(&text).with_context(|| format!("cannot parse `{command} -h`"))?;
        self.add_hidden_flags(command, &mut help.arguments)?;
        for name in self.stored_after(&format!("{command} ")).into_iter().filter(|rest| !rest.contains([' ', ':'])) {
            // A command without subcommands would take the name as an argument, and print its own help.
            if !help.subcommands.contains(name) && self.ask(command, &[name])?.is_ok_and(|other| other != text) {
                help.subcommands.insert(name.to_owned());
            }
        }
        self.found.items.insert(command.to_owned());
        self.found.items.extend(help.demands.iter().map(|demand| requirement(command, demand)));
        if !help.demands.iter().any(|demand| demand == "a subcommand") {
            self.found.runnable.insert(help.name);
        }
        for argument in &help.arguments {
            self.record(command, argument)?;
        }
        help.subcommands.iter().try_for_each(|name| self.visit(&format!("{command} {name}")))
    }

    fn add_hidden_flags(&self, command: &str, arguments: &mut Vec<Argument>) -> Result<()> {
        let mut hidden = BTreeMap::new();
        for rest in self.stored_after(&format!("{command}: --")) {
            let flag = format!("--{}", rest.split(' ').next().unwrap_or(rest));
            if arguments.iter().any(|shown| shown.names.contains(&flag)) {
                continue;
            }
            // The parser's complaint about a missing or an unwanted value gives the flag's main name.
            let (complaint, start, takes) = match self.ask(command, &[&flag])? {
                Err(complaint) => (complaint, "a value is required for '", " VALUE"),
                Ok(_) => (self.ask(command, &[&format!("{flag}=x")])?.err().unwrap_or_default(), "'x' for '", ""),
            };
            if let Some(main) = complaint.split_once(start).and_then(|(_, rest)| rest.split([' ', '\'']).next()) {
                hidden.insert(flag, (main.to_owned(), takes));
            }
        }
        for (flag, (main, takes)) in hidden {
            match arguments.iter_mut().find(|shown| shown.names.contains(&main)) {
                Some(shown) => shown.names.push(flag),
                None => arguments.push(Argument { names: vec![flag], takes, ..Argument::default() }),
            }
        }
        Ok(())
    }

    fn record(&mut self, command: &str, argument: &Argument) -> Result<()> {
        for name in &argument.names {
            let mut facts = vec![argument.takes.to_owned()];
            facts.extend(argument.short.iter().map(|short| format!(" short {short}")));
            facts.extend(argument.variable.iter().map(|variable| format!(" env {variable}")));
            facts.extend(argument.repeats.then(|| " repeats".to_owned()));
            facts.extend(argument.values.iter().map(|value| format!(" = {value}")));
            for value in self.stored_after(&format!("{command}: {name} = ")) {
                if !argument.values.iter().any(|shown| shown == value) && self.accepts(command, name, value)? {
                    facts.push(format!(" = {value}"));
                }
            }
            self.found.items.extend(facts.iter().map(|fact| format!("{command}: {name}{fact}")));
        }
        if argument.required {
            // A required flag that gets a new main name is not a new requirement.
            let items: Vec<_> = argument.names.iter().map(|name| requirement(command, name)).collect();
            self.found.items.insert(items.iter().find(|item| self.stored.contains(*item)).unwrap_or(&items[0]).clone());
        }
        Ok(())
    }

    fn accepts(&self, command: &str, name: &str, value: &str) -> Result<bool> {
        let mut words = match name.strip_prefix("argument ") {
            Some(position) => vec!["1"; position.parse::<usize>()? - 1],
            None => vec![name],
        };
        words.push(value);
        Ok(self.ask(command, &words)?.is_ok())
    }
}

#[test]
fn help_is_parsed_across_wrapped_lines() -> Result<()> {
    let help = parse(
        "Does something

Usage: cairn pool set [OPTIONS] --size <SIZE> <NAME> [REST]...

Arguments:
  <NAME>     Its name
  [REST]...

Options:
      --size <SIZE>
          Unlike
          --pgs, it is required [env: CAIRN_SIZE=]
  -o, --output <OUTPUT>  Format [possible
                         values: table, json]
      --wait             Wait [alias: --watch]
  -h, --help             Print help
",
    )?;
    let strings = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect();
    let named = |names: &[&str]| Argument { names: strings(names), ..Argument::default() };
    let expected = [
        Argument { required: true, ..named(&["argument 1"]) },
        Argument { repeats: true, ..named(&["argument 2"]) },
        Argument { takes: " VALUE", required: true, variable: Some("CAIRN_SIZE".into()), ..named(&["--size"]) },
        Argument {
            takes: " VALUE",
            short: Some("-o".into()),
            values: strings(&["table", "json"]),
            ..named(&["--output"])
        },
        named(&["--wait", "--watch"]),
    ];
    assert_eq!(help.name, "pool set");
    assert_eq!(help.arguments, expected);
    Ok(())
}
