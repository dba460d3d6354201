//! Hashes a watched query's result in order to detect changes.

use dq_client::{Error, ErrorKind, Result, Row};
use dq_wire::ValueRef;
use xxhash_rust::xxh3::Xxh3;

/// The maximum size of a result, in bytes.
const RESULT_MAX: usize = 16 << 20;

/// The hash and the size of a result.
#[derive(Default)]
pub(super) struct ResultHash {
    hash: Xxh3,
    size: usize,
}

impl ResultHash {
    pub(super) fn digest(&self) -> u64 {
        self.hash.digest()
    }

    pub(super) fn add(&mut self, row: &Row<'_>) -> Result<()> {
        for column in 0..row.columns().len() {
            match row.get_ref(column)? {
                ValueRef::Null => self.put(b'n', b""),
                ValueRef::Integer(n) | ValueRef::UnixTime(n) => self.put(b'i', &n.to_le_bytes()),
                ValueRef::Boolean(word) => self.put(b'b', &word.to_le_bytes()),
                ValueRef::Float(x) => self.put(b'f', &x.to_bits().to_le_bytes()),
                ValueRef::Text(text) | ValueRef::Iso8601(text) => self.put(b't', text),
                ValueRef::Blob(blob) => self.put(b'x', blob),
            }
        }
        if self.size > RESULT_MAX {
            let message = format!(
                "the result of a watch is limited to {} MiB: select fewer rows",
                RESULT_MAX >> 20
            );
            return Err(Error::new(ErrorKind::Sql, message));
        }
        Ok(())
    }

    pub(super) fn put(&mut self, kind: u8, bytes: &[u8]) {
        let mut head = [kind; 9];
        head[1..].copy_from_slice(&(bytes.len() as u64).to_le_bytes());
        self.hash.update(&head);
        self.hash.update(bytes);
        self.size += head.len() + bytes.len();
    }
}
