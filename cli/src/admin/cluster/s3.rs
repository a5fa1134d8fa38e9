//! Backups in S3-compatible object stores, and the parsing of a backup's location.

use std::{
    error::Error,
    io,
    path::Path,
    sync::{Arc, LazyLock, mpsc},
    time::{Duration, Instant},
};

use atoll_node_backup::storage::{BackupLocation, BackupStorage};
use atoll_transport::small_file::{self, VIEW_BYTES_MAX, if_found};
use bytes::Bytes;
use object_store::{
    BackoffConfig, Certificate, ClientConfigKey, ClientOptions, ObjectStore as _,
    ObjectStoreExt as _, RetryConfig,
    aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, Checksum},
    client::{HttpError, HttpErrorKind},
    path::Path as ObjectKey,
};
use quick_cache::sync::Cache;
use tokio::runtime::{Builder, Runtime};

use crate::{CliError, CliResult};

mod responses;

use responses::{CorrectingConnector, element};

/// The unit in which parts of a piece are fetched and cached.
const CHUNK_BYTES: u64 = 256 << 10;

/// The number of cached chunks: 256 MiB.
const CHUNKS_MAX: usize = 1024;

/// The default time limit of a request. It suffices for the concurrent uploads of three nodes over
/// a link of 10 Mbit/s.
const REQUEST_TIMEOUT: &str = "2m";

/// The number of attempts at a request that stalls or breaks off. All requests are idempotent.
const ATTEMPTS_MAX: u32 = 4;

/// Within each attempt, a request that fails quickly is repeated for up to 20 s.
const RETRIES: RetryConfig = RetryConfig {
    backoff: BackoffConfig {
        init_backoff: Duration::from_millis(200),
        max_backoff: Duration::from_secs(4),
        base: 3.0,
    },
    max_retries: 10,
    retry_timeout: Duration::from_secs(20),
};

/// Runs the requests, because their callers block and may themselves run in a runtime.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    let mut builder = Builder::new_multi_thread();
    builder.thread_name("atoll-s3").enable_all().build().expect("the runtime starts")
});

/// Interprets an argument as a directory or as `s3://BUCKET/PREFIX`. It sends no request.
///
/// # Errors
/// The argument is a URL with another scheme, or the URL or an `AWS_*` variable is invalid.
pub fn backup_location(argument: &Path) -> CliResult<BackupLocation> {
    let text = argument.to_string_lossy();
    let refused = |reason: &dyn std::fmt::Display| {
        CliError::refused(format!("cannot use {text} for a backup: {reason}"))
            .hint("name a directory or s3://BUCKET/PREFIX; see docs/operate/backup.md")
    };
    let Some(address) = text.strip_prefix("s3://") else {
        return match text.split_once(':') {
            Some((scheme, rest)) if is_url(scheme, rest) => {
                Err(refused(&"the only supported URLs begin with s3://"))
            }
            _ => Ok(argument.into()),
        };
    };
    let (bucket, prefix) = address.split_once('/').unwrap_or((address, ""));
    let is_bucket_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    if bucket.trim_matches('.').is_empty() || !bucket.bytes().all(is_bucket_name) {
        return Err(refused(&"the name of the S3 bucket is invalid"));
    }
    let prefix = ObjectKey::parse(prefix).map_err(|error| refused(&error))?;
    let store = connect(bucket).map_err(|error| {
        refused(&error).hint("check the AWS_* variables; see docs/operate/backup.md")
    })?;
    let root = format!("s3://{bucket}");
    let path = format!("{root}/{prefix}").trim_end_matches('/').into();
    let storage =
        S3Storage { store, uses_host_role: uses_host_role(), root, chunks: Cache::new(CHUNKS_MAX) };
    Ok(BackupLocation { storage: Arc::new(storage), path })
}

/// Returns true if the text before and after the first colon of an argument form a URL, or a
/// mistyped S3 URL.
fn is_url(scheme: &str, rest: &str) -> bool {
    let is_scheme =
        scheme.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte));
    // Quotes or spaces from a file of variables may precede the scheme.
    (rest.starts_with("//") && !scheme.contains('/'))
        || (is_scheme && (rest.starts_with('/') || scheme.eq_ignore_ascii_case("s3")))
}

/// Configures the client of a bucket from the `AWS_*` variables.
fn connect(bucket: &str) -> Result<AmazonS3, Box<dyn Error>> {
    atoll_transport::https::install_default_provider();
    let mut builder = AmazonS3Builder::from_env().with_bucket_name(bucket).with_retry(RETRIES);
    if let Some(path) = std::env::var_os("AWS_CA_BUNDLE") {
        let bundle = small_file::read_text(path.as_ref(), VIEW_BYTES_MAX)
            .map_err(|error| format!("cannot read AWS_CA_BUNDLE: {error}"))?;
        let trusted = Certificate::from_pem_bundle(bundle.as_bytes())?.into_iter();
        let options = trusted.fold(ClientOptions::new(), ClientOptions::with_root_certificate);
        builder = builder.with_client_options(options);
    }
    builder = builder.with_disable_bulk_delete(true); // Not every server supports it.
    builder = builder.with_http_connector(CorrectingConnector);
    // A bucket with Object Lock requires a checksum, and some other servers reject it.
    let calculation = std::env::var("AWS_REQUEST_CHECKSUM_CALCULATION").unwrap_or_default();
    if !calculation.eq_ignore_ascii_case("when_required")
        && builder.get_config_value(&AmazonS3ConfigKey::Checksum).is_none()
    {
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
    }
    let endpoint = [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint];
    if let Some(endpoint) = endpoint.iter().find_map(|key| builder.get_config_value(key)) {
        let url = reqwest::Url::parse(&endpoint)
            .ok()
            .filter(|url| url.has_host())
            .ok_or("AWS_ENDPOINT_URL must be a URL such as https://s3.example.com")?;
        if url.scheme() == "http" {
            // A host without trusted CAs can still use such a server.
            let without_cas = AmazonS3ConfigKey::Client(ClientConfigKey::NoSystemCertificates);
            builder = builder.with_allow_http(true).with_config(without_cas, "true");
        }
    }
    let timeout = std::env::var("AWS_TIMEOUT").unwrap_or_else(|_| REQUEST_TIMEOUT.into());
    Ok(builder.with_config(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout), timeout).build()?)
}

/// One bucket of an object store.
#[derive(Debug)]
struct S3Storage {
    store: AmazonS3,
    uses_host_role: bool,
    /// The URL of the bucket.
    root: String,
    /// Recently read chunks, by object and number.
    chunks: Cache<(ObjectKey, u64), Bytes>,
}

impl S3Storage {
    /// Runs a request about the object or prefix with this URL, and waits for its result.
    fn request<T: Send + 'static, F>(
        &self,
        path: &Path,
        request: impl FnOnce(AmazonS3, ObjectKey) -> F + Clone,
    ) -> io::Result<T>
    where
        F: Future<Output = object_store::Result<T>> + Send + 'static,
    {
        if self.uses_host_role {
            let credentials = self.store.credentials().clone();
            wait_for(async move { credentials.get_credential().await })?.map_err(|_| {
                io::Error::other(
                    "no credentials were found in the AWS_* variables, and the host has no role",
                )
            })?;
        }
        let mut attempts = 1;
        let result = loop {
            let started = Instant::now();
            match wait_for(request.clone()(self.store.clone(), self.key(path)?))? {
                Err(error) if attempts < ATTEMPTS_MAX && was_interrupted(&error, started) => {
                    attempts += 1;
                }
                result => break result,
            }
        };
        result.map_err(|error| match error {
            object_store::Error::NotFound { .. } => {
                io::Error::new(io::ErrorKind::NotFound, "the object or its bucket does not exist")
            }
            error => io::Error::other(describe(&error)),
        })
    }

    fn key(&self, path: &Path) -> io::Result<ObjectKey> {
        let key = path.strip_prefix(&self.root).map_err(io::Error::other)?;
        ObjectKey::parse(key.to_string_lossy()).map_err(io::Error::other)
    }
}

/// Returns true if a request reached the server and then broke off, or failed too late for the
/// [`RETRIES`], which count their time from the start of the first request.
fn was_interrupted(error: &object_store::Error, started: Instant) -> bool {
    match causes(error).find_map(|cause| cause.downcast_ref::<HttpError>()) {
        Some(http) => {
            !matches!(http.kind(), HttpErrorKind::Connect | HttpErrorKind::InvalidRequest)
        }
        None => {
            matches!(error, object_store::Error::Generic { .. })
                && started.elapsed() > RETRIES.retry_timeout
        }
    }
}

fn causes(error: &object_store::Error) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(Some(error as &dyn Error), |error| (*error).source())
}

/// Runs a future on [`RUNTIME`], and blocks until it has completed.
fn wait_for<F: Future<Output: Send> + Send + 'static>(future: F) -> io::Result<F::Output> {
    let (sender, result) = mpsc::channel();
    RUNTIME.spawn(async move { drop(sender.send(future.await)) });
    result.recv().map_err(io::Error::other)
}

/// Returns true if requests are signed with the credentials of the host's role, because no variable
/// names others.
fn uses_host_role() -> bool {
    use AmazonS3ConfigKey as Key;
    let builder = AmazonS3Builder::from_env();
    let other_sources = [
        Key::AccessKeyId,
        Key::WebIdentityTokenFile,
        Key::ContainerCredentialsRelativeUri,
        Key::ContainerCredentialsFullUri,
    ];
    builder.get_config_value(&Key::SkipSignature).is_none_or(|skips| skips == "false")
        && other_sources.iter().all(|key| builder.get_config_value(key).is_none())
}

/// Returns the server's own explanation of a failed request, or else the request and its cause.
fn describe(error: &object_store::Error) -> String {
    let text = error.to_string();
    if let Some((code, message)) = element(&text, "Code").zip(element(&text, "Message")) {
        return format!("{code}: {message}");
    }
    let cause = causes(error).last().map(ToString::to_string).filter(|cause| !text.contains(cause));
    let request = text
        .split(", max_retries")
        .next()
        .unwrap_or_default()
        .trim_start_matches("Generic S3 error: ");
    cause.map_or(text.clone(), |cause| format!("{request}: {cause}"))
}

impl BackupStorage for S3Storage {
    fn is_remote(&self) -> bool {
        true
    }

    fn read(&self, path: &Path, bytes_max: usize) -> io::Result<Vec<u8>> {
        let bytes = self.request(path, async move |store, key| {
            let object = store.get(&key).await?;
            Ok(if object.meta.size <= bytes_max as u64 {
                Some(object.bytes().await?)
            } else {
                None
            })
        })?;
        bytes.map(Vec::from).ok_or_else(|| io::ErrorKind::FileTooLarge.into())
    }

    fn read_at(&self, path: &Path, mut buffer: &mut [u8], mut offset: u64) -> io::Result<()> {
        while !buffer.is_empty() {
            let number = offset / CHUNK_BYTES;
            let range = number * CHUNK_BYTES..(number + 1) * CHUNK_BYTES;
            let fetch =
                || self.request(path, async move |store, key| store.get_range(&key, range).await);
            let chunk = self.chunks.get_or_insert_with(&(self.key(path)?, number), fetch)?;
            let rest = chunk
                .get((offset % CHUNK_BYTES) as usize..)
                .filter(|it| !it.is_empty())
                .ok_or(io::ErrorKind::UnexpectedEof)?;
            let length = buffer.len().min(rest.len());
            buffer[..length].copy_from_slice(&rest[..length]);
            buffer = &mut buffer[length..];
            offset += length as u64;
        }
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.request(dir, async |store, prefix| {
            let listing = store.list_with_delimiter(Some(&prefix)).await?;
            let objects = listing.objects.into_iter().map(|object| object.location);
            // Some tools create an empty object for a directory.
            let keys = objects.chain(listing.common_prefixes).filter(|key| *key != prefix);
            Ok(keys.filter_map(|key| key.filename().map(str::to_owned)).collect())
        })
    }

    fn write(&self, path: &Path, bytes: Vec<u8>) -> io::Result<()> {
        let bytes = Bytes::from(bytes);
        self.request(path, async move |store, key| store.put(&key, bytes.into()).await.map(drop))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        // A directory is not an object, and a request without a key would address the bucket.
        if self.key(path)?.as_ref().is_empty() {
            return Ok(());
        }
        if_found(self.request(path, async |store, key| store.delete(&key).await)).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_other_than_s3_are_refused_and_paths_with_colons_are_directories() {
        for url in [
            "gs://b/x",
            "https://host/b",
            "file:///tmp/x",
            "S3://b/x",
            "s3a://b",
            "s3:/b/x",
            "s3:b",
            "s3://",
            "s3:///x",
            "s3://b/../x",
            "s3://b/a//x",
            "s3://key:secret@b/x",
            "host:/srv/x",
            " s3://b/x",
            "\"s3://b/x\"",
        ] {
            assert!(backup_location(Path::new(url)).is_err(), "{url}");
        }
        for dir in ["monday", "2026-12-20T10:05", "./s3://b", "/backups/a://b"] {
            assert!(!backup_location(Path::new(dir)).unwrap().storage.is_remote(), "{dir}");
        }
    }
}
