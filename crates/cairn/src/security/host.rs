//! `cairn security enable`, `enrol` and `replace-ca`: the commands that write the credentials of this host.

use cairn_host::join::{EnrolmentRequest, JoiningHost, request_join};
use cairn_host::security::{self, Trust};
use cairn_host::supervisor::State;
use cairn_host::{Cluster, Layout};
use cairn_identity::Credentials;
use cairn_meta_client::MetaClient;
use cairn_proto::meta::change_security_request::Change;
use cairn_proto::meta::{self, ChangeSecurityRequest};
use cairn_types::security::{Role, SecurityMode};
use cairn_types::{ClusterVersion, Feature};
use serde_json::json;

use crate::admin::Target;
use crate::failure::{Code, Failure, Outcome};
use crate::form::{self, VALID_HOURS};
use crate::output::Format;
use crate::up;

fn failed(error: impl ToString) -> Failure {
    Failure::new(Code::Failed, error.to_string())
}

/// Moves the cluster from `off` to `permissive`. Repeating it completes an interrupted run.
pub(crate) async fn enable(target: &Target) -> Outcome {
    let metadata = target.connect()?;
    metadata.0.require_feature(Feature::MutualTls).await?;
    let mode = metadata.0.security().await?.policy.unwrap_or_default().security_mode();
    let next = "when `cairn security status` waits for nothing, run `cairn security enforce`";
    let mut token = None;
    if !target.is_local() {
        if mode == SecurityMode::Off {
            send_root(&metadata.0, meta::Root::default()).await?;
        }
    } else {
        let (layout, cluster) = first_host(target)?;
        if mode == SecurityMode::Off {
            check_member(&cluster)?;
            let root =
                security::enrol_locally(&layout, &cluster.node, &cluster.storage_roles(), SecurityMode::Permissive);
            let root = root.map_err(failed)?;
            let client = MetaClient::with_credentials(&cluster.meta_endpoints(), Some(security::own(&layout)))?;
            send_root(&client, meta::Root { id: root.id, certificate: root.certificate }).await?;
        } else {
            issue_missing(&metadata.0, &layout, &cluster).await?;
        }
        if cluster.network.is_some() && mode != SecurityMode::Enforced {
            token = Some(form::invite(&layout, &cluster, VALID_HOURS, Trust::Admin)?.to_string());
        }
    }
    let mode = mode.max(SecurityMode::Permissive);
    if target.output.is_structured() {
        target.output.print(&json!({"mode": mode, "token": token}));
    } else if mode == SecurityMode::Enforced {
        println!("security is enforced already");
    } else {
        println!("security is permissive: enrolled processes use TLS, and plaintext is still accepted");
        match token {
            Some(token) => println!(
                "\nOn each other host, within {VALID_HOURS} hours:\n  cairn security enrol {token}\nThen, {next}."
            ),
            None if target.is_local() => println!("Next: {next}."),
            None => println!("Pods enrol by themselves. Next: {next}."),
        }
    }
    Ok(())
}

async fn send_root(client: &MetaClient, root: meta::Root) -> Outcome {
    client.change_security(ChangeSecurityRequest { change: Some(Change::Enable(root)), ..Default::default() }).await?;
    Ok(())
}

/// Replaces the certificates that are missing or revoked. A single host has no join endpoint to enrol at.
async fn issue_missing(client: &MetaClient, layout: &Layout, cluster: &Cluster) -> Outcome {
    let map = client.map_once().await?;
    for role in cluster.storage_roles() {
        let credentials = Credentials::unloaded(&layout.credentials(role));
        if !credentials.reload().is_ok_and(|own| own.is_some_and(|own| map.security.admits(&own.certificate.caller))) {
            client.issue_into(&security::principal(role, &cluster.node).map_err(failed)?, &credentials).await?;
        }
    }
    Ok(())
}

fn first_host(target: &Target) -> Result<(Layout, Cluster), Failure> {
    let layout = up::existing(&target.dir)?;
    let cluster = up::described(&layout)?;
    if cluster.network.as_ref().is_some_and(|network| !network.door) {
        return Err(failed(
            "run this command on the first host, where `cairn init` ran; it prints the `cairn security enrol` command \
             for this one",
        ));
    }
    Ok((layout, cluster))
}

fn check_member(cluster: &Cluster) -> Outcome {
    match cluster.own_members.is_empty() {
        true => {
            Err(failed("the CA key belongs on a metadata member, and this host runs none; run `cairn meta add` here"))
        }
        false => Ok(()),
    }
}

/// Gets new certificates for a host that has joined. Its daemons keep running.
pub(crate) async fn enrol(target: &Target, token: &str) -> Outcome {
    let token = form::read_token(token)?;
    let layout = up::existing(&target.dir)?;
    let cluster = up::described(&layout)?;
    let network = cluster.network.as_ref().ok_or_else(|| {
        failed("a cluster that `cairn up` made has only this host, and needs no token; run `cairn security enable`")
    })?;
    if cairn_host::pki::authority_hash(&layout).map_err(failed)? != token.authority {
        return Err(failed("the token is of another cluster; run `cairn token create` on this cluster's first host"));
    }
    let control_plane = cluster.storage_roles().contains(&Role::ApiServer);
    let host = JoiningHost { node: cluster.node.clone(), address: network.address, control_plane };
    let request = EnrolmentRequest::joined(&layout, &cluster).map_err(failed)?;
    let enrolment = request_join(&token, &host, request).await.map_err(failed)?.enrolment;
    let enrolment = enrolment.ok_or_else(|| {
        failed("the first host's release has no mutual TLS; upgrade every host, and run `cairn security enable` there")
    })?;
    let roles = enrolment.install(&layout).map_err(failed)?;
    let principals: Vec<String> = roles.iter().map(|role| format!("{role}:{}", cluster.node)).collect();
    match target.output {
        Format::Json | Format::Yaml => {
            target.output.print(&json!({"host": cluster.node, "mode": enrolment.mode, "principals": principals}))
        }
        Format::Table | Format::Wide => println!("host `{}` is enrolled as {}", cluster.node, principals.join(", ")),
    }
    Ok(())
}

/// Creates a new CA on the stopped first host, after the key of the old one was lost.
pub(crate) async fn replace_ca(target: &Target, yes: bool) -> Outcome {
    let (layout, cluster) = first_host(target)?;
    check_member(&cluster)?;
    if cluster.cluster_version.is_some_and(|version| !ClusterVersion(version).allows(Feature::MutualTls)) {
        return Err(failed(
            "this cluster has never had a CA; run `cairn upgrade finalize` and `cairn security enable`",
        ));
    }
    let member = Credentials::unloaded(&layout.credentials(Role::Meta));
    let is_secure = security::HOST_ROLES.into_iter().any(|role| security::is_enrolled(&layout, role));
    let signer = member.reload().ok().flatten().map(|identity| identity.policy.signer.clone());
    if !yes {
        let state = match signer.map(|signer| member.authority().private_key(&signer)) {
            Some(Ok(_)) => {
                "this host still has the CA key, so `cairn security rotate-ca` can replace it without an outage"
            }
            _ if is_secure => "a member that still has the CA key passes it to the others by itself",
            _ => "this host has no certificates, and on a cluster without TLS the command is `cairn security enable`",
        };
        return Err(failed(format!(
            "nothing was changed: a new CA makes every certificate of the cluster invalid, and {state}; pass --yes to \
             confirm"
        )));
    }
    if State::load(&layout)?.is_some_and(|state| state.live_processes().next().is_some()) {
        return Err(failed(
            "this host's daemons are running; run `cairn down` on every host, then repeat this command",
        ));
    }
    let root = security::replace_ca(&layout, &cluster).map_err(failed)?;
    let token = cluster.network.as_ref().map(|_| form::invite(&layout, &cluster, VALID_HOURS, Trust::Admin));
    let token = token.transpose()?.map(|token| token.to_string());
    if target.output.is_structured() {
        target.output.print(&json!({"root": root.id, "token": token}));
        return Ok(());
    }
    println!("created the storage CA {}, with TLS enforced; run `cairn up` on this host", root.id);
    if let Some(token) = token {
        println!("\nThen on each other host, within {VALID_HOURS} hours:\n  cairn security enrol {token}\n  cairn up");
    }
    println!("Credentials from `cairn security issue` must be issued again.");
    Ok(())
}
