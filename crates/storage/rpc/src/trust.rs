//! Whether an OSD is dialled with TLS, and whether a connection to it may stay open. Clients and OSDs use the same rules.

use std::sync::Arc;

use cairn_identity::Credentials;
use cairn_types::security::{Security, SecurityMode};
use cairn_wire::Hello;

use crate::tls::Handshake;
use crate::{Address, Connection, Limits, TlsError};

/// What a dialler knows about itself and about one OSD. The default dials in plaintext.
#[derive(Clone, Debug, Default)]
pub struct Trust {
    /// The dialler's own credentials.
    pub credentials: Option<Arc<Credentials>>,
    /// The OSD's host, as the cluster map has it.
    pub host: String,
    /// The policy in the cluster map.
    pub security: Arc<Security>,
}

impl Trust {
    /// Starts a connection with the credentials as they are now.
    ///
    /// # Errors
    /// When the credential directory cannot be used.
    pub fn dial(&self, address: &Address, hello: Hello, limits: Limits) -> Result<Connection, TlsError> {
        match self.handshake(address)? {
            Some(handshake) => Connection::dial_tls(hello, limits, handshake),
            None => Ok(Connection::dial(hello, limits)),
        }
    }

    /// `None` if the connection is to be plaintext, as one over a unix socket always is.
    fn handshake(&self, address: &Address) -> Result<Option<Handshake>, TlsError> {
        let (Address::Tcp { .. }, Some(credentials)) = (address, &self.credentials) else { return Ok(None) };
        let identity = credentials.current().map_err(|error| TlsError::Credentials(error.to_string()))?;
        let identity = identity.filter(|identity| self.uses_tls(identity.policy.mode));
        Ok(identity.map(|identity| Handshake {
            identity,
            host: self.host.clone(),
            security: Arc::clone(&self.security),
        }))
    }

    /// Whether an open TCP connection must be dialled again: it should use TLS by now, or the OSD's certificate is no longer
    /// accepted.
    #[must_use]
    pub fn is_outdated(&self, connection: &Connection) -> bool {
        match connection.caller() {
            Some(osd) => !self.security.admits(osd),
            None => self.credentials.as_ref().is_some_and(|credentials| self.uses_tls(credentials.mode())),
        }
    }

    fn uses_tls(&self, own: SecurityMode) -> bool {
        own == SecurityMode::Enforced || (own != SecurityMode::Off && self.security.dials_tls(&self.host))
    }
}
