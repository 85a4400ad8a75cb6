//! `cairn completion` and `cairn man`: shell completions and man pages, generated from the command line's definition.

use std::io::Write;
use std::path::PathBuf;

use clap::{Args, Command};
use clap_complete::Shell;

use crate::failure::{Failure, Outcome};

#[derive(Args)]
pub(crate) struct Completion {
    /// The shell to generate completions for.
    shell: Shell,
}

#[derive(Args)]
pub(crate) struct Man {
    /// Write one page for each command into this directory, instead of printing the main page.
    #[arg(long, value_name = "DIR")]
    into: Option<PathBuf>,
}

pub(crate) fn completion(options: &Completion, mut cli: Command) -> Outcome {
    // The generator panics when a write fails, so it writes to memory.
    let mut script = Vec::new();
    clap_complete::generate(options.shell, &mut cli, "cairn", &mut script);
    std::io::stdout().write_all(&script).map_err(Failure::while_("cannot print the completion script"))
}

pub(crate) fn man(options: &Man, cli: Command) -> Outcome {
    match &options.into {
        Some(dir) => std::fs::create_dir_all(dir)
            .and_then(|()| clap_mangen::generate_to(cli, dir))
            .map_err(Failure::while_(format!("cannot write man pages into {}", dir.display()))),
        None => clap_mangen::Man::new(cli.disable_help_subcommand(true))
            .render(&mut std::io::stdout())
            .map_err(Failure::while_("cannot print the man page")),
    }
}
