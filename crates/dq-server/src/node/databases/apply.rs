//! Applies log entries to database versions: decoding commands, assembling chunked transactions, and replaying a log.

use std::borrow::Borrow;
use std::fmt;

use bytes::Bytes;
use dq_raft::{EntryKind, LogEntry, Payload};
use dq_vfs::{ApplyError, Page, PageNo, PartialVersion, Version};
use dq_wire::DecodeError;
use dq_wire::command::Command;
use dq_wire::disk::fsm_snapshot::NAME_SIZE_MAX;

use super::{FINGERPRINT_TAG, deltas};

/// Why a log entry cannot be applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryError {
    /// The command cannot be decoded.
    Malformed(DecodeError),
    /// The database's name would not fit in a snapshot.
    NameTooLong,
    /// The local database is not the version on which the leader made the entry.
    Diverged,
    /// The pages of a transaction do not fit the database.
    BadPages(ApplyError),
    /// The pages of a chunked transaction do not fit the database.
    BadChunk(ApplyError),
    /// The delta of this page cannot be decoded.
    BadDelta(PageNo),
    /// The old content of this page, which its delta needs, is damaged on disk.
    DamagedBase(PageNo),
    /// The deltas do not produce the version that the leader had.
    WrongResult,
    /// A chunk was expected.
    NotAChunk,
    /// The last chunk of a transaction was expected.
    NotLastChunk,
    /// The chunk with this number does not follow the ones applied so far.
    OutOfSequence(u32),
}

impl fmt::Display for EntryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Malformed(error) => write!(f, "bad command: {error}"),
            Self::NameTooLong => f.write_str("bad command: the database name is too long"),
            Self::Diverged => f.write_str("the database differs from the leader's"),
            Self::BadPages(error) => write!(f, "cannot be applied: {error:?}"),
            Self::BadChunk(error) => write!(f, "cannot be applied: {error}"),
            Self::BadDelta(page) => write!(f, "the delta of page {page} is corrupt"),
            Self::DamagedBase(page) => write!(
                f,
                "its delta needs page {page}, which is damaged on disk: see \"Damaged pages\" in docs/RECOVERY.md"
            ),
            Self::WrongResult => f.write_str("its page deltas do not produce the leader's data"),
            Self::NotAChunk => f.write_str("not a chunk of a transaction"),
            Self::NotLastChunk => f.write_str("not the last chunk of a transaction"),
            Self::OutOfSequence(chunk) => {
                write!(f, "chunk {chunk} of a transaction is out of sequence")
            }
        }
    }
}

impl std::error::Error for EntryError {}

/// The entry at which [`replay`] stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplayError {
    /// The entry's index.
    pub index: u64,
    /// Why it cannot be applied.
    pub cause: EntryError,
}

impl fmt::Display for ReplayError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "entry {}: {}", self.index, self.cause)
    }
}

impl std::error::Error for ReplayError {}

/// The effect of a command.
#[derive(Debug)]
pub enum Change {
    /// No effect. Only very old leaders wrote such commands.
    Nothing,
    /// New contents for pages of a database.
    Frames(Frames),
    /// Discards the chunked transaction that is partly applied.
    Undo,
}

/// The pages of a command.
#[derive(Debug)]
pub struct Frames {
    /// Name of the database.
    pub database: Bytes,
    /// The fingerprint of the version they apply to, if known.
    pub tx_id: u64,
    /// For a chunk of a large transaction: its zero-based number, and whether it is the last.
    pub chunk: Option<(u32, bool)>,
    /// The pages, if the command has them whole.
    pub pages: Vec<(PageNo, Page)>,
    /// Otherwise the DELTAS command, which can only be expanded on the version that it applies to.
    pub deltas: Option<Bytes>,
}

/// Decodes a command, copying its pages out of the log.
pub fn change(payload: &Payload) -> Result<Change, EntryError> {
    // A former leader applies an entry that shares its spilled pages.
    for chunk in payload.chunks() {
        dq_vfs::verify_spilled(chunk);
    }
    let bytes = payload.to_bytes();
    let command = Command::decode(&bytes).map_err(EntryError::Malformed)?;
    // A snapshot containing a longer name could be written but never read back. The name is copied because it
    // lives as long as the database, and a slice would keep the entry's message or segment for that long.
    let database = |name: &[u8]| match name.len() {
        ..=NAME_SIZE_MAX => Ok(Bytes::copy_from_slice(name)),
        _ => Err(EntryError::NameTooLong),
    };
    let (frames, chunk) = match command {
        Command::Frames(frames) => (frames, None),
        Command::Piece(chunk) => (chunk.frames, Some((chunk.number, chunk.last))),
        Command::Deltas(deltas) => {
            return Ok(Change::Frames(Frames {
                database: database(deltas.name)?,
                tx_id: FINGERPRINT_TAG | deltas.before,
                chunk: None,
                pages: Vec::new(),
                deltas: Some(bytes.clone()),
            }));
        }
        Command::Undo { .. } => return Ok(Change::Undo),
        Command::Open { .. } | Command::Checkpoint { .. } => return Ok(Change::Nothing),
    };
    let numbers = frames.pages().map(|(number, _)| PageNo(number));
    let (contents, _) = frames.page_bytes().as_chunks();
    let pages = numbers.zip(Page::copy_all(contents)).collect();
    Ok(Change::Frames(Frames {
        database: database(frames.name)?,
        tx_id: frames.tx_id,
        chunk,
        pages,
        deltas: None,
    }))
}

impl Frames {
    /// Checks `base` against the fingerprint that a dq leader includes in the entry. A mismatch means that the replicas
    /// have diverged, and no local data can be trusted.
    pub fn check_base(&self, base: &Version) -> Result<(), EntryError> {
        let stated = self.tx_id;
        if stated & FINGERPRINT_TAG != 0 && stated != FINGERPRINT_TAG | base.fingerprint() {
            Err(EntryError::Diverged)
        } else {
            Ok(())
        }
    }

    /// Returns the version that results from applying the pages to `base`.
    pub fn apply_to(self, base: &Version, number: u64) -> Result<Version, EntryError> {
        let mut version = base.clone();
        self.apply_in_place(&mut version, number).map(|()| version)
    }

    /// Like [`Frames::apply_to`], but replaces the version. An error leaves it unchanged.
    pub(super) fn apply_in_place(
        &self,
        version: &mut Version,
        number: u64,
    ) -> Result<(), EntryError> {
        self.check_base(version)?;
        if let Some(Ok(Command::Deltas(deltas))) = self.deltas.as_deref().map(Command::decode) {
            *version = deltas::apply(&deltas, version, number)?;
            return Ok(());
        }
        let applied = version.apply_in_place(number, &self.pages);
        applied.map_err(EntryError::BadPages)
    }
}

/// The transaction that is partly applied, if any. A large transaction spans several log entries, one chunk
/// (`Command::Piece`) in each.
///
/// ```text
///   log     chunk 0 │ other database │ chunk 1 │ chunk 2 │ last chunk │ …
///   here    partial version, invisible to readers ─────▶  committed
/// ```
///
/// The log alone determines its fate, so all nodes agree on it, even after a restart:
///
/// - The last chunk produces the database's next version from the pages of all chunks.
/// - An entry from another term aborts it, because only the leader that started it adds chunks and every leadership
///   begins with an entry. An UNDO, or the first chunk of another transaction, aborts it too.
///
/// Snapshots cannot hold partial versions, so none is taken between the first and last chunks.
#[derive(Debug, Clone, Default)]
pub struct Unfinished(Option<Transaction>);

#[derive(Debug, Clone)]
struct Transaction {
    database: Bytes,
    term: u64,
    /// The number of chunks applied so far.
    chunks: u32,
    version: PartialVersion,
}

impl Unfinished {
    /// Returns whether no transaction is partly applied.
    pub fn is_none(&self) -> bool {
        self.0.is_none()
    }

    /// Aborts the transaction if it belongs to another term. Call this before applying an entry of any kind.
    pub fn see_term(&mut self, term: u64) {
        self.0.take_if(|transaction| transaction.term != term);
    }

    /// Discards the transaction.
    pub fn end(&mut self) {
        self.0 = None;
    }

    /// Applies a chunk on top of `base`. Returns the next version if this was the last chunk.
    ///
    /// # Errors
    /// The chunk is out of sequence, or the database has diverged from the leader's.
    pub fn apply(
        &mut self,
        term: u64,
        frames: Frames,
        base: &Version,
        number: u64,
    ) -> Result<Option<Version>, EntryError> {
        frames.check_base(base)?;
        let Some((chunk, last)) = frames.chunk else {
            return Err(EntryError::NotAChunk);
        };
        let mut transaction = match self.0.take() {
            _ if chunk == 0 => Transaction {
                database: frames.database.clone(),
                term,
                chunks: 0,
                version: PartialVersion::new(base),
            },
            Some(begun) if begun.database == frames.database && begun.chunks == chunk => begun,
            _ => {
                return Err(EntryError::OutOfSequence(chunk));
            }
        };
        transaction
            .version
            .add(&frames.pages)
            .map_err(EntryError::BadChunk)?;
        transaction.chunks += 1;
        if last {
            return transaction
                .version
                .finish(number)
                .map(Some)
                .map_err(EntryError::BadChunk);
        }
        self.0 = Some(transaction);
        Ok(None)
    }

    /// Returns the version that the last chunk will produce, without applying it.
    ///
    /// # Errors
    /// See [`Unfinished::apply`].
    pub fn foresee(
        &self,
        frames: Frames,
        base: &Version,
        number: u64,
    ) -> Result<Version, EntryError> {
        let version = self.clone().apply(0, frames, base, number)?;
        version.ok_or(EntryError::NotLastChunk)
    }
}

/// A list of databases, each with its name and one version.
pub type Databases = Vec<(Bytes, Version)>;

/// Returns the total size of the databases in bytes.
pub(crate) fn data_bytes(databases: &[(Bytes, Version)]) -> u64 {
    let pages = databases.iter().map(|(_, it)| u64::from(it.page_count()));
    pages.sum::<u64>() * dq_vfs::PAGE_SIZE as u64
}

/// Applies log entries to `databases` in order, without running a node.
///
/// # Errors
/// An entry cannot be applied. The error gives its index and the reason.
pub fn replay(
    entries: impl IntoIterator<Item: Borrow<LogEntry>>,
    databases: &mut Databases,
) -> Result<(), ReplayError> {
    replay_checked(entries, databases, |_, _, _| true)
}

/// Like [`replay`], but also stops at an entry unless `fits` accepts its index, its pages and their base version.
pub(crate) fn replay_checked(
    entries: impl IntoIterator<Item: Borrow<LogEntry>>,
    databases: &mut Databases,
    fits: impl Fn(u64, &Frames, &Version) -> bool,
) -> Result<(), ReplayError> {
    let mut unfinished = Unfinished::default();
    for entry in entries {
        let entry = entry.borrow();
        unfinished.see_term(entry.term);
        if entry.kind != EntryKind::Command {
            continue;
        }
        let at = |cause| ReplayError {
            index: entry.index,
            cause,
        };
        let frames = match change(&entry.payload).map_err(at)? {
            Change::Frames(frames) => frames,
            Change::Undo => {
                unfinished.end();
                continue;
            }
            Change::Nothing => continue,
        };
        let name = frames.database.clone();
        let known = databases.iter_mut().find(|(known, _)| *known == name);
        let base = match &known {
            Some((_, version)) => version.clone(),
            None => Version::empty(1),
        };
        if !fits(entry.index, &frames, &base) {
            return Err(at(EntryError::Diverged));
        }
        // Version numbers only need to increase.
        let number = base.number() + 1;
        let next = match frames.chunk {
            None => frames.apply_to(&base, number).map(Some),
            Some(_) => unfinished.apply(entry.term, frames, &base, number),
        };
        match (next.map_err(at)?, known) {
            (Some(next), Some((_, version))) => *version = next,
            (Some(next), None) => databases.push((name, next)),
            (None, _) => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use dq_vfs::PAGE_SIZE;

    use super::*;

    /// Returns a chunk with a single page, numbered `chunk + 2`.
    fn frames(database: &'static str, chunk: u32, last: bool) -> Frames {
        let fill = chunk as u8 + 1;
        Frames {
            database: Bytes::from_static(database.as_bytes()),
            tx_id: 0,
            chunk: Some((chunk, last)),
            deltas: None,
            pages: vec![(PageNo(chunk + 2), Page::copy_from(&[fill; PAGE_SIZE]))],
        }
    }

    fn base() -> Version {
        Version::from_pages(1, (0..9).map(|_| Page::copy_from(&[100; PAGE_SIZE])))
    }

    fn fills(version: &Version) -> Vec<u8> {
        version.pages().map(|page| page.bytes()[0]).collect()
    }

    #[test]
    fn decoded_pages_and_name_do_not_keep_the_entry() {
        let mut command = dq_wire::encode_frames_header(b"db", 0, [1]);
        command.extend([0; PAGE_SIZE]);
        let entry = Bytes::from(command);
        let decoded = change(&entry.clone().into()).expect("it is valid");
        assert!(entry.is_unique(), "{decoded:?}");
    }

    #[test]
    fn last_chunk_produces_the_version() {
        let (base, mut unfinished) = (base(), Unfinished::default());
        for chunk in 0..3 {
            let applied = unfinished.apply(4, frames("a", chunk, false), &base, 2);
            assert!(applied.expect("it follows").is_none());
            assert!(!unfinished.is_none());
        }
        let foreseen = unfinished.foresee(frames("a", 3, true), &base, 2);
        assert!(!unfinished.is_none());
        let version = unfinished.apply(4, frames("a", 3, true), &base, 2);
        let version = version.expect("it follows").expect("the last");
        assert_eq!(fills(&version), [100, 1, 2, 3, 4, 100, 100, 100, 100]);
        assert_eq!(
            foreseen.expect("it follows").fingerprint(),
            version.fingerprint()
        );
        assert_eq!(fills(&base), [100; 9]);
        assert!(unfinished.is_none());
    }

    #[test]
    fn partial_transaction_is_aborted_by_term_undo_or_successor() {
        let base = base();
        let begun = || {
            let mut unfinished = Unfinished::default();
            let applied = unfinished.apply(4, frames("a", 0, false), &base, 2);
            assert!(applied.expect("it begins").is_none());
            unfinished.see_term(4);
            assert!(!unfinished.is_none());
            unfinished
        };
        let mut of_another_term = begun();
        of_another_term.see_term(5);
        let mut undone = begun();
        undone.end();
        for mut ended in [of_another_term, undone] {
            assert!(ended.is_none());
            assert!(ended.apply(5, frames("a", 1, true), &base, 2).is_err());
        }
        let mut replaced = begun();
        let applied = replaced.apply(4, frames("b", 0, false), &base, 2);
        assert!(applied.expect("it begins").is_none());
        let version = replaced.apply(4, frames("b", 1, true), &base, 2);
        let version = version.expect("it follows").expect("the last");
        assert_eq!(fills(&version)[1..3], [1, 2]);
    }

    #[test]
    fn chunk_out_of_sequence_is_rejected() {
        let base = base();
        for wrong in [
            frames("a", 2, true),
            frames("b", 1, false),
            frames("a", 1, true),
        ] {
            let mut unfinished = Unfinished::default();
            let applied = unfinished.apply(4, frames("a", 0, false), &base, 2);
            assert!(applied.expect("it begins").is_none());
            let fits = wrong.database == "a" && wrong.chunk == Some((1, true));
            assert_eq!(unfinished.apply(4, wrong, &base, 2).is_ok(), fits);
        }
        let mut other_data = frames("a", 0, false);
        other_data.tx_id = crate::node::databases::FINGERPRINT_TAG | (base.fingerprint() ^ 1);
        assert!(
            Unfinished::default()
                .apply(4, other_data, &base, 2)
                .is_err()
        );
    }
}
