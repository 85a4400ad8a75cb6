//! The arguments that name the object to explain: `KIND NAME`, or `KIND/NAME` as in kubectl.

use std::ffi::OsStr;

use cairn_explain::Subject;
use clap::builder::{EnumValueParser, PossibleValue, TypedValueParser};
use clap::error::ErrorKind;
use clap::{Arg, Args, Command, ValueEnum};

/// The kinds of object that can be explained.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Kind {
    /// A PersistentVolumeClaim and the pods that use it.
    #[value(alias = "claim", alias = "persistentvolumeclaim")]
    Pvc,
    /// A pod and its claims.
    Pod,
    /// A PersistentVolume, or a Cairn volume by name, id:NUMBER or pvc/NAMESPACE/NAME.
    #[value(alias = "pv", alias = "persistentvolume")]
    Volume,
    /// A node and its attached volumes.
    Node,
}

/// Parses `KIND` or `KIND/NAME`, and lets help and completion list the kinds.
#[derive(Clone)]
struct KindParser;

impl TypedValueParser for KindParser {
    type Value = (Kind, Option<String>);

    fn parse_ref(&self, command: &Command, arg: Option<&Arg>, value: &OsStr) -> Result<Self::Value, clap::Error> {
        let split = value.to_str().and_then(|text| text.split_once('/'));
        let kind = split.map_or(value, |(kind, _)| OsStr::new(kind));
        Ok((EnumValueParser::new().parse_ref(command, arg, kind)?, split.map(|(_, name)| name.to_owned())))
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(Kind::value_variants().iter().filter_map(Kind::to_possible_value)))
    }
}

#[derive(Args)]
pub(super) struct SubjectArgs {
    /// Kind of object, or KIND/NAME.
    #[arg(value_parser = KindParser)]
    kind: (Kind, Option<String>),
    /// Name of the object. That of a claim or pod may be NAMESPACE/NAME.
    name: Option<String>,
}

impl SubjectArgs {
    /// `flag` is the value of `--namespace`, and `default` the namespace of the kubeconfig.
    pub(super) fn subject(self, flag: Option<&str>, default: &str) -> Result<Subject, clap::Error> {
        let wrong = |message: &str| clap::Error::raw(ErrorKind::InvalidValue, format!("{message}\n"));
        let (kind, name) = match (self.kind, self.name) {
            ((kind, Some(name)), None) | ((kind, None), Some(name)) => (kind, name),
            _ => return Err(wrong("name one object, as in `cairn explain pvc data` or `cairn explain pvc/shop/data`")),
        };
        let namespaced = || match name.split_once('/') {
            Some((own, _)) if flag.is_some_and(|flag| flag != own) => {
                Err(wrong("the name and --namespace give different namespaces; leave out one"))
            }
            // The namespace becomes part of a URL.
            Some((own, _)) if own.is_empty() || !own.chars().all(|c| c.is_ascii_alphanumeric() || c == '-') => {
                Err(wrong("the namespace is invalid; write NAMESPACE/NAME"))
            }
            Some((own, name)) => Ok((own.to_owned(), name.to_owned())),
            None => Ok((flag.unwrap_or(default).to_owned(), name.clone())),
        };
        match kind {
            Kind::Pvc => namespaced().map(|(namespace, name)| Subject::Claim { namespace, name }),
            Kind::Pod => namespaced().map(|(namespace, name)| Subject::Pod { namespace, name }),
            Kind::Volume => Ok(Subject::Volume { name }),
            Kind::Node => Ok(Subject::Node { name }),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;

    #[test]
    fn an_object_is_named_in_one_word_or_two() {
        let subject = |line: &str, flag| {
            let matches = SubjectArgs::augment_args(Command::new("explain").no_binary_name(true))
                .try_get_matches_from(line.split(' '));
            SubjectArgs::from_arg_matches(&matches.ok()?).ok()?.subject(flag, "default").ok().map(|one| one.to_string())
        };
        for (line, flag) in [("pvc/shop/data", None), ("claim shop/data", Some("shop")), ("pvc/data", Some("shop"))] {
            assert_eq!(subject(line, flag).as_deref(), Some("claim shop/data"), "{line}");
        }
        assert_eq!(subject("pod web", None).as_deref(), Some("pod default/web"));
        assert_eq!(subject("volume pvc/a/b", None).as_deref(), Some("volume pvc/a/b"));
        for line in ["pvc", "pvc/a b", "pvc/other/data", "job/a"] {
            assert_eq!(subject(line, Some("shop")), None, "{line}");
        }
    }
}
