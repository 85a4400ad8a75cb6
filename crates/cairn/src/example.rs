//! `cairn example`: prints the manifests of `examples/`, which are built into the binary.

use clap::Args;

use crate::failure::{Code, Failure, Outcome};
use crate::output;

/// Name and text of each manifest, listed by the build script.
const EXAMPLES: &[(&str, &str)] = &include!(concat!(env!("OUT_DIR"), "/examples.rs"));
/// Its table describes each manifest.
const INDEX: &str = include_str!("../../../examples/README.md");

#[derive(Args)]
pub(crate) struct Example {
    /// Examples to print, as one YAML stream. Without a name, list them.
    #[arg(value_name = "NAME")]
    names: Vec<String>,
}

pub(crate) fn run(options: &Example) -> Outcome {
    if options.names.is_empty() {
        let row = |name: &str| vec![name.to_owned(), description(name).unwrap_or_default().to_owned()];
        output::table(&["NAME", "DESCRIPTION"], EXAMPLES.iter().map(|(name, _)| row(name)));
    } else {
        print!("{}", stream(&options.names)?);
    }
    Ok(())
}

/// Every name is checked first, so a pipe to `kubectl apply` gets all of the manifests or none.
fn stream(names: &[String]) -> Result<String, Failure> {
    let text = |name: &String| {
        let stem = name.strip_suffix(".yaml").unwrap_or(name);
        let found = EXAMPLES.iter().find(|(known, _)| *known == stem).map(|(_, text)| *text);
        found.ok_or_else(|| {
            Failure::new(Code::NotFound, format!("there is no example {name:?}; `cairn example` lists them"))
        })
    };
    Ok(names.iter().map(text).collect::<Result<Vec<_>, _>>()?.join("---\n"))
}

fn description(name: &str) -> Option<&'static str> {
    let start = format!("| `{name}.yaml` | ");
    INDEX.lines().find_map(|line| line.strip_prefix(&start)?.strip_suffix(" |"))
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    fn documents(text: &str) -> usize {
        let parse = |document| serde_json::Value::deserialize(document).unwrap();
        serde_yaml_ng::Deserializer::from_str(text).map(parse).filter(|object| object["kind"].is_string()).count()
    }

    #[test]
    fn every_example_is_described() {
        for (name, _) in EXAMPLES {
            assert!(description(name).is_some(), "examples/README.md has no row for {name}.yaml");
        }
    }

    #[test]
    fn a_stream_of_examples_has_all_their_objects() {
        let names: Vec<String> = EXAMPLES.iter().map(|(name, _)| (*name).to_owned()).collect();
        let separately: usize = EXAMPLES.iter().map(|(_, text)| documents(text)).sum();
        assert!(separately > names.len());
        assert_eq!(documents(&stream(&names).unwrap()), separately);
    }

    #[test]
    fn a_name_may_have_its_extension_and_must_exist() {
        assert_eq!(stream(&["claim.yaml".into()]).unwrap(), include_str!("../../../examples/claim.yaml"));
        let failure = stream(&["claim".into(), "clam".into()]).unwrap_err();
        assert_eq!(failure.code, Code::NotFound);
        assert!(failure.message.contains("\"clam\""), "{failure}");
    }
}
