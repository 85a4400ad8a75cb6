//! The `vault` provider: the transit engine of Vault encrypts and decrypts data keys.
//!
//! `KeyEnvelope.wrapped` is Vault's ciphertext, `vault:v<version>:...`, and `KeyEnvelope.wrapping_key` is `<mount>/<key>`.
//! Unwrapping uses the envelope's names, so a volume can be rotated to another transit key.

mod http;

use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use cairn_cipher::{DataKey, KeyId};
use cairn_proto::meta::KeyEnvelope;
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::time::Instant;
use zeroize::Zeroizing;

use self::http::{Reply, Server};
use crate::entries::{self, Entries};
use crate::{KeyError, file};

pub(crate) const NAME: &str = "vault";
const SERVICE_ACCOUNT_TOKEN: &str = "/var/run/secrets/kubernetes.io/serviceaccount/token";
/// The longest name of a mount, a key, a role or a namespace. A mount and a key together fit into an envelope.
const MAX_NAME: usize = 127;
/// How long a token from a login is used, at most.
const TOKEN_REUSE: Duration = Duration::from_secs(60);

/// Who may have written the entries.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Author {
    /// The person who runs this process.
    Administrator,
    /// Anyone who can write a Secret that a StorageClass refers to.
    Tenant,
}

enum Credential {
    Token(Zeroizing<String>),
    /// `cached` has the last login's token, and the time until which it is used.
    Login {
        mount: String,
        role: String,
        jwt_file: PathBuf,
        cached: Mutex<Option<(Zeroizing<String>, Instant)>>,
    },
}

/// One transit key, and how to reach it.
pub(crate) struct Vault {
    server: Server,
    mount: String,
    key: String,
    credential: Credential,
}

/// Whether the text can be part of a URL's path without changing the rest of the URL.
fn is_path(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    text.len() <= MAX_NAME
        && text.split('/').all(|part| !matches!(part, "" | "." | "..") && part.bytes().all(is_allowed))
}

fn path_entry(entries: &Entries, name: &str) -> Result<Option<String>, String> {
    match entries.get(name).map(|text| text.trim_matches('/')) {
        Some(text) if !is_path(text) => {
            Err(format!("`{name}` is not a name in Vault; use at most {MAX_NAME} letters, digits, `-`, `_` and `.`"))
        }
        text => Ok(text.map(str::to_owned)),
    }
}

impl Credential {
    fn parse(entries: &Entries, author: Author) -> Result<Self, String> {
        let for_login =
            ["vault-role", "vault-auth-mount", "vault-jwt-file"].into_iter().find(|name| entries.get(name).is_some());
        match (entries.get("vault-token"), for_login) {
            // The login would send this process's token to an address that the tenant chose.
            (_, Some(name)) if author == Author::Tenant => Err(format!(
                "`{name}` is allowed only in the driver's own key file, because a login sends the driver's service account \
                 token; use `vault-token` here"
            )),
            (Some(_), Some(name)) => Err(format!("both `vault-token` and `{name}` are set; use a token or a login")),
            (Some(token), None) if token.bytes().all(|byte| byte.is_ascii_graphic()) => {
                Ok(Self::Token(Zeroizing::new(token.to_owned())))
            }
            (Some(_), None) => {
                Err("`vault-token` has spaces or other characters that no token has; copy it again".to_owned())
            }
            (None, _) => Ok(Self::Login {
                role: path_entry(entries, "vault-role")?
                    .ok_or("Vault needs a credential; add `vault-token` or `vault-role`")?,
                mount: path_entry(entries, "vault-auth-mount")?.unwrap_or_else(|| "kubernetes".to_owned()),
                jwt_file: entries.get("vault-jwt-file").unwrap_or(SERVICE_ACCOUNT_TOKEN).into(),
                cached: Mutex::default(),
            }),
        }
    }
}

impl Vault {
    pub(crate) fn parse(entries: &Entries, author: Author) -> Result<Self, String> {
        let server = Server::parse(entries, path_entry(entries, "vault-namespace")?)?;
        let key = path_entry(entries, "vault-key")?.ok_or("`vault-key` is missing; add the name of the transit key")?;
        if key.contains('/') {
            return Err(
                "`vault-key` has a `/`; give only the key's name, and the engine's path as `vault-mount`".to_owned()
            );
        }
        let mount = path_entry(entries, "vault-mount")?.unwrap_or_else(|| "transit".to_owned());
        Ok(Self { server, mount, key, credential: Credential::parse(entries, author)? })
    }

    pub(crate) fn address(&self) -> &str {
        self.server.address()
    }

    pub(crate) async fn wrap(&self, key: &DataKey) -> Result<KeyEnvelope, KeyError> {
        let path = format!("{}/encrypt/{}", self.mount, self.key);
        let reply = self.transit(&path, json!({ "plaintext": STANDARD.encode(key.expose()) })).await?;
        let body = self.accepted(&path, reply)?;
        let ciphertext = body["data"]["ciphertext"].as_str().unwrap_or_default();
        let version = ciphertext.strip_prefix("vault:v").and_then(|rest| entries::version(rest.split_once(':')?.0));
        Ok(KeyEnvelope {
            key_id: key.id().0,
            provider: NAME.to_owned(),
            wrapping_key: format!("{}/{}", self.mount, self.key),
            version: version.ok_or_else(|| self.unexpected(&path))?,
            wrapped: ciphertext.as_bytes().to_vec().into(),
        })
    }

    pub(crate) async fn unwrap(&self, envelope: &KeyEnvelope) -> Result<DataKey, KeyError> {
        let id = KeyId(envelope.key_id);
        let names = envelope.wrapping_key.rsplit_once('/').filter(|(mount, key)| is_path(mount) && is_path(key));
        let (Some((mount, key)), Ok(ciphertext)) = (names, std::str::from_utf8(&envelope.wrapped)) else {
            return Err(KeyError::BadEnvelope {
                id,
                problem: "is damaged; a metadata backup may have an intact one".to_owned(),
            });
        };
        let path = format!("{mount}/decrypt/{key}");
        let reply = self.transit(&path, json!({ "ciphertext": ciphertext })).await?;
        if reply.status == 400 && reply.errors().contains("message authentication failed") {
            let wrapping_key =
                format!("version {} of `{mount}/{key}` in Vault at {}", envelope.version, self.address());
            return Err(KeyError::WrongKey { wrapping_key, id });
        }
        let plain = take_text(&mut self.accepted(&path, reply)?, "/data/plaintext");
        let plain = plain.and_then(|text| STANDARD.decode(text.as_bytes()).ok()).map(Zeroizing::new);
        plain.and_then(|bytes| DataKey::from_bytes(&bytes)).ok_or_else(|| self.unexpected(&path))
    }

    async fn transit(&self, path: &str, body: Value) -> Result<Reply, KeyError> {
        self.server.post(path, Some(self.token().await?.as_str()), body).await
    }

    async fn token(&self) -> Result<Zeroizing<String>, KeyError> {
        let (mount, role, jwt_file, mut cached) = match &self.credential {
            Credential::Token(token) => return Ok(token.clone()),
            Credential::Login { mount, role, jwt_file, cached } => (mount, role, jwt_file, cached.lock().await),
        };
        if let Some((token, _)) = cached.as_ref().filter(|(_, until)| Instant::now() < *until) {
            return Ok(token.clone());
        }
        let (path, started) = (format!("auth/{mount}/login"), Instant::now());
        let login = json!({ "role": role, "jwt": self.jwt(jwt_file)?.as_str() });
        let reply = self.server.post(&path, None, login).await?;
        if matches!(reply.status, 400 | 401 | 403) {
            return Err(KeyError::VaultDenied {
                address: self.address().to_owned(),
                what: format!("the login as role `{role}` at auth/{mount}"),
                cause: reply.errors(),
                remedy: "check `vault-role` and `vault-auth-mount`, and that the role is bound to this pod's service account",
            });
        }
        let mut body = self.accepted(&path, reply)?;
        let token = take_text(&mut body, "/auth/client_token").ok_or_else(|| self.unexpected(&path))?;
        let lease = Duration::from_secs(body["auth"]["lease_duration"].as_u64().unwrap_or_default());
        *cached = Some((token.clone(), started + TOKEN_REUSE.min(lease / 2)));
        Ok(token)
    }

    fn jwt(&self, path: &Path) -> Result<Zeroizing<String>, KeyError> {
        let bytes = file::read_bounded(path).map_err(|error| error.to_string());
        let jwt = bytes.and_then(|bytes| Ok(Zeroizing::new(entries::text(&bytes)?.trim().to_owned())));
        jwt.map_err(|cause| KeyError::Vault {
            address: self.address().to_owned(),
            cause: format!("cannot read the service account token {}: {cause}", path.display()),
            remedy: "outside a pod, use `vault-token` instead of `vault-role`",
        })
    }

    /// The body of a successful reply.
    fn accepted(&self, path: &str, reply: Reply) -> Result<Value, KeyError> {
        let (address, cause) = (self.address().to_owned(), reply.errors());
        let remedy = match reply.status {
            200 => return Ok(reply.body),
            401 | 403 => {
                let remedy = "check that the token has not expired, and that its policy allows `update` on this path";
                return Err(KeyError::VaultDenied { address, what: format!("access to {path}"), cause, remedy });
            }
            412 | 429 | 500..=599 => return Err(KeyError::VaultUnavailable { address, cause }),
            300..=399 => "redirects are not followed, so set `vault-address` to the active server",
            _ if cause.contains("too old") => "lower the key's min_decryption_version, and rotate the volume's key",
            _ => "check that the transit engine is enabled at this mount and has this key",
        };
        Err(KeyError::Vault { address, cause: format!("{path}: {cause}"), remedy })
    }

    fn unexpected(&self, path: &str) -> KeyError {
        let cause = format!("the reply to {path} is not one of Vault's");
        KeyError::Vault { address: self.address().to_owned(), cause, remedy: "check `vault-address` and `vault-mount`" }
    }
}

/// Moves a secret out of a reply.
fn take_text(body: &mut Value, pointer: &str) -> Option<Zeroizing<String>> {
    match body.pointer_mut(pointer)?.take() {
        Value::String(text) => Some(Zeroizing::new(text)),
        _ => None,
    }
}
