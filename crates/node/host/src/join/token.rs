//! The join token's text form: a single word with a checksum that detects copying errors.

use std::fmt;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use cairn_types::UnsupportedFormat;
use sha2::{Digest, Sha256};

/// A token is this prefix, its format version, a hyphen and its body.
const PREFIX: &str = "cairn-join-";

/// The format that this build writes, and those that it reads.
const FORMAT: u32 = 1;
const SUPPORTED: RangeInclusive<u32> = 1..=FORMAT;

/// Lengths in bytes of the CA hash, the secret and the checksum.
const HASH: usize = 32;
const SECRET: usize = 16;
const SUM: usize = 4;

/// What a joining host needs to find the cluster, verify it and authenticate itself.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    /// The address of the join endpoint.
    pub endpoint: SocketAddr,
    /// SHA-256 of the CA certificate (DER).
    pub authority: [u8; HASH],
    /// Authenticates the joining host.
    pub secret: [u8; SECRET],
}

/// Why a text is not a valid token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// It does not have the token prefix.
    #[error(
        "no join token was given: a token begins with `{PREFIX}`; `cairn token create` on the first host prints one"
    )]
    NotAToken,
    /// Another release made it.
    #[error(transparent)]
    Unsupported(#[from] UnsupportedFormat),
    /// A part is missing or changed.
    #[error("the join token is damaged; copy all of it, as `cairn token create` on the first host prints it")]
    Damaged,
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = [&self.authority[..], &self.secret[..], self.endpoint.to_string().as_bytes()].concat();
        bytes.extend_from_slice(&sum(&bytes));
        write!(f, "{PREFIX}{FORMAT}-{}", URL_SAFE_NO_PAD.encode(bytes))
    }
}

/// Omits the secret.
impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Token({})", self.endpoint)
    }
}

impl FromStr for Token {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let rest = text.trim().strip_prefix(PREFIX).ok_or(TokenError::NotAToken)?;
        let (format, word) = rest.split_once('-').ok_or(TokenError::Damaged)?;
        let format = format.parse().map_err(|_| TokenError::Damaged)?;
        UnsupportedFormat::check(format, SUPPORTED, || "the join token".to_owned())?;
        let bytes = URL_SAFE_NO_PAD.decode(word).map_err(|_| TokenError::Damaged)?;
        let at = bytes.len().checked_sub(SUM).filter(|at| *at > HASH + SECRET).ok_or(TokenError::Damaged)?;
        let (body, theirs) = bytes.split_at(at);
        if theirs != sum(body) {
            return Err(TokenError::Damaged);
        }
        let damaged = |_| TokenError::Damaged;
        let endpoint = std::str::from_utf8(&body[HASH + SECRET..]).map_err(|_| TokenError::Damaged)?;
        Ok(Self {
            endpoint: endpoint.parse().map_err(|_| TokenError::Damaged)?,
            authority: body[..HASH].try_into().map_err(damaged)?,
            secret: body[HASH..HASH + SECRET].try_into().map_err(damaged)?,
        })
    }
}

/// A checksum against copying errors; it gives no security.
fn sum(bytes: &[u8]) -> [u8; SUM] {
    let digest = Sha256::digest(bytes);
    [digest[0], digest[1], digest[2], digest[3]]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token() -> Token {
        Token { endpoint: "10.0.0.1:7401".parse().unwrap(), authority: [7; HASH], secret: [9; SECRET] }
    }

    #[test]
    fn a_token_reads_as_it_prints() {
        assert_eq!(token().to_string().parse(), Ok(token()));
        let six = Token { endpoint: "[fd00::1]:7401".parse().unwrap(), ..token() };
        assert_eq!(format!(" {six}\n").parse(), Ok(six));
    }

    #[test]
    fn a_slip_is_noticed_wherever_it_is() {
        let text = token().to_string();
        for cut in PREFIX.len()..text.len() {
            assert_eq!(text[..cut].parse::<Token>(), Err(TokenError::Damaged), "cut at {cut}");
            let mut changed = text.clone().into_bytes();
            changed[cut] = if changed[cut] == b'A' { b'B' } else { b'A' };
            let changed = String::from_utf8(changed).unwrap();
            assert_eq!(changed.parse::<Token>(), Err(TokenError::Damaged), "changed at {cut}");
        }
        assert_eq!("hello".parse::<Token>(), Err(TokenError::NotAToken));
    }

    #[test]
    fn its_secret_is_not_shown_in_logs() {
        assert_eq!(format!("{:?}", token()), "Token(10.0.0.1:7401)");
    }

    #[test]
    fn a_token_of_another_format_names_both_versions() {
        assert!(token().to_string().starts_with("cairn-join-1-"));
        crate::format::assert_names_versions("cairn-join-99-any.body".parse::<Token>().unwrap_err(), FORMAT);
    }
}
