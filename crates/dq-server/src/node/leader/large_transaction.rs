//! The leader's side of large transactions. Those that are too large for one log entry are replicated in chunks.
//!
//! ```text
//!   job commits ─▶ chunk 0 ─▶ chunk 1 ─▶ … ─▶ last chunk ─▶ new head, then like any other write
//!                    └─────────┴── each is proposed once the previous one is applied
//! ```
//!
//! To the rest of the node, the job is still running until its last chunk is proposed: it keeps the write lock and the
//! head does not move. So nothing depends on the transaction while it can still fail on its own. Its pages are hashed
//! and written one chunk at a time, and other clients are served in between. If leadership is lost first, the log
//! decides what happens to the chunks: see [`Unfinished`](crate::node::databases::apply::Unfinished).
//!
//! An entry is sent, stored and applied as a unit, so a large one delays every client and takes memory on every node. dq accepts
//! that up to 256 MiB, because C dqlite can read such entries, and cannot read chunks. A small machine cannot afford it, so there
//! chunks begin earlier, unless a member has shown that it cannot read them. One that is down, and was not last heard as dq, gets
//! a single entry if the others can hold that: it might be needed for the majority that commits the transaction.
//!
//! A transaction that fits into one entry waits in the same queue while the [budget](super::bulk_budget) has no room for it.

use bytes::Bytes;
use dq_raft::EntryKind;
use dq_vfs::{Access, PAGE_SIZE, Version, Write, WriteSet};
use dq_wire::{encode_piece_header, encode_undo};

use super::bulk_budget::Charge;
use super::head::{Head, payload};
use crate::error::FULL;
use crate::exec::{Finished, Outcome};
use crate::node::databases::apply::Frames;
use crate::node::databases::base_id;
use crate::node::gate::{Attempt, Reason, Verdict};
use crate::node::sessions::connection::{Conn, ConnId};
use crate::node::{Leadership, Replica, ruled_out};

/// The largest entry that replaces a whole database, as a restore does. Publishing an entry holds up the heartbeats, so a leader with
/// little CPU time would be deposed at each attempt, and unlike other transactions, this one cannot be split by its user.
const LOAD_BYTES_MAX: usize = 16 << 20;

/// A transaction that is replicated as several entries, or that waits for room in the budget.
#[derive(Debug)]
pub(crate) struct LargeTransaction {
    pub(crate) conn: ConnId,
    database: Bytes,
    /// The serial number of its session.
    session: u64,
    /// The job that ran it, minus its write set. `None` if a page client has sent it.
    finished: Option<Finished>,
    write_set: WriteSet,
    /// It fits into the log's preallocated space, or the disk has been measured since it arrived.
    is_measured: bool,
    /// The number of chunks applied so far.
    chunks: u32,
    /// The number of pages in those chunks.
    applied: usize,
    /// The log index and page count of the chunk in flight.
    proposed: Option<(u64, usize)>,
}

impl LargeTransaction {
    /// Returns the next `count` pages as a chunk.
    fn chunk(&self, count: usize, base: &Version) -> Frames {
        let end = self.applied + count;
        Frames {
            database: self.database.clone(),
            tx_id: base_id(base),
            deltas: None,
            chunk: Some((self.chunks, end == self.write_set.pages.len())),
            pages: self.write_set.pages[self.applied..end].to_vec(),
        }
    }
}

/// Returns the header of a chunk's log entry.
fn header(frames: &Frames) -> Vec<u8> {
    let numbers: Vec<u32> = frames.pages.iter().map(|(no, _)| no.0).collect();
    let chunk = frames.chunk.unwrap_or_default();
    encode_piece_header(&frames.database, frames.tx_id, chunk, numbers)
}

impl Leadership {
    pub(crate) fn space_measured(&mut self) {
        for large in self.leader.iter_mut().flat_map(|it| &mut it.large) {
            large.is_measured = true;
        }
    }

    fn pop_large(&mut self) -> Option<LargeTransaction> {
        self.leader.as_mut()?.large.pop_front()
    }
}

impl Replica {
    /// Takes ownership of a job whose transaction needs several entries, or has to wait. Any other job is handed back.
    pub(crate) fn take_large(
        &mut self,
        conn: &mut Conn,
        mut finished: Finished,
    ) -> Option<Finished> {
        let [write_set] = &finished.write_sets[..] else {
            return Some(finished);
        };
        if !self.must_queue(conn, write_set) {
            return Some(finished);
        }
        let session = conn.session.as_mut();
        let session = session.filter(|session| session.serial == finished.session);
        let (Some(session), Some(request), Some(leader)) =
            (session, &mut conn.request, &mut self.leadership.leader)
        else {
            return Some(finished);
        };
        // An invalid write set is rejected on the ordinary path.
        let is_valid = |head: &&Head| {
            head.lock.is_held_by(conn.id)
                && head.version.number() == write_set.base
                && head
                    .version
                    .check_size(&write_set.pages, write_set.page_count)
        };
        let head = leader.heads.get(&session.database).filter(is_valid);
        if head.is_none() {
            return Some(finished);
        }
        // The job no longer reads its version, so neither the timeout nor the old-page limit may abort it.
        request.time.pause(self.now);
        session.outdated = false;
        self.databases.pins.unpin(conn.id);
        let write_set = finished.write_sets.remove(0);
        leader.large.push_back(LargeTransaction {
            conn: conn.id,
            database: session.database.clone(),
            session: finished.session,
            finished: Some(finished),
            is_measured: !self.settings.needs_measurement(write_set.pages.len()),
            write_set,
            chunks: 0,
            applied: 0,
            proposed: None,
        });
        None
    }

    /// Like [`Replica::take_large`], for the checked commit of a page client.
    pub(crate) fn take_large_pages(
        &mut self,
        conn: &Conn,
        write_set: WriteSet,
    ) -> Option<WriteSet> {
        let must_queue = self.must_queue(conn, &write_set);
        let (true, Some(session), Some(leader)) =
            (must_queue, &conn.session, &mut self.leadership.leader)
        else {
            return Some(write_set);
        };
        leader.large.push_back(LargeTransaction {
            conn: conn.id,
            database: session.database.clone(),
            session: session.serial,
            finished: None,
            is_measured: !self.settings.needs_measurement(write_set.pages.len()),
            write_set,
            chunks: 0,
            applied: 0,
            proposed: None,
        });
        None
    }

    /// Returns whether a commit waits for the next [host report](Replica::set_host).
    pub fn awaits_measurement(&self) -> bool {
        (self.leadership.leader.iter()).any(|leader| leader.large.iter().any(|it| !it.is_measured))
    }

    fn needs_chunks(&self, write_set: &WriteSet) -> bool {
        let size = write_set.pages.len() * PAGE_SIZE;
        let is_presumed =
            |id| size > self.settings.entry_bytes_safe || self.raft.members.on_dq.contains(&id);
        let is_large_load = size > LOAD_BYTES_MAX
            && write_set.pages.len() == write_set.page_count as usize
            && !self.settings.follows_c_dqlite;
        let fits = size <= self.settings.chunks_above && !is_large_load
            || size <= self.settings.entry_bytes_max
                && self.raft.driver.objects_to_pieces(is_presumed).is_some();
        !fits
    }

    /// Returns whether a transaction cannot be published now. Otherwise it is charged to the budget.
    fn must_queue(&mut self, conn: &Conn, write_set: &WriteSet) -> bool {
        if self.needs_chunks(write_set) {
            return true;
        }
        let (Some(session), Some(leader)) = (&conn.session, &self.leadership.leader) else {
            return false;
        };
        if leader.bulk.covers(&session.database, write_set) {
            return false;
        }
        if self.settings.needs_measurement(write_set.pages.len()) {
            return true;
        }
        // Smaller transactions could otherwise keep the budget from ever having room for the one that waits.
        let waits_for_room =
            |first: &LargeTransaction| first.chunks == 0 && !self.needs_chunks(&first.write_set);
        if leader.large.front().is_some_and(waits_for_room) {
            return true;
        }
        !self.charge_budget(Charge::of(&session.database, write_set))
    }

    /// Charges a transaction to the budget, and returns true, if there is room for it.
    fn charge_budget(&mut self, charge: Charge) -> bool {
        let Some(leader) = &mut self.leadership.leader else {
            return ruled_out("only a leader publishes transactions");
        };
        leader.bulk.retain(|name, base| {
            let database = self.databases.by_name.get(name);
            leader.heads.get(name).is_some_and(Head::is_ahead)
                && database.is_some_and(|database| database.committed.number() <= base)
        });
        leader.bulk.admit(charge, self.settings.chunks_above)
    }

    /// Proposes the next chunk of the first large transaction, once the previous chunk is applied. If the transaction needs
    /// no chunks, it is published once the budget has room.
    pub(crate) fn propose_chunk(&mut self) {
        let serving = self.leadership.serving();
        let Some(large) = serving.and_then(|leader| leader.large.front()) else {
            return;
        };
        if large.proposed.is_some() || self.raft.driver.transferring() {
            return;
        }
        let conn = self.sessions.get(large.conn);
        let session = conn.and_then(|conn| conn.session.as_ref());
        let is_open = session.is_some_and(|session| session.serial == large.session);
        let leader = serving.filter(|_| is_open);
        let head = leader.and_then(|leader| leader.heads.get(&large.database));
        let Some(head) = head else {
            return self.abort_large(FULL.code, FULL.message);
        };
        let (id, pages, is_first) = (large.conn, large.write_set.pages.len(), large.chunks == 0);
        let (base, is_ahead) = (head.version.clone(), head.is_ahead());
        let is_whole = is_first && !self.needs_chunks(&large.write_set);
        let left = pages - large.applied;
        let count = left.min((self.settings.chunk_bytes / PAGE_SIZE).max(1));
        let is_measured = large.is_measured;
        let attempt = if is_first {
            Attempt::Large { pages, is_measured }
        } else {
            Attempt::Commit { shrinks: false }
        };
        match self.ask_gate_by_id(id, attempt) {
            Verdict::Go => {}
            Verdict::Wait(_) => return,
            Verdict::Refuse(reason) => {
                let (id, size) = (self.settings.id, (pages * PAGE_SIZE) >> 20);
                log::warn!(
                    "node {id}: aborted a transaction of {size} MiB because the disk is full"
                );
                return self.refuse_large(reason);
            }
        }
        if is_whole {
            return self.publish_whole();
        }
        if is_ahead {
            return; // transactions before it are under way
        }
        if is_first
            && pages * PAGE_SIZE > self.settings.entry_bytes_max
            && self.raft.driver.not_known_to_read_pieces().is_some()
        {
            // A member joined after the job finished. It may be needed for the quorum, and may not support chunks.
            return self.abort_large(FULL.code, FULL.message);
        }
        if count == left
            && let Verdict::Refuse(reason) = self.ask_gate_by_id(id, Attempt::Publish { pages: 0 })
        {
            return self.refuse_large(reason);
        }
        let Some(large) = self.leadership.serving().and_then(|it| it.large.front()) else {
            return ruled_out("the transaction is still queued");
        };
        let frames = large.chunk(count, &base);
        if count == left {
            return self.publish_large(frames, &base);
        }
        let index = self.raft.driver.last_index() + 1;
        let pages = frames.pages.iter().map(|(_, page)| page);
        let entry = payload(header(&frames), pages, None);
        let proposed = vec![(EntryKind::Command, entry)];
        let outcome = self.raft.driver.propose(self.now, proposed);
        if outcome.as_ref().is_ok_and(|last| *last == index) {
            let leader = self.leadership.leader.as_mut();
            if let Some(large) = leader.and_then(|leader| leader.large.front_mut()) {
                large.proposed = Some((index, count));
            }
        } else {
            self.proposal_refused(&outcome);
        }
    }

    fn ask_gate_by_id(&mut self, id: ConnId, attempt: Attempt<'_>) -> Verdict {
        let mut verdict = Verdict::Go;
        self.with(id, |node, conn| verdict = node.ask_gate(conn, attempt));
        verdict
    }

    /// If the entry at `index` is a non-final chunk proposed by this leader, returns its pages.
    pub(crate) fn own_chunk(&mut self, index: u64) -> Option<Frames> {
        let large = self.leadership.leader.as_mut()?.large.front_mut()?;
        let (_, count) = large.proposed.take_if(|(at, _)| *at == index)?;
        let base = &self.databases.by_name.get(&large.database)?.committed;
        let frames = large.chunk(count, base);
        large.applied += count;
        large.chunks += 1;
        Some(frames)
    }

    /// Advances the head with a transaction's last chunk, and completes its job.
    fn publish_large(&mut self, frames: Frames, base: &Version) {
        let number = self.databases.next_version();
        let (name, begin, pages) = (
            frames.database.clone(),
            header(&frames),
            frames.pages.clone(),
        );
        let version = match self.databases.unfinished.foresee(frames, base, number) {
            Ok(version) => version,
            Err(why) => {
                log::error!("node {}: a commit was refused: {why}", self.settings.id);
                return self.abort_large(FULL.code, FULL.message);
            }
        };
        let large = self.leadership.pop_large();
        let (Some(large), Some(head)) = (large, self.leadership.head(&name)) else {
            return ruled_out("a last chunk has a transaction and a head");
        };
        head.publish_last_chunk(begin, &pages, version.clone());
        self.with(large.conn, |node, conn| {
            let goes_on =
                (large.finished.as_ref()).is_some_and(|it| matches!(it.outcome, Outcome::Yield));
            node.leadership
                .record_published(conn, &name, pages.len(), number, goes_on);
            match large.finished {
                Some(mut finished) => {
                    finished.handle.db().published(&version);
                    node.finished(conn, finished);
                }
                None => node.pages_published(conn, &name, &version),
            }
        });
    }

    /// Publishes the first large transaction as a single entry, if the budget has room. None of its chunks has been proposed.
    fn publish_whole(&mut self) {
        let Some(first) = self.leadership.serving().and_then(|it| it.large.front()) else {
            return ruled_out("only a queued transaction is published");
        };
        if !self.charge_budget(Charge::of(&first.database, &first.write_set)) {
            return;
        }
        let Some(large) = self.leadership.pop_large() else {
            return ruled_out("the transaction that was charged is queued");
        };
        self.with(large.conn, |node, conn| match large.finished {
            Some(mut finished) => {
                finished.write_sets.push(large.write_set);
                node.finished(conn, finished);
            }
            None => node.publish_pages(conn, &large.database, &large.write_set),
        });
    }

    fn refuse_large(&mut self, reason: Reason) {
        let (code, message) = self.explain(reason);
        self.abort_large(code, &message);
    }

    /// Fails the first large transaction, and tells all nodes to discard its chunks.
    fn abort_large(&mut self, code: u64, message: &str) {
        let Some(large) = self.leadership.pop_large() else {
            return ruled_out("only a queued transaction is aborted");
        };
        // A job's connection still references the pages, and frees them on a thread that can afford the time.
        drop(large.write_set);
        match large.finished {
            Some(finished) => self.abort_large_job(
                large.conn,
                &large.database,
                finished,
                Outcome::failed(code, message),
            ),
            None => self.with(large.conn, |node, conn| {
                if (conn.session.as_ref()).is_some_and(|session| session.serial == large.session) {
                    node.abort_page_commit(conn, &large.database, code, message);
                }
            }),
        }
        if large.chunks > 0 {
            let undo = (EntryKind::Command, Bytes::from(encode_undo(0)).into());
            let outcome = self.raft.driver.propose(self.now, vec![undo]);
            if outcome.is_err() {
                self.proposal_refused(&outcome);
            }
        }
    }

    fn abort_large_job(
        &mut self,
        id: ConnId,
        database: &Bytes,
        mut finished: Finished,
        outcome: Outcome,
    ) {
        if let Some(head) = self.leadership.head(database) {
            // SQLite believes it has committed. Granting the head again reverts that.
            finished.handle.db().grant(Access {
                pin: head.version.clone(),
                write: Write::None,
            });
        }
        finished.outcome = outcome;
        self.with(id, |node, conn| {
            if let Some(session) = &mut conn.session {
                session.is_void |= session.serial == finished.session;
            }
            node.finished(conn, finished);
        });
    }
}
