//! Key files, mounted Secrets and the `secret` provider.

use std::os::unix::fs::{PermissionsExt, symlink};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use cairn_keys::{KeyError, KeyStore, Provider, add_key};
use cairn_proto::meta::KeyEnvelope;

/// The bytes 0 to 31.
const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

/// 64 times `k` under `KEY` as version 7, made with OpenSSL through Python's `cryptography`.
fn vector() -> KeyEnvelope {
    let wrapped = concat!(
        "AWRlZmdoaWprbG1ubyNwtQ0Sgj31VQk0g7EOAZYpqW1h4AeYGcy6xyOQyM4j/4Ir",
        "qyd58G+WmBNUlimhpHAw84xLISpDkZrHvYTqzuFrMoGiOuwIIphcWl8MXRna"
    );
    KeyEnvelope {
        key_id: 0x3c38_0abc_134c_bd2b,
        provider: "secret".into(),
        wrapping_key: "b7d70fda".into(),
        version: 7,
        wrapped: STANDARD.decode(wrapped).unwrap().into(),
    }
}

fn load(text: &str) -> Result<KeyStore, KeyError> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    KeyStore::load(file.path())
}

#[tokio::test]
async fn the_stored_format_is_read_with_a_file_however_it_was_saved() {
    for text in [format!("key-7={KEY}"), format!("\u{feff}# keys\r\n\r\n key-7 = \"{KEY}\" \r\ncurrent=7\r\n")] {
        let store = load(&text).unwrap();
        let key = store.unwrap(&vector()).await.unwrap();
        assert_eq!(key.expose(), &[b'k'; 64]);
        let again = store.wrap(Provider::Secret, &key).await.unwrap();
        assert!(again.wrapping_key == vector().wrapping_key && again.wrapped != vector().wrapped);
    }
}

#[tokio::test]
async fn a_wrong_key_a_missing_version_and_damage_are_told_apart() {
    let error = async |text: String, envelope| load(&text).unwrap().unwrap(&envelope).await.unwrap_err();
    assert!(matches!(error(format!("key-7={}", "A".repeat(43)), vector()).await, KeyError::WrongKey { .. }));
    assert!(matches!(error(format!("key-1={KEY}"), vector()).await, KeyError::MissingVersion { version: 7, .. }));
    for at in 0..vector().wrapped.len() {
        let mut flipped = vector().wrapped.to_vec();
        flipped[at] ^= 2;
        for wrapped in [flipped.into(), vector().wrapped.slice(..at)] {
            let error = error(format!("key-7={KEY}"), KeyEnvelope { wrapped, ..vector() }).await;
            assert!(matches!(error, KeyError::BadEnvelope { .. }), "{error}");
        }
    }
}

#[test]
fn a_bad_entry_is_named_and_no_secret_is_quoted() {
    let vault = "vault-key=k\nvault-token=KEY\nvault-address";
    for (text, words) in [
        ("", "has no keys"),
        ("KEY", "line 1: an entry has an unknown name"),
        ("key1=KEY", "unknown entry `key1`"),
        ("key-1=KEY\nkey-1=KEY", "line 2: `key-1` is given twice"),
        ("key-1=KEY # first", "`key-1` is not base64"),
        ("key-1=AAAAKEY", "`key-1` has 35 bytes"),
        ("key-1=KEY\ncurrent=2", "`key-2`, which is missing"),
        ("key-1=KEY\ncurrent=KEY", "not the number of a key"),
        (&"#".repeat((1 << 20) + 1), "larger than 1 MiB"),
        (&format!("{vault}=http://vault.invalid"), "vault-allow-http=true"),
        (&format!("{vault}=https://user:KEY@vault.invalid"), "is not a scheme, a host and a port"),
        (&format!("{vault}=https://vault.invalid\nvault-mount=a/../b"), "`vault-mount` is not a name"),
        (&format!("{vault}=https://vault.invalid\nvault-ca-cert=KEY"), "no valid certificate"),
    ] {
        let error = load(&text.replace("KEY", KEY)).unwrap_err().to_string();
        assert!(error.contains(words) && !error.contains(&KEY[..12]), "{error}");
    }
}

#[test]
fn a_mounted_secret_is_read_through_its_data_link() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("..1")).unwrap();
    for name in ["key-2", "key-10"] {
        std::fs::write(dir.path().join("..1").join(name), format!("{KEY}\n")).unwrap();
    }
    symlink("..1", dir.path().join("..data")).unwrap();
    assert_eq!(KeyStore::load(dir.path()).unwrap().current_version(), Some(10));
}

#[test]
fn concurrent_calls_each_add_a_key_and_a_bad_file_stays_as_it_is() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("keys");
    std::thread::scope(|scope| (0..8).for_each(|_| drop(scope.spawn(|| add_key(&path).unwrap()))));
    assert_eq!(std::fs::read_to_string(&path).unwrap().matches("\nkey-").count(), 8);
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    std::fs::write(&path, format!("key-7={KEY}")).unwrap();
    assert_eq!((add_key(&path).unwrap(), KeyStore::load(&path).unwrap().current_version()), (8, Some(8)));
    std::fs::write(&path, "other text").unwrap();
    assert!(add_key(&path).is_err() && std::fs::read(&path).unwrap() == b"other text");
}
