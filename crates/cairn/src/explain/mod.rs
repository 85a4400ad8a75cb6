//! `cairn explain`: queries every layer about one object and prints its dependency chain. `cairn-explain` does the diagnosis.

mod api;
mod metadata;
mod subject;

use cairn_csi::DRIVER;
use cairn_explain::{Chain, Fetched, Input, Kind, Objects, State, Storage, Subject};
use clap::Args;
use serde_json::{Value, json};

use crate::admin::{Target, claims, find_volume};
use crate::failure::{Code, Failure, Outcome};
use crate::kube::{Scope, client};
use crate::output::{self, Format};

#[derive(Args)]
pub(crate) struct Explain {
    #[command(flatten)]
    subject: subject::SubjectArgs,
    #[command(flatten)]
    scope: Scope,
    /// Metadata members as host:port, separated by commas. By default those of the cluster in --dir.
    #[arg(long, env = "CAIRN_META", value_delimiter = ',')]
    meta: Vec<String>,
    /// Directory with a credential from `cairn security issue`. By default that of the administrator of the host in --dir.
    #[arg(long, env = cairn_identity::CREDENTIALS_ENV, value_name = "DIR")]
    #[arg(value_parser = crate::security::credentials::directory_parser())]
    credentials: Option<std::path::PathBuf>,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    output: Format,
}

/// Succeeds only if every link of the chain is healthy.
pub(crate) async fn run(asked: Explain) -> Outcome {
    let Explain { subject, scope, meta, credentials, output } = asked;
    let (server, namespace) = match client(&scope).await {
        Ok((client, namespace)) => (Ok(client), namespace),
        Err(failure) => (Err(failure.message), "default".to_owned()),
    };
    let mut subject = subject.subject(scope.namespace.as_deref(), &namespace).unwrap_or_else(|error| error.exit());
    let target = Target::new(scope.dir.clone(), meta, credentials, output);
    target.install_credentials()?;
    if let Subject::Volume { name } = &mut subject
        && name.starts_with(claims::PREFIX)
    {
        // A provisioned volume has the name of its PersistentVolume.
        *name = find_volume(&target.connect()?.0, name).await?.name;
    }
    let chain = diagnose(server, &scope, &target, subject.clone()).await?;
    match output {
        Format::Json | Format::Yaml => output.print(&to_json(&subject, &chain)),
        Format::Table | Format::Wide => show(&subject, &chain),
    }
    verdict(&subject, &chain)
}

/// The subject's chain. Fails only if the subject does not exist.
pub(crate) async fn chain(scope: &Scope, target: &Target, subject: Subject) -> Result<Chain, Failure> {
    let server = client(scope).await.map(|(client, _)| client).map_err(|failure| failure.message);
    diagnose(server, scope, target, subject).await
}

async fn diagnose(
    server: Fetched<kube::Client>,
    scope: &Scope,
    target: &Target,
    subject: Subject,
) -> Result<Chain, Failure> {
    let (objects, is_ours) = match server {
        Ok(client) => api::objects(client, &subject).await,
        Err(why) => (Objects::unavailable(&why), false),
    };
    let up = match (scope.dir.join("cluster.json").exists(), scope.dir.to_str()) {
        (true, Some(crate::DEFAULT_DIR)) => Some("cairn up".to_owned()),
        (true, _) => Some(format!("cairn up --dir {}", scope.dir.display())),
        // The cluster runs on other hosts.
        (false, _) => is_ours.then(|| "cairn up".to_owned()),
    };
    let storage = metadata::storage(target, &subject, &objects).await;
    if !is_known(&subject, &objects, storage.as_ref()) {
        return Err(Failure::new(Code::NotFound, format!("there is no {subject}")));
    }
    let here = metadata::here(target).await;
    let input = Input { subject, driver: DRIVER.to_owned(), up, objects, storage, here };
    Ok(cairn_explain::explain(&input))
}

/// Whether the subject exists, or may exist because the layer that would know did not answer.
fn is_known(subject: &Subject, objects: &Objects, storage: Option<&Fetched<Storage>>) -> bool {
    let stored = |is_there: &dyn Fn(&Storage) -> bool| match storage {
        Some(Ok(storage)) => is_there(storage),
        Some(Err(_)) => true,
        None => false,
    };
    let named = |kind, name| objects.is_silent(kind) || objects.named(kind, name).is_some();
    let within = |kind, namespace, name| objects.is_silent(kind) || objects.within(kind, namespace, name).is_some();
    match subject {
        Subject::Claim { namespace, name } => within(Kind::Claim, namespace, name),
        Subject::Pod { namespace, name } => within(Kind::Pod, namespace, name),
        Subject::Volume { name } => named(Kind::Volume, name) || stored(&|storage| !storage.volumes.is_empty()),
        Subject::Node { name } => {
            named(Kind::Node, name) || stored(&|storage| storage.nodes.iter().any(|node| node.name == *name))
        }
    }
}

fn show(subject: &Subject, chain: &Chain) {
    let first = chain.broken();
    let rows = chain.links.iter().map(|link| {
        let state = match link.state {
            State::Healthy => "ok",
            // Later broken links may be consequences of the first.
            State::Broken if first == Some(link) => "BROKEN",
            State::Broken => "broken",
            State::Silent => "silent",
        };
        vec![link.what.clone(), state.to_owned(), link.fact.clone()]
    });
    output::table(&["LINK", "STATE", "FACT"], rows);
    match first {
        Some(link) => {
            println!("\nbroken  {}: {}", link.what, link.fact);
            println!("remedy  {}", link.remedy.as_deref().unwrap_or_default());
        }
        None if chain.silent().next().is_none() => println!("\n{subject} and everything it depends on are healthy"),
        None => {}
    }
}

fn to_json(subject: &Subject, chain: &Chain) -> Value {
    let links = chain.links.iter().map(|link| {
        let state = match link.state {
            State::Healthy => "whole",
            State::Broken => "broken",
            State::Silent => "silent",
        };
        json!({"link": link.what, "state": state, "fact": link.fact, "remedy": link.remedy})
    });
    let broken = chain.broken().map(|link| json!({"link": link.what, "cause": link.fact, "remedy": link.remedy}));
    let is_healthy = broken.is_none() && chain.silent().next().is_none();
    json!({
        "subject": subject.to_string(), "whole": is_healthy, "broken": broken, "links": links.collect::<Vec<_>>(),
    })
}

fn verdict(subject: &Subject, chain: &Chain) -> Outcome {
    if let Some(link) = chain.broken() {
        return Err(Failure::new(
            Code::Unhealthy,
            format!("{subject} is not healthy: the first broken link is {}", link.what),
        ));
    }
    let silent: Vec<&str> = chain.silent().map(|link| link.what.as_str()).collect();
    if silent.is_empty() {
        return Ok(());
    }
    let message = format!("no fault found for {subject}, but these did not answer: {}", silent.join(", "));
    Err(Failure::new(Code::Unreachable, message))
}
