//! Tokens of service accounts: JSON Web Tokens (RFC 7519), signed with Ed25519 (RFC 8037), whose signatures have one form,
//! of fixed length.
//!
//! A valid token identifies its account. The caller must check that the account, and the pod it is bound to, still exist.

use crate::Error;
use crate::error::ApiError;
use crate::http::server::private_key;
use crate::object::{list, text};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rustls::SignatureScheme;
use rustls::sign::SigningKey;
use serde_json::{Value, json};
use std::path::Path;
use std::sync::Arc;

/// The issuer, which is also the default audience.
pub(crate) const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";
const PREFIX: &str = "system:serviceaccount:";
/// An Ed25519 public key ends its SubjectPublicKeyInfo.
const PUBLIC_KEY: usize = 32;
/// Maximum token length.
const LIMIT: usize = 16 << 10;

/// Namespace and name of the service account that a user name stands for.
pub(crate) fn account_of(user: &str) -> Option<(&str, &str)> {
    user.strip_prefix(PREFIX)?.split_once(':')
}

/// Every service account is in a group of all, and in one of those in its namespace.
pub(crate) fn groups_of(namespace: &str) -> Vec<String> {
    vec!["system:serviceaccounts".to_owned(), format!("system:serviceaccounts:{namespace}")]
}

/// An object's name and UID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Named {
    pub(crate) name: String,
    pub(crate) uid: String,
}

impl Named {
    fn to_value(&self) -> Value {
        json!({"name": self.name, "uid": self.uid})
    }

    fn new(value: &Value) -> Named {
        Named { name: text(value, "/name").to_owned(), uid: text(value, "/uid").to_owned() }
    }
}

/// What a token says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Claims {
    pub(crate) namespace: String,
    pub(crate) account: Named,
    /// The token is valid only while this pod exists.
    pub(crate) pod: Option<Named>,
    pub(crate) audiences: Vec<String>,
    /// Seconds since 1970.
    pub(crate) issued: i64,
    pub(crate) expires: i64,
}

impl Claims {
    /// The account's user name.
    pub(crate) fn user(&self) -> String {
        format!("{PREFIX}{}:{}", self.namespace, self.account.name)
    }

    fn to_value(&self) -> Value {
        let mut bound = json!({"namespace": self.namespace, "serviceaccount": self.account.to_value()});
        if let Some(pod) = &self.pod {
            bound["pod"] = pod.to_value();
        }
        json!({"iss": ISSUER, "sub": self.user(), "aud": self.audiences, "iat": self.issued, "nbf": self.issued,
            "exp": self.expires, "jti": uuid::Uuid::new_v4().to_string(), "kubernetes.io": bound})
    }

    fn new(claims: &Value) -> Option<Claims> {
        let bound = &claims["kubernetes.io"];
        let audiences = list(claims, "/aud").iter().filter_map(Value::as_str).map(str::to_owned).collect();
        Some(Claims {
            namespace: text(bound, "/namespace").to_owned(),
            account: Named::new(&bound["serviceaccount"]),
            pod: bound.get("pod").map(Named::new),
            audiences,
            issued: claims["iat"].as_i64()?,
            expires: claims["exp"].as_i64()?,
        })
    }
}

/// Why a token is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TokenError {
    /// Malformed, or signed by another cluster.
    #[error("the service account token was not issued by this cluster")]
    Foreign,
    /// Past its expiry time.
    #[error("the service account token has expired")]
    Expired,
    /// Issued for a different audience.
    #[error("the service account token was issued for other audiences")]
    Elsewhere,
    /// Its service account or pod was deleted.
    #[error("the service account or the pod that the token was issued to no longer exists")]
    Gone,
    /// The account or pod could not be looked up.
    #[error(transparent)]
    Unchecked(#[from] ApiError),
}

/// The key with which this cluster signs.
#[derive(Debug)]
pub(crate) struct TokenKey {
    key: Arc<dyn SigningKey>,
    public: Vec<u8>,
}

impl TokenKey {
    /// From a PEM file.
    pub(crate) fn read(path: &Path) -> Result<TokenKey, Error> {
        let unfit = || Error::TokenKey(path.to_owned());
        let key = rustls::crypto::ring::sign::any_supported_type(&private_key(path)?).map_err(|_| unfit())?;
        key.choose_scheme(&[SignatureScheme::ED25519]).ok_or_else(unfit)?;
        let info = key.public_key().map(|info| info.to_vec()).ok_or_else(unfit)?;
        let public = info.last_chunk::<PUBLIC_KEY>().ok_or_else(unfit)?.to_vec();
        Ok(TokenKey { key, public })
    }

    /// A token that says this.
    pub(crate) fn sign(&self, claims: &Claims) -> String {
        let part = |value: Value| URL_SAFE_NO_PAD.encode(value.to_string());
        let signed = format!("{}.{}", part(json!({"alg": "EdDSA", "typ": "JWT"})), part(claims.to_value()));
        let signer = self.key.choose_scheme(&[SignatureScheme::ED25519]).expect("was asked when the key was read");
        let signature = signer.sign(signed.as_bytes()).expect("Ed25519 signs everything");
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature))
    }

    /// Verifies the signature and the validity period at `now` (Unix seconds), and returns the claims.
    pub(crate) fn open(&self, token: &str, now: i64) -> Result<Claims, TokenError> {
        let (signed, signature) = token.rsplit_once('.').filter(|_| token.len() <= LIMIT).ok_or(TokenError::Foreign)?;
        let signature = URL_SAFE_NO_PAD.decode(signature).map_err(|_| TokenError::Foreign)?;
        if !self.has_signed(signed, &signature) {
            return Err(TokenError::Foreign);
        }
        let body = signed.split_once('.').and_then(|(_, body)| URL_SAFE_NO_PAD.decode(body).ok());
        let claims = body.and_then(|body| serde_json::from_slice::<Value>(&body).ok());
        let claims = claims.and_then(|claims| Claims::new(&claims)).ok_or(TokenError::Foreign)?;
        if now < claims.expires { Ok(claims) } else { Err(TokenError::Expired) }
    }

    fn has_signed(&self, text: &str, signature: &[u8]) -> bool {
        let known = rustls::crypto::ring::default_provider().signature_verification_algorithms.mapping;
        let ours = known.iter().filter(|(scheme, _)| *scheme == SignatureScheme::ED25519);
        ours.flat_map(|(_, algorithms)| algorithms.iter())
            .any(|algorithm| algorithm.verify_signature(&self.public, text.as_bytes(), signature).is_ok())
    }
}

#[cfg(test)]
mod tests {
    use super::{Claims, Named, TokenError, TokenKey, account_of};

    fn key() -> TokenKey {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("key");
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).expect("a key");
        std::fs::write(&file, key.serialize_pem()).expect("written");
        TokenKey::read(&file).expect("read")
    }

    #[test]
    fn a_token_says_what_was_signed_and_nothing_else() {
        let named = |name: &str| Named { name: name.into(), uid: format!("{name}-1") };
        let claims = Claims {
            namespace: "team".into(),
            account: named("robot"),
            pod: Some(named("p")),
            audiences: vec!["vault".into()],
            issued: 1000,
            expires: 1600,
        };
        let ours = key();
        let token = ours.sign(&claims);
        assert_eq!(ours.open(&token, 1599), Ok(claims.clone()));
        assert_eq!(ours.open(&token, 1600), Err(TokenError::Expired));
        assert_eq!(key().open(&token, 1599), Err(TokenError::Foreign), "another cluster");
        assert_eq!(account_of(&claims.user()), Some(("team", "robot")));
        let [head, body, signature] = token.split('.').collect::<Vec<_>>()[..] else { panic!("three parts") };
        let other = ours.sign(&Claims { namespace: "kube-system".into(), ..claims });
        let stolen = other.split('.').nth(1).expect("three parts");
        for forged in [
            format!("{head}.{stolen}.{signature}"),
            format!("{head}.{body}."),
            format!("{head}.{body}"),
            "x".to_owned(),
            String::new(),
        ] {
            assert_eq!(ours.open(&forged, 1599), Err(TokenError::Foreign), "{forged}");
        }
    }

    #[test]
    fn keys_of_other_kinds_are_refused() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("key");
        std::fs::write(&file, rcgen::KeyPair::generate().expect("a key").serialize_pem()).expect("written");
        let refusal = TokenKey::read(&file).expect_err("an ECDSA key").to_string();
        assert!(refusal.contains("not an Ed25519 key"), "{refusal}");
    }
}
