//! The `vault` provider against a real Vault dev server on loopback, with TLS and a private CA. It needs `vault` in `PATH`, so
//! it runs only when it is named: `cargo test --workspace --test vault`.

use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::process::{Child, Command, Stdio};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use cairn_keys::{KeyError, KeyStore, Provider};

const TOKEN: &str = "token-of-this-test";

struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

#[tokio::test]
async fn vault_wraps_and_rotates_and_each_failure_names_its_cause() {
    let dir = tempfile::tempdir().unwrap();
    let listen = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let (address, ca) = (format!("https://{listen}"), dir.path().join("vault-ca.pem"));
    let vault = |line: &str| {
        let mut command = Command::new("vault");
        command.args(line.split(' ')).env_clear().env("PATH", std::env::var_os("PATH").unwrap());
        // Without this, Vault's keyring library may start a D-Bus daemon.
        command
            .env("DBUS_SESSION_BUS_ADDRESS", "unix:path=/nonexistent")
            .env("HOME", dir.path())
            .env("TMPDIR", dir.path());
        command.env("VAULT_ADDR", &address).env("VAULT_TOKEN", TOKEN);
        command
    };
    let mut start =
        vault(&format!("server -dev-tls -dev-root-token-id={TOKEN} -dev-listen-address={listen} -log-level=error"));
    start.arg("-dev-tls-cert-dir").arg(dir.path()).stdout(Stdio::piped());
    let mut server = Server(start.spawn().expect("`vault` is in PATH"));
    let mut lines = BufReader::new(server.0.stdout.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().contains("Root Token")), "Vault did not start");
    let admin = |line: &str| {
        let output = vault(line).env("VAULT_CACERT", &ca).output().unwrap();
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    };
    admin("secrets enable transit");
    admin("write -f transit/keys/cairn");
    let ca_cert = STANDARD.encode(std::fs::read(&ca).unwrap());
    let store = |token: &str, ca_cert: Option<&str>| {
        let entries = [("vault-address", address.as_str()), ("vault-key", "cairn"), ("vault-token", token)];
        KeyStore::from_entries(entries.into_iter().chain(ca_cert.map(|text| ("vault-ca-cert", text))), "test").unwrap()
    };
    let good = store(TOKEN, Some(&ca_cert));

    let (key, first) = good.generate(Provider::Vault).await.unwrap();
    admin("write -f transit/keys/cairn/rotate");
    let second = good.wrap(Provider::Vault, &good.unwrap(&first).await.unwrap()).await.unwrap();
    assert_eq!((first.version, second.version, second.wrapping_key.as_str()), (1, 2, "transit/cairn"));
    assert_eq!(good.unwrap(&second).await.unwrap().expose(), key.expose());

    let check = |error: KeyError, words: &str, is_transient: bool| {
        let text = error.to_string();
        assert!(text.contains(words) && !text.contains(TOKEN) && error.is_transient() == is_transient, "{text}");
    };
    check(
        store("another", Some(&ca_cert)).unwrap(&first).await.unwrap_err(),
        "denied access to transit/decrypt/cairn",
        false,
    );
    check(store(TOKEN, None).unwrap(&first).await.unwrap_err(), "set `vault-ca-cert`", false);
    admin("write transit/keys/cairn/config min_decryption_version=2");
    check(good.unwrap(&first).await.unwrap_err(), "min_decryption_version", false);
    admin("secrets disable transit");
    check(good.unwrap(&first).await.unwrap_err(), "transit engine is enabled", false);
    admin("secrets enable transit");
    admin("write -f transit/keys/cairn");
    check(good.unwrap(&first).await.unwrap_err(), "wrong key", false);
    admin("operator seal");
    check(good.unwrap(&first).await.unwrap_err(), "Vault is sealed", true);
    drop(server);
    check(good.unwrap(&first).await.unwrap_err(), "Connection refused", true);
}
