//! Applies transactions that span several log entries.

use bytes::Bytes;
use dq_vfs::{PartialVersion, Version};

use super::apply::Frames;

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
    ) -> Result<Option<Version>, String> {
        frames.check_base(base)?;
        let Some((piece, last)) = frames.piece else {
            return Err("not a chunk of a transaction".to_owned());
        };
        let mut transaction = match self.0.take() {
            _ if piece == 0 => Transaction {
                database: frames.database.clone(),
                term,
                chunks: 0,
                version: PartialVersion::new(base),
            },
            Some(begun) if begun.database == frames.database && begun.chunks == piece => begun,
            _ => {
                return Err(format!("chunk {piece} of a transaction is out of sequence"));
            }
        };
        let cannot = |error| format!("cannot be applied: {error}");
        transaction.version.add(&frames.pages).map_err(cannot)?;
        transaction.chunks += 1;
        if last {
            return transaction.version.finish(number).map(Some).map_err(cannot);
        }
        self.0 = Some(transaction);
        Ok(None)
    }

    /// Returns the version that the last chunk will produce, without applying it.
    ///
    /// # Errors
    /// See [`Unfinished::apply`].
    pub fn foresee(&self, frames: Frames, base: &Version, number: u64) -> Result<Version, String> {
        let version = self.clone().apply(0, frames, base, number)?;
        version.ok_or_else(|| "not the last chunk of a transaction".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use dq_vfs::{PAGE_SIZE, Page, PageNo};

    use super::*;

    /// Returns a chunk with a single page, numbered `piece + 2`.
    fn frames(database: &'static str, piece: u32, last: bool) -> Frames {
        let fill = piece as u8 + 1;
        Frames {
            database: Bytes::from_static(database.as_bytes()),
            tx_id: 0,
            piece: Some((piece, last)),
            pages: vec![(PageNo(piece + 2), Page::copy_from(&[fill; PAGE_SIZE]))],
        }
    }

    fn base() -> Version {
        Version::from_pages(1, (0..9).map(|_| Page::copy_from(&[100; PAGE_SIZE])))
    }

    fn fills(version: &Version) -> Vec<u8> {
        version.pages().map(|page| page.bytes()[0]).collect()
    }

    #[test]
    fn last_chunk_produces_the_version() {
        let (base, mut unfinished) = (base(), Unfinished::default());
        for piece in 0..3 {
            let applied = unfinished.apply(4, frames("a", piece, false), &base, 2);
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
            let fits = wrong.database == "a" && wrong.piece == Some((1, true));
            assert_eq!(unfinished.apply(4, wrong, &base, 2).is_ok(), fits);
        }
        let mut other_data = frames("a", 0, false);
        other_data.tx_id =
            crate::node::databases::database::FINGERPRINT_TAG | (base.fingerprint() ^ 1);
        assert!(
            Unfinished::default()
                .apply(4, other_data, &base, 2)
                .is_err()
        );
    }
}
