//! The one way in which objects get into a bucket, from memory or from a file.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use object_store::ObjectStoreExt;
use object_store::multipart::MultipartStore;
use object_store::path::Path as Key;

use super::failure::Failure;
use super::{ABORT, Bucket, PART_MIN, READ, SILENCE_MAX, WRITE, ranges};
use crate::unavailable::{Response, Unavailable};

/// Maximum number of parts in a multipart upload.
const PARTS_MAX: u64 = 10_000;

/// The lowest expected rates, in bytes per second, at which a proxy passes on a request that it has buffered, and at
/// which a store joins parts. Neither sends anything meanwhile.
const FORWARD_RATE: u64 = 512 << 10;
const JOIN_RATE: u64 = 4 << 20;

/// An object to write.
pub(super) struct Upload<'a> {
    pub(super) bucket: &'a Bucket,
    pub(super) key: Key,
    pub(super) size: u64,
    pub(super) content: &'a dyn Fn(Range<u64>) -> Response<Bytes>,
}

impl Upload<'_> {
    pub(super) fn write(&self) -> Response<()> {
        let (bucket, key) = (self.bucket, &self.key);
        let sent = if self.size <= PART_MIN {
            let content = (self.content)(0..self.size)?;
            let put = || bucket.store.put(key, content.clone().into());
            let request = bucket.request(silence_max(self.size, FORWARD_RATE), put);
            bucket.runtime.block_on(request).map(drop)
        } else {
            bucket.runtime.block_on(self.write_parts())?
        };
        match sent {
            // An earlier attempt may have succeeded without a reply. A locked bucket then refuses the overwrite, and
            // a completed upload no longer exists.
            Err(failure) if !failure.is_transient() && self.is_stored().unwrap_or(false) => Ok(()),
            sent => sent.map_err(|failure| bucket.failed(WRITE, &failure)),
        }
    }

    /// Reads the object back, and returns whether it has this content.
    pub(super) fn is_stored(&self) -> Response<bool> {
        for range in ranges(self.size, PART_MIN) {
            let found = self.bucket.part(&self.key, &range);
            let found = found.map_err(|failure| self.bucket.failed(READ, &failure))?;
            if found != (self.size, (self.content)(range)?) {
                return Ok(false);
            }
        }
        Ok(self.size > 0)
    }

    /// The outer error is this process's own, and the inner one the store's.
    async fn write_parts(&self) -> Response<Result<(), Failure>> {
        let (bucket, store, key) = (self.bucket, &self.bucket.store, &self.key);
        let stopping = || Err(Unavailable("the process is stopping".to_owned()));
        let mut cancelled = bucket.cancelled.subscribe();
        if *cancelled.borrow() {
            return stopping();
        }
        let id = match bucket
            .request(SILENCE_MAX, || store.create_multipart(key))
            .await
        {
            Ok(id) => id,
            Err(failure) => return Ok(Err(failure)),
        };
        // Sequentially, so that a full backup leaves some of the uplink to the ticks.
        let sent = async {
            let (part, mut parts) = (PART_MIN.max(self.size / PARTS_MAX + 1), Vec::new());
            for (index, range) in ranges(self.size, part).enumerate() {
                let content = (self.content)(range)?;
                let put = || store.put_part(key, &id, index, content.clone().into());
                match bucket.request(silence_max(part, FORWARD_RATE), put).await {
                    Ok(part) => parts.push(part),
                    Err(failure) => return Ok(Err(failure)),
                }
            }
            let complete = || store.complete_multipart(key, &id, parts.clone());
            let completed = bucket.request(silence_max(self.size, JOIN_RATE), complete);
            Ok(completed.await.map(drop))
        };
        let sent = tokio::select! {
            sent = sent => sent,
            _ = cancelled.wait_for(|cancelled| *cancelled) => stopping(),
        };
        // The store would charge for orphaned parts.
        if !matches!(sent, Ok(Ok(())))
            && let Err(failure) = bucket
                .request(SILENCE_MAX, || store.abort_multipart(key, &id))
                .await
            && !failure.is_not_found()
        {
            log::warn!("{}", bucket.failed(ABORT, &failure));
        }
        sent
    }
}

fn silence_max(size: u64, rate: u64) -> Duration {
    SILENCE_MAX + Duration::from_secs(size / rate)
}
