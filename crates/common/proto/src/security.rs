//! Conversions of the security mode, and of the map's security section.

use cairn_types::Epoch;
use cairn_types::security::{Principal, Revocation, Security, SecurityMode};

use crate::meta;

impl From<SecurityMode> for meta::SecurityMode {
    fn from(mode: SecurityMode) -> Self {
        match mode {
            SecurityMode::Off => Self::Off,
            SecurityMode::Permissive => Self::Permissive,
            SecurityMode::Enforced => Self::Enforced,
        }
    }
}

/// A mode that a later release added is at least as strict as the strictest one here.
fn mode_from(mode: i32) -> SecurityMode {
    match meta::SecurityMode::try_from(mode) {
        Ok(meta::SecurityMode::Off) => SecurityMode::Off,
        Ok(meta::SecurityMode::Permissive) => SecurityMode::Permissive,
        Ok(meta::SecurityMode::Enforced) | Err(_) => SecurityMode::Enforced,
    }
}

impl meta::SecurityPolicy {
    /// The mode, as a checked value.
    #[must_use]
    pub fn security_mode(&self) -> SecurityMode {
        mode_from(self.mode)
    }
}

impl From<&Security> for meta::MapSecurity {
    fn from(security: &Security) -> Self {
        let revocation = |(principal, revoked): (&Principal, &Revocation)| meta::Revocation {
            principal: principal.to_string(),
            epoch: revoked.epoch.0,
            reinstated: revoked.reinstated,
        };
        Self {
            mode: meta::SecurityMode::from(security.mode).into(),
            revoked: security.revoked.iter().map(revocation).collect(),
            retired_roots: security.retired_roots.iter().cloned().collect(),
            tls_hosts: security.tls_hosts.iter().cloned().collect(),
        }
    }
}

impl From<&meta::MapSecurity> for Security {
    fn from(security: &meta::MapSecurity) -> Self {
        // This build refuses the certificates of a role that it does not know, revoked or not.
        let revocation = |revoked: &meta::Revocation| {
            let revocation = Revocation { epoch: Epoch(revoked.epoch), reinstated: revoked.reinstated };
            Some((revoked.principal.parse().ok()?, revocation))
        };
        Self {
            mode: mode_from(security.mode),
            revoked: security.revoked.iter().filter_map(revocation).collect(),
            retired_roots: security.retired_roots.iter().cloned().collect(),
            tls_hosts: security.tls_hosts.iter().cloned().collect(),
        }
    }
}
