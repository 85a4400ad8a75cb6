//! One target as the repository's environment: an S3 bucket or a directory through `object_store`, and the wrapping keys.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairn_backup_core::Error;
use cairn_backup_core::environment::{Environment, Object, Request};
use cairn_keys::{DataKey, KeyError, KeyStore, Provider};
use cairn_proto::meta::{BackupTarget, KeyEnvelope};
use futures::{FutureExt as _, TryStreamExt as _};
use object_store::aws::AmazonS3Builder;
use object_store::local::LocalFileSystem;
use object_store::path::Path as Key;
use object_store::prefix::PrefixStore;
use object_store::{BackoffConfig, Certificate, ClientOptions, ObjectStore, ObjectStoreExt as _, RetryConfig};
use ring::rand::{SecureRandom as _, SystemRandom};
use tokio_util::task::AbortOnDropHandle;

use crate::Credentials;
use crate::settings::Location;

/// Tells a target that is in use from an empty one, such as a mount point without its filesystem.
const MARKER: &str = "cairn-backups.json";
const MARKER_CONTENT: &[u8] = b"{\"format\": 1}\n";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// For the next bytes of an answer. An upload has none until it ends, so larger ones have only the total timeout.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
const LARGE_PUT: usize = 256 << 10;
/// Three packs at once need 1 Mbit/s to stay within it.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// What opens a target.
pub struct Secrets {
    /// Wraps the key of each family.
    pub keys: KeyStore,
    /// For S3.
    pub credentials: Credentials,
}

impl Secrets {
    /// The key file or mounted Secret in a target's directory of secrets.
    pub const KEYS: &str = "keys";
    /// The credentials there. Without an access key, the environment's is used.
    pub const CREDENTIALS: &str = "credentials";

    pub(crate) fn load(directory: &Path) -> Result<Self, Error> {
        let keys = KeyStore::load(&directory.join(Self::KEYS)).map_err(key_error)?;
        let file = directory.join(Self::CREDENTIALS);
        let credentials =
            if file.exists() { Credentials::load(&file).map_err(Error::Unavailable)? } else { Credentials::default() };
        Ok(Self { keys, credentials })
    }
}

fn key_error(error: KeyError) -> Error {
    match error {
        KeyError::WrongKey { .. } => Error::Key(
            "wrong key: the key file does not open the backups in this target; use the one that they were made with"
                .to_owned(),
        ),
        KeyError::MissingVersion { version, .. } => Error::Key(format!(
            "the key file has no `key-{version}`, with which backups in this target were made; add it again"
        )),
        error if error.is_transient() => Error::Unavailable(error.to_string()),
        error => Error::Key(error.to_string()),
    }
}

/// An open target. Clones share their connections.
#[derive(Clone)]
pub struct Bucket {
    url: Arc<str>,
    store: Arc<dyn ObjectStore>,
    for_large_puts: Arc<dyn ObjectStore>,
    keys: KeyStore,
}

/// Makes no request.
fn s3(
    target: &BackupTarget,
    bucket: &str,
    credentials: &Credentials,
    retries: usize,
) -> Result<(AmazonS3Builder, ClientOptions), String> {
    // reqwest has no TLS provider of its own here. A second installation fails, and changes nothing.
    drop(rustls::crypto::ring::default_provider().install_default());
    let from_environment =
        if credentials.access_key().is_none() { Credentials::from_environment()? } else { Credentials::default() };
    let chosen = if credentials.access_key().is_some() { credentials } else { &from_environment };
    // Without a key, `object_store` would ask the cloud's metadata address.
    let mut builder = match chosen.access_key() {
        Some((id, secret)) => AmazonS3Builder::new().with_access_key_id(id).with_secret_access_key(secret),
        None if target.ambient_credentials => AmazonS3Builder::from_env(),
        None => {
            return Err(
                "it has no credentials; give it AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or allow ambient ones"
                    .to_owned(),
            );
        }
    };
    if let Some(token) = chosen.token() {
        builder = builder.with_token(token);
    }
    if !target.endpoint.is_empty() {
        builder = builder.with_endpoint(&target.endpoint);
    }
    if !target.region.is_empty() {
        builder = builder.with_region(&target.region);
    }
    let is_plain = target.endpoint.starts_with("http://");
    let mut options = ClientOptions::new()
        .with_allow_http(is_plain)
        .with_connect_timeout(CONNECT_TIMEOUT)
        .with_timeout(TOTAL_TIMEOUT);
    let ca = credentials.ca().or(chosen.ca());
    let roots = ca.map(|pem| Certificate::from_pem_bundle(pem.as_bytes()).ok().filter(|roots| !roots.is_empty()));
    for root in roots.unwrap_or(Some(Vec::new())).ok_or("its CA certificate is not in the PEM format")? {
        options = options.with_root_certificate(root);
    }
    // An image may have no certificates, which is an error where they are loaded.
    options = options.with_no_system_certificates((is_plain || ca.is_some()) && !target.ambient_credentials);
    let backoff =
        BackoffConfig { init_backoff: Duration::from_millis(200), max_backoff: Duration::from_secs(15), base: 3.0 };
    let retry = RetryConfig { backoff, max_retries: retries, retry_timeout: Duration::from_secs(180) };
    builder =
        builder.with_bucket_name(bucket).with_virtual_hosted_style_request(target.virtual_hosted).with_retry(retry);
    Ok((builder.with_disable_bulk_delete(true), options))
}

/// The text between two XML tags.
fn element<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    Some(text.split_once(&format!("<{name}>"))?.1.split_once('<')?.0)
}

/// The server's whole answer may repeat a session token, so only its code and message are kept.
fn explain(error: &object_store::Error) -> String {
    let text = error.to_string();
    let Some(code) = element(&text, "Code") else {
        let root = std::iter::successors(Some(error as &dyn std::error::Error), |error| error.source()).last();
        let cause: String = root.map_or(text.clone(), ToString::to_string).chars().take(200).collect();
        let remedy = if cause.contains("No space left") || cause.contains("quota exceeded") {
            "free space there"
        } else if cause.contains("certificate") {
            "check the endpoint's name, or pass its CA with --ca-file or as AWS_CERT in the Secret"
        } else {
            "check that it can be reached"
        };
        return format!("{}; {remedy}", cause.trim_end_matches([' ', ':']));
    };
    let remedy = match code {
        "InvalidAccessKeyId" | "SignatureDoesNotMatch" | "ExpiredToken" | "InvalidToken" => {
            "check the target's credentials"
        }
        "AccessDenied" | "Forbidden" => {
            "check the target's credentials, and that they may list, read, write and delete objects"
        }
        "NoSuchBucket" => "create the bucket, or correct the URL",
        "AuthorizationHeaderMalformed" | "PermanentRedirect" => "check the target's region",
        "RequestTimeTooSkewed" => "correct the worker's clock",
        "SlowDown" | "ServiceUnavailable" => {
            "the server is throttling; try again later, or limit the target's bandwidth"
        }
        full if ["Quota", "Full", "Storage"].iter().any(|word| full.contains(word)) => {
            "free space there, or raise its quota"
        }
        _ => "see the server's log",
    };
    let answer: String =
        format!("{code}: {}", element(&text, "Message").unwrap_or_default()).chars().take(300).collect();
    format!("{}; {remedy}", answer.trim_end_matches([' ', ':', '.']))
}

/// A missing bucket has the same status as a missing object.
fn is_missing(error: &object_store::Error) -> bool {
    matches!(error, object_store::Error::NotFound { .. })
        && element(&error.to_string(), "Code").is_none_or(|code| code == "NoSuchKey")
}

impl Bucket {
    /// For a command that someone waits for: an outage is reported after a few seconds.
    pub const FEW_RETRIES: usize = 3;
    /// Rides out about a minute of outage or throttling.
    pub const MANY_RETRIES: usize = 12;

    /// Makes no request. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// When the URL is invalid, a directory is missing, or S3 has no credentials.
    pub fn new(target: &BackupTarget, secrets: Secrets, retries: usize) -> Result<Self, Error> {
        let unusable = |cause: String| Error::Unavailable(format!("cannot use {}: {cause}", target.url));
        let (store, for_large_puts): (Arc<dyn ObjectStore>, Arc<dyn ObjectStore>) = match Location::parse(&target.url)
            .map_err(unusable)?
        {
            Location::Directory(directory) => {
                let missing = || unusable("it is not a directory on the worker's host; create or mount it".to_owned());
                let store = LocalFileSystem::new_with_prefix(&directory)
                    .ok()
                    .filter(|_| directory.is_dir())
                    .ok_or_else(missing)?;
                let store = Arc::new(store.with_fsync(true));
                (store.clone(), store)
            }
            Location::S3 { bucket, prefix } => {
                let (builder, options) = s3(target, &bucket, &secrets.credentials, retries).map_err(unusable)?;
                let build = |options| match builder.clone().with_client_options(options).build() {
                    Ok(store) => Ok(Arc::new(PrefixStore::new(store, prefix.as_str()))),
                    Err(error) => Err(unusable(explain(&error))),
                };
                (build(options.clone().with_read_timeout(READ_TIMEOUT))?, build(options)?)
            }
        };
        Ok(Self { url: target.url.as_str().into(), store, for_large_puts, keys: secrets.keys })
    }

    /// Checks that the location is a repository. With `create`, an unused one becomes one.
    ///
    /// # Errors
    /// When it cannot be reached, is not a repository, or has a later format.
    pub async fn check(&self, create: bool) -> Result<(), Error> {
        match self.get(MARKER.to_owned(), None).await? {
            Some(marker) => match serde_json::from_slice::<serde_json::Value>(&marker)
                .ok()
                .and_then(|marker| marker["format"].as_u64())
            {
                Some(2..) => Err(Error::Format(MARKER.to_owned())),
                // Every other object has its own format and authentication, so damage here does not matter.
                _ => Ok(()),
            },
            None if create => self.put(MARKER.to_owned(), Bytes::from_static(MARKER_CONTENT)).await,
            None => Err(Error::Unavailable(format!(
                "{} has no {MARKER}; check the URL, and that a directory is mounted",
                self.url
            ))),
        }
    }

    pub(crate) fn keys(&self) -> &KeyStore {
        &self.keys
    }

    /// Runs in its own task, until the returned future is dropped.
    fn start<T: Send + 'static>(
        &self,
        action: &'static str,
        request: impl Future<Output = object_store::Result<T>> + Send + 'static,
    ) -> Request<T> {
        let (task, url) = (AbortOnDropHandle::new(tokio::spawn(request)), Arc::clone(&self.url));
        let failed = move |cause: String| Error::Unavailable(format!("cannot {action} {url}: {cause}"));
        task.map(move |ended| {
            ended
                .map_err(|error| error.to_string())
                .and_then(|result| result.map_err(|error| explain(&error)))
                .map_err(failed)
        })
        .boxed()
    }
}

async fn read(store: &dyn ObjectStore, key: &Key, range: Option<Range<u64>>) -> object_store::Result<Bytes> {
    let Some(range) = range else { return store.get(key).await?.bytes().await };
    match store.get_range(key, range.clone()).await {
        // S3 answers 416 to a range that starts beyond the object's end, and a directory has an error for any that ends there.
        Err(error) if !is_missing(&error) && error.to_string().to_lowercase().contains("range") => {
            match store.head(key).await {
                Ok(object) if object.size < range.end => Ok(Bytes::new()),
                _ => Err(error),
            }
        }
        result => result,
    }
}

impl Environment for Bucket {
    fn put(&self, path: String, data: Bytes) -> Request<()> {
        let store = Arc::clone(if data.len() >= LARGE_PUT { &self.for_large_puts } else { &self.store });
        self.start("write to", async move { store.put(&Key::from(path), data.into()).await.map(drop) })
    }

    fn get(&self, path: String, range: Option<Range<u64>>) -> Request<Option<Bytes>> {
        let store = Arc::clone(&self.store);
        self.start("read from", async move {
            match read(&*store, &Key::from(path), range).await {
                Err(error) if is_missing(&error) => Ok(None),
                result => result.map(Some),
            }
        })
    }

    fn list(&self, directory: String) -> Request<Vec<Object>> {
        let listed = self.store.list(Some(&Key::from(directory))).map_ok(|object| Object {
            path: object.location.into(),
            size: object.size,
            modified_s: object.last_modified.timestamp().try_into().unwrap_or(0),
        });
        self.start("list", listed.try_collect())
    }

    fn delete(&self, path: String) -> Request<()> {
        let store = Arc::clone(&self.store);
        self.start("delete from", async move {
            match store.delete(&Key::from(path)).await {
                Err(error) if is_missing(&error) => Ok(()),
                result => result,
            }
        })
    }

    fn wrap(&self, key: DataKey) -> Request<KeyEnvelope> {
        let keys = self.keys.clone();
        let provider = if keys.has(Provider::Secret) { Provider::Secret } else { Provider::Vault };
        async move { keys.wrap(provider, &key).await.map_err(key_error) }.boxed()
    }

    fn unwrap(&self, envelope: KeyEnvelope) -> Request<DataKey> {
        let keys = self.keys.clone();
        async move { keys.unwrap(&envelope).await.map_err(key_error) }.boxed()
    }

    fn spawn(&self, work: Box<dyn FnOnce() + Send>) {
        // A piece of work takes about a millisecond, and the runtime's threads bound how many run at once.
        tokio::spawn(async move { work() });
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        SystemRandom::new().fill(bytes).expect("the kernel has random bytes");
    }

    fn now_s(&self) -> u64 {
        cairn_identity::now_s()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn not_found(body: &str) -> object_store::Error {
        object_store::Error::NotFound { path: "p".into(), source: format!("status 404: {body}").into() }
    }

    #[test]
    fn only_a_missing_object_counts_as_missing() {
        assert!(is_missing(&not_found("")) && is_missing(&not_found("<Error><Code>NoSuchKey</Code></Error>")));
        assert!(!is_missing(&not_found("<Error><Code>NoSuchBucket</Code></Error>")));
    }

    #[test]
    fn an_answer_is_reduced_to_its_code_and_message() {
        let body = "<Code>SignatureDoesNotMatch</Code><Message>No.</Message><CanonicalRequest>token</CanonicalRequest>";
        assert_eq!(explain(&not_found(body)), "SignatureDoesNotMatch: No; check the target's credentials");
    }
}
