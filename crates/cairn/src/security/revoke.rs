//! `cairn security revoke` and `reinstate`.

use std::collections::BTreeSet;

use cairn_proto::meta;
use cairn_proto::meta::change_security_request::Change;
use cairn_types::security::{Principal, PrincipalError, Role};
use clap::Args;
use serde_json::json;

use super::{change, credentials, read_status};
use crate::admin::{Target, report};
use crate::failure::{Code, Failure, Outcome};

/// The principals of `revoke` and `reinstate`.
#[derive(Args)]
pub(crate) struct Subjects {
    /// Principals, such as admin:alice or node:worker-3.
    #[arg(value_name = "ROLE:NAME", required_unless_present = "host", conflicts_with = "host")]
    principals: Vec<Principal>,
    /// Instead: the daemons and the administrator of this node.
    #[arg(long, visible_alias = "node", value_name = "NAME", value_parser = node_principal)]
    host: Option<Principal>,
}

fn node_principal(name: &str) -> Result<Principal, PrincipalError> {
    Principal::new(Role::Node, name)
}

/// The principals among `known` that a host's daemons and its administrator use.
fn of_host<'a>(name: &str, known: impl IntoIterator<Item = &'a String>) -> BTreeSet<Principal> {
    let is_of_host = |principal: &Principal| {
        principal.name() == name && (principal.role().is_daemon() || principal.role() == Role::Admin)
    };
    known.into_iter().filter_map(|text| text.parse().ok()).filter(is_of_host).collect()
}

/// Whether the members that keep a valid certificate would be no majority. The members of one host share a principal, so
/// with fewer principals than voters only the loss of all of them is certain.
fn breaks_quorum(revoked: &BTreeSet<Principal>, in_use: &[String], voters: usize) -> bool {
    let of_members = in_use.iter().filter_map(|text| text.parse::<Principal>().ok()).filter(|p| p.role() == Role::Meta);
    let (lost, left): (Vec<_>, Vec<_>) = of_members.partition(|principal| revoked.contains(principal));
    !lost.is_empty() && (left.is_empty() || (lost.len() + left.len() >= voters && left.len() <= voters / 2))
}

fn names(principals: &BTreeSet<Principal>) -> Vec<String> {
    principals.iter().map(ToString::to_string).collect()
}

pub(super) async fn revoke(target: &Target, subjects: &Subjects) -> Outcome {
    let client = target.connect()?.0;
    let status = read_status(&client).await?;
    let in_use: Vec<String> = status.credentials.into_iter().map(|known| known.principal).collect();
    let known: Vec<String> =
        status.revoked.into_iter().map(|revoked| revoked.principal).chain(in_use.clone()).collect();
    let mut principals: BTreeSet<Principal> = subjects.principals.iter().chain(&subjects.host).cloned().collect();
    principals.extend(subjects.host.iter().flat_map(|node| of_host(node.name(), &known)));
    if let Some(own) = credentials::caller().filter(|own| principals.contains(own)) {
        let message = format!(
            "this command runs as {own}, which it would revoke; run it on another host, or with the --credentials of \
             another administrator"
        );
        return Err(Failure::new(Code::Failed, message));
    }
    let members = client.status(meta::StatusRequest::default()).await?.members;
    if breaks_quorum(&principals, &in_use, members.iter().filter(|member| !member.learner).count()) {
        let message = "this would cut off so many metadata members that no majority is left to undo it; first take the \
                       member out with `cairn meta replace` or `cairn meta remove`";
        return Err(Failure::new(Code::Failed, message));
    }
    let revoked = names(&principals);
    let reply = change(&client, Change::Revoke(meta::Principals { principals: revoked.clone() }), false).await?;
    let has_ca_key = principals.iter().any(|principal| principal.role() == Role::Meta);
    let object =
        json!({"revoked": revoked, "detached": reply.detached, "epoch": reply.epoch, "has_ca_key": has_ca_key});
    report::print(
        target.output,
        object,
        &[],
        &format!("revoked {}; attachments ended: {}", revoked.join(", "), reply.detached),
    );
    for principal in revoked.iter().filter(|principal| !known.contains(principal)) {
        eprintln!(
            "warning: the cluster knows no certificate of {principal}; check the name in `cairn security status`"
        );
    }
    if has_ca_key {
        eprintln!(
            "warning: the host of a metadata member has the CA key, and can sign itself new certificates; remove its member \
             (`cairn meta remove`), cut the host off the network, then run `cairn security rotate-ca`"
        );
    }
    Ok(())
}

pub(super) async fn reinstate(target: &Target, subjects: &Subjects) -> Outcome {
    let client = target.connect()?.0;
    let mut principals: BTreeSet<Principal> = subjects.principals.iter().cloned().collect();
    if let Some(node) = &subjects.host {
        principals = of_host(node.name(), read_status(&client).await?.revoked.iter().map(|revoked| &revoked.principal));
        if principals.is_empty() {
            let message = format!("no principal of node {} is revoked; see `cairn security status`", node.name());
            return Err(Failure::new(Code::NotFound, message));
        }
    }
    let reinstated = names(&principals);
    change(&client, Change::Reinstate(meta::Principals { principals: reinstated.clone() }), false).await?;
    let text =
        format!("reinstated {}; earlier certificates stay invalid, so issue or enrol new ones", reinstated.join(", "));
    report::print(target.output, json!({"reinstated": reinstated}), &[], &text);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_has_its_daemons_and_its_administrator_but_no_tenant_of_its_name() {
        let known =
            ["osd:a", "osd:ab", "admin:a", "tenant:a", "viewer:a", "backup:a", "meta:a", "node:b"].map(str::to_owned);
        assert_eq!(names(&of_host("a", &known)), ["admin:a", "meta:a", "osd:a"]);
    }

    #[test]
    fn a_majority_of_the_members_must_keep_its_certificates() {
        let in_use = ["meta:a", "meta:b", "meta:c", "osd:a"].map(str::to_owned);
        let breaks = |revoked: &str, known, voters| {
            breaks_quorum(&revoked.split(' ').map(|text| text.parse().unwrap()).collect(), &in_use[..known], voters)
        };
        assert!(!breaks("meta:a osd:a", 4, 3) && !breaks("osd:a", 1, 3));
        assert!(breaks("meta:a meta:b", 4, 3) && breaks("meta:a", 1, 3) && breaks("meta:a", 2, 2));
        assert!(!breaks("meta:c", 3, 2), "its member has been removed");
    }
}
