//! The result of a command that changes something, as text or as JSON.

use serde_json::Value;

use crate::output::Format;

/// Prints `text`, or with `-o json` the object with the keys of `extra` added.
pub(crate) fn print(format: Format, mut object: Value, extra: &[(&str, Value)], text: &str) {
    match format {
        Format::Table | Format::Wide => println!("{text}"),
        Format::Json | Format::Yaml => {
            for (key, value) in extra {
                object[*key] = value.clone();
            }
            format.print(&object);
        }
    }
}

/// The JSON key that marks a `--dry-run`.
pub(super) fn dry_run(is_dry_run: bool) -> (&'static str, Value) {
    ("dry_run", is_dry_run.into())
}
