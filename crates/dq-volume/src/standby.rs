//! An instance from its start until it takes over.

use std::path::PathBuf;
use std::sync::Arc;

use dq_client::{Pool, TxMode};

use crate::batch::Sealer;
use crate::change::Change;
use crate::directory::{COPY, Directory};
use crate::files::Files;
use crate::follower::Follower;
use crate::queue::Queue;
use crate::snapshot::{self, Head, Snapshot};
use crate::store::{self, Store};
use crate::tree::Attributes;
use crate::vacuum::Vacuum;
use crate::{Error, Holder, Metrics, Result, sender};

/// The settings of an instance.
pub struct Options {
    /// The volume's database.
    pub pool: Pool,
    /// The same on the nearest node, from which a standby copies if it can.
    pub nearest_pool: Pool,
    /// The same without a request timeout, since rewriting the database can take long.
    pub rewrite_pool: Pool,
    /// The full path of an existing directory.
    pub directory: PathBuf,
    /// Subdirectories whose contents are not replicated.
    pub local: Vec<PathBuf>,
    /// Whether the directory's files may become the content of a volume that has none.
    pub import: bool,
    /// The limit for [`Usage::bytes`](crate::Usage::bytes).
    pub quota: u64,
    /// Where the instance counts.
    pub metrics: Arc<Metrics>,
}

/// An instance that keeps its local copy up to date.
pub struct Standby {
    options: Options,
    directory: Directory,
    follower: Follower,
    id: Option<u64>,
    /// The last row of the log when this instance last caught up.
    seen: Option<Head>,
    must_import: bool,
    /// The claimed log, and the changes in it.
    claim: Option<(Store, Vec<Change>)>,
}

impl Standby {
    /// Locks the directory. It does not connect yet.
    ///
    /// # Errors
    /// The directory is in use or cannot be written, or a local path is invalid.
    pub fn new(options: Options) -> Result<Standby> {
        let directory = Directory::open(&options.directory, &options.local)?;
        options.metrics.quota_bytes.set(options.quota);
        Ok(Standby {
            follower: Follower::new(directory.copy.try_clone()?, options.metrics.clone())?,
            id: directory.identity()?,
            directory,
            options,
            seen: None,
            must_import: false,
            claim: None,
        })
    }

    /// Returns whether the directory has files but no copy. It may then be the wrong one, or in use, and should not be
    /// mounted until [`Standby::catch_up`] has accepted it.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn has_foreign_files(&self) -> Result<bool> {
        Ok(self.id.is_none() && !self.directory.strange_files()?.is_empty())
    }

    /// Updates the local copy, after creating the volume if there is none. Returns false if this instance must not
    /// take over, because another one's import is incomplete.
    ///
    /// # Errors
    /// A permanent one if the directory does not go with the volume, or the volume is corrupt.
    pub fn catch_up(&mut self) -> Result<bool> {
        let mut session = self.options.pool.get()?;
        let head = match snapshot::head(&mut *session)? {
            Some(head) if self.seen == Some(head) => head,
            found => {
                if found.is_none()
                    && self.id.is_none()
                    && snapshot::identity(&mut *session)?.is_none()
                {
                    self.check_files(Head::default())?;
                    let top = self.directory.bare("");
                    let root = Attributes::like(&top, &top.metadata()?);
                    let has_files = !self.directory.strange_files()?.is_empty();
                    store::create(&self.options.pool, &root, has_files)?;
                }
                match self.follow_nearest() {
                    Err(Error::Transient(_)) => {
                        self.follow(&mut *session.begin(TxMode::Deferred)?)?
                    }
                    result => result?,
                }
            }
        };
        Ok(self.must_import || !head.is_importing)
    }

    /// Keeps jobs from writing to the directory while it is not mounted. Files that wait for their import stay as they are.
    pub fn seal(&self) {
        if !self.must_import {
            self.directory.seal();
        }
    }

    /// Catches up, and shuts out all earlier holders. In between, `has_lease` must confirm the lease with the cluster,
    /// so that an instance that was paused cannot depose its successor.
    ///
    /// # Errors
    /// As for [`Standby::catch_up`]. It is transient if the lease is not confirmed, or another instance has written.
    pub fn claim(&mut self, has_lease: impl FnOnce() -> bool) -> Result<()> {
        let (head, (log, codec)) = {
            let mut session = self.options.pool.get()?;
            let database = &mut *session.begin(TxMode::Deferred)?;
            (self.follow(database)?, snapshot::log(database)?)
        };
        if head.is_importing && !self.must_import {
            return Err(Error::Permanent(
                "the volume's import was interrupted: repeat it".into(),
            ));
        }
        if !has_lease() {
            return Err(Error::Transient("the lease is not confirmed".into()));
        }
        self.claim = Some((Store::claim(self.options.pool.clone(), head, codec)?, log));
        Ok(())
    }

    /// Starts to replicate, once [`Standby::claim`] has succeeded. If that becomes impossible, `end` is called, and
    /// must have the program killed.
    ///
    /// # Errors
    /// The volume is corrupt or not claimed, or the local copy cannot be written.
    pub fn promote(self, end: impl FnOnce(Error) + Send + 'static) -> Result<Holder> {
        let (store, log) = self
            .claim
            .ok_or_else(|| Error::Permanent("the volume is not claimed".into()))?;
        let mut replica = self.follower.replica;
        let sealer = Sealer::replay(&mut replica, &log)?;
        let mut files = Files::new(replica, self.options.quota)?;
        files.is_importing = self.must_import;
        let queue = Arc::new(Queue::new(files, self.options.metrics, end));
        let holder = Holder {
            queue: queue.clone(),
            directory: self.directory,
        };
        let vacuum = Vacuum::new(self.options.pool, self.options.rewrite_pool);
        sender::start(&queue, sealer, store, vacuum)?;
        Ok(holder)
    }

    /// Spares the leader and its link a second transfer of every block.
    fn follow_nearest(&mut self) -> Result<Head> {
        let mut session = self.options.nearest_pool.get()?;
        self.follow(&mut *session.begin(TxMode::Deferred)?)
    }

    fn follow(&mut self, database: &mut dyn Snapshot) -> Result<Head> {
        let copy = self.directory.path.join(COPY);
        let Some(id) =
            snapshot::identity(database)?.filter(|id| self.id.is_none_or(|own| own == *id))
        else {
            return Err(Error::Permanent(format!(
                "{} is a copy of another volume, or of one that was deleted: check the volume's name and --server, or \
                 use another directory. It may be the last copy of that volume's data",
                copy.display()
            )));
        };
        if self.directory.identity()? != self.id {
            return Err(Error::Permanent(format!(
                "{} was removed: run this command again",
                copy.display()
            )));
        }
        let head = snapshot::head(database)?.ok_or_else(|| Error::corrupt("its log is empty"))?;
        // A file that appears later must not prevent a failover.
        if self.seen.is_none() || self.must_import {
            self.check_files(head)?;
        }
        if self.id.is_none() {
            self.directory.set_identity(id)?;
            self.id = Some(id);
        }
        self.options.metrics.used_bytes.set(head.usage.bytes);
        self.follower.catch_up(database)?;
        self.seen = Some(head);
        Ok(head)
    }

    /// Decides what becomes of the files that are in the directory.
    fn check_files(&mut self, head: Head) -> Result<()> {
        if self.directory.is_imported() && !head.is_importing {
            self.directory.move_originals()?;
        }
        // A package may have made empty directories on every machine. They matter only to a new volume.
        let is_new = head == Head::default() || self.must_import && head.usage.files == 0;
        let strangers = if is_new {
            self.directory.strangers()?
        } else {
            self.directory.strange_files()?
        };
        let is_empty = head.usage.files == 0 && !head.is_importing;
        if self.options.import && is_empty && self.directory.strange_files()?.is_empty() {
            return Err(Error::Permanent(format!(
                "--import found no files in {}, and the volume has none either: check the directory, and start the \
                 instance that has the files first. To start without data, leave out --import",
                self.directory.path.display()
            )));
        }
        let was_checked = std::mem::take(&mut self.must_import);
        let Some(example) = strangers.first() else {
            return Ok(());
        };
        let is_vacant = head.is_importing || head.usage.files == 0;
        if is_vacant && self.options.import {
            if !was_checked {
                self.directory.check_importable()?;
            }
            self.must_import = true;
            return Ok(());
        }
        // They may be the originals of an unfinished import, or the data that the user wants to import.
        if self.id.is_some() && !head.is_importing && !self.options.import {
            return self.directory.move_strays();
        }
        let advice = if is_vacant {
            ": pass --import to adopt the directory, or use an empty one"
        } else if self.id.is_some() {
            ", which already has files: to use the volume's files, leave out --import, and give the usual --local options. \
             To use this directory's files instead, delete .dq-volume in it, and import them under another volume name"
        } else {
            ", which already has files: to stand by for it, move this directory's files elsewhere. To use these files \
             instead, import them under another volume name"
        };
        let path = self.directory.path.join(example);
        Err(Error::Permanent(format!(
            "{} does not belong to the volume{advice}",
            path.display()
        )))
    }
}
