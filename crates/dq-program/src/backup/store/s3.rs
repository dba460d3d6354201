//! A store in S3 or a compatible service. Only the oldest S3 operations are used, which all of them support.

mod settings;

use std::error::Error;
use std::fs::File;
use std::io::{Read, Write};
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};
use std::{fmt, fs};

use bytes::Bytes;
use indicatif::ProgressBar;
use object_store::ObjectStoreExt;
use object_store::aws::AmazonS3;
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::multipart::MultipartStore;
use object_store::path::{Error as KeyError, Path as Key};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;

use self::settings::Settings;
use super::{Item, Response, SMALL, Store, Unavailable, failed_at, join};
use crate::Result;

/// A request may take this long, plus a second for each [`BYTES_PER_SECOND_MIN`].
const TIMEOUT: Duration = Duration::from_secs(10);
const BYTES_PER_SECOND_MIN: u64 = 32 << 10;

/// For how long a request is repeated. A writer reports the failure, and then starts again.
pub(super) const RETRY_BRIEFLY: Duration = Duration::from_secs(3);
pub(super) const RETRY_PATIENTLY: Duration = Duration::from_secs(120);
const ATTEMPTS_MIN: u32 = 3;

/// Minimum size in bytes of an uploaded or downloaded part.
const PART_MIN: u64 = 8 << 20;

/// Maximum number of parts in a multipart upload.
const PARTS_MAX: u64 = 10_000;

/// Maximum number of keys in one page of a listing.
const PAGE_KEYS: usize = 1000;

/// How long a stopping node waits for the store to abort an upload.
const ABORT_TIMEOUT: Duration = Duration::from_secs(10);

/// A prefix of a bucket.
pub(super) struct Bucket {
    store: AmazonS3,
    prefix: Key,
    url: String,
    runtime: Runtime,
    retry_for: Duration,
    /// Until the store has responded once, a wrong endpoint is likelier than an outage.
    has_responded: AtomicBool,
    /// An outage is logged only once.
    is_failing: AtomicBool,
    /// Whether uploads are cancelled. A multipart upload holds a receiver until it is completed or aborted.
    cancelled: watch::Sender<bool>,
}

impl Bucket {
    /// Opens `s3://BUCKET/PREFIX`, without connecting.
    pub(super) fn open(url: &str, retry_for: Duration) -> Result<Bucket> {
        let location = url.strip_prefix("s3://").unwrap_or(url);
        let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
        let named = |error: Box<dyn Error>| format!("{url}: {error}");
        let settings = Settings::new(std::env::vars_os()).map_err(named)?;
        let store = settings.client(bucket).map_err(named)?;
        if let Some(endpoint) = settings.plain_endpoint() {
            log::warn!("backups go to {endpoint} without encryption");
        }
        Ok(Bucket {
            store,
            prefix: Key::parse(prefix).map_err(|error| named(error.into()))?,
            url: url.trim_end_matches('/').to_owned(),
            runtime: Builder::new_current_thread().enable_all().build()?,
            retry_for,
            has_responded: false.into(),
            is_failing: false.into(),
            cancelled: watch::Sender::new(false),
        })
    }

    /// Sends a request that transfers about `size` bytes, and repeats it while that may help. Every request goes through
    /// here.
    async fn request<T, F>(&self, size: u64, send: impl Fn() -> F) -> object_store::Result<T>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        let (began, mut attempts) = (Instant::now(), 0);
        let mut transfer = Duration::from_secs(size / BYTES_PER_SECOND_MIN);
        loop {
            let limit = TIMEOUT + transfer;
            let response = tokio::time::timeout(limit, send())
                .await
                .unwrap_or_else(|_| {
                    // Parallel requests share the bandwidth.
                    transfer *= 4;
                    let source = format!("no response within {limit:?}").into();
                    Err(object_store::Error::Generic {
                        store: "S3",
                        source,
                    })
                });
            attempts += 1;
            let Some(why) = response.as_ref().err().and_then(transient) else {
                self.has_responded.store(true, Relaxed);
                self.is_failing.store(false, Relaxed);
                return response;
            };
            let is_there = self.has_responded.load(Relaxed) || status(&why).is_some();
            let retry_for = if is_there {
                self.retry_for
            } else {
                RETRY_BRIEFLY
            };
            if attempts >= ATTEMPTS_MIN && began.elapsed() >= retry_for {
                return response;
            }
            if !self.is_failing.swap(true, Relaxed) {
                log::warn!("repeating a request to {self}: {why}");
            }
            tokio::time::sleep(Duration::from_millis(50 << attempts.min(6))).await;
        }
    }

    fn wait<T, F>(&self, size: u64, send: impl Fn() -> F) -> object_store::Result<T>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        self.runtime.block_on(self.request(size, send))
    }

    async fn upload_parts(&self, path: &Path, size: u64, key: &Key) -> Response<()> {
        let mut file = File::open(path).map_err(failed_at(path))?;
        let (store, part) = (&self.store, PART_MIN.max(size / PARTS_MAX + 1));
        let failed = |error| self.failed("write to", &error);
        let stopping = || Err(Unavailable("the process is stopping".to_owned()));
        let mut cancelled = self.cancelled.subscribe();
        if *cancelled.borrow() {
            return stopping();
        }
        let id = self
            .request(0, || store.create_multipart(key))
            .await
            .map_err(failed)?;
        // Sequentially, which leaves some of the uplink to the ticks.
        let sent = async {
            let mut parts = Vec::new();
            for index in 0..size.div_ceil(part) as usize {
                let mut content = Vec::new();
                let read = Read::by_ref(&mut file).take(part).read_to_end(&mut content);
                let content = read
                    .map(|_| Bytes::from(content))
                    .map_err(failed_at(path))?;
                let put = || store.put_part(key, &id, index, content.clone().into());
                parts.push(self.request(part, put).await.map_err(failed)?);
            }
            // The store may take minutes to join the parts.
            let complete = || store.complete_multipart(key, &id, parts.clone());
            self.request(size, complete).await.map(drop).map_err(failed)
        };
        let sent = tokio::select! {
            sent = sent => sent,
            _ = cancelled.wait_for(|cancelled| *cancelled) => stopping(),
        };
        // The store would charge for orphaned parts.
        if sent.is_err()
            && let Err(error) = self.request(0, || store.abort_multipart(key, &id)).await
        {
            log::warn!("{}", self.failed("abort an upload to", &error));
        }
        sent
    }

    /// Reads an object part by part.
    fn parts(&self, key: &Key, size: u64) -> impl Iterator<Item = Response<Bytes>> {
        (0..size).step_by(PART_MIN as usize).map(move |from| {
            let to = size.min(from + PART_MIN);
            let part = self.wait(to - from, || self.store.get_range(key, from..to));
            part.map_err(|error| self.failed("read", &error))
        })
    }

    fn key(&self, path: &str) -> Response<Key> {
        Key::parse(join(self.prefix.as_ref(), path))
            .map_err(|error| Unavailable(format!("{self}: {error}")))
    }

    fn failed(&self, what: &str, error: &object_store::Error) -> Unavailable {
        let text = with_causes(error);
        Unavailable(format!("cannot {what} {self}: {text}: {}", advice(&text)))
    }
}

impl Store for Bucket {
    fn put(&self, path: &str, content: Bytes) -> Response<()> {
        let (key, size) = (self.key(path)?, content.len() as u64);
        let sent = self.wait(size, || self.store.put(&key, content.clone().into()));
        sent.map(drop)
            .map_err(|error| self.failed("write to", &error))
    }

    fn get(&self, path: &str, size: u64) -> Response<Option<Bytes>> {
        let key = self.key(path)?;
        match self.wait(size, || async { self.store.get(&key).await?.bytes().await }) {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            read => read.map(Some).map_err(|error| self.failed("read", &error)),
        }
    }

    /// Leaves out keys with `//` or a control character.
    ///
    /// dq writes no such key, but the library rejects a whole page for one. The page size is therefore reduced until
    /// the key is alone on its page, and the listing resumes after it.
    fn list(&self, directory: &str, names: Option<Range<&str>>) -> Response<Vec<Item>> {
        let directory = self.key(directory)?;
        let prefix = (!directory.as_ref().is_empty()).then(|| format!("{directory}/"));
        let mut options = PaginatedListOptions {
            delimiter: Some("/".into()),
            offset: names.as_ref().map(|it| join(directory.as_ref(), it.start)),
            ..PaginatedListOptions::default()
        };
        let (mut items, mut skipped) = (Vec::new(), None);
        loop {
            let page = match self.wait(SMALL, || {
                self.store
                    .list_paginated(prefix.as_deref(), options.clone())
            }) {
                Ok(page) => page,
                Err(error) => {
                    let page_keys = options.max_keys.unwrap_or(PAGE_KEYS);
                    match offset_after_invalid_key(&error) {
                        Some(_) if page_keys > 1 => options.max_keys = Some(page_keys / 10),
                        // A store that ignores the offset would return the same key forever.
                        Some(offset) if skipped.as_ref() < Some(&offset) => {
                            (options.max_keys, options.page_token) = (None, None);
                            (options.offset, skipped) = (Some(offset.clone()), Some(offset));
                        }
                        _ => return Err(self.failed("list", &error)),
                    }
                    continue;
                }
            };
            options.offset = None;
            options.page_token = page.page_token.filter(|token| !token.is_empty());
            let directories = page.result.common_prefixes.iter().map(|key| (key, None));
            let objects = page
                .result
                .objects
                .iter()
                .map(|it| (&it.location, Some(it.size)));
            // Consoles and mounts write an empty object, `DIRECTORY/`, for each directory.
            for (key, size) in directories.chain(objects).filter(|it| *it.0 != directory) {
                let name = key.filename().unwrap_or_default().to_owned();
                match &names {
                    Some(names) if *name >= *names.end => options.page_token = None,
                    Some(names) if *name < *names.start => {}
                    _ => items.push(Item { name, size }),
                }
            }
            if options.page_token.is_none() {
                return Ok(items);
            }
        }
    }

    fn delete(&self, path: &str) -> Response<()> {
        let key = self.key(path)?;
        match self.wait(0, || self.store.delete(&key)) {
            Err(object_store::Error::NotFound { .. }) => Ok(()),
            deleted => deleted.map_err(|error| self.failed("delete from", &error)),
        }
    }

    /// Also verifies the object by reading it back.
    fn upload(&self, from: &Path, path: &str) -> Response<()> {
        let mut file = File::open(from).map_err(failed_at(from))?;
        let (key, size) = (
            self.key(path)?,
            file.metadata().map_err(failed_at(from))?.len(),
        );
        if size <= PART_MIN {
            self.put(path, fs::read(from).map_err(failed_at(from))?.into())?;
        } else {
            self.runtime.block_on(self.upload_parts(from, size, &key))?;
        }
        for part in self.parts(&key, size) {
            let mut expected = Vec::new();
            let read = Read::by_ref(&mut file)
                .take(PART_MIN)
                .read_to_end(&mut expected);
            read.map_err(failed_at(from))?;
            if part? != expected {
                return Err(Unavailable(format!(
                    "{self}/{path} differs from what was uploaded"
                )));
            }
        }
        Ok(())
    }

    fn download(&self, path: &str, size: u64, to: &Path, bar: &ProgressBar) -> Response<()> {
        let mut file = File::create_new(to).map_err(failed_at(to))?;
        for part in self.parts(&self.key(path)?, size) {
            let part = part?;
            file.write_all(&part).map_err(failed_at(to))?;
            bar.inc(part.len() as u64);
        }
        Ok(())
    }

    fn cancel_uploads(&self) {
        self.cancelled.send_replace(true);
        let deadline = Instant::now() + ABORT_TIMEOUT;
        while self.cancelled.receiver_count() > 0 {
            if Instant::now() >= deadline {
                log::warn!("{self} does not respond, and may keep the parts of an upload");
                return;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

/// Describes an error if the same request may succeed later.
fn transient(error: &object_store::Error) -> Option<String> {
    let text = with_causes(error);
    let is_transient = match status(&text) {
        Some(status) => matches!(status, 408 | 429 | 500..) || text.contains("RequestTimeout"),
        None => !text.contains("certificate") && !text.contains("redirect"),
    };
    (is_transient && matches!(error, object_store::Error::Generic { .. })).then_some(text)
}

/// Returns the HTTP status in an error's text. The library's type for it is private.
fn status(error: &str) -> Option<u16> {
    error.split_once("status code: ")?.1.get(..3)?.parse().ok()
}

/// If a listing failed because of a key or directory that the library cannot represent, returns the offset after it.
fn offset_after_invalid_key(error: &object_store::Error) -> Option<String> {
    let object_store::Error::InvalidPath {
        source: KeyError::EmptySegment { path } | KeyError::BadSegment { path, .. },
    } = error
    else {
        return None;
    };
    let mut offset = path.clone();
    if path.ends_with('/') {
        offset.push(char::MAX);
    }
    Some(offset)
}

/// Formats an error and its causes on one line.
fn with_causes(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let part = error.to_string();
        if !text.contains(&part) {
            text = format!("{text}: {part}");
        }
        cause = error.source();
    }
    // Error responses are multi-line XML.
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Returns advice for an error.
fn advice(error: &str) -> &'static str {
    let has = |part| error.contains(part);
    if has("Content-MD5") || has("x-amz-checksum") {
        "set AWS_CHECKSUM_ALGORITHM=SHA256, which buckets with object lock require"
    } else if has("UnknownIssuer") {
        "set AWS_CA_BUNDLE to a file with the certificate of the store's CA"
    } else if has("redirect") || has("AuthorizationHeaderMalformed") {
        "set AWS_REGION to the bucket's region"
    } else if has("timed out") {
        "check the network, or allow a request more time, as in AWS_TIMEOUT=30m"
    } else if has("no response") || status(error) >= Some(500) {
        "the store is unavailable, so try again later"
    } else {
        "check the bucket, the endpoint and the credentials (AWS_…)"
    }
}

impl fmt::Display for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_setting_that_helps() {
        for (error, setting) in [
            (
                "Content-MD5 OR x-amz-checksum- HTTP header is required",
                "AWS_CHECKSUM_ALGORITHM",
            ),
            ("error sending request: operation timed out", "AWS_TIMEOUT"),
            ("Received redirect without LOCATION", "AWS_REGION"),
            ("403 Forbidden", "credentials"),
        ] {
            assert!(advice(error).contains(setting), "{error}");
        }
    }
}
