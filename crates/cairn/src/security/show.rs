//! `cairn security status` and `audit`, and the output that the other subcommands share with them.

use cairn_identity::now_s;
use cairn_proto::meta;
use cairn_types::Feature;
use cairn_types::security::SecurityMode;
use serde_json::{Value, json};

use super::{credentials, read_status};
use crate::admin::Target;
use crate::failure::Outcome;
use crate::output;
pub(super) use crate::output::time;

pub(super) fn policy_json(policy: &meta::SecurityPolicy) -> Value {
    json!({
        "mode": policy.security_mode(), "serial": policy.serial, "certificate_lifetime_s": policy.lifetime_s,
        "roots": policy.roots.iter().map(|root| &root.id).collect::<Vec<_>>(),
        "signer": (!policy.signer.is_empty()).then_some(&policy.signer),
    })
}

/// The state of a rotation, given a policy with two roots.
pub(super) fn rotation_step(policy: &meta::SecurityPolicy) -> String {
    let new = policy.roots.last().map_or("", |root| root.id.as_str());
    match policy.signer == new {
        false => {
            format!("step 1 of 3: root {new} is trusted beside the old one; waiting until every credential has it")
        }
        true => format!("step 2 of 3: root {new} signs; waiting until every certificate is renewed"),
    }
}

fn state(credential: &meta::Credential, status: &meta::SecurityStatus, now_s: u64) -> &'static str {
    let (serial, roots) = status.policy.as_ref().map_or((0, &[][..]), |policy| (policy.serial, &policy.roots));
    match credential.policy_serial {
        _ if roots.iter().all(|root| root.id != credential.root) => "untrusted",
        _ if credential.expires_at_s < now_s => "expired",
        0 => "issued",
        acknowledged if acknowledged < serial => "behind",
        _ => "current",
    }
}

pub(super) async fn status(target: &Target) -> Outcome {
    let status = read_status(&target.connect()?.0).await?;
    let policy = status.policy.clone().unwrap_or_default();
    let caller = credentials::caller();
    if target.output.is_structured() {
        let mut object = policy_json(&policy);
        let credential = |known: &meta::Credential| {
            json!({
                "principal": known.principal, "root": known.root, "expires_at_s": known.expires_at_s,
                "state": state(known, &status, now_s()),
            })
        };
        let revocation = |revoked: &meta::Revocation| {
            let meta::Revocation { principal, epoch, reinstated } = revoked;
            json!({"principal": principal, "epoch": epoch, "reinstated": reinstated})
        };
        object["caller"] = json!(caller);
        object["credentials"] = status.credentials.iter().map(credential).collect();
        object["revoked"] = status.revoked.iter().map(revocation).collect();
        object["waiting_for"] = json!(status.waiting_for);
        object["restored_at_s"] = json!((status.restored_at_s != 0).then_some(status.restored_at_s));
        target.output.print(&object);
        return Ok(());
    }
    let mode = policy.security_mode();
    let meaning = match mode {
        SecurityMode::Off => "every caller has full access; start with `cairn security enable`",
        SecurityMode::Permissive => "plaintext callers still have full access; finish with `cairn security enforce`",
        SecurityMode::Enforced => "every TCP connection needs TLS and a certificate",
    };
    println!("mode         {mode}: {meaning}");
    if mode == SecurityMode::Off {
        return Ok(());
    }
    println!("caller       {}", caller.map_or_else(|| "plaintext".to_owned(), |caller| caller.to_string()));
    println!("CA           {}", policy.signer);
    println!("lifetime     {}", crate::duration::show(policy.lifetime_s));
    if policy.roots.len() > 1 {
        println!("rotation     {}; continue with `cairn security rotate-ca`", rotation_step(&policy));
    }
    for awaited in &status.waiting_for {
        println!("waiting for  {awaited}");
    }
    for revoked in status.revoked.iter().filter(|revoked| !revoked.reinstated) {
        println!("revoked      {}", revoked.principal);
    }
    if status.restored_at_s != 0 {
        let at = time(status.restored_at_s);
        println!(
            "warning      older metadata was restored at {at}; repeat the revocations that were made after its backup"
        );
    }
    println!();
    let row = |known: &meta::Credential| {
        let state = state(known, &status, now_s()).to_owned();
        vec![known.principal.clone(), known.root.clone(), time(known.expires_at_s), state]
    };
    output::table(&["PRINCIPAL", "ROOT", "EXPIRES", "STATE"], status.credentials.iter().map(row));
    Ok(())
}

pub(super) async fn audit(target: &Target, mut after: u64) -> Outcome {
    let client = target.connect()?.0;
    client.require_feature(Feature::MutualTls).await?;
    let mut events = Vec::new();
    loop {
        let page = client.list_audit_events(meta::ListAuditEventsRequest { after, page_size: 0 }).await?.events;
        let Some(last) = page.last() else { break };
        after = last.id;
        events.extend(page);
    }
    if target.output.is_structured() {
        let given = |text: &String| (!text.is_empty()).then(|| text.clone());
        let entry = |event: &meta::AuditEvent| {
            json!({
                "id": event.id, "at_s": event.at_s, "principal": given(&event.principal), "action": event.action,
                "target": event.target, "error": given(&event.error), "request_id": given(&event.request_id),
            })
        };
        target.output.print(&events.iter().map(entry).collect::<Vec<_>>());
        return Ok(());
    }
    let row = |event: meta::AuditEvent| {
        let principal = if event.principal.is_empty() { "(plaintext)".to_owned() } else { event.principal };
        let result = if event.error.is_empty() { "done".to_owned() } else { format!("refused: {}", event.error) };
        let request = output::or_dash(event.request_id);
        vec![event.id.to_string(), time(event.at_s), principal, event.action, event.target, result, request]
    };
    target.output.table(
        &["ID", "TIME", "PRINCIPAL", "ACTION", "TARGET", "RESULT"],
        &["REQUEST"],
        events.into_iter().map(row),
    );
    Ok(())
}
