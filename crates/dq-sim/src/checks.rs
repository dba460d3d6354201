//! Safety invariants that must hold at all times, under any faults.
//!
//! - Election safety: there is at most one leader per term.
//! - State machine safety: all nodes agree on each committed entry.
//! - Nodes that have applied the same entries hold the same databases.
//! - The applied index never decreases while a process runs.
//! - A snapshot holds the databases as of its index, and so does a node's snapshot plus log after each restart.
//! - A node's memory use stays within its limits.

pub(crate) mod commit_ids;
pub(crate) mod directory;
pub(crate) mod history;
pub(crate) mod linearizability;
pub(crate) mod messages;
mod pipelining;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use dq_raft::{Driver, EntryKind, LogEntry, Message, RaftRole, SnapshotMeta, Usage};
use dq_server::internals::node::Replica;
use dq_server::internals::node::apply;
use dq_vfs::{Version, Vfs};
use dq_wire::Configuration;
use dq_wire::command::Command;
use xxhash_rust::xxh3::Xxh3;

use crate::c_node::CProcess;

/// How often a leader may resend the same empty append to a follower within [`DUPLICATE_WINDOW`]. Heartbeats are far rarer than
/// this, so exceeding it indicates a busy loop.
const REPEATS_MAX: u64 = 40;
/// The window for counting duplicate appends, in microseconds.
const DUPLICATE_WINDOW: u64 = 50_000;

/// The invariant checker and everything that it has observed so far.
#[derive(Debug, Default)]
pub(crate) struct Checks {
    leaders: BTreeMap<u64, usize>,
    /// Term and hash of every entry that any node knew to be committed.
    committed: BTreeMap<u64, (u64, u64)>,
    /// A summary of all databases at each applied index.
    applied: BTreeMap<u64, Summary>,
    /// Terms that had a candidate or were found on a disk.
    contested_terms: BTreeSet<u64>,
    /// Per node: its term and its last entry's index and term when its configuration was last checked.
    terms: BTreeMap<usize, [u64; 3]>,
    /// The latest empty append from each leader to each follower.
    duplicates: BTreeMap<(usize, u64), Duplicates>,
    /// Per node: the committed entries checked, and the last index applied.
    checked: BTreeMap<usize, (u64, u64)>,
    /// The index and term of entries that were proposed behind an uncommitted one of their database.
    pipelined: Vec<(u64, u64)>,
    /// Peak use of each memory limit, in thousandths.
    pub(crate) peaks: Vec<(&'static str, u64)>,
    /// Number of database comparisons between nodes.
    pub(crate) compared: u64,
    /// Number of chunked transactions whose first chunk, and whose last chunk, was committed.
    pub(crate) in_chunks: [u64; 2],
    /// Number of committed entries with page deltas.
    pub(crate) with_deltas: u64,
    pub(crate) commit_ids: commit_ids::CommitIds,
}

/// A run of identical empty appends from a leader to a follower.
#[derive(Debug, Default)]
struct Duplicates {
    since: u64,
    last: u64,
    /// Number of distinct times at which it was sent. Messages that waited for the disk are all sent at once.
    moments: u64,
    key: [u64; 4],
}

impl Checks {
    /// Records a restart, after which the node's state is checked from scratch.
    pub(crate) fn started(&mut self, node: usize, term: u64) {
        self.checked.remove(&node);
        self.contested_terms.insert(term);
    }

    /// Records the term of a vote request.
    pub(crate) fn sent(&mut self, message: &Message) {
        if let Message::RequestVote(vote) = message
            && !vote.pre_vote
        {
            self.contested_terms.insert(vote.term);
        }
    }

    /// Records a term claimed by a process outside the cluster, which nodes without a leader may adopt.
    pub(crate) fn is_in_term(&mut self, term: u64) {
        self.contested_terms.insert(term);
    }

    /// Checks that a leader is not resending the same message to a follower in a busy loop.
    pub(crate) fn repeats(
        &mut self,
        node: usize,
        to: u64,
        now: u64,
        message: &Message,
    ) -> Result<(), String> {
        let Message::AppendEntries(append) = message else {
            return Ok(());
        };
        let (prev, commit, seq) = (append.prev_index, append.leader_commit, append.stamp.seq);
        let key = [append.term, prev, commit, seq.into()];
        let duplicates = self.duplicates.entry((node, to)).or_default();
        let is_new = duplicates.key != key || !append.entries.is_empty();
        if is_new || now >= duplicates.since + DUPLICATE_WINDOW {
            *duplicates = Duplicates {
                since: now,
                last: 0,
                moments: 0,
                key,
            };
        }
        if now > duplicates.last {
            (duplicates.last, duplicates.moments) = (now, duplicates.moments + 1);
        }
        if duplicates.moments > REPEATS_MAX {
            Err(format!("repeats a message to node {to}: {message:?}"))
        } else {
            Ok(())
        }
    }

    /// Checks that the term had a candidate, and that the active configuration is the latest one in the log.
    fn check_term(&mut self, node: usize, driver: &Driver) -> Result<(), String> {
        let term = driver.term();
        if matches!(driver.role(), RaftRole::Candidate | RaftRole::Leader) {
            self.contested_terms.insert(term);
        }
        let last = driver.last_index();
        let now = [term, last, driver.term_at(last).unwrap_or(0)];
        if let Some(before) = self.terms.insert(node, now)
            && before[0] == now[0]
            && before[1] <= now[1]
            && before[2] == now[2]
        {
            return Ok(());
        }
        if !self.contested_terms.contains(&term) {
            return Err(format!("is in term {term}, which had no candidate"));
        }
        let log = (1..=driver.last_index()).rev();
        let change = log
            .map_while(|index| driver.entry(index))
            .find(|entry| entry.kind == EntryKind::Change);
        if let Some(change) = change
            && Configuration::decode(&change.payload.to_bytes()).as_ref()
                != Ok(driver.configuration())
        {
            return Err(format!(
                "uses the configuration {:?}, and entry {} has another one",
                driver.configuration(),
                change.index
            ));
        }
        Ok(())
    }

    /// Checks that the node's memory is within its bounds.
    fn check_memory(&mut self, machine: &Replica) -> Result<(), String> {
        let mut at = 0;
        let mut beyond = None;
        machine.usage(|Usage { what, held, bound }| {
            if held > bound {
                beyond.get_or_insert((what, held, bound));
            }
            let permille = |held: u64| (held * 1000).checked_div(bound).unwrap_or(0);
            match self.peaks.get_mut(at) {
                // Skip the division in the common case, where this is not a new peak.
                Some((_, most)) if held * 1000 <= bound.saturating_mul(*most) => {}
                Some((_, most)) => *most = permille(held).max(*most),
                None => self.peaks.push((what, permille(held))),
            }
            at += 1;
        });
        match beyond {
            Some((what, held, bound)) => Err(format!("holds {held} {what}, its bound is {bound}")),
            None => Ok(()),
        }
    }

    /// Checks a node after a step.
    pub(crate) fn check_node(&mut self, node: usize, machine: &Replica) -> Result<(), String> {
        let driver = machine.driver();
        self.check_term(node, driver)?;
        self.check_memory(machine)?;
        if let Some(leadership) = driver.leadership() {
            self.leads(node, leadership.term)?;
        }
        let (commit, applied) = (driver.commit_index(), machine.applied_index());
        self.check_entries(node, commit, |index| driver.entry(index))?;
        self.commit_ids
            .check(commit, |index| driver.term_at(index))?;
        self.check_databases(node, applied, || machine.databases())
    }

    /// Checks a C dqlite node after a step.
    pub(crate) fn check_c_node(&mut self, node: usize, process: &CProcess) -> Result<(), String> {
        let c = &process.node;
        if c.role == RaftRole::Leader {
            // A sole voter elects itself without sending vote requests.
            self.contested_terms.insert(c.term);
            self.leads(node, c.term)?;
        }
        if !self.contested_terms.contains(&c.term) {
            return Err(format!("is in term {}, which had no candidate", c.term));
        }
        self.check_entries(node, c.commit(), |index| c.entry(index).cloned())?;
        self.commit_ids
            .check(c.commit(), |index| Some(c.entry(index)?.term))?;
        self.check_databases(node, c.applied(), || process.databases.iter())
    }

    /// Returns the last index that any node knew to be committed.
    pub(crate) fn committed(&self) -> u64 {
        self.committed.keys().next_back().copied().unwrap_or(0)
    }

    /// Returns the leader of a term, if one has been seen.
    pub(crate) fn leader(&self, term: u64) -> Option<usize> {
        self.leaders.get(&term).copied()
    }

    fn leads(&mut self, node: usize, term: u64) -> Result<(), String> {
        match *self.leaders.entry(term).or_insert(node) {
            leader if leader == node => Ok(()),
            leader => Err(format!(
                "leads term {term}, which node {} has led",
                leader + 1
            )),
        }
    }

    /// Checks that this node's committed entries match those of the other nodes.
    fn check_entries(
        &mut self,
        node: usize,
        commit: u64,
        entry: impl Fn(u64) -> Option<LogEntry>,
    ) -> Result<(), String> {
        let (checked, _) = self.checked.entry(node).or_default();
        let from = *checked + 1;
        *checked = commit.max(*checked);
        for index in from..=commit {
            let Some(entry) = entry(index) else {
                continue;
            };
            let content = content(&entry);
            if entry.kind == EntryKind::Command && !self.committed.contains_key(&index) {
                let bytes = entry.payload.to_bytes();
                ends_with_database(index, &bytes)?;
                self.with_deltas += u64::from(entry.has_deltas());
                if let Ok(Command::Piece(chunk)) = Command::decode(&bytes) {
                    self.in_chunks[0] += u64::from(chunk.number == 0);
                    self.in_chunks[1] += u64::from(chunk.last);
                }
            }
            let known = *self.committed.entry(index).or_insert((entry.term, content));
            if known != (entry.term, content) {
                return Err(format!(
                    "entry {index} is committed with term {}, elsewhere with term {}",
                    entry.term, known.0
                ));
            }
        }
        Ok(())
    }

    /// Checks that the databases equal those of other nodes at the same applied index.
    fn check_databases<'a, D: Iterator<Item = (&'a Bytes, &'a Version)>>(
        &mut self,
        node: usize,
        now: u64,
        databases: impl FnOnce() -> D,
    ) -> Result<(), String> {
        let (_, applied) = self.checked.entry(node).or_default();
        let before = std::mem::replace(applied, now);
        if now < before {
            return Err(format!("applied went back from {before} to {now}"));
        }
        if now > before {
            let found = summary(databases());
            self.compare(now, &found)?;
            self.compared += u64::from(self.applied.insert(now, found).is_some());
        }
        Ok(())
    }

    /// Checks that the databases of a snapshot are those of its index.
    pub(crate) fn check_snapshot(
        &self,
        meta: &SnapshotMeta,
        databases: &[(Bytes, Version)],
    ) -> Result<(), String> {
        let found = databases.iter().map(|(name, version)| (name, version));
        self.compare(meta.index, &summary(found))
            .map_err(|why| format!("has a wrong snapshot: {why}"))
    }

    /// Checks that after a restart, replaying the snapshot and log reproduces the databases that the node had at index
    /// `applied`. This does not depend on there being a leader.
    pub(crate) fn check_disk(&self, machine: &Replica, applied: u64) -> Result<(), String> {
        let driver = machine.driver();
        let begin = driver.applied_index();
        // A step may apply several entries, so not all indexes are known.
        let Some((&index, _)) = self.applied.range(begin..=applied.max(begin)).next_back() else {
            return Ok(());
        };
        let databases = machine.databases().map(|(n, v)| (n.clone(), v.clone()));
        let mut databases: Vec<_> = databases.collect();
        let entries = (begin + 1..=index).map_while(|index| driver.entry(index));
        apply::replay(entries, &mut databases)
            .map_err(|why| format!("cannot apply the entries on its disk: {why}"))?;
        databases.sort_by(|(one, _), (other, _)| one.cmp(other));
        let found = databases.iter().map(|(name, version)| (name, version));
        self.compare(index, &summary(found))
            .map_err(|why| format!("has other data on its disk after a restart: {why}"))
    }

    /// Compares databases with those that are known at this index, if any are.
    fn compare(&self, index: u64, found: &Summary) -> Result<(), String> {
        match self.applied.get(&index) {
            Some(known) if known != found => Err(format!(
                "databases differ at index {index}: {} instead of {}",
                text(found),
                text(known)
            )),
            _ => Ok(()),
        }
    }

    /// Compares all databases byte by byte and runs SQLite's integrity check on them.
    pub(crate) fn compare_pages(
        nodes: &[Vec<(&Bytes, &Version)>],
        vfs: &Arc<Vfs>,
    ) -> Result<(), String> {
        let Some(first) = nodes.first() else {
            return Err("no node runs".to_owned());
        };
        let contents = |node: &[(&Bytes, &Version)]| -> BTreeMap<Vec<u8>, Vec<Vec<u8>>> {
            non_empty(node.iter().copied())
                .map(|(name, version)| {
                    let pages = version.pages().map(|page| page.bytes().to_vec());
                    (name.to_vec(), pages.collect())
                })
                .collect()
        };
        let expected = contents(first);
        for node in nodes {
            if contents(node) != expected {
                return Err("the nodes' databases differ at the end".to_owned());
            }
        }
        for (name, version) in non_empty(first.iter().copied()) {
            version
                .quick_check(vfs)
                .map_err(|error| format!("database {name:?} is corrupt: {error}"))?;
        }
        Ok(())
    }
}

/// Returns a hash of an entry's content.
fn content(entry: &LogEntry) -> u64 {
    let mut hash = Xxh3::with_seed(entry.kind as u64);
    for chunk in entry.payload.chunks() {
        hash.update(chunk);
    }
    hash.digest()
}

/// Checks that an entry has no page beyond the resulting end of the database, since C dqlite followers would keep it.
fn ends_with_database(index: u64, bytes: &[u8]) -> Result<(), String> {
    let Ok(Command::Frames(frames)) = Command::decode(bytes) else {
        return Ok(());
    };
    let size = frames.pages().find(|(number, _)| *number == 1);
    let size = size.and_then(|(_, page)| page.get(28..32)?.try_into().ok());
    let size = size.map_or(0, u32::from_be_bytes);
    match frames.pages().map(|(number, _)| number).max() {
        Some(last) if size > 0 && last > size => Err(format!(
            "entry {index} has page {last}, its database ends at {size}"
        )),
        _ => Ok(()),
    }
}

/// Returns the non-empty databases. Empty ones are ignored, since merely opening a database creates one.
fn non_empty<'a>(
    databases: impl Iterator<Item = (&'a Bytes, &'a Version)>,
) -> impl Iterator<Item = (&'a Bytes, &'a Version)> {
    databases.filter(|(_, version)| version.page_count() > 1)
}

/// Databases by name, each as its number of pages and their fingerprint.
type Summary = Vec<(Bytes, (u32, u64))>;

fn summary<'a>(databases: impl Iterator<Item = (&'a Bytes, &'a Version)>) -> Summary {
    let summary = non_empty(databases)
        .map(|(name, version)| (name.clone(), (version.page_count(), version.fingerprint())));
    summary.collect()
}

fn text(summary: &Summary) -> String {
    let texts = summary.iter().map(|(name, (pages, print))| {
        let name = String::from_utf8_lossy(name);
        format!("{name} {pages} pages {print:x}; ")
    });
    texts.collect()
}
