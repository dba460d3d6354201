//! Transactions that are too large for one entry, as the leader that has run them.
//!
//! ```text
//!   a job has committed ─▶ piece 0 ─▶ piece 1 ─▶ … ─▶ last piece ─▶ the next head: from here on as any other write
//!                            └─────────┴── each is proposed when the one before it is applied
//! ```
//!
//! To the rest of the node, the job has not ended before its last piece is proposed: it keeps the write lock, and the
//! head stays as it is. So nothing depends on the transaction while it can still fail alone, and its pages are hashed
//! and written piece by piece, between which other clients are served. The log decides what becomes of the pieces if the
//! leadership ends first: see [`pieces`](super::pieces).

use bytes::Bytes;
use dq_raft::EntryKind;
use dq_vfs::{Access, PAGE_SIZE, Version, Write, WriteSet};
use dq_wire::{encode_piece_header, encode_undo};

use super::change::Frames;
use super::database::base_id;
use super::{Leadership, Node};
use crate::error::FULL;
use crate::exec::{Finished, Outcome};
use crate::node::head::{Head, payload};
use crate::node::session::{Conn, ConnId};

/// A transaction that becomes several entries.
#[derive(Debug)]
pub(super) struct Large {
    conn: ConnId,
    database: Bytes,
    /// The job that has run it, without its write set.
    finished: Finished,
    write_set: WriteSet,
    /// Pieces that are applied.
    pieces: u32,
    /// Pages of these pieces.
    applied: usize,
    /// Index and number of pages of the piece that is not applied.
    proposed: Option<(u64, usize)>,
}

impl Large {
    /// Returns the next `count` pages as a piece.
    fn piece(&self, count: usize, base: &Version) -> Frames {
        let end = self.applied + count;
        Frames {
            database: self.database.clone(),
            tx_id: base_id(base),
            piece: Some((self.pieces, end == self.write_set.pages.len())),
            pages: self.write_set.pages[self.applied..end].to_vec(),
        }
    }
}

/// Returns what comes before the pages in the log entry for a piece of a transaction.
fn header(frames: &Frames) -> Vec<u8> {
    let numbers: Vec<u32> = frames.pages.iter().map(|(no, _)| no.0).collect();
    let piece = frames.piece.unwrap_or_default();
    encode_piece_header(&frames.database, frames.tx_id, piece, numbers)
}

impl Leadership {
    fn pop_large(&mut self) -> Option<Large> {
        self.leader.as_mut()?.large.pop_front()
    }
}

impl Node {
    /// Takes over a job whose transaction needs several entries. Returns any other one.
    pub(super) fn take_large(
        &mut self,
        conn: &mut Conn,
        mut finished: Finished,
    ) -> Option<Finished> {
        let [write_set] = &finished.write_sets[..] else {
            return Some(finished);
        };
        let size = write_set.pages.len() * PAGE_SIZE;
        let session = conn.session.as_mut();
        let session = session.filter(|session| session.serial == finished.session);
        let (Some(session), Some(request), Some(leader)) =
            (session, &mut conn.request, &mut self.leadership.leader)
        else {
            return Some(finished);
        };
        // Others than these are refused as any transaction is.
        let is_sound = |head: &&Head| {
            head.lock.is_held_by(conn.id)
                && head.version.number() == write_set.base
                && head
                    .version
                    .check_size(&write_set.pages, write_set.page_count)
        };
        let head = leader.heads.get(&session.database).filter(is_sound);
        let fits = size <= self.settings.pieces_above
            || size <= self.settings.entry_bytes_max
                && self.raft.driver.not_known_to_read_pieces().is_some();
        if fits || head.is_none() {
            return Some(finished);
        }
        // Nothing reads its version any more, and neither its time nor old pages can end it.
        request.time.pause(self.now);
        session.outdated = false;
        self.databases.readers.let_go(conn.id);
        let write_set = finished.write_sets.remove(0);
        leader.large.push_back(Large {
            conn: conn.id,
            database: session.database.clone(),
            finished,
            write_set,
            pieces: 0,
            applied: 0,
            proposed: None,
        });
        None
    }

    /// Proposes the next piece of the first large transaction, if the one before it is applied.
    pub(super) fn propose_piece(&mut self) {
        let serving = self.leadership.serving();
        let Some(large) = serving.and_then(|leader| leader.large.front()) else {
            return;
        };
        if large.proposed.is_some() || self.raft.driver.transferring() {
            return;
        }
        let conn = self.sessions.get(large.conn);
        let session = conn.and_then(|conn| conn.session.as_ref());
        let is_open = session.is_some_and(|session| session.serial == large.finished.session);
        let leader = serving.filter(|_| is_open);
        let head = leader.and_then(|leader| leader.heads.get(&large.database));
        let Some(head) = head else {
            return self.give_up_large();
        };
        if self.raft.driver.is_disk_full() {
            log::warn!(
                "node {}: the disk is full: a transaction of {} MiB is given up",
                self.settings.id,
                (large.write_set.pages.len() * PAGE_SIZE) >> 20
            );
            return self.give_up_large();
        }
        if head.is_ahead() {
            return; // transactions before it are under way
        }
        if large.pieces == 0 && self.raft.driver.not_known_to_read_pieces().is_some() {
            // A member has joined since the job has ended: its disk may be needed, and it may take no pieces.
            return self.take_back_large();
        }
        let base = head.version.clone();
        let left = large.write_set.pages.len() - large.applied;
        let count = left.min((self.settings.piece_bytes / PAGE_SIZE).max(1));
        let frames = large.piece(count, &base);
        if count == left {
            return self.publish_large(frames, &base);
        }
        let index = self.raft.driver.last_index() + 1;
        let entry = payload(header(&frames), frames.pages.iter().map(|(_, page)| page));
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

    /// Returns the pages of an entry of this leader's that is a piece of a transaction, but not the last one.
    pub(super) fn own_piece(&mut self, index: u64) -> Option<Frames> {
        let large = self.leadership.leader.as_mut()?.large.front_mut()?;
        let (_, count) = large.proposed.take_if(|(at, _)| *at == index)?;
        let base = &self.databases.by_name.get(&large.database)?.committed;
        let frames = large.piece(count, base);
        large.applied += count;
        large.pieces += 1;
        Some(frames)
    }

    /// Makes the next head of a transaction of which only the last piece is left, and goes on with its job.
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
                return self.give_up_large();
            }
        };
        let large = self.leadership.pop_large();
        let (Some(large), Some(head)) = (large, self.leadership.head(&name)) else {
            return;
        };
        head.publish_last_piece(begin, &pages, version.clone());
        let mut finished = large.finished;
        finished.handle.db().published(&version);
        self.with(large.conn, |node, conn| {
            node.leadership
                .note_published(conn, &name, pages.len(), number);
            node.finished(conn, finished);
        });
    }

    /// Makes a single entry of the first large transaction, of which nothing is proposed, or fails it.
    fn take_back_large(&mut self) {
        let max = self.settings.entry_bytes_max;
        let fits = |large: &Large| large.write_set.pages.len() * PAGE_SIZE <= max;
        let leader = self.leadership.leader.as_mut();
        let leader = leader.filter(|leader| leader.large.front().is_some_and(fits));
        let Some(large) = leader.and_then(|leader| leader.large.pop_front()) else {
            return self.give_up_large();
        };
        let mut finished = large.finished;
        finished.write_sets.push(large.write_set);
        self.with(large.conn, |node, conn| node.finished(conn, finished));
    }

    /// Fails the first large transaction. The nodes drop its pieces.
    fn give_up_large(&mut self) {
        let Some(large) = self.leadership.pop_large() else {
            return;
        };
        let mut finished = large.finished;
        // The connection still has the pages, and frees them where that may take long.
        drop(large.write_set);
        if let Some(head) = self.leadership.head(&large.database) {
            // SQLite believes to have committed: another grant takes that back.
            finished.handle.db().grant(Access {
                pin: head.version.clone(),
                write: Write::None,
            });
        }
        finished.outcome = Outcome::failed(FULL.code, FULL.message);
        self.with(large.conn, |node, conn| {
            if let Some(session) = &mut conn.session {
                session.is_void |= session.serial == finished.session;
            }
            node.finished(conn, finished);
        });
        if large.pieces > 0 {
            let undo = (EntryKind::Command, Bytes::from(encode_undo(0)).into());
            let outcome = self.raft.driver.propose(self.now, vec![undo]);
            if outcome.is_err() {
                self.proposal_refused(&outcome);
            }
        }
    }
}
