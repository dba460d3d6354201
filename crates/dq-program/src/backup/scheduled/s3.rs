//! Backups in S3 or a compatible object store.
//!
//! ```text
//!   PREFIX/NAME/FILE      the database files
//!   PREFIX/NAME.complete  written last and deleted first: without it, the files are not a backup
//!   PREFIX/dq-cluster     the cluster that owns these backups
//! ```
//!
//! The endpoint, region and credentials come from the `AWS_…` environment variables or the instance's role. Only the
//! oldest S3 operations are used, which every compatible store supports.

use std::error::Error;
use std::fmt;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::Path;
use std::sync::Arc;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::path::Path as Key;
use object_store::{ClientConfigKey, ListResult, MultipartUpload, ObjectStore, ObjectStoreExt};
use tokio::runtime::{Builder, Runtime};

use crate::Result;
use crate::backup::write::{StagingDir, UNFINISHED, at};

/// Suffix of the object that marks a backup as complete.
const COMPLETE: &str = ".complete";

/// Minimum size in bytes of an uploaded or downloaded part.
const PART_MIN: u64 = 8 << 20;

/// Request timeout unless AWS_TIMEOUT is set. It allows for one part over a slow uplink.
const TIMEOUT: &str = "10m";

/// Maximum number of parts in a multipart upload.
const PARTS_MAX: u64 = 10_000;

/// A prefix of a bucket.
pub(crate) struct Bucket {
    store: Arc<dyn ObjectStore>,
    prefix: Key,
    url: String,
    runtime: Runtime,
}

impl Bucket {
    /// Opens `s3://BUCKET/PREFIX`, without connecting.
    pub(crate) fn open(url: &str) -> Result<Bucket> {
        let location = url.strip_prefix("s3://").unwrap_or(url);
        let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
        let mut settings = AmazonS3Builder::from_env();
        if std::env::var_os("AWS_TIMEOUT").is_none() {
            let key = AmazonS3ConfigKey::Client(ClientConfigKey::Timeout);
            settings = settings.with_config(key, TIMEOUT);
        }
        Bucket::with(settings, bucket, prefix, url)
    }

    fn with(settings: AmazonS3Builder, bucket: &str, prefix: &str, url: &str) -> Result<Bucket> {
        // A provider that is already installed will do.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let endpoint = settings.get_config_value(&AmazonS3ConfigKey::Endpoint);
        let settings = match endpoint.filter(|endpoint| endpoint.starts_with("http://")) {
            Some(endpoint) => {
                log::warn!("backups go to {endpoint} without encryption");
                settings.with_allow_http(true)
            }
            None => settings,
        };
        let store = settings
            .with_bucket_name(bucket)
            .with_disable_bulk_delete(true)
            .build()
            .map_err(|error| {
                format!("{url}: {error}: region and credentials are read from AWS_REGION, AWS_ACCESS_KEY_ID, …")
            })?;
        Bucket::new(Arc::new(store), prefix, url)
    }

    fn new(store: Arc<dyn ObjectStore>, prefix: &str, url: &str) -> Result<Bucket> {
        Ok(Bucket {
            store,
            prefix: Key::parse(prefix)?,
            url: url.trim_end_matches('/').to_owned(),
            runtime: Builder::new_current_thread().enable_all().build()?,
        })
    }

    /// Returns the names of all backups. Incomplete ones end in [`UNFINISHED`].
    pub(crate) fn list(&self) -> Result<Vec<String>> {
        let found = self.runtime.block_on(self.below(&self.prefix))?;
        let is_complete = |name: &str| {
            let marker = self.prefix.clone().join(format!("{name}{COMPLETE}"));
            found.objects.iter().any(|object| object.location == marker)
        };
        let names = found.common_prefixes.iter().filter_map(Key::filename);
        let end = |name| if is_complete(name) { "" } else { UNFINISHED };
        Ok(names.map(|name| format!("{name}{}", end(name))).collect())
    }

    /// Uploads a directory of files, and verifies them by reading them back.
    pub(crate) fn upload(&self, directory: &Path, name: &str) -> Result<()> {
        let mut directories = vec![(directory.to_owned(), name.to_owned())];
        while let Some((directory, name)) = directories.pop() {
            for entry in fs::read_dir(&directory).map_err(|error| at(&directory, &error))? {
                let path = entry.map_err(|error| at(&directory, &error))?.path();
                let file = path.file_name().unwrap_or_default().to_string_lossy();
                if path.is_dir() {
                    directories.push((path.clone(), format!("{name}/{file}")));
                    continue;
                }
                let key = self.key(&name, &file)?;
                self.runtime.block_on(async {
                    self.send(&path, &key).await?;
                    self.compare(&path, &key).await
                })?;
            }
        }
        Ok(())
    }

    /// Marks the uploaded files as a complete backup.
    pub(crate) fn complete(&self, name: &str) -> Result<()> {
        self.put_object(&format!("{name}{COMPLETE}"), name.to_owned())
    }

    /// Writes a small object next to the backups.
    pub(crate) fn put_object(&self, name: &str, content: String) -> Result<()> {
        let key = self.key("", name)?;
        let sent = self.runtime.block_on(self.store.put(&key, content.into()));
        sent.map(drop)
            .map_err(|error| self.failed("write to", &error).into())
    }

    /// Reads an object next to the backups, or returns `None` if it does not exist.
    pub(crate) fn get_object(&self, name: &str) -> Result<Option<bytes::Bytes>> {
        let key = self.key("", name)?;
        let read = async { self.store.get(&key).await?.bytes().await };
        match self.runtime.block_on(read) {
            Ok(content) => Ok(Some(content)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.failed("read", &error).into()),
        }
    }

    /// Downloads a backup into a new directory.
    pub(crate) fn download(&self, name: &str, directory: &Path) -> Result<()> {
        let is_complete = |found: &String| found == name && !name.ends_with(UNFINISHED);
        if !self.list()?.iter().any(is_complete) {
            bail!("{self} has no complete backup {name}");
        }
        self.runtime.block_on(async {
            let parent = self.key("", name)?;
            for key in self.files(name).await? {
                let below = key.to_string();
                let below = below.strip_prefix(&parent.to_string());
                let file = directory.join(below.unwrap_or_default().trim_start_matches('/'));
                let made = fs::create_dir_all(file.parent().unwrap_or(directory));
                made.map_err(|error| at(&file, &error))?;
                let mut out = File::create_new(&file).map_err(|error| at(&file, &error))?;
                let head = self.store.head(&key).await;
                let size = head.map_err(|error| self.failed("read", &error))?.size;
                let mut from = 0;
                while from < size {
                    let part = self.part(&key, from, size).await?;
                    out.write_all(&part).map_err(|error| at(&file, &error))?;
                    from += part.len() as u64;
                }
            }
            Ok(())
        })
    }

    /// Deletes a backup, complete or not.
    pub(crate) fn delete(&self, name: &str) -> Result<()> {
        let name = name.strip_suffix(UNFINISHED).unwrap_or(name);
        self.runtime.block_on(async {
            let marker = self.key("", &format!("{name}{COMPLETE}"))?;
            let mut keys = vec![marker];
            keys.extend(self.files(name).await?);
            for key in keys {
                match self.store.delete(&key).await {
                    Ok(()) | Err(object_store::Error::NotFound { .. }) => {}
                    Err(error) => return Err(self.failed("delete from", &error).into()),
                }
            }
            Ok(())
        })
    }

    /// Returns the keys of a backup's files.
    async fn files(&self, name: &str) -> Result<Vec<Key>> {
        let mut files = Vec::new();
        let mut directories = vec![self.key("", name)?];
        while let Some(directory) = directories.pop() {
            let found = self.below(&directory).await?;
            files.extend(found.objects.into_iter().map(|object| object.location));
            directories.extend(found.common_prefixes);
        }
        Ok(files)
    }

    async fn below(&self, directory: &Key) -> Result<ListResult, String> {
        let found = self.store.list_with_delimiter(Some(directory)).await;
        found.map_err(|error| self.failed("list", &error))
    }

    async fn send(&self, path: &Path, key: &Key) -> Result<()> {
        let mut file = File::open(path).map_err(|error| at(path, &error))?;
        let size = file.metadata().map_err(|error| at(path, &error))?.len();
        let failed = |error: object_store::Error| self.failed("write to", &error);
        let part = PART_MIN.max(size / PARTS_MAX + 1);
        let mut next = || {
            let mut content = Vec::new();
            let read = Read::by_ref(&mut file).take(part).read_to_end(&mut content);
            read.map(|_| content).map_err(|error| at(path, &error))
        };
        if size <= part {
            self.store.put(key, next()?.into()).await.map_err(failed)?;
            return Ok(());
        }
        let mut upload = self.store.put_multipart(key).await.map_err(failed)?;
        // Sequentially, so that each part has the whole uplink and the full request timeout.
        let sent = async {
            for _ in 0..size.div_ceil(part) {
                upload.put_part(next()?.into()).await.map_err(failed)?;
            }
            upload.complete().await.map_err(failed)
        };
        if let Err(error) = sent.await {
            // The store would charge for orphaned parts.
            let _ = upload.abort().await;
            return Err(error.into());
        }
        Ok(())
    }

    /// Reads an object back, and compares it with its file.
    async fn compare(&self, path: &Path, key: &Key) -> Result<()> {
        let mut file = File::open(path).map_err(|error| at(path, &error))?;
        let size = file.metadata().map_err(|error| at(path, &error))?.len();
        let (mut from, mut buffer) = (0, Vec::new());
        while from < size {
            let part = self.part(key, from, size).await?;
            buffer.resize(part.len(), 0);
            file.read_exact(&mut buffer)
                .map_err(|error| at(path, &error))?;
            if buffer != *part || part.is_empty() {
                bail!("{}: {key} differs from what was uploaded", self.url);
            }
            from += part.len() as u64;
        }
        Ok(())
    }

    async fn part(&self, key: &Key, from: u64, size: u64) -> Result<bytes::Bytes> {
        let range = from..size.min(from + PART_MIN);
        let part = self.store.get_range(key, range).await;
        part.map_err(|error| self.failed("read", &error).into())
    }

    /// Returns the key of a file in a backup, or directly under the prefix if `directory` is empty.
    fn key(&self, directory: &str, file: &str) -> Result<Key> {
        let parts = [self.prefix.as_ref(), directory, file];
        let parts: Vec<&str> = parts.into_iter().filter(|part| !part.is_empty()).collect();
        Ok(Key::parse(parts.join("/"))?)
    }

    fn failed(&self, what: &str, error: &dyn Error) -> String {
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
        let line = text.split_whitespace().collect::<Vec<_>>().join(" ");
        format!("cannot {what} {self}: {line}: {}", advice(&text))
    }
}

/// Returns advice for an error.
fn advice(error: &str) -> &'static str {
    let has = |part| error.contains(part);
    if has("Content-MD5") || has("x-amz-checksum") {
        "set AWS_CHECKSUM_ALGORITHM=SHA256, which buckets with object lock require"
    } else if has("timed out") {
        "check the network, or allow a request more time, as in AWS_TIMEOUT=30m"
    } else {
        "check the bucket, the endpoint and the credentials (AWS_…)"
    }
}

impl fmt::Display for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

/// Downloads `s3://BUCKET/PREFIX/NAME` into a temporary directory, which lives as long as the result.
pub(crate) fn fetch(url: &str) -> Result<StagingDir> {
    let parts = url.trim_end_matches('/').rsplit_once('/');
    let (location, name) = parts.unwrap_or((url, ""));
    let directory = StagingDir::temporary("restore")?;
    Bucket::open(location)?.download(name, directory.path())?;
    Ok(directory)
}

#[cfg(test)]
mod store;

#[cfg(test)]
mod tests {
    use object_store::memory::InMemory;

    use super::store::Store;
    use super::*;

    #[test]
    fn each_request_may_fail_once() {
        let store = Store::start();
        let bucket = Bucket::with(store.settings(), "x", "a/b", "s3://x/a/b").expect("good");
        let directory = tempfile::tempdir().expect("a folder");
        fs::write(directory.path().join("large"), vec![7; 9 << 20]).expect("written");
        fs::write(directory.path().join("small"), "content").expect("written");
        let back_up = |name: &str| {
            bucket.upload(directory.path(), name)?;
            bucket.complete(name)
        };
        back_up("first").expect("sent");
        let requests = store.content().requests;
        assert!(requests >= 8, "{requests}");
        for number in 0..requests {
            let first = store.content().requests;
            store.content().refused = Some(first + number);
            let name = format!("backup{number}");
            let error = back_up(&name).expect_err("a request was refused");
            assert!(error.to_string().contains("refused by the test"), "{error}");
            let listed = bucket.list().expect("listed");
            assert!(!listed.contains(&name), "{listed:?}");
            back_up(&name).expect("sent now");
            assert!(store.content().uploads.is_empty(), "parts are left");
            bucket.delete(&name).expect("deleted");
        }
        assert_eq!(bucket.list().expect("listed"), ["first"]);
    }

    #[test]
    fn errors_name_the_setting_that_helps() {
        for (error, setting) in [
            (
                "Content-MD5 OR x-amz-checksum- HTTP header is required",
                "AWS_CHECKSUM_ALGORITHM",
            ),
            ("error sending request: operation timed out", "AWS_TIMEOUT"),
            ("403 Forbidden", "credentials"),
        ] {
            assert!(advice(error).contains(setting), "{error}");
        }
    }

    #[test]
    fn backup_is_complete_only_with_its_marker() {
        let store: Arc<dyn ObjectStore> = Arc::new(InMemory::new());
        for prefix in ["", "a/b"] {
            let bucket = Bucket::new(Arc::clone(&store), prefix, "s3://x/").expect("good");
            let directory = tempfile::tempdir().expect("a folder");
            fs::write(directory.path().join("odd%2Fname"), vec![7; 20 << 20]).expect("written");
            fs::write(directory.path().join("small"), "content").expect("written");
            fs::create_dir(directory.path().join("long%")).expect("created");
            fs::write(directory.path().join("long%/name"), "more").expect("written");
            bucket.upload(directory.path(), "one").expect("sent");
            bucket.complete("one").expect("sent");
            bucket.upload(directory.path(), "two").expect("sent");
            assert_eq!(bucket.list().expect("listed"), ["one", "two.unfinished"]);

            let copy = tempfile::tempdir().expect("a folder");
            bucket.download("one", copy.path()).expect("read");
            for name in ["odd%2Fname", "small", "long%/name"] {
                let read = |directory: &Path| fs::read(directory.join(name)).expect("it is there");
                assert!(read(copy.path()) == read(directory.path()), "{name}");
            }
            for unfinished in ["two", "two.unfinished"] {
                assert!(bucket.download(unfinished, copy.path()).is_err());
            }
            assert_eq!(bucket.get_object("dq-cluster").expect("read"), None);
            let mark = "content".to_owned();
            bucket.put_object("dq-cluster", mark).expect("written");
            let read = bucket.get_object("dq-cluster").expect("read");
            assert_eq!(read.as_deref(), Some(&b"content"[..]));
            bucket.delete("two.unfinished").expect("deleted");
            bucket.delete("one").expect("deleted");
            assert!(bucket.list().expect("listed").is_empty());
        }
    }
}
