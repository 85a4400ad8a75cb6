//! Replaces text that looks like a secret. This is the second line of defence: no item is expected to have one.

use regex::bytes::Regex;

/// The group `kept` is the text before the secret. No rule removes a quote of a JSON string, so JSON stays valid.
/// `NAME` stands for [`SECRET_NAME`].
const RULES: [&str; 13] = [
    // A PEM private key, also with escaped line breaks; then one whose first line was cut off; then PEM in base64.
    r"-----BEGIN [A-Z0-9 ]*PRIVATE KEY-----(?:(?:\s|\\+[nr])*[A-Za-z0-9+/=]+)*(?:(?:\s|\\+[nr])*-----END [A-Z0-9 ]*-----)?",
    r"(?m)(?:^[A-Za-z0-9+/=]+\r?\n)+-----END [A-Z0-9 ]*PRIVATE KEY-----",
    r"LS0tLS1CRUdJTi[A-Za-z0-9+/=]+",
    // Join tokens, and service account tokens.
    r"cairn-join-[0-9]+-[\w-]{16,}",
    r"eyJ[\w-]{8,}\.[\w-]{8,}\.[\w-]*",
    // Vault's tokens, and keys that it has wrapped.
    r"\bhv[bsr]\.[\w-]{16,}|\b[bs]\.[A-Za-z0-9]{24,}\b|vault:v[0-9]+:[A-Za-z0-9+/=]+",
    // An entry of a key file.
    r#"(?P<kept>key-[0-9]+\\?"? *[=:] *\\?"?)[A-Za-z0-9+/]{43}=?"#,
    r"(?P<kept>(?i:bearer|authorization: *basic) +)[\w.~+/=-]{16,}",
    // The password in a URL.
    r#"(?P<kept>://[^\s/:@"\\]*:)[^\s/@"\\]+(?P<after>@)"#,
    // The value of a field with a secret's name: in JSON, in a log line or flag, and in YAML or a header.
    r#"(?P<kept>NAME" *: *")(?:[^"\\\n]|\\.)+"#,
    r#"(?P<kept>NAME=")[^"\n]+(?P<after>")"#,
    r#"(?P<kept>NAME(?:=(?:\\")?|\\" *: *\\"))[^\s"\\,&]+"#,
    r"(?P<kept>NAME: +)[\w.+/=-]{16,}",
];
const SECRET_NAME: &str =
    r"(?i:token|passw(?:or)?d|passphrase|secret(?:[_-]?id)?|(?:api|access|private|secret)[_-]?key|key-data)";

pub(super) struct Redactor(Vec<Regex>);

impl Redactor {
    pub(super) fn new() -> Self {
        // Without Unicode, so that the rules also match in text that is not UTF-8.
        let compile = |rule: &&str| Regex::new(&format!("(?-u){}", rule.replace("NAME", SECRET_NAME)));
        Self(RULES.iter().map(compile).collect::<Result<_, _>>().expect("the rules are valid"))
    }

    pub(super) fn apply(&self, text: Vec<u8>) -> Vec<u8> {
        self.0.iter().fold(text, |text, rule| match rule.replace_all(&text, b"${kept}[REDACTED]${after}") {
            std::borrow::Cow::Owned(redacted) => redacted,
            std::borrow::Cow::Borrowed(_) => text,
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const SECRET: &str = "U2VjcmV0U2VjcmV0U2VjcmV0U2VjcmV0U2VjcmV0U2V";

    #[test]
    fn secrets_are_removed_from_logs_and_from_json_which_stays_valid() {
        let redactor = Redactor::new();
        for template in [
            "-----BEGIN PRIVATE KEY-----\nS\nS==\n-----END PRIVATE KEY-----",
            "-----BEGIN EC PRIVATE KEY-----\r\nS",
            "client-key-data: LS0tLS1CRUdJTiS",
            "cairn join cairn-join-1-S",
            "eyJhbGciOiJFUzI1NiJ9.S.S",
            "hvs.S and s.S",
            "vault:v2:S",
            "key-12=S=",
            "Authorization: Bearer S",
            "https://user:S@vault:8200/v1",
            "vault-token=S",
            "--password=S",
            r#"secret_id="S""#,
            r#"{"client_token": "S"}"#,
            "X-Vault-Token: S",
        ] {
            let text = template.replace('S', SECRET);
            let as_log = redactor.apply([b"\xff before ", text.as_bytes(), b"\n# after"].concat());
            let as_log = String::from_utf8_lossy(&as_log);
            assert!(
                !as_log.contains(&SECRET[..16]) && as_log.contains("before") && as_log.ends_with("# after"),
                "{as_log}"
            );
            let as_json = redactor.apply(format!("{:#}", json!({"label": text, "next": 1})).into());
            let as_json: Value = serde_json::from_slice(&as_json).unwrap_or_else(|error| panic!("{template}: {error}"));
            assert!(!as_json.to_string().contains(&SECRET[..16]) && as_json["next"] == 1, "{as_json}");
        }
        assert_eq!(redactor.apply(format!("{SECRET}\n-----END PRIVATE KEY-----\nx").into()), b"[REDACTED]\nx");
        assert_eq!(redactor.apply(br#"password="two words" a=1"#.into()), br#"password="[REDACTED]" a=1"#);
    }

    #[test]
    fn ordinary_diagnostics_are_kept() {
        let text = r#"WARN join request failed error="invalid token: expired" peer=https://10.0.0.1:7401/a@b
            --token-key /var/lib/cairn/pki/token.key cluster=6f6f6f6f-0000-4000-8000-000000000001
            {"provider": "secret", "key_id": "00ff00ff00ff00ff", "wrapping_key": "key-1", "token": 3}"#;
        assert_eq!(String::from_utf8(Redactor::new().apply(text.into())).unwrap(), text);
    }
}
