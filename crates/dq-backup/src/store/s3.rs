//! A store in S3 or a compatible service. proto-spec/backup.md lists the operations that it needs.

mod failure;
mod settings;
mod transport;
mod upload;

use std::error::Error;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Once, OnceLock};
use std::time::{Duration, Instant};
use std::{fmt, thread};

use bytes::Bytes;
use object_store::aws::AmazonS3;
use object_store::client::HttpErrorKind;
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::{Error as KeyError, Path as Key};
use object_store::{GetOptions, ObjectMeta, ObjectStore, ObjectStoreExt};
use tokio::runtime::{Builder, Handle};
use tokio::sync::{oneshot, watch};

use self::failure::Failure;
use self::settings::Settings;
use self::upload::Upload;
use super::{Item, Sink, Store, join};
use crate::Result;
use crate::unavailable::{Response, Unavailable, failed_at};

/// A request is repeated if the store sends nothing for this long. Each repetition waits twice as long.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// For how long a request is repeated, and for how long if nothing has ever responded at the endpoint.
const RETRY_FOR: Duration = Duration::from_secs(120);
const RETRY_UNKNOWN_FOR: Duration = Duration::from_secs(3);
const ATTEMPTS_MIN: u32 = 3;

/// What a request does to the bucket, and the right that it needs.
type Operation = (&'static str, &'static str);
const LIST: Operation = ("list", "s3:ListBucket");
const READ: Operation = ("read", "s3:GetObject, and s3:ListBucket");
const WRITE: Operation = ("write to", "s3:PutObject");
const DELETE: Operation = ("delete from", "s3:DeleteObject");
const ABORT: Operation = ("abort an upload to", "s3:AbortMultipartUpload");

/// Minimum size in bytes of an uploaded or downloaded part.
const PART_MIN: u64 = 8 << 20;

/// Maximum number of keys in one page of a listing.
const PAGE_KEYS: usize = 1000;

/// This many keys are not in order by chance.
const SORTED_KEYS_MIN: usize = 20;

/// How long a stopping node waits for the store to abort an upload.
const ABORT_TIMEOUT: Duration = Duration::from_secs(10);

/// A prefix of a bucket.
pub(super) struct Bucket {
    store: AmazonS3,
    prefix: Key,
    url: String,
    runtime: Handle,
    /// Dropping it ends the runtime's thread.
    _stop: oneshot::Sender<()>,
    /// Until the store has responded once, a wrong endpoint is likelier than an outage.
    has_responded: AtomicBool,
    /// An outage is logged only once.
    is_failing: AtomicBool,
    /// Whether the store lists keys in their order, once a listing has shown that.
    sorts_keys: OnceLock<bool>,
    /// Whether uploads are cancelled. A multipart upload holds a receiver until it is completed or aborted.
    cancelled: watch::Sender<bool>,
}

impl Bucket {
    /// Opens an `s3://BUCKET/PREFIX` that [`parse`](super::parse) has accepted, without connecting.
    pub(super) fn open(url: &str) -> Result<Bucket> {
        let location = url.strip_prefix("s3://").unwrap_or(url);
        let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
        let named = |error: Box<dyn Error>| format!("{url}: {error}");
        let settings = Settings::new(std::env::vars_os()).map_err(named)?;
        let store = settings.client(bucket).map_err(named)?;
        if let Some(endpoint) = settings.plain_endpoint() {
            static WARNING: Once = Once::new();
            WARNING.call_once(|| log::warn!("backups go to {endpoint} without encryption"));
        }
        // It also runs between requests, or the pool would not notice that the store has closed an idle connection.
        let driver = Builder::new_current_thread().enable_all().build()?;
        let (runtime, (_stop, stopped)) = (driver.handle().clone(), oneshot::channel());
        let thread = thread::Builder::new().name("dq-s3".to_owned());
        thread.spawn(move || driver.block_on(stopped))?;
        Ok(Bucket {
            store,
            prefix: Key::parse(prefix).map_err(|error| named(error.into()))?,
            url: url.trim_end_matches('/').to_owned(),
            runtime,
            _stop,
            has_responded: false.into(),
            is_failing: false.into(),
            sorts_keys: OnceLock::new(),
            cancelled: watch::Sender::new(false),
        })
    }

    /// Sends a request, and repeats it while that may help. Every request goes through here.
    async fn request<T, F>(
        &self,
        mut silence_max: Duration,
        send: impl Fn() -> F,
    ) -> Result<T, Failure>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        let (began, mut attempts) = (Instant::now(), 0);
        loop {
            let response = transport::attempt(silence_max, send()).await;
            attempts += 1;
            match response {
                Err(Failure::Network(HttpErrorKind::Timeout, _)) => {
                    silence_max = silence_max.saturating_mul(2)
                }
                Err(Failure::Network(..)) => {}
                _ => self.has_responded.store(true, Relaxed),
            }
            let Some(why) = response.as_ref().err().filter(|it| it.is_transient()) else {
                self.is_failing.store(false, Relaxed);
                return response;
            };
            let retry_for = if self.has_responded.load(Relaxed) {
                RETRY_FOR
            } else {
                RETRY_UNKNOWN_FOR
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

    fn wait<T, F>(&self, send: impl Fn() -> F) -> Result<T, Failure>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        self.runtime.block_on(self.request(SILENCE_MAX, send))
    }

    /// Returns the size of an object, and a part of it.
    fn part(&self, key: &Key, range: &Range<u64>) -> Result<(u64, Bytes), Failure> {
        self.wait(|| async {
            let options = GetOptions::new().with_range(Some(range.clone()));
            let found = self.store.get_opts(key, options).await?;
            Ok((found.meta.size, found.bytes().await?))
        })
    }

    /// Learns from a page of a listing whether the store sorts its keys.
    fn judge_order(&self, page: &[ObjectMeta]) {
        let is_sorted = page.is_sorted_by_key(|it| &it.location);
        let is_clear = !is_sorted || page.len() >= SORTED_KEYS_MIN;
        if is_clear && self.sorts_keys.set(is_sorted).is_ok() && !is_sorted {
            log::warn!(
                "{self} does not sort its keys, so a restore or a new leader has to list all changes, which can take \
                 minutes: use a store that does, or store the changes less often"
            );
        }
    }

    fn key(&self, path: &str) -> Response<Key> {
        Key::parse(join(self.prefix.as_ref(), path))
            .map_err(|error| Unavailable(format!("{self}: {error}")))
    }

    fn failed(&self, (verb, right): Operation, failure: &Failure) -> Unavailable {
        Unavailable(match failure.advice(right) {
            Some(advice) => format!("cannot {verb} {self}: {failure}: {advice}"),
            None => format!("cannot {verb} {self}: {failure}"),
        })
    }
}

impl Store for Bucket {
    fn put(&self, path: &str, content: Bytes) -> Response<()> {
        let part = |range: Range<u64>| Ok(content.slice(range.start as usize..range.end as usize));
        self.put_from(path, content.len() as u64, &part)
    }

    fn put_from(&self, path: &str, size: u64, content: super::Content<'_>) -> Response<()> {
        let upload = Upload {
            bucket: self,
            key: self.key(path)?,
            size,
            content,
        };
        upload.write()
    }

    fn get(&self, path: &str, size: u64) -> Response<Option<Bytes>> {
        let key = self.key(path)?;
        let read = if size <= PART_MIN {
            self.wait(|| async { self.store.get(&key).await?.bytes().await })
        } else {
            let whole = ranges(size, PART_MIN).try_fold(Vec::new(), |mut whole, range| {
                whole.extend_from_slice(&self.part(&key, &range)?.1);
                Ok(whole)
            });
            whole.map(Bytes::from)
        };
        match read {
            Err(failure) if failure.is_not_found() => Ok(None),
            read => read
                .map(Some)
                .map_err(|failure| self.failed(READ, &failure)),
        }
    }

    /// Leaves out keys with `//` or a control character.
    ///
    /// dq writes no such key, but the library rejects a whole page for one. The page size is therefore reduced until
    /// the key is alone on its page, and the listing resumes after it.
    fn list(&self, path: &str, names: Option<Range<&str>>) -> Response<Vec<Item>> {
        let directory = self.key(path)?;
        let prefix = (!directory.as_ref().is_empty()).then(|| format!("{directory}/"));
        // In any other order, starting after a key or ending at one would miss others.
        let sorts_keys = || self.sorts_keys.get() == Some(&true);
        let start = names.as_ref().map(|it| join(directory.as_ref(), it.start));
        let is_bounded = sorts_keys();
        let mut options = PaginatedListOptions {
            delimiter: Some("/".into()),
            offset: start.clone().filter(|_| is_bounded),
            ..PaginatedListOptions::default()
        };
        let (mut items, mut skipped) = (Vec::new(), None);
        loop {
            let page = match self.wait(|| {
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
                        _ => return Err(self.failed(LIST, &error)),
                    }
                    continue;
                }
            };
            self.judge_order(&page.result.objects);
            if start.is_some() && !is_bounded && sorts_keys() && page.page_token.is_some() {
                return self.list(path, names);
            }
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
                    Some(names) if is_bounded && *name >= *names.end => options.page_token = None,
                    Some(names) if !names.contains(&&*name) => {}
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
        match self.wait(|| self.store.delete(&key)) {
            Err(failure) if failure.is_not_found() => Ok(()),
            deleted => deleted.map_err(|error| self.failed(DELETE, &error)),
        }
    }

    /// Also verifies the object by reading it back.
    fn upload(&self, from: &Path, path: &str) -> Response<()> {
        let file = File::open(from).map_err(failed_at(from))?;
        let upload = Upload {
            bucket: self,
            key: self.key(path)?,
            size: file.metadata().map_err(failed_at(from))?.len(),
            content: &|range| {
                let mut part = vec![0; (range.end - range.start) as usize];
                let read = file.read_exact_at(&mut part, range.start);
                read.map(|()| part.into()).map_err(failed_at(from))
            },
        };
        upload.write()?;
        let differs = || Unavailable(format!("{self}/{path} differs from what was uploaded"));
        upload.is_stored()?.then_some(()).ok_or_else(differs)
    }

    fn read(&self, path: &str, size: u64, sink: Sink<'_>) -> Response<()> {
        let key = self.key(path)?;
        ranges(size, PART_MIN).try_for_each(|range| {
            let part = self.part(&key, &range);
            sink(&part.map_err(|failure| self.failed(READ, &failure))?.1)
        })
    }

    fn cancel_uploads(&self) {
        self.cancelled.send_replace(true);
        let deadline = Instant::now() + ABORT_TIMEOUT;
        while self.cancelled.receiver_count() > 0 {
            if Instant::now() >= deadline {
                log::warn!("{self} does not respond, and may keep the parts of an upload");
                return;
            }
            thread::sleep(Duration::from_millis(10));
        }
    }
}

/// Splits an object into parts.
fn ranges(size: u64, part: u64) -> impl Iterator<Item = Range<u64>> {
    (0..size)
        .step_by(part as usize)
        .map(move |from| from..size.min(from + part))
}

/// If a listing failed because of a key or directory that the library cannot represent, returns the offset after it.
fn offset_after_invalid_key(failure: &Failure) -> Option<String> {
    let Failure::Library(object_store::Error::InvalidPath {
        source: KeyError::EmptySegment { path } | KeyError::BadSegment { path, .. },
    }) = failure
    else {
        return None;
    };
    let mut offset = path.clone();
    if path.ends_with('/') {
        offset.push(char::MAX);
    }
    Some(offset)
}

impl fmt::Display for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}
