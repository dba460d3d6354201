//! Local reads, which take the nearest node's committed version without asking the leader.
//!
//! Versions are named by their content, which does not order them. So responses to local sessions carry a log index, and
//! their requests the highest one that the client has seen. A node that has not applied it catches up before it responds.

use std::str::FromStr;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};

use dq_wire::pages::SEEN_UNKNOWN;

/// Which version a read transaction starts from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reads {
    /// One that includes every write acknowledged so far.
    #[default]
    Linearizable,
    /// The nearest node's, but never one older than the client has seen.
    Local,
}

impl Reads {
    /// Returns the name by which users choose the mode.
    #[doc(hidden)]
    pub fn name(self) -> &'static str {
        match self {
            Reads::Linearizable => "linearizable",
            Reads::Local => "local",
        }
    }
}

impl FromStr for Reads {
    type Err = String;

    /// The error continues a sentence that starts with the name of the setting.
    fn from_str(text: &str) -> Result<Reads, String> {
        let mut all = [Reads::Linearizable, Reads::Local].into_iter();
        all.find(|reads| reads.name() == text)
            .ok_or_else(|| format!("must be linearizable or local, not {text:?}"))
    }
}

/// How far into the log the local sessions of a client have seen. It has no lock, so a forked child can read it.
#[derive(Debug, Default)]
pub struct Watermark {
    index: AtomicU64,
    /// How many versions were seen without their index, as after a commit whose response was lost.
    unknown: AtomicU64,
    /// How many of those `index` is known to include, because a linearizable read has followed them.
    covered: AtomicU64,
    /// A transaction could not write because it had read an outdated version.
    is_outdated: AtomicBool,
}

impl Watermark {
    /// Returns the index that a node must have applied, or [`SEEN_UNKNOWN`].
    pub fn get(&self) -> u64 {
        if self.unknown.load(SeqCst) > self.covered.load(SeqCst) {
            return SEEN_UNKNOWN;
        }
        self.index.load(SeqCst)
    }

    /// Records that a version was seen at this index, which may be [`SEEN_UNKNOWN`].
    pub fn raise(&self, index: u64) {
        match index {
            SEEN_UNKNOWN => self.unknown.fetch_add(1, SeqCst),
            _ => self.index.fetch_max(index, SeqCst),
        };
    }

    /// Makes reads linearizable until one has succeeded.
    pub fn require_latest(&self) {
        self.raise(SEEN_UNKNOWN);
    }

    /// Makes one attempt to read linearizable, or retries of a transaction would fail for as long as its node lags.
    pub(super) fn mark_outdated(&self) {
        self.is_outdated.store(true, SeqCst);
    }

    /// Runs a read, which is given the index that its node must have applied, and returns the one that it had.
    ///
    /// # Errors
    /// Those of `read`.
    pub fn read<T, E>(&self, read: impl FnOnce(u64) -> Result<(u64, T), E>) -> Result<T, E> {
        let unknown = self.unknown.load(SeqCst);
        let seen = if self.is_outdated.swap(false, SeqCst) {
            SEEN_UNKNOWN
        } else {
            self.get()
        };
        let (applied, result) = read(seen)?;
        if applied < seen {
            // A leader has confirmed that the log is shorter, as it can be after a restore.
            let _ = self.index.compare_exchange(seen, applied, SeqCst, SeqCst);
        }
        self.raise(applied);
        self.covered.fetch_max(unknown, SeqCst);
        Ok(result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watermark_covers_everything_that_was_seen() {
        let mark = Watermark::default();
        let read = |applied| mark.read(|seen| Ok::<_, ()>((applied, seen))).unwrap();
        assert_eq!([7, 9, SEEN_UNKNOWN, 12].map(read), [0, 7, 9, SEEN_UNKNOWN]);
        mark.raise(10);
        assert_eq!([3, 4].map(read), [12, 3], "the cluster was restored");

        mark.mark_outdated();
        assert_eq!(mark.read::<(), _>(Err), Err(SEEN_UNKNOWN));
        assert_eq!(mark.get(), 4, "reads continue without a leader");

        mark.require_latest();
        assert_eq!(mark.read::<(), _>(Err), Err(SEEN_UNKNOWN));
        let overtaken = mark.read(|seen| {
            mark.require_latest();
            Ok::<_, ()>((5, seen))
        });
        assert_eq!((overtaken, mark.get()), (Ok(SEEN_UNKNOWN), SEEN_UNKNOWN));
    }
}
