//! Checkpoints: snapshots that name slots of the node's [`PageFile`] instead of containing the pages.
//!
//! ```text
//!  copy the new pages ─▶ sync the ─▶ write the ─▶ publish it, ─▶ delete older ─▶ release
//!  to free slots         page file   [list]       as any          snapshots      their slots
//!  └──────── snapshot or receiver thread ─────┘   └────── log writer ──────┘     [`Checkpoints::tidy`]
//! ```
//!
//! A checkpoint's versions are *held* for as long as its file exists, under a temporary name or its final one. A slot that a
//! version refers to is never written, and a snapshot is deleted only after a newer one is durable. So whichever checkpoint a
//! start finds, its slots are intact. Everything else in the page file is garbage.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, Read};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use bytes::Bytes;
use dq_os::disk::Space;
use dq_os::lock;
use dq_raft::disk::Disk;
use dq_raft::log::writer::SnapshotSpace;
use dq_raft::{DiskError, SnapshotMeta};
use dq_vfs::{Notice, PageFile, Version};
use dq_wire::disk::names::{self, FileName, PAGE_FILE, SnapshotName};

use super::snapshot;
use crate::config::wants_checkpoint;
use crate::node::databases::apply::Databases;
pub use verify::{Verdict, Verifier};
use writer::PageWriter;

pub(crate) mod hard_links;
mod invariants;
pub(crate) mod list;
pub(crate) mod repair;
mod verify;
mod writer;

/// The most free space that a first checkpoint must leave. It is less than the manual tells operators to keep.
const HEADROOM_MAX: u64 = 512 << 20;

/// The content of a checkpoint.
#[derive(Debug)]
pub struct Checkpoint {
    file: PageFile,
    /// A page with random content, by which a start knows that the page file belongs to this checkpoint.
    seal: Version,
    pub(crate) databases: Databases,
}

/// A node's page file, and the checkpoints that name its slots.
#[derive(Debug)]
pub struct Checkpoints<D: Disk> {
    disk: D,
    /// The size of the data above which snapshots are checkpoints, in bytes.
    above: u64,
    state: Mutex<State>,
    /// Whether a checkpoint is held. The log writer reads this, and must not wait for the lock.
    is_any_held: Arc<AtomicBool>,
    /// See [`Checkpoints::erase_free_slots`]. The event loop sets this, and must not wait for the lock.
    is_erasure_wanted: AtomicBool,
    failed_sync: OnceLock<DiskError>,
}

#[derive(Default)]
struct State {
    file: Option<PageFile>,
    /// Deleted page files that versions still read.
    retired: Vec<PageFile>,
    held: BTreeMap<SnapshotName, Arc<Checkpoint>>,
    /// The checkpoint before which values were deleted. While it is held, every slot is erased once it is free.
    erasing_before: Option<SnapshotName>,
    /// The number of checkpoints that are being written.
    writers: usize,
    /// What each page file calls when it has a damaged slot.
    repairer: Option<Notice>,
    /// The data has outgrown the largest page file that this process can have.
    is_outgrown: bool,
    is_closed: bool,
}

impl State {
    fn files(&self) -> Vec<PageFile> {
        Vec::from_iter(self.file.iter().chain(&self.retired).cloned())
    }
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.held.keys()).finish()
    }
}

impl<D: Disk> Checkpoints<D> {
    /// Takes over the checkpoint from which a node has started, or deletes a page file that a crash has left without one.
    /// No older checkpoint may be left on the disk.
    pub fn new(disk: D, above: u64, loaded: Option<(SnapshotName, Checkpoint)>) -> Checkpoints<D> {
        let checkpoints = Checkpoints {
            disk,
            above,
            state: Mutex::default(),
            is_any_held: Arc::default(),
            is_erasure_wanted: AtomicBool::new(false),
            failed_sync: OnceLock::new(),
        };
        match loaded {
            Some((name, checkpoint)) => {
                lock(&checkpoints.state).file = Some(checkpoint.file.clone());
                checkpoints.hold(name, checkpoint);
            }
            None => _ = checkpoints.remove_page_file(),
        }
        checkpoints
    }

    /// Returns the flag that says whether the directory has a checkpoint.
    pub fn presence(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.is_any_held)
    }

    /// Returns the error of a failed sync, which must stop the node.
    pub fn failed_sync(&self) -> Option<&DiskError> {
        self.failed_sync.get()
    }

    /// Returns a checkpoint that has been written or loaded, unless it has been deleted.
    pub fn get(&self, meta: &SnapshotMeta) -> Option<Arc<Checkpoint>> {
        lock(&self.state).held.get(&name_of(meta)).cloned()
    }

    /// Returns the newest checkpoint, which may not have been published yet.
    fn newest(&self) -> Option<(SnapshotName, Arc<Checkpoint>)> {
        let state = lock(&self.state);
        let (name, checkpoint) = state.held.last_key_value()?;
        Some((*name, checkpoint.clone()))
    }

    /// Returns the index of the newest checkpoint if its page file has been deleted or replaced.
    pub(crate) fn lost(&self) -> Option<u64> {
        let (name, checkpoint) = self.newest()?;
        matches!(checkpoint.file.is_linked(), Ok(false)).then_some(name.index)
    }

    fn set_repairer(&self, repairer: Option<Notice>) {
        let mut state = lock(&self.state);
        for file in state.files() {
            file.set_repairer(repairer.clone());
        }
        state.repairer = repairer;
    }

    /// Begins a checkpoint, or returns `None` if a snapshot of this many bytes should contain its pages.
    ///
    /// # Errors
    /// The page file cannot be opened.
    pub fn begin(&self, bytes: u64) -> io::Result<Option<Begun<'_, D>>> {
        let mut state = lock(&self.state);
        // An ordinary snapshot would fail at a damaged page, which a checkpoint only has to name.
        let is_damaged = (state.file.iter()).any(|file| !file.damaged_slots().is_empty());
        let is_wanted = wants_checkpoint(self.above, !state.held.is_empty(), bytes);
        if state.is_closed || !(is_wanted || is_damaged) {
            return Ok(None);
        }
        if state.is_outgrown {
            log::warn!(
                "{PAGE_FILE} is at this process's limit for address space or file size, so this snapshot contains all data"
            );
            return Ok(None);
        }
        // The first checkpoint stores every page in full. An ordinary snapshot is compressed, and may still fit.
        if state.held.is_empty() && self.lacks_space_for(bytes) {
            log::warn!("no space for {PAGE_FILE}, so this snapshot contains all data");
            return Ok(None);
        }
        let pages = match self.page_writer(&mut state) {
            Err(error) if state.file.is_none() => {
                log::warn!("cannot use {PAGE_FILE}, so this snapshot contains all data: {error}");
                self.remove_page_file();
                return Ok(None);
            }
            pages => pages?,
        };
        state.writers += 1;
        let mut held = state.held.values();
        Ok(Some(Begun {
            earlier: held.rfind(|it| it.file.is_same(&pages.file)).cloned(),
            pages,
            checkpoints: self,
        }))
    }

    /// Beside the pages, the log and the changes of the next checkpoints need room: three times the data, if all of it is rewritten.
    /// A file system that does not know its size reports zero.
    fn lacks_space_for(&self, bytes: u64) -> bool {
        let needed = bytes.saturating_add(bytes.saturating_mul(3).min(HEADROOM_MAX));
        let space = self.disk.directory().and_then(|it| Space::at(it).ok());
        space.is_some_and(|it| it.size > 0 && it.free < needed)
    }

    fn page_writer(&self, state: &mut State) -> io::Result<PageWriter<'_, D>> {
        if let Some(file) = &state.file
            && !file.is_linked()?
        {
            log::error!("{PAGE_FILE} has been deleted or replaced: writing it again");
            state.retired.extend(state.file.take());
        }
        let file = match &state.file {
            Some(file) => file.clone(),
            None => {
                self.remove_page_file();
                self.disk.create(PAGE_FILE).map_err(io::Error::other)?;
                let file = PageFile::open(&list::page_file_path(&self.disk)?)?;
                file.set_repairer(state.repairer.clone());
                state.file.insert(file).clone()
            }
        };
        PageWriter::new(&self.disk, file, &self.failed_sync)
    }

    /// Makes the next snapshots ordinary ones if this error would hit every checkpoint.
    fn record_failure(&self, error: &io::Error) {
        lock(&self.state).is_outgrown |= error.kind() == io::ErrorKind::FileTooLarge;
    }

    fn hold(&self, name: SnapshotName, checkpoint: Checkpoint) {
        let mut state = lock(&self.state);
        state.held.insert(name, Arc::new(checkpoint));
        self.is_any_held.store(true, Ordering::Release);
    }

    /// Has [`Checkpoints::tidy`] erase the slots of earlier checkpoints, including those that a reader still needs for a while.
    pub(crate) fn erase_free_slots(&self) {
        self.is_erasure_wanted.store(true, Ordering::Relaxed);
    }

    /// Releases the checkpoints that have been deleted, and returns free slots to the file system. Without a checkpoint, it
    /// deletes the page file.
    pub fn tidy(&self) {
        let mut state = lock(&self.state);
        if state.is_closed {
            return;
        }
        let (gone, held): (BTreeMap<_, _>, _) = (std::mem::take(&mut state.held).into_iter())
            .partition(|(name, _)| is_deleted(&self.disk, *name));
        state.held = held;
        self.is_any_held
            .store(!state.held.is_empty(), Ordering::Release);
        let is_needed = !state.held.is_empty() || state.writers > 0;
        if !is_needed && let Some(file) = state.file.take() {
            state.retired.push(file);
            if self.remove_page_file() {
                log::info!("deleted {PAGE_FILE}, which no snapshot needs");
            }
        }
        state.retired.retain(|file| !file.is_unused());
        if self.is_erasure_wanted.swap(false, Ordering::Relaxed) {
            state.erasing_before = state.held.keys().next_back().copied();
        }
        let erases = (state.erasing_before).is_some_and(|name| state.held.contains_key(&name));
        let files = state.files();
        drop(state);
        for checkpoint in gone.into_values() {
            checkpoint.file.clone().discard(checkpoint);
        }
        files.iter().for_each(PageFile::trim);
        if erases {
            files.iter().for_each(PageFile::erase_free_slots);
        }
    }

    /// Returns whether there was one. A file that cannot be deleted is only a waste of space.
    fn remove_page_file(&self) -> bool {
        let removed = self.disk.remove(PAGE_FILE);
        if let Err(error) = &removed
            && !error.is_not_found()
        {
            log::warn!("{error}");
        }
        removed.is_ok()
    }

    /// Ends all changes to the page file. Call this before unlocking the directory, since a receiver may still be running.
    pub fn close(&self) {
        let mut state = lock(&self.state);
        for file in state.file.iter().chain(&state.retired) {
            file.close();
        }
        *state = State {
            writers: state.writers,
            is_closed: true,
            ..State::default()
        };
    }
}

/// A checkpoint that is being written.
#[derive(Debug)]
pub struct Begun<'a, D: Disk> {
    checkpoints: &'a Checkpoints<D>,
    pages: PageWriter<'a, D>,
    /// The newest checkpoint in the same page file.
    earlier: Option<Arc<Checkpoint>>,
}

impl<D: Disk> Begun<'_, D> {
    /// Writes a checkpoint of `databases` under temporary names. Returns its metadata, and the stored versions in the same
    /// order.
    ///
    /// # Errors
    /// The disk is full or has failed, or `space` is wanted back. What was written is free again.
    pub fn write(
        mut self,
        meta: SnapshotMeta,
        databases: &[(Bytes, Version)],
        space: &SnapshotSpace,
    ) -> io::Result<(SnapshotMeta, Databases)> {
        let gives_up = || space.is_reclaimed() || space.is_abandoned();
        self.complete(meta, databases, &gives_up)
    }

    /// Like [`Begun::write`], for the data of a snapshot that is arriving. Its pages go straight to the page file.
    ///
    /// # Errors
    /// The stream has failed or is malformed, or the disk is full or has failed.
    pub fn receive(
        mut self,
        meta: SnapshotMeta,
        stream: &mut impl Read,
    ) -> io::Result<(SnapshotMeta, Databases)> {
        // Holding it for the whole transfer would save nothing.
        self.earlier = None;
        let received =
            snapshot::read_snapshot_with(stream, |it, count| self.pages.receive(it, count));
        let received = received.inspect_err(|error| self.checkpoints.record_failure(error))?;
        // The WAL in a snapshot of C dqlite has left some pages in memory.
        self.complete(meta, &received, &|| false)
    }

    fn complete(
        &mut self,
        meta: SnapshotMeta,
        databases: &[(Bytes, Version)],
        gives_up: &dyn Fn() -> bool,
    ) -> io::Result<(SnapshotMeta, Databases)> {
        let list = list::create(&self.checkpoints.disk, meta, databases)?;
        let earlier = self.earlier.iter().flat_map(|it| &it.databases);
        let earlier = earlier.map(|(name, version)| (name, version)).collect();
        let checkpoint = match self.pages.store(databases, &earlier, gives_up) {
            Ok(checkpoint) => checkpoint,
            Err(error) => {
                list.abort();
                self.checkpoints.record_failure(&error);
                return Err(error);
            }
        };
        match list::write(list, &checkpoint) {
            Ok(meta) => {
                let stored = checkpoint.databases.clone();
                if lock(&self.checkpoints.state).held.is_empty() {
                    log::warn!(
                        "wrote a first checkpoint: the data is now in {PAGE_FILE}, which C dqlite cannot read. To go back \
                         to it, set --checkpoint-above never (DQ_CHECKPOINT_ABOVE=never in the C library, \
                         NodeBuilder::checkpoint_above(None) in Rust)"
                    );
                }
                self.checkpoints.hold(name_of(&meta), checkpoint);
                Ok((meta, stored))
            }
            Err(error) => {
                self.pages.file.discard(checkpoint);
                Err(io::Error::other(error))
            }
        }
    }
}

impl<D: Disk> Drop for Begun<'_, D> {
    fn drop(&mut self) {
        lock(&self.checkpoints.state).writers -= 1;
    }
}

/// Returns whether a snapshot's file is certainly gone.
fn is_deleted<D: Disk>(disk: &D, name: SnapshotName) -> bool {
    let file = FileName::Snapshot(name);
    // In this order, so that it cannot be missed while it is renamed.
    let candidates = [names::temporary(&file), file.to_string()];
    (candidates.iter()).all(|name| disk.open(name).is_err_and(|error| error.is_not_found()))
}

/// Returns the name under which a snapshot is stored.
pub fn name_of(meta: &SnapshotMeta) -> SnapshotName {
    SnapshotName {
        term: meta.term,
        index: meta.index,
        timestamp: meta.timestamp,
    }
}
