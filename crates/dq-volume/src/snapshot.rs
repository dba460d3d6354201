//! Reads a volume's database, in the cluster or in a file. No value in it is trusted.

use dq_client::Session;
use dq_wire::ValueRef;

use crate::change::{Change, Codec};
use crate::tree::Usage;
use crate::{Error, Result};

/// The version of the schema.
pub(crate) const VERSION: u64 = 1;

/// A database that does not change between queries, such as a session in a transaction.
pub trait Snapshot {
    /// Runs a query, and passes each row to `each`.
    ///
    /// # Errors
    /// The query or `each` fails.
    fn scan(
        &mut self,
        sql: &str,
        each: &mut dyn FnMut(&[ValueRef<'_>]) -> Result<()>,
    ) -> Result<()>;
}

impl Snapshot for Session {
    fn scan(
        &mut self,
        sql: &str,
        each: &mut dyn FnMut(&[ValueRef<'_>]) -> Result<()>,
    ) -> Result<()> {
        let mut rows = self.query(sql, ())?;
        while let Some(row) = rows.next()? {
            let values = (0..row.columns().len()).map(|index| row.get_ref(index));
            each(&values.collect::<Result<Vec<_>, _>>()?)?;
        }
        Ok(())
    }
}

/// The last row of the log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Head {
    pub(crate) seq: u64,
    /// Identifies the holder that wrote it, and is 0 until there has been one.
    pub(crate) epoch: u64,
    pub(crate) is_importing: bool,
    pub(crate) usage: Usage,
}

/// Returns how much a volume holds, or `None` if the database is empty.
///
/// # Errors
/// The database cannot be read, or is not a volume.
pub fn usage(database: &mut dyn Snapshot) -> Result<Option<Usage>> {
    Ok(match identity(database)? {
        Some(_) => head(database)?.map(|head| head.usage),
        None => None,
    })
}

/// Returns the volume's id, or `None` if the database is empty.
pub(crate) fn identity(database: &mut dyn Snapshot) -> Result<Option<u64>> {
    let sql = "SELECT count(*), count(*) FILTER (WHERE type = 'table' AND name IN \
               ('volume', 'log', 'history', 'inode', 'entry', 'block')) FROM sqlite_master";
    let found = match numbers(database, sql)? {
        Some([0, _]) => return Ok(None),
        Some([_, 6]) => numbers(database, "SELECT version, id FROM volume")?,
        _ => None,
    };
    match found {
        Some([VERSION, id]) => Ok(Some(id)),
        Some([version, _]) => Err(Error::Permanent(format!(
            "the volume has format version {version}: upgrade dq-server"
        ))),
        None => Err(Error::Permanent(
            "the database of this name is not a volume, or is being restored".into(),
        )),
    }
}

/// Returns `None` if the volume has been deleted.
pub(crate) fn head(database: &mut dyn Snapshot) -> Result<Option<Head>> {
    let sql = "SELECT seq, epoch, importing, bytes, files FROM log ORDER BY seq DESC LIMIT 1";
    match numbers(database, sql) {
        Err(_) if identity(database)?.is_none() => Ok(None),
        row => Ok(row?.map(|[seq, epoch, importing, bytes, files]| Head {
            seq,
            epoch,
            is_importing: importing != 0,
            usage: Usage { bytes, files },
        })),
    }
}

/// Returns the changes since the last merge, and the codec for the next row.
pub(crate) fn log(database: &mut dyn Snapshot) -> Result<(Vec<Change>, Codec)> {
    let (mut changes, mut codec) = (Vec::new(), Codec::default());
    database.scan("SELECT changes FROM log ORDER BY seq", &mut |row| {
        changes.extend(codec.decode(blob(row, 0)?)?);
        Ok(())
    })?;
    Ok((changes, codec))
}

/// Returns the row of a query that has at most one.
pub(crate) fn numbers<const N: usize>(
    database: &mut dyn Snapshot,
    sql: &str,
) -> Result<Option<[u64; N]>> {
    let mut found = None;
    database.scan(sql, &mut |row| {
        for (index, value) in found.insert([0; N]).iter_mut().enumerate() {
            *value = number(row, index)?;
        }
        Ok(())
    })?;
    Ok(found)
}

pub(crate) fn number<T: TryFrom<i64>>(row: &[ValueRef<'_>], index: usize) -> Result<T> {
    let number = match row.get(index) {
        Some(ValueRef::Integer(number)) => T::try_from(*number).ok(),
        _ => None,
    };
    number.ok_or_else(|| Error::corrupt("a number is missing or out of range"))
}

pub(crate) fn blob<'a>(row: &[ValueRef<'a>], index: usize) -> Result<&'a [u8]> {
    match row.get(index) {
        Some(ValueRef::Blob(bytes)) => Ok(bytes),
        Some(ValueRef::Null) => Ok(&[]),
        _ => Err(Error::corrupt("a value is not a BLOB")),
    }
}
