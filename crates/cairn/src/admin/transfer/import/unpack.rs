//! The commands that unpack a container and import the result, with the user's own paths and flags.

use cairn_view::text::quote;
use std::path::Path;

use cairn_transfer::Unpack;

/// What to do with a container. `file` is `None` for a pipe.
pub(super) fn remedy(unpack: Unpack, file: Option<&str>) -> String {
    let args: Vec<String> = std::env::args_os().map(|arg| arg.to_string_lossy().into_owned()).collect();
    remedy_for(unpack, file, &args, |path| path.symlink_metadata().is_ok())
}

fn remedy_for(unpack: Unpack, file: Option<&str>, args: &[String], exists: impl Fn(&Path) -> bool) -> String {
    let (template, suffix) = match (unpack, file) {
        (Unpack::Advice(advice), _) => return advice.to_owned(),
        (Unpack::Filter(filter), None) => return format!("insert `{filter}` into the pipe"),
        (Unpack::Filter(filter), Some(_)) => (format!("{filter} < {{in}} > {{out}}"), "raw"),
        (Unpack::QemuImg(format), _) => (format!("qemu-img convert -f {format} -O raw {{in}} {{out}}"), "raw"),
        (Unpack::Convert(command), _) => (command.to_owned(), "raw"),
        (Unpack::Extract(command), _) => (command.to_owned(), "d"),
    };
    let Some(file) = file else {
        let command = fill(&template, "FILE", "OUT");
        return format!("save it as FILE, run `{command}`, and import the result");
    };
    let stem = Path::new(file).file_stem().unwrap_or_default().to_string_lossy();
    let numbered = (2..).map(|number| format!("./{stem}-{number}.{suffix}"));
    let mut names = [format!("./{stem}.{suffix}")].into_iter().chain(numbered);
    let out = names.find(|name| !exists(Path::new(name))).expect("some number is free");
    // With `./`, no tool takes the name for an option, a protocol or a host.
    let input = if file.starts_with(['/', '.']) && file.contains('/') { file.to_owned() } else { format!("./{file}") };
    let command = fill(&template, &quote(&input), &quote(&out));
    match unpack {
        Unpack::Extract(_) => format!("run `{command}`, and import the disk image in {out}"),
        _ => format!("run `{command} && {}`", with_file(args, file, &out)),
    }
}

/// Substitutes both paths in one pass, because a path may contain a placeholder.
fn fill(template: &str, input: &str, out: &str) -> String {
    template.split("{in}").map(|part| part.replace("{out}", out)).collect::<Vec<_>>().join(input)
}

/// The command line, with `new` as the file to import.
fn with_file(args: &[String], file: &str, new: &str) -> String {
    let takes_value = |arg: &str| arg.starts_with('-') && !arg.contains('=') && !["--", "--force"].contains(&arg);
    let verb = args.iter().position(|arg| arg == "import").unwrap_or(0);
    let position = (verb + 1..args.len()).find(|at| args[*at] == file && !takes_value(&args[at - 1]));
    let words = args.iter().enumerate().map(|(at, arg)| quote(if Some(at) == position { new } else { arg }));
    words.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn advice(unpack: Unpack, file: Option<&str>) -> String {
        let name = file.unwrap_or("-");
        let args = ["cairn", "volume", "import", "--pool", name, name, "v"].map(str::to_owned);
        remedy_for(unpack, file, &args, |path| path == Path::new("./taken.raw"))
    }

    #[test]
    fn the_command_keeps_the_flags_and_overwrites_nothing() {
        assert_eq!(
            advice(Unpack::QemuImg("vpc"), Some("/in/taken.vhd")),
            "run `qemu-img convert -f vpc -O raw /in/taken.vhd ./taken-2.raw && cairn volume import --pool /in/taken.vhd \
             ./taken-2.raw v`"
        );
    }

    #[test]
    fn paths_are_quoted() {
        let advice = advice(Unpack::Filter("xz -dc"), Some("it's {out}.xz"));
        assert!(advice.starts_with(r"run `xz -dc < './it'\''s {out}.xz' > './it'\''s {out}.raw' && "), "{advice}");
    }

    #[test]
    fn a_pipe_is_filtered_or_saved() {
        assert_eq!(advice(Unpack::Filter("gzip -dc"), None), "insert `gzip -dc` into the pipe");
        assert!(advice(Unpack::QemuImg("qcow2"), None).contains("`qemu-img convert -f qcow2 -O raw FILE OUT`"));
    }
}
