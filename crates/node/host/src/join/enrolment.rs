//! The storage certificates in the join protocol. The host sends public keys, and the first host has them signed.
//!
//! Release 0.1.0 ignores these parts of both messages, so the protocol keeps its format.

use std::collections::BTreeMap;

use cairn_identity::{Credentials, IdentityError, Policy, Root};
use cairn_types::security::{Role, SecurityMode};
use serde::{Deserialize, Serialize};

use crate::security::{self, HOST_ROLES, Trust};
use crate::{Cluster, Layout};

/// What a host asks to have signed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnrolmentRequest {
    /// Public keys by role. Roles that a host cannot have are ignored.
    keys: BTreeMap<String, Vec<u8>>,
    /// The host has joined already, and needs each of these roles. Otherwise the first host chooses among them.
    pub(super) joined: bool,
    /// The host refuses to join a cluster that accepts plaintext.
    needs_enforced: bool,
}

/// A host's certificates, with the cluster's policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enrolment {
    /// What the token trusts the host with.
    pub trust: Trust,
    /// Whether the cluster accepts plaintext.
    pub mode: SecurityMode,
    /// PEM, by role.
    certificates: BTreeMap<String, String>,
    /// PEM, concatenated.
    roots: String,
    serial: u64,
    signer: String,
    lifetime_s: u64,
}

impl EnrolmentRequest {
    /// For a host that joins. It does not know yet which roles it will run, so it generates a key for each.
    ///
    /// # Errors
    /// When a key cannot be written.
    pub fn joining(layout: &Layout, needs_enforced: bool) -> Result<Self, IdentityError> {
        Ok(Self { keys: public_keys(layout, &HOST_ROLES)?, joined: false, needs_enforced })
    }

    /// For a host that has joined.
    ///
    /// # Errors
    /// When a key cannot be written.
    pub fn joined(layout: &Layout, cluster: &Cluster) -> Result<Self, IdentityError> {
        Ok(Self { keys: public_keys(layout, &cluster.storage_roles())?, joined: true, needs_enforced: false })
    }

    pub(super) fn key(&self, role: Role) -> Option<&[u8]> {
        self.keys.get(role.as_str()).map(Vec::as_slice)
    }
}

fn public_keys(layout: &Layout, roles: &[Role]) -> Result<BTreeMap<String, Vec<u8>>, IdentityError> {
    let key = |role: &Role| {
        let key = Credentials::unloaded(&layout.credentials(*role)).key()?;
        Ok((role.to_string(), key.public_key().to_vec()))
    };
    roles.iter().map(key).collect()
}

/// What a joining host would run in the cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct Duties {
    pub(super) member: bool,
    pub(super) control_plane: bool,
}

/// The roles to sign for a request with a valid token, or why it is refused. None while security is off.
pub(super) fn roles_to_sign(
    request: Option<&EnrolmentRequest>,
    mode: SecurityMode,
    trust: Trust,
    duties: Duties,
) -> Result<Vec<Role>, String> {
    const DEFAULT_TOKEN: &str = "use a token from `cairn token create` without --role";
    let request = match (request, mode) {
        (Some(request), SecurityMode::Off) if request.joined => {
            return Err("its security is off; run `cairn security enable` on the first host".to_owned());
        }
        (Some(request), _) if request.needs_enforced && mode != SecurityMode::Enforced => {
            return Err(not_enforced(mode));
        }
        (_, SecurityMode::Off) => return Ok(Vec::new()),
        (Some(request), _) => request,
        (None, _) => {
            return Err(
                "it uses mutual TLS, which this host's release does not have; install the release that the first \
                        host runs, and join again"
                    .to_owned(),
            );
        }
    };
    if !trust.is_admin() && (duties.member || duties.control_plane) {
        return Err(format!("the token does not allow a metadata member or a control plane; {DEFAULT_TOKEN}"));
    }
    let roles = match request.joined {
        true => HOST_ROLES.into_iter().filter(|role| request.key(*role).is_some()).collect(),
        false => trust.roles(duties.member, duties.control_plane),
    };
    if let Some(role) = roles.iter().find(|role| !trust.allows(**role)) {
        return Err(format!("this host has the role {role}, which the token does not allow; {DEFAULT_TOKEN}"));
    }
    let missing = roles.iter().copied().chain([Role::Node]).find(|role| request.key(*role).is_none());
    match missing {
        Some(role) => Err(format!("the request has no public key for the role {role}; run the first host's release")),
        None => Ok(roles),
    }
}

/// Why a host without `--insecure-listen` does not join a cluster in this mode.
#[must_use]
pub fn not_enforced(mode: SecurityMode) -> String {
    format!(
        "the cluster's security is {mode}, so anyone who reaches this host could read and write every volume; pass \
         --insecure-listen if the network is trusted, or first enforce TLS (`cairn security`)"
    )
}

impl Enrolment {
    /// Runs on the first host. `roles` come from [`roles_to_sign`].
    pub(super) async fn sign(
        layout: &Layout,
        cluster: &Cluster,
        node: &str,
        request: &EnrolmentRequest,
        (trust, roles): (Trust, &[Role]),
    ) -> Result<Self, String> {
        let mut keys = Vec::new();
        for role in roles {
            let principal = security::principal(*role, node).map_err(|error| error.to_string())?;
            keys.push((principal, request.key(*role).expect("`roles_to_sign` has checked it")));
        }
        let signed = security::sign(layout, cluster, &keys).await;
        let (certificates, policy) = signed.map_err(|error| format!("its certificates cannot be issued: {error}"))?;
        let Policy { serial, mode, roots, signer, lifetime_s } = policy;
        let certificates = roles.iter().map(ToString::to_string).zip(certificates).collect();
        let roots = roots.into_iter().map(|root| root.certificate).collect();
        Ok(Self { trust, mode, certificates, roots, serial, signer, lifetime_s })
    }

    /// Stores the certificates, and returns their roles. Running daemons use them from their next connection on.
    ///
    /// # Errors
    /// When a certificate is invalid, or a file cannot be written.
    pub fn install(&self, layout: &Layout) -> Result<Vec<Role>, IdentityError> {
        let Self { mode, serial, lifetime_s, .. } = *self;
        let policy =
            Policy { serial, mode, roots: Root::all_from_pem(&self.roots)?, signer: self.signer.clone(), lifetime_s };
        let mut roles = Vec::new();
        for role in HOST_ROLES {
            let Some(certificate) = self.certificates.get(role.as_str()) else { continue };
            Credentials::unloaded(&layout.credentials(role)).enrol(certificate, &policy)?;
            roles.push(role);
        }
        Ok(roles)
    }
}

/// Stores the certificates of a host that joins, if it got any, and deletes the keys of its other roles.
///
/// # Errors
/// As [`Enrolment::install`].
pub fn keep_only(layout: &Layout, enrolment: Option<&Enrolment>) -> Result<(), IdentityError> {
    let signed = enrolment.map(|enrolment| enrolment.install(layout)).transpose()?.unwrap_or_default();
    let mut unused = HOST_ROLES.into_iter().filter(|role| !signed.contains(role));
    unused.try_for_each(|role| security::remove_dir(&layout.credentials(role)))
}

#[cfg(test)]
mod tests {
    use SecurityMode::{Enforced, Off, Permissive};

    use super::*;

    const WORKER: Duties = Duties { member: false, control_plane: false };

    fn request(roles: &[Role], joined: bool, needs_enforced: bool) -> Option<EnrolmentRequest> {
        let keys = roles.iter().map(|role| (role.to_string(), vec![4])).collect();
        Some(EnrolmentRequest { keys, joined, needs_enforced })
    }

    #[test]
    fn the_token_limits_the_roles_whatever_keys_the_host_sends() {
        let sign = |request: Option<_>, trust, duties| roles_to_sign(request.as_ref(), Enforced, trust, duties);
        assert_eq!(sign(request(&Role::ALL, false, true), Trust::Node, WORKER).unwrap(), [Role::Node]);
        assert_eq!(sign(request(&Role::ALL, true, false), Trust::Admin, WORKER).unwrap(), HOST_ROLES);
        assert!(sign(request(&HOST_ROLES, true, false), Trust::Osd, WORKER).unwrap_err().contains("role meta"));
        assert!(sign(request(&[], true, false), Trust::Admin, WORKER).unwrap_err().contains("no public key"));
        for duties in [Duties { member: true, ..WORKER }, Duties { control_plane: true, ..WORKER }] {
            assert!(
                sign(request(&HOST_ROLES, false, true), Trust::Osd, duties).unwrap_err().contains("without --role")
            );
        }
    }

    #[test]
    fn each_mode_admits_the_hosts_that_can_work_in_it() {
        let sign = |request: Option<_>, mode| roles_to_sign(request.as_ref(), mode, Trust::Admin, WORKER);
        assert_eq!(sign(None, Off), Ok(Vec::new()));
        assert_eq!(sign(request(&HOST_ROLES, false, false), Off), Ok(Vec::new()));
        assert!(sign(request(&HOST_ROLES, true, false), Off).unwrap_err().contains("cairn security enable"));
        for mode in [Off, Permissive] {
            assert!(sign(request(&HOST_ROLES, false, true), mode).unwrap_err().contains("--insecure-listen"));
        }
        for mode in [Permissive, Enforced] {
            assert!(sign(None, mode).unwrap_err().contains("install the release"));
        }
    }
}
