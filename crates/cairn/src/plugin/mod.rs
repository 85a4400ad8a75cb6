//! `kubectl cairn`: this binary under the name `kubectl-cairn` runs the admin commands on a cluster that the chart installed.

mod exec;
mod kubectl;
mod route;
mod session;

use std::fs::File;
use std::io::Write;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cairn_types::security::MAX_NAME_LEN;
use clap::error::ErrorKind;
use clap::{Args, Command, CommandFactory, FromArgMatches};
use rustix::fs::{MemfdFlags, memfd_create};

pub(crate) use self::exec::stop_with_plugin;
use self::kubectl::{Forward, Stderr};
use self::route::{Options, Place, Route};
use self::session::Session;
use crate::failure::{Code, Failure, Outcome};
use crate::pod_identity::loan::Loan;
use crate::{Cli, Verb, support_bundle, usage};

/// kubectl looks for a program of this name on the PATH.
const NAME: &str = "kubectl-cairn";
/// The name of the admin credential with which a command runs outside a member's pod.
const PRINCIPAL: &str = "kubectl";

/// How long `version` may take to reach the members.
const VERSION_TIMEOUT: Duration = Duration::from_secs(10);

const OPTIONS_HELP: &str = "\
Cluster options:
  -n, --namespace <NAME>   Cairn's namespace; by default it is searched for
      --context <NAME>     The kubeconfig's context
      --kubeconfig <FILE>  By default that of kubectl
      --node <NAME>        Run on this node: for `disk`, `doctor`, and volumes that are attached there";

/// Flags of `cairn kubectl-plugin`.
#[derive(Args)]
pub(crate) struct Install {
    /// Directory for the `kubectl-cairn` link; it must be on the PATH.
    #[arg(long, value_name = "DIR", default_value = "/usr/local/bin")]
    into: PathBuf,
}

/// Links this binary into a directory under the plugin's name.
pub(crate) fn install(options: &Install) -> Outcome {
    let binary = std::env::current_exe().map_err(Failure::while_("cannot find this binary"))?;
    let link = options.into.join(NAME);
    if std::fs::canonicalize(&link).ok().as_ref() != Some(&binary) {
        std::os::unix::fs::symlink(&binary, &link).map_err(|error| {
            let message = format!("cannot create {}: {error}; remove it, or choose another --into", link.display());
            Failure::new(Code::Failed, message)
        })?;
    }
    println!("{} is installed; try `kubectl cairn status`", link.display());
    Ok(())
}

/// Whether this process was started as the plugin.
pub(crate) fn is_invoked() -> bool {
    std::env::args_os().next().is_some_and(|program| Path::new(&program).ends_with(NAME))
}

/// The user's options that select the cluster, for a suggested `kubectl cairn` command. They are not quoted.
pub(crate) fn flags() -> Vec<String> {
    let args = std::env::args_os().skip(1).map(|arg| arg.to_string_lossy().into_owned());
    let options = route::split(args).unwrap_or_default().0;
    kubectl::flags(&options).into_iter().chain(options.namespace.map(|name| format!("--namespace={name}"))).collect()
}

/// Parses arguments without the program's name.
fn command() -> Command {
    let cli = Cli::command().no_binary_name(true).bin_name("kubectl cairn").after_help(OPTIONS_HELP);
    usage::help::grouped(cli.mut_subcommands(|command| {
        let is_hidden = !route::is_offered(command.get_name());
        command.hide(is_hidden)
    }))
}

/// The exit code.
pub(crate) fn run() -> Result<u8, Failure> {
    let usage = |message: String| command().error(ErrorKind::InvalidValue, message);
    let args = std::env::args_os().skip(1).map(|arg| arg.into_string().map_err(|arg| format!("{arg:?} is not UTF-8")));
    let split = args.collect::<Result<Vec<_>, _>>().and_then(route::split);
    let (options, args) = split.unwrap_or_else(|message| usage(message).exit());
    let matches = command().try_get_matches_from(&args);
    let matches = matches.unwrap_or_else(|error| usage::tips::add(error, "kubectl cairn", &args).exit());
    let route = route::route(&matches, options.node.as_deref());
    let route = route.unwrap_or_else(|message| usage(message).exit());
    let runtime = crate::roles::runtime(1)?;
    let code = runtime.block_on(async {
        match route {
            Route::Exec(place, transfer) => {
                let containers = kubectl::find(&options, &place).await?;
                exec::run(&options, &containers[0], loan_for(&options, &place).await, args, transfer).await
            }
            Route::Offline => run_here(args).await,
            Route::Forwarded => crate::until_signal(forwarded(&options, args)).await,
            Route::Version => crate::until_signal(version(&options, args)).await,
            Route::Session => crate::until_signal(in_session(&options, args)).await,
            Route::SupportBundle => bundle(&options, args).await,
            Route::Explain => {
                let (_file, flag) = current_kubeconfig(&options).await?;
                crate::until_signal(forwarded(&options, route::with_flags(args, [flag]))).await
            }
            Route::Dashboard => {
                let (_file, flag) = current_kubeconfig(&options).await?;
                crate::until_signal(in_session(&options, route::with_flags(args, [flag]))).await
            }
        }
    });
    runtime.shutdown_background();
    code
}

/// An attach pod has only its node's rights. A member's pod has an admin credential, and commands on disks need none.
async fn loan_for(options: &Options, place: &Place) -> Option<Loan> {
    let Place::Attach(node) = place else { return None };
    let members = kubectl::find(options, &Place::Meta).await.ok()?;
    let name: String = format!("{PRINCIPAL}@{node}").chars().take(MAX_NAME_LEN).collect();
    kubectl::borrow(options, &members, &name, Stderr::Shown).await
}

fn parse(args: Vec<String>) -> Verb {
    Cli::from_arg_matches(&command().get_matches_from(args)).unwrap_or_else(|error| error.exit()).verb
}

async fn run_here(args: Vec<String>) -> Result<u8, Failure> {
    sigpipe::reset();
    crate::command(parse(args)).await.map(|()| 0)
}

async fn bundle(options: &Options, args: Vec<String>) -> Result<u8, Failure> {
    let Verb::SupportBundle(bundle) = parse(args) else { unreachable!("only this command has the route") };
    let kubectl = support_bundle::Kubectl { flags: kubectl::flags(options), namespace: options.namespace.clone() };
    sigpipe::reset();
    support_bundle::run_with_kubectl(bundle, kubectl).await.map(|()| 0)
}

async fn run_against(members: &[String], args: Vec<String>) -> Result<u8, Failure> {
    // A cluster of this machine in the default directory is another one.
    run_here(route::with_flags(args, [format!("--meta={}", members.join(",")), "--dir=/nonexistent".to_owned()])).await
}

/// Installs a borrowed credential, and opens forwards to the members.
async fn connect(options: &Options) -> Result<Vec<Forward>, Failure> {
    let members = kubectl::find(options, &Place::Meta).await?;
    if let Some(loan) = kubectl::borrow(options, &members, PRINCIPAL, Stderr::Shown).await {
        loan.install()?;
    }
    kubectl::forward_all(options, &members, Stderr::Shown).await
}

fn addresses(forwards: &[Forward]) -> Vec<String> {
    forwards.iter().map(|forward| forward.address.clone()).collect()
}

async fn forwarded(options: &Options, args: Vec<String>) -> Result<u8, Failure> {
    let forwards = connect(options).await?;
    run_against(&addresses(&forwards), args).await
}

/// Shows the plugin's own version even if there is no cluster.
async fn version(options: &Options, args: Vec<String>) -> Result<u8, Failure> {
    let silent = Failure::new(Code::Unreachable, "kubectl did not reach it in time; check --context");
    match tokio::time::timeout(VERSION_TIMEOUT, connect(options)).await.unwrap_or(Err(silent)) {
        Ok(forwards) => run_against(&addresses(&forwards), args).await,
        Err(failure) => {
            crate::version::note_missing_cluster(&failure);
            run_here(route::with_flags(args, ["--client".to_owned()])).await
        }
    }
}

async fn in_session(options: &Options, args: Vec<String>) -> Result<u8, Failure> {
    let session = Session::open(options).await?;
    let members = session.addresses();
    tokio::select! {
        code = run_against(&members, args) => code,
        never = session.serve(options) => match never {},
    }
}

/// The chosen context as one self-contained kubeconfig, and the flag that names it. It has credentials, so it stays in memory.
async fn current_kubeconfig(options: &Options) -> Result<(File, String), Failure> {
    let mut view = kubectl::command(options);
    view.args(["config", "view", "--minify", "--flatten"]);
    let text = kubectl::capture(&mut view, "cannot read the kubeconfig; check --kubeconfig and --context").await?;
    let keep = || -> std::io::Result<File> {
        let mut file = File::from(memfd_create("kubeconfig", MemfdFlags::CLOEXEC)?);
        file.write_all(&text).map(|()| file)
    };
    let file = keep().map_err(Failure::while_("cannot keep the kubeconfig in memory"))?;
    let flag = format!("--kubeconfig=/proc/self/fd/{}", file.as_raw_fd());
    Ok((file, flag))
}
