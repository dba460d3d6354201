//! Keeps a local copy equal to the tables, which hold the volume as of its last merge.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::sync::Arc;

use crate::change::{self, Change, Codec};
use crate::contents::Contents;
use crate::snapshot::{Snapshot, blob, number, numbers};
use crate::tree::{Attributes, Tree};
use crate::{BLOCK, Error, Metrics, Result};

const BLOCKS_PER_QUERY: usize = 256;

/// A local copy of a volume.
pub(crate) struct Replica {
    pub(crate) tree: Tree,
    pub(crate) contents: Contents,
}

impl Replica {
    pub(crate) fn apply(&mut self, change: &Change) -> io::Result<()> {
        match change {
            Change::Inode { ino, attributes } => self.tree.set(*ino, *attributes),
            Change::Remove { ino } => {
                self.tree.nodes.remove(ino);
                self.contents.remove(*ino)?;
            }
            Change::Entry { parent, name, ino } => _ = self.tree.bind(*parent, name, *ino),
            Change::Truncate { ino, size } => self.contents.truncate(*ino, *size)?,
            Change::Write { ino, offset, data } => self.contents.write(*ino, *offset, data)?,
            Change::Block { .. } => {}
        }
        Ok(())
    }
}

pub(crate) struct Follower {
    pub(crate) replica: Replica,
    /// The position and epoch of the merge that the replica equals, except for the `stale` blocks.
    merge: Option<[u64; 2]>,
    stale: BTreeSet<(u64, u64)>,
    metrics: Arc<Metrics>,
}

impl Follower {
    /// The directory may hold the contents of any earlier or later state.
    pub(crate) fn new(directory: File, metrics: Arc<Metrics>) -> io::Result<Follower> {
        let replica = Replica {
            tree: Tree::default(),
            contents: Contents::new(directory)?,
        };
        Ok(Follower {
            replica,
            merge: None,
            stale: BTreeSet::new(),
            metrics,
        })
    }

    /// After an error, a call with another snapshot continues the work.
    pub(crate) fn catch_up(&mut self, database: &mut dyn Snapshot) -> Result<()> {
        if !self.follow_history(database)? {
            self.merge = None;
            let last = numbers(
                database,
                "SELECT position, epoch FROM history ORDER BY position DESC LIMIT 1",
            )?;
            self.load_tree(database)?;
            self.compare_blocks(database)?;
            self.merge = Some(last.ok_or_else(|| Error::corrupt("it has no history"))?);
        }
        self.fetch_blocks(database)
    }

    /// Returns false if the history lacks the replica's last merge, because it was trimmed or the volume was restored.
    fn follow_history(&mut self, database: &mut dyn Snapshot) -> Result<bool> {
        let Some([position, _]) = self.merge else {
            return Ok(false);
        };
        let sql = format!(
            "SELECT position, epoch, CASE WHEN position > {position} THEN changes END FROM history \
             WHERE position >= {position} ORDER BY position"
        );
        let mut is_continuous = None;
        database.scan(&sql, &mut |row| {
            let merge = Some([number(row, 0)?, number(row, 1)?]);
            if *is_continuous.get_or_insert(merge == self.merge) {
                self.merge = None;
                for change in Codec::default().decode(blob(row, 2)?)? {
                    match change {
                        Change::Block { ino, n } => _ = self.stale.insert((ino, n)),
                        // The same merge names the block that this divides.
                        Change::Truncate { ino, size } => self.replica.contents.cut(ino, size)?,
                        _ => self.replica.apply(&change)?,
                    }
                }
                self.merge = merge;
            }
            Ok(())
        })?;
        Ok(is_continuous == Some(true))
    }

    fn load_tree(&mut self, database: &mut dyn Snapshot) -> Result<()> {
        let replica = &mut self.replica;
        replica.tree = Tree::default();
        let sql = "SELECT ino, mode, uid, gid, size, mtime, ctime FROM inode";
        database.scan(sql, &mut |row| {
            let ino = number(row, 0)?;
            let attributes = Attributes {
                mode: number(row, 1)?,
                uid: number(row, 2)?,
                gid: number(row, 3)?,
                size: number(row, 4)?,
                mtime: number(row, 5)?,
                ctime: number(row, 6)?,
            };
            Ok(replica.apply(&Change::Inode { ino, attributes }.checked()?)?)
        })?;
        database.scan("SELECT parent, name, ino FROM entry", &mut |row| {
            replica
                .tree
                .bind(number(row, 0)?, blob(row, 1)?, Some(number(row, 2)?));
            Ok(())
        })
    }

    /// Finds the blocks that differ. These include whatever a former holder had not replicated.
    fn compare_blocks(&mut self, database: &mut dyn Snapshot) -> Result<()> {
        let Replica { tree, contents } = &mut self.replica;
        for ino in contents.inodes() {
            let size = tree.size(ino);
            if size == 0 {
                contents.remove(ino)?;
            } else if let Err(error) = contents.survey(ino, size) {
                log::warn!(
                    "fetching inode {ino} again, because its local copy cannot be read: {error}"
                );
                contents.remove(ino)?;
            }
        }
        self.stale = contents.blocks().collect();
        database.scan("SELECT ino, n, hash FROM block", &mut |row| {
            let (ino, n) = (number(row, 0)?, number(row, 1)?);
            if contents.hash_of(ino, n) == Some(number(row, 2)?) {
                self.stale.remove(&(ino, n));
            } else {
                self.stale.insert((ino, n));
            }
            Ok(())
        })
    }

    fn fetch_blocks(&mut self, database: &mut dyn Snapshot) -> Result<()> {
        let Replica { tree, contents } = &mut self.replica;
        self.stale
            .retain(|&(ino, n)| n < tree.size(ino).div_ceil(BLOCK));
        while !self.stale.is_empty() {
            let keys = self.stale.iter().take(BLOCKS_PER_QUERY);
            let keys = Vec::from_iter(keys.map(|(ino, n)| format!("({ino},{n})"))).join(",");
            let sql = format!(
                "SELECT column1, column2, hash, data FROM (VALUES {keys}) LEFT JOIN block ON ino = column1 AND n = column2"
            );
            database.scan(&sql, &mut |row| {
                let (ino, n, packed): (u64, u64, _) =
                    (number(row, 0)?, number(row, 1)?, blob(row, 3)?);
                let block = change::unpack_block(number(row, 2).ok(), packed)?;
                let length = BLOCK.min(tree.size(ino) - n * BLOCK);
                contents.replace(ino, n, &block[..length as usize])?;
                self.stale.remove(&(ino, n));
                self.metrics.fetched_bytes.add(packed.len() as u64);
                Ok(())
            })?;
        }
        Ok(())
    }
}
