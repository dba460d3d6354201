//! Writes a volume's database. Every transaction is one request, and begins with the fence.

use dq_client::Pool;
use dq_wire::ValueRef::{self, Blob, Integer, Null};
use dq_wire::batch::{Options, put_script};

use crate::batch::Batch;
use crate::change::{self, Change, Codec};
use crate::snapshot::{self, Head, VERSION};
use crate::tree::{Attributes, ROOT};
use crate::{BLOCK, Result, unique};

/// `volume` is last, so that a database that is restored in parts is no volume until it is complete.
const SCHEMA: &str = "
CREATE TABLE inode (ino INTEGER PRIMARY KEY, mode INTEGER, uid INTEGER, gid INTEGER, size INTEGER, mtime INTEGER, ctime INTEGER);
CREATE TABLE entry (parent INTEGER, name BLOB, ino INTEGER, PRIMARY KEY (parent, name)) WITHOUT ROWID;
CREATE TABLE block (ino INTEGER, n INTEGER, hash INTEGER, data BLOB, UNIQUE (ino, n));
CREATE TABLE history (position INTEGER PRIMARY KEY, epoch INTEGER, changes BLOB);
CREATE TABLE log (seq INTEGER PRIMARY KEY, epoch INTEGER NOT NULL, importing INTEGER, bytes INTEGER, files INTEGER, changes BLOB);
CREATE TABLE volume (version INTEGER, id INTEGER);
INSERT INTO history VALUES (0, 0, NULL)";

/// The fence: it violates NOT NULL unless the last row is the expected one.
const APPEND: &str = "INSERT INTO log VALUES (?1 + 1,
    (SELECT CASE WHEN seq = ?1 AND epoch = ?2 THEN ?3 END FROM log ORDER BY seq DESC LIMIT 1), ?4, ?5, ?6, ?7)";
const PUT_BLOCK: &str = "INSERT INTO block VALUES (?1, ?2, ?3, ?4) ON CONFLICT (ino, n) DO UPDATE SET hash = ?3, data = ?4";
const TRUNCATE: &str = "DELETE FROM block WHERE ino = ? AND n >= ?";
/// Positions count bytes, so that the history can be limited to 4 MiB.
const RECORD: &str =
    "INSERT INTO history VALUES ((SELECT max(position) FROM history) + 32 + length(?2), ?1, ?2)";
const TRIM: &str =
    "DELETE FROM history WHERE position < (SELECT max(position) FROM history) - 4194304";

/// Creates an empty volume. It fails if there is one.
pub(crate) fn create(pool: &Pool, root: &Attributes, is_importing: bool) -> Result<()> {
    let mut request = Request::new(true);
    request.add(SCHEMA, &[]);
    request.add(
        "INSERT INTO log VALUES (0, 0, ?, 0, 0, NULL)",
        &[int(is_importing)],
    );
    request.add(
        "INSERT INTO volume VALUES (?, ?)",
        &[int(VERSION), int(unique())],
    );
    request.put_inode(ROOT, root);
    request.send(pool)
}

/// The writing end of the log.
pub(crate) struct Store {
    pool: Pool,
    epoch: u64,
    /// The last row, once all prepared batches are committed.
    head: Head,
    codec: Codec,
}

/// A transaction that can be sent any number of times, and takes effect at most once.
pub(crate) struct Prepared {
    pool: Pool,
    request: Request,
    /// The last row of the log before it, and after it.
    previous: Head,
    head: Head,
}

impl Prepared {
    pub(crate) fn size(&self) -> u64 {
        self.request.0.len() as u64
    }

    /// Sends it. It is refused unless the leader has executed the batch before it.
    pub(crate) fn send(&self) -> Result<()> {
        self.request.send(&self.pool)
    }

    /// Finds out what became of an attempt, once the batch before it is committed. Returns false if somebody else has
    /// changed the log.
    pub(crate) fn settle(&self, attempt: Result<()>) -> Result<bool> {
        let Err(error) = attempt else { return Ok(true) };
        match snapshot::head(&mut *self.pool.get()?)? {
            // The response to this attempt or to an earlier one was lost. The next batch may have followed.
            Some(head) if head.epoch == self.head.epoch && head.seq >= self.head.seq => Ok(true),
            Some(head) if head == self.previous => Err(error),
            _ => Ok(false),
        }
    }
}

impl Store {
    /// Appends a row with a new epoch, which shuts out all earlier holders. It fails unless `head` is the last row.
    pub(crate) fn claim(pool: Pool, head: Head, codec: Codec) -> Result<Store> {
        let epoch = unique();
        let mut store = Store {
            pool,
            epoch,
            head,
            codec,
        };
        store.append(Request::new(false), head, Null).send()?;
        Ok(store)
    }

    /// Encodes the next batch.
    pub(crate) fn prepare(&mut self, batch: Batch) -> Prepared {
        let state = Head {
            is_importing: batch.is_importing,
            usage: batch.usage,
            ..self.head
        };
        if !batch.is_merge {
            let changes = self.codec.encode(&batch.changes);
            return self.append(Request::new(false), state, Blob(&changes));
        }
        self.codec = Codec::default();
        let mut prepared = self.append(Request::new(true), state, Null);
        let Prepared { request, head, .. } = &mut prepared;
        request.0.reserve(batch.weight as usize * 9 / 8);
        request.add("DELETE FROM log WHERE seq < ?", &[int(head.seq)]);
        let changes = Vec::from_iter(
            batch
                .changes
                .into_iter()
                .map(|change| request.store(change)),
        );
        request.add(
            RECORD,
            &[int(self.epoch), Blob(&Codec::default().encode(&changes))],
        );
        request.add(TRIM, &[]);
        prepared
    }

    fn append(&mut self, mut request: Request, mut head: Head, changes: ValueRef<'_>) -> Prepared {
        (head.seq, head.epoch) = (self.head.seq + 1, self.epoch);
        let values = [
            int(self.head.seq),
            int(self.head.epoch),
            int(head.epoch),
            int(head.is_importing),
            int(head.usage.bytes),
            int(head.usage.files),
            changes,
        ];
        request.add(APPEND, &values);
        let previous = std::mem::replace(&mut self.head, head);
        Prepared {
            pool: self.pool.clone(),
            request,
            previous,
            head,
        }
    }

    /// Returns whether the next commit would pass the fence. No batch may be in flight.
    pub(crate) fn is_current(&self) -> Result<bool> {
        Ok(snapshot::head(&mut *self.pool.get()?)? == Some(self.head))
    }
}

/// The body of a BATCH request.
struct Request(Vec<u8>);

impl Request {
    /// A single statement needs no `transaction`, which saves the leader a BEGIN and a COMMIT.
    fn new(transaction: bool) -> Request {
        Request(
            Options {
                transaction,
                ..Options::default()
            }
            .begin(),
        )
    }

    fn add(&mut self, sql: &str, values: &[ValueRef<'_>]) {
        put_script(
            &mut self.0,
            sql.as_bytes(),
            values.iter().map(|value| (None, *value)),
        );
    }

    fn put_inode(&mut self, ino: u64, new: &Attributes) {
        let values = [
            int(ino),
            int(new.mode),
            int(new.uid),
            int(new.gid),
            int(new.size),
            Integer(new.mtime),
            Integer(new.ctime),
        ];
        self.add("REPLACE INTO inode VALUES (?, ?, ?, ?, ?, ?, ?)", &values);
    }

    /// Applies a change to the tables, and returns it as the history records it.
    fn store(&mut self, change: Change) -> Change {
        match change {
            Change::Inode { ino, attributes } => self.put_inode(ino, &attributes),
            Change::Remove { ino } => {
                self.add("DELETE FROM inode WHERE ino = ?", &[int(ino)]);
                self.add(TRUNCATE, &[int(ino), Integer(0)]);
            }
            Change::Entry {
                parent,
                ref name,
                ino,
            } => match ino {
                Some(ino) => self.add(
                    "REPLACE INTO entry VALUES (?, ?, ?)",
                    &[int(parent), Blob(name), int(ino)],
                ),
                None => self.add(
                    "DELETE FROM entry WHERE parent = ? AND name = ?",
                    &[int(parent), Blob(name)],
                ),
            },
            Change::Truncate { ino, size } => {
                self.add(TRUNCATE, &[int(ino), int(size.div_ceil(BLOCK))])
            }
            Change::Write { ino, offset, data } => {
                let n = offset / BLOCK;
                match change::hash(&data) {
                    Some(hash) => self.add(
                        PUT_BLOCK,
                        &[
                            int(ino),
                            int(n),
                            Integer(hash),
                            Blob(&change::pack_block(&data)),
                        ],
                    ),
                    None => self.add(
                        "DELETE FROM block WHERE ino = ? AND n = ?",
                        &[int(ino), int(n)],
                    ),
                }
                return Change::Block { ino, n };
            }
            Change::Block { .. } => {}
        }
        change
    }

    fn send(&self, pool: &Pool) -> Result<()> {
        Ok(pool.get()?.execute_encoded(&self.0)?)
    }
}

fn int(number: impl Into<u64>) -> ValueRef<'static> {
    Integer(number.into() as i64)
}
