//! `apply`, `get`, `delete`, `logs` and `exec`, for hosts without kubectl. The server renders the tables.

mod apply;
mod connect;
mod delete;
mod exec;
mod fetch;
mod logs;
mod resources;

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::failure::Outcome;

pub(crate) use apply::apply_text;
pub(crate) use connect::client;

/// The Kubernetes commands.
#[derive(Subcommand)]
pub(crate) enum Verb {
    /// Create or update Kubernetes objects from a manifest, with server-side apply.
    Apply {
        /// Manifest file (YAML or JSON, one or more documents); `-` reads standard input.
        #[arg(short, long, required = true)]
        filename: Vec<PathBuf>,
        #[command(flatten)]
        scope: Scope,
        /// Show what would be done without changing anything.
        #[arg(long)]
        dry_run: bool,
    },
    /// Show Kubernetes objects.
    Get {
        /// Resource type, optionally with a name: `pods`, `pvc`, `pvc/data`.
        resource: String,
        /// Show only the object with this name.
        name: Option<String>,
        #[command(flatten)]
        scope: Scope,
        /// List objects in all namespaces.
        #[arg(short = 'A', long)]
        all_namespaces: bool,
        /// Label selector, such as app=web.
        #[arg(short = 'l', long)]
        selector: Option<String>,
        /// Field selector, such as metadata.name=data.
        #[arg(long)]
        field_selector: Option<String>,
        /// Output format.
        #[arg(short, long, default_value = "table")]
        output: fetch::Form,
        /// Keep printing changes until interrupted.
        #[arg(short, long)]
        watch: bool,
    },
    /// Delete Kubernetes objects and wait until they are gone.
    Delete {
        /// Delete the objects in this manifest file.
        #[arg(short, long)]
        filename: Vec<PathBuf>,
        /// Resource type and names: `pod a b` or `pod/a pvc/b`.
        #[arg(required_unless_present = "filename", conflicts_with = "filename")]
        target: Vec<String>,
        #[command(flatten)]
        scope: Scope,
        /// How long to wait for the deletion, such as 90s or 5m. A number alone means seconds.
        #[arg(long, visible_alias = "timeout", value_name = "DURATION", default_value = "60s")]
        #[arg(value_parser = crate::duration::timeout)]
        timeout_s: u64,
        /// Show what would be deleted without deleting it.
        #[arg(long)]
        dry_run: bool,
    },
    /// Print a pod's log.
    Logs {
        /// Pod name.
        pod: String,
        /// Container name, for a pod with several containers.
        #[arg(short, long)]
        container: Option<String>,
        /// Keep printing new lines.
        #[arg(short, long)]
        follow: bool,
        /// Prefix each line with its timestamp.
        #[arg(long)]
        timestamps: bool,
        /// Print only this many lines from the end.
        #[arg(long)]
        tail: Option<i64>,
        #[command(flatten)]
        scope: Scope,
    },
    /// Run a command in a pod.
    Exec {
        /// Pod name.
        pod: String,
        /// Container name, for a pod with several containers.
        #[arg(short, long)]
        container: Option<String>,
        /// Pass standard input to the command.
        #[arg(short = 'i', long)]
        stdin: bool,
        #[command(flatten)]
        scope: Scope,
        /// The command and its arguments, after `--`.
        #[arg(last = true, required = true)]
        command: Vec<String>,
    },
}

/// Options that select the cluster and the namespace.
#[derive(Args, Clone)]
pub(crate) struct Scope {
    /// Kubernetes namespace; by default that of the kubeconfig's context.
    #[arg(short, long)]
    pub(crate) namespace: Option<String>,
    /// Kubeconfig file; by default the one in --dir.
    #[arg(long, env = "KUBECONFIG")]
    pub(crate) kubeconfig: Option<PathBuf>,
    /// The cluster's directory on this host.
    #[arg(long, env = "CAIRN_DIR", default_value = crate::DEFAULT_DIR)]
    pub(crate) dir: PathBuf,
}

/// Runs a Kubernetes command.
pub(crate) async fn run(verb: Verb) -> Outcome {
    match verb {
        Verb::Apply { filename, scope, dry_run } => apply::run(&filename, &scope, dry_run).await,
        Verb::Get { resource, name, scope, all_namespaces, selector, field_selector, output, watch } => {
            let query = fetch::Query { resource, name, all_namespaces, selector, field_selector, form: output, watch };
            fetch::run(query, &scope).await
        }
        Verb::Delete { filename, target, scope, timeout_s, dry_run } => {
            delete::run(&filename, &target, &scope, timeout_s, dry_run).await
        }
        Verb::Logs { pod, container, follow, timestamps, tail, scope } => {
            let params = kube::api::LogParams { container, follow, timestamps, tail_lines: tail, ..Default::default() };
            logs::run(&pod, params, &scope).await
        }
        Verb::Exec { pod, container, stdin, scope, command } => {
            exec::run(&pod, container, stdin, command, &scope).await
        }
    }
}
