//! Separates the plugin's own options from the command, and decides where the command runs. No I/O.

use clap::ArgMatches;

/// Commands that run in a pod, apart from the exceptions in [`route`].
const IN_CLUSTER: [&str; 21] = [
    "backup",
    "doctor",
    "status",
    "health",
    "volume",
    "key",
    "snapshot",
    "snapshot-group",
    "volume-group",
    "trash",
    "pool",
    "pg",
    "gc",
    "bench",
    "node",
    "osd",
    "meta",
    "upgrade",
    "disk",
    "security",
    "tenant",
];

/// Commands that run on this machine. All but `example` and `support-bundle` reach the members through port forwards.
const LOCAL: [&str; 7] = ["explain", "example", "df", "version", "top", "dashboard", "support-bundle"];

/// The plugin's own options.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Options {
    pub(super) namespace: Option<String>,
    pub(super) context: Option<String>,
    pub(super) kubeconfig: Option<String>,
    pub(super) node: Option<String>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Route {
    /// Needs no cluster.
    Offline,
    /// On this machine, through port forwards to the metadata members.
    Forwarded,
    /// The same, with the user's credentials for the API server.
    Explain,
    /// As [`Self::Forwarded`], and it also succeeds without a cluster.
    Version,
    /// As [`Self::Forwarded`], for hours.
    Session,
    /// The same, with the user's credentials for the API server.
    Dashboard,
    /// On this machine. It calls kubectl itself, so it works while no member runs.
    SupportBundle,
    Exec(Place, Transfer),
}

/// The container that runs a command.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Place {
    Meta,
    Attach(String),
    Osd(String),
}

/// The local file of a command, or `-`.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Transfer {
    None,
    Import(String),
    Export(String),
}

pub(super) fn is_offered(command: &str) -> bool {
    IN_CLUSTER.contains(&command) || LOCAL.contains(&command)
}

/// Takes the options out, wherever they stand before `--`. After `explain`, `top` or `backup`, the namespace is that
/// command's own, and so is `--node` after `security`.
pub(super) fn split(args: impl IntoIterator<Item = String>) -> Result<(Options, Vec<String>), String> {
    let (mut options, mut rest, mut args) = (Options::default(), Vec::<String>::new(), args.into_iter());
    while let Some(arg) = args.next() {
        let (name, value) = match arg.strip_prefix("-n").filter(|value| !value.is_empty()) {
            Some(value) => ("-n", Some(value.strip_prefix('=').unwrap_or(value))),
            None => arg.split_once('=').map_or((arg.as_str(), None), |(name, value)| (name, Some(value))),
        };
        let option = match name {
            "-n" | "--namespace"
                if rest.first().is_none_or(|first| !["explain", "top", "backup"].contains(&first.as_str())) =>
            {
                &mut options.namespace
            }
            "--context" => &mut options.context,
            "--kubeconfig" => &mut options.kubeconfig,
            "--node" if rest.first().is_none_or(|first| first != "security") => &mut options.node,
            "--meta" | "--dir" | "--credentials" => {
                return Err(format!("{name} does not apply here; choose the cluster with --context"));
            }
            "--" => {
                rest.push(arg);
                rest.extend(args);
                break;
            }
            _ => {
                rest.push(arg);
                continue;
            }
        };
        *option =
            Some(value.map(str::to_owned).or_else(|| args.next()).ok_or_else(|| format!("{name} needs a value"))?);
    }
    Ok((options, rest))
}

/// Adds flags to a command line, before any `--`.
pub(super) fn with_flags(mut args: Vec<String>, flags: impl IntoIterator<Item = String>) -> Vec<String> {
    let positional = args.split_off(args.iter().position(|arg| arg == "--").unwrap_or(args.len()));
    args.into_iter().chain(flags).chain(positional).collect()
}

pub(super) fn route(command: &ArgMatches, node: Option<&str>) -> Result<Route, String> {
    let (noun, matches) = command.subcommand().ok_or("name a command")?;
    let (verb, matches) = matches.subcommand().unwrap_or(("", matches));
    let name = format!("{noun} {verb}");
    let name = name.trim_end();
    let on_node = || node.map(str::to_owned).ok_or_else(|| format!("`{name}` runs on one node; name it with --node"));
    let anywhere = || node.map_or(Place::Meta, |node| Place::Attach(node.to_owned()));
    let file = || matches.get_one::<String>("file").cloned().expect("the argument is required");
    let unavailable =
        || Err(format!("`{name}` acts on the machine that runs it, so `kubectl cairn` does not offer it"));
    Ok(match (noun, verb) {
        ("example", _) | ("key", "generate") | ("backup", "bucket") => Route::Offline,
        ("explain", _) | ("backup", "restore") => Route::Explain,
        ("df" | "version" | "top" | "dashboard" | "support-bundle", _) if node.is_some() => {
            return Err(format!("`{name}` covers the whole cluster; leave out --node"));
        }
        ("support-bundle", _) => Route::SupportBundle,
        ("version", _) if matches.get_flag("client") => Route::Offline,
        ("version", _) => Route::Version,
        ("top", _) => Route::Session,
        ("dashboard", _) => Route::Dashboard,
        ("df", _) | ("meta", "backup") | ("upgrade", "finalize") | ("security", "issue") => Route::Forwarded,
        ("security", "enrol" | "renew") => {
            return Err("pods enrol and renew their certificates by themselves".to_owned());
        }
        ("security", _) if node.is_some() => {
            return Err("write --node after `security revoke` or `reinstate`".to_owned());
        }
        ("osd", "create") => return Err("disks are added with the chart's `osds`, or with `disk add`".to_owned()),
        ("upgrade", "host") => return Err("the daemons are upgraded with `helm upgrade`".to_owned()),
        ("osd" | "meta", "") | ("meta", "restore") => return unavailable(),
        ("disk", _) | ("osd", "verify") => Route::Exec(Place::Osd(on_node()?), Transfer::None),
        ("doctor", _) | ("volume", "attach") => Route::Exec(Place::Attach(on_node()?), Transfer::None),
        ("volume", "import") => Route::Exec(anywhere(), Transfer::Import(file())),
        ("volume", "export") => Route::Exec(anywhere(), Transfer::Export(file())),
        _ if IN_CLUSTER.contains(&noun) => Route::Exec(anywhere(), Transfer::None),
        _ => return unavailable(),
    })
}

#[cfg(test)]
mod tests {
    use clap::{Command, CommandFactory};

    use super::*;

    fn words(line: &str) -> Vec<String> {
        line.split(' ').map(str::to_owned).collect()
    }

    fn routed(line: &str) -> Result<Route, String> {
        let (options, args) = split(words(line))?;
        route(&super::super::command().try_get_matches_from(args).unwrap(), options.node.as_deref())
    }

    #[test]
    fn options_are_taken_from_anywhere() {
        let (options, rest) = split(words("--context=prod volume -n storage ls --kubeconfig f -l a=b")).unwrap();
        let [namespace, context, kubeconfig] = ["storage", "prod", "f"].map(|value| Some(value.to_owned()));
        assert_eq!(
            (options, rest),
            (Options { namespace, context, kubeconfig, node: None }, words("volume ls -l a=b"))
        );
        assert_eq!(split(words("volume rm -- -nx")).unwrap().1, words("volume rm -- -nx"));
        assert_eq!(with_flags(words("a -- b"), words("--c")), words("a --c -- b"));
        assert!(split(words("status -n")).is_err() && split(words("status --meta=h:1")).is_err());
    }

    #[test]
    fn explain_keeps_its_own_namespace() {
        let (options, rest) = split(words("-nstorage explain pvc data -n shop")).unwrap();
        assert_eq!((options.namespace.as_deref(), rest), (Some("storage"), words("explain pvc data -n shop")));
        assert_eq!(split(words("-n storage top --namespace shop")).unwrap().1, words("top --namespace shop"));
    }

    #[test]
    fn security_commands_keep_their_own_node() {
        assert_eq!(
            split(words("security revoke --node a")),
            Ok((Options::default(), words("security revoke --node a")))
        );
        assert_eq!(routed("security revoke --node a"), Ok(Route::Exec(Place::Meta, Transfer::None)));
        assert_eq!(routed("security issue viewer:a --out d"), Ok(Route::Forwarded));
        assert!(routed("--node a security status").is_err() && routed("security renew").is_err());
    }

    #[test]
    fn commands_run_where_their_files_and_devices_are() {
        let exec = |place, transfer| Ok(Route::Exec(place, transfer));
        assert_eq!(routed("osd tree"), exec(Place::Meta, Transfer::None));
        assert_eq!(routed("volume import --size 1Gi f v"), exec(Place::Meta, Transfer::Import("f".into())));
        assert_eq!(routed("volume export v -"), exec(Place::Meta, Transfer::Export("-".into())));
        assert_eq!(routed("volume flatten v --node a"), exec(Place::Attach("a".into()), Transfer::None));
        assert_eq!(routed("--node a disk ls"), exec(Place::Osd("a".into()), Transfer::None));
        assert_eq!([routed("meta backup f"), routed("upgrade finalize")], [Ok(Route::Forwarded), Ok(Route::Forwarded)]);
        assert_eq!(
            ["top", "dashboard", "df", "support-bundle f"].map(routed),
            [Route::Session, Route::Dashboard, Route::Forwarded, Route::SupportBundle].map(Ok)
        );
        assert_eq!([routed("version"), routed("version --client")], [Ok(Route::Version), Ok(Route::Offline)]);
        assert_eq!(routed("--node a doctor"), exec(Place::Attach("a".into()), Transfer::None));
        for line in [
            "doctor",
            "top --node a",
            "disk ls",
            "reset --yes",
            "up",
            "upgrade host",
            "meta restore f",
            "osd create /dev/x",
            "get pods",
        ] {
            assert!(routed(line).is_err(), "{line}");
        }
    }

    #[test]
    fn no_command_has_a_flag_of_the_plugin() {
        fn check(noun: &str, command: &Command) {
            for argument in command.get_arguments() {
                let long = argument.get_long().unwrap_or("");
                let is_taken =
                    ["namespace", "context", "kubeconfig"].contains(&long) || (long == "node" && noun != "security");
                assert!(!is_taken && argument.get_short() != Some('n'), "{command}: {argument}");
            }
            command.get_subcommands().for_each(|command| check(noun, command));
        }
        let cli = crate::Cli::command();
        let with_own_namespace = ["explain", "example", "top", "dashboard", "backup"];
        let names = IN_CLUSTER.iter().chain(&LOCAL).filter(|name| !with_own_namespace.contains(name));
        names.for_each(|name| check(name, cli.find_subcommand(name).unwrap()));
    }
}
