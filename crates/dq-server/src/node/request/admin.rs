//! Administrative requests about the node, its cluster and its databases. Any node can serve them.

use bytes::Bytes;
use dq_raft::{DiskTrouble, PeerProgress};
use dq_vfs::{DamagedPage, PageNo, Version};
use dq_wire::codes::wire::IOERR;
use dq_wire::response::{FileHead, Response, encode_files};
use dq_wire::rights::Right;
use dq_wire::{MemberReport, NodeReport, RequestReport, RowsEncoder, RowsEnd, ValueRef};

use super::pages::{REPAIR_POLL_MS, REPAIR_WAIT_MS};
use crate::error::NOT_LEADER;
use crate::node::sessions::connection::{Conn, Stage, UNSENT_BYTES};
use crate::node::{Output, Replica};
use crate::transaction::Transaction;

/// The memory charged for each queued page of a dump, in bytes.
const DUMPED_PAGE_BYTES: usize = 128;

/// How many pages of a dump are queued at a time. They exceed the limit for unsent bytes, so no later request is handled
/// before the last of them.
const DUMPED_PAGES: u32 = 256;
const _: () = assert!(DUMPED_PAGES as usize * dq_vfs::PAGE_SIZE > UNSENT_BYTES);

/// The error message for a database that exceeds the protocol's largest message. It begins as C dqlite's does.
const TOO_LARGE_TO_DUMP: &str = "failed to dump main database file: one response holds at most 32 GiB: \
                                 use `dq-server backup --follow`, or GET /db/backup on a voter";

/// A database dump that the client has not finished reading.
#[derive(Debug)]
pub struct Dump {
    pub(crate) database: Bytes,
    pub(crate) version: Version,
    /// The number of pages that have been queued.
    queued: u32,
    /// What precedes the pages and what follows them, until it is queued.
    head: Option<Bytes>,
    tail: Option<Bytes>,
    /// The page at which an earlier dump has failed. If it is read first, the response can still say so.
    suspect: Option<PageNo>,
    awaits: Awaited,
}

/// What a dump is waiting for.
///
/// ```text
///   Commit ─▶ Disk ─▶ Repair ─▶ Socket ─▶ Turn      A dump skips the first three unless it needs them.
///              ▲                           │
///              └───────────────────────────┘ next part
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Awaited {
    /// The commit of the version with this number. The dump then begins anew.
    Commit(u64),
    /// The loading of its next part.
    Disk,
    /// The repair of a page, until this time in milliseconds.
    Repair(u64),
    /// The sending of its previous part.
    Socket,
    /// The next iteration of the event loop.
    Turn,
}

impl Dump {
    /// Begins a response with the database file and an empty WAL. Returns `None` if the database is too large for one
    /// message.
    fn begin(database: &[u8], version: Version, suspect: Option<PageNo>) -> Option<Dump> {
        let wal_name = [database, b"-wal"].concat();
        let size = u64::from(version.page_count()) * dq_vfs::PAGE_SIZE as u64;
        let files = [
            FileHead {
                name: database,
                size,
            },
            FileHead {
                name: &wal_name,
                size: 0,
            },
        ];
        let mut heads = encode_files(&files, u64::MAX)?.into_iter().map(Bytes::from);
        Some(Dump {
            database: Bytes::copy_from_slice(database),
            version,
            queued: 0,
            head: heads.next(),
            tail: heads.next(),
            suspect,
            awaits: Awaited::Turn,
        })
    }

    fn next_numbers(&self) -> impl DoubleEndedIterator<Item = PageNo> + Clone + use<> {
        let last = self.version.page_count().min(self.queued + DUMPED_PAGES);
        (self.queued + 1..=last).map(PageNo)
    }

    /// Returns the next part of the response, which is empty after the last one. It shares the pages in memory. Those in a
    /// file are copied, because the kernel may read them again before they are sent, and nothing would check them. Also
    /// returns the number of copies.
    fn next_part(&mut self) -> Result<(Vec<Bytes>, usize), DamagedPage> {
        let read = |page_no| self.version.try_read(&self.database, page_no);
        self.suspect.map(read).transpose()?;
        let numbers = self.next_numbers();
        let last = numbers.clone().next_back().map_or(self.queued, |no| no.0);
        // All are read before the first error is returned, so that they are repaired together.
        let mut chunks = Vec::from_iter(self.head.clone());
        let mut copies = 0;
        for page in Vec::from_iter(numbers.map(read)) {
            chunks.extend(page?.map(|page| {
                if page.is_in_file() {
                    copies += 1;
                    Bytes::copy_from_slice(page.bytes())
                } else {
                    Bytes::from_owner(page.clone())
                }
            }));
        }
        (self.queued, self.head, self.suspect) = (last, None, None);
        if last == self.version.page_count() {
            chunks.extend(self.tail.take());
        }
        Ok((chunks, copies))
    }
}

fn text_or_null(text: Option<&str>) -> ValueRef<'_> {
    text.map_or(ValueRef::Null, |text| ValueRef::Text(text.as_bytes()))
}

impl Replica {
    /// Handles LEADER. During a transfer or an election, the response waits until the new leader is known.
    pub(crate) fn handle_leader_request(&mut self, conn: &mut Conn) {
        let legacy = conn.stage == Stage::Client { legacy: true };
        if let Some(wait) = self.leader_request_wait(legacy) {
            return self
                .leadership
                .defer_leader_request(self.now + wait, conn, legacy);
        }
        self.send_leader(conn, legacy);
    }

    /// Handles CLUSTER: lists the members.
    pub(crate) fn send_members(&mut self, conn: &mut Conn, format: u64) {
        let configuration = self.raft.driver.configuration().clone();
        match Response::servers(&configuration, format) {
            Some(response) => self.respond(conn, &response),
            None => self.refuse(conn, 1005, "unrecognized cluster format"),
        }
    }

    /// Handles DESCRIBE: reports the node's failure domain and weight.
    pub(crate) fn describe(&mut self, conn: &mut Conn, format: u64) {
        if format != 0 {
            return self.refuse(conn, 15, "bad format version");
        }
        self.raft.members.waiting.was_described(self.now);
        let metadata = Response::Metadata {
            failure_domain: self.settings.failure_domain,
            weight: self.raft.members.weight,
        };
        self.respond(conn, &metadata);
    }

    /// Handles IDENTITY: reports the two halves of the cluster id, or zeros.
    pub(crate) fn send_identity(&mut self, conn: &mut Conn) {
        let [failure_domain, weight] = self.cluster_id().map_or([0, 0], |id| id.0);
        let identity = Response::Metadata {
            failure_domain,
            weight,
        };
        self.respond(conn, &identity);
    }

    /// Returns the name and committed size of each non-empty database that a client may read.
    fn readable_databases<'a>(&'a self, conn: &'a Conn) -> impl Iterator<Item = (&'a Bytes, i64)> {
        let databases = self.databases.by_name.iter();
        databases.filter_map(|(name, database)| {
            let version = &database.committed;
            let bytes = i64::from(version.page_count()) * dq_vfs::PAGE_SIZE as i64;
            let is_listed = !version.holds_nothing() && conn.access.allows(Right::Read(name));
            is_listed.then_some((name, bytes))
        })
    }

    /// Handles DATABASES.
    pub(crate) fn list_databases(&mut self, conn: &mut Conn) {
        let names = [&b"name"[..], b"bytes"];
        let mut rows = RowsEncoder::begin(Vec::new(), names);
        for (name, bytes) in self.readable_databases(conn) {
            rows.push_row(&[ValueRef::Text(name), ValueRef::Integer(bytes)]);
        }
        self.send(conn, vec![rows.finish(RowsEnd::Done).into()], false);
    }

    /// Returns this node's report about itself. New information belongs here rather than in a new STATUS column.
    fn report(&self, asker: &Conn) -> NodeReport {
        let mut report = NodeReport::default();
        report.id = Some(self.settings.id);
        report.address = Some(self.settings.address.clone());
        // Without a vote, Raft never forgets a leader that has stopped.
        let is_led = self.raft.members.waiting.hears_leader();
        report.follows = Some(if is_led {
            self.raft.driver.leader_id()
        } else {
            0
        });
        report.last_term = Some(self.raft.driver.log_end().0);
        report.checks_rights = true;
        report.blockers = self.blockers(asker);
        report.page_deltas = self.settings.page_deltas;
        report.no_deltas_because = self.why_no_deltas();
        report.log_has_deltas = self.raft.driver.deltas_term().is_some();
        report.has_checkpoint = self.databases.snapshots.has_checkpoint();
        report.bootstraps_alone = self.settings.bootstraps_alone;
        report.read_mode = Some(format!("{:?}", self.raft.driver.read_mode()).to_lowercase());
        report.has_clock_stopped = self.raft.driver.has_clock_stopped();
        report.capped = Vec::from_iter(self.raft.driver.capped());
        report.host = self.settings.host.clone();
        let counters = self.counters();
        let mut requests = RequestReport::default();
        let sum = |sql: &[u64], pages: &[u64]| sql.iter().zip(pages).map(|(a, b)| a + b).collect();
        requests.writes = sum(&counters.exec.counts, &counters.page_commit.counts);
        requests.reads = sum(&counters.query.counts, &counters.page_pin.counts);
        report.requests = Some(requests);
        report.no_leader_because = self.raft.members.waiting.reason().map(str::to_owned);
        let members = self.raft.driver.configuration().servers.len();
        report.members_awaited = self.raft.members.expected.saturating_sub(members) as u64;
        if let Some(leader) = &self.leadership.leader {
            let member = |peer: PeerProgress| {
                let mut member = MemberReport::default();
                member.id = peer.id;
                member.acknowledged_index = peer.match_index;
                member.silent_ms = leader.liveness.silent_ms(peer.id, self.now);
                member.is_behind = leader.liveness.is_behind(peer.id);
                member.is_catching_up = leader.liveness.is_catching_up(peer.id, self.now);
                member
            };
            let peers = self.raft.driver.progress();
            report.members = peers.into_iter().map(member).collect();
            report.voters_wanted = self.settings.roles.map(|roles| roles.voters as u64);
            report.standbys_wanted = self.settings.roles.map(|roles| roles.standbys as u64);
        }
        report
    }

    /// Handles STATUS: reports the version, last log index, database size, URL, disk trouble, silent members, whether
    /// the node can vote, the id of the client's connection, and the node's report.
    pub(crate) fn send_status(&mut self, conn: &mut Conn) {
        let names = [
            &b"version"[..],
            b"last_index",
            b"database_bytes",
            b"http_url",
            b"disk",
            b"process",
            b"silent",
            b"votes",
            b"connection",
            b"report",
        ];
        let report = self.report(conn).write();
        let leader = self.leadership.leader.as_ref();
        let silent = leader.map(|leader| {
            let ids = leader.liveness.silent().map(|id| id.to_string());
            ids.collect::<Vec<_>>().join(" ")
        });
        let database_bytes = if conn.access.allows(Right::Admin) {
            self.databases.bytes() as i64
        } else {
            self.readable_databases(conn).map(|(_, bytes)| bytes).sum()
        };
        let mut rows = RowsEncoder::begin(Vec::new(), names);
        rows.push_row(&[
            ValueRef::Text(env!("CARGO_PKG_VERSION").as_bytes()),
            ValueRef::Integer(self.raft.driver.last_index() as i64),
            ValueRef::Integer(database_bytes),
            text_or_null(self.settings.http_url.as_deref()),
            text_or_null(self.raft.driver.disk_trouble().map(DiskTrouble::code)),
            ValueRef::Integer(self.settings.process as i64),
            text_or_null(silent.as_deref()),
            ValueRef::Integer(i64::from(!self.raft.driver.has_lost_log())),
            ValueRef::Integer(conn.id as i64),
            ValueRef::Blob(&report),
        ]);
        self.send(conn, vec![rows.finish(RowsEnd::Done).into()], false);
    }

    /// Handles DUMP: sends the pages of the committed version, once that has everything that a query would read.
    pub(crate) fn dump(&mut self, conn: &mut Conn, name: &[u8]) {
        self.begin_dump(conn, name, u64::MAX);
    }

    /// Begins a dump, or makes it wait for a commit. It does not wait for versions after `newest`, so later writers cannot
    /// starve it.
    fn begin_dump(&mut self, conn: &mut Conn, name: &[u8], newest: u64) {
        let Some(database) = self.databases.by_name.get(name) else {
            return self.refuse(conn, 1002, "database does not exists");
        };
        let Some(dump) = Dump::begin(name, database.committed.clone(), database.failed_dump) else {
            return self.refuse(conn, 3, TOO_LARGE_TO_DUMP);
        };
        let head = self.leadership.serving().and_then(|it| it.heads.get(name));
        let needed = database
            .read_pin(head, &Transaction::default())
            .number()
            .min(newest);
        if needed > dump.version.number() {
            self.leadership.dumps.push(conn.id);
            return self.postpone_dump(conn, dump, Awaited::Commit(needed));
        }
        self.load_dumped(conn, dump);
    }

    /// Looks again at the dumps that are waiting for a commit.
    pub(crate) fn resume_dumps(&mut self) {
        for id in std::mem::take(&mut self.leadership.dumps) {
            self.with(id, |node, conn| {
                node.advance_dump(conn, |node, conn, dump| match dump.awaits {
                    Awaited::Commit(needed) if node.is_serving() => {
                        node.begin_dump(conn, &dump.database, needed);
                    }
                    // The next leader may still commit what the dump would lack.
                    Awaited::Commit(_) => node.refuse_with(conn, &NOT_LEADER),
                    _ => conn.dumped = Some(dump),
                });
            });
        }
    }

    /// Goes on to the next part of a dump, if there is one, after the socket has taken the previous one.
    pub(crate) fn continue_dump(&mut self, conn: &mut Conn) {
        self.advance_dump(conn, |node, conn, dump| match dump.awaits {
            // A client that reads as fast as the node writes would otherwise keep the event loop to itself.
            Awaited::Socket if dump.queued < dump.version.page_count() => {
                node.postpone_dump(conn, dump, Awaited::Turn);
                node.sessions.schedule_check(conn, node.now);
            }
            Awaited::Socket => {}
            _ => conn.dumped = Some(dump),
        });
    }

    /// Continues a dump whose scheduled check is due.
    pub(super) fn check_dump(&mut self, conn: &mut Conn) {
        self.advance_dump(conn, |node, conn, dump| match dump.awaits {
            Awaited::Turn => node.load_dumped(conn, dump),
            Awaited::Repair(_) => node.send_dumped(conn, dump),
            _ => conn.dumped = Some(dump),
        });
    }

    /// Continues a dump whose next part has been loaded.
    pub(super) fn dump_is_loaded(&mut self, conn: &mut Conn) {
        self.advance_dump(conn, |node, conn, dump| match dump.awaits {
            Awaited::Disk => node.send_dumped(conn, dump),
            _ => conn.dumped = Some(dump),
        });
    }

    /// Runs a step of a connection's dump, if it has one. The dump ends unless the step puts it back.
    fn advance_dump(&mut self, conn: &mut Conn, step: impl FnOnce(&mut Replica, &mut Conn, Dump)) {
        let Some(dump) = conn.dumped.take() else {
            return;
        };
        step(self, conn, dump);
        if conn.dumped.is_none() && !conn.forgotten {
            self.databases.track(conn);
            self.sessions.wake(conn);
        }
    }

    fn postpone_dump(&mut self, conn: &mut Conn, dump: Dump, awaits: Awaited) {
        conn.dumped = Some(Dump { awaits, ..dump });
        self.databases.track(conn);
    }

    /// Sends the next part of a dump, or has its pages loaded first.
    fn load_dumped(&mut self, conn: &mut Conn, dump: Dump) {
        if !dump.version.is_any_on_disk(dump.next_numbers()) {
            return self.send_dumped(conn, dump);
        }
        let load = Output::LoadPages(conn.id, dump.version.clone(), dump.next_numbers().collect());
        self.out.push_back(load);
        self.postpone_dump(conn, dump, Awaited::Disk);
    }

    /// Makes a dump wait for the repair of a page, or fails it.
    fn dump_is_damaged(&mut self, conn: &mut Conn, dump: Dump, page: &DamagedPage) {
        let until = match dump.awaits {
            Awaited::Repair(until) => until,
            _ => self.now + REPAIR_WAIT_MS,
        };
        if page.is_being_repaired && self.now < until {
            self.postpone_dump(conn, dump, Awaited::Repair(until));
            return self
                .sessions
                .schedule_check(conn, self.now + REPAIR_POLL_MS);
        }
        if let Some(database) = self.databases.by_name.get_mut(&dump.database) {
            database.failed_dump = Some(page.page_no);
        }
        if dump.head.is_some() {
            self.refuse(conn, IOERR, &page.to_string());
        } else {
            log::error!("node {}: cannot finish a dump: {page}", self.settings.id);
            self.abort_connection(conn);
        }
    }

    fn send_dumped(&mut self, conn: &mut Conn, mut dump: Dump) {
        let (chunks, copies) = match dump.next_part() {
            Ok(part) => part,
            Err(page) => return self.dump_is_damaged(conn, dump, &page),
        };
        let owed = chunks.len() * DUMPED_PAGE_BYTES + copies * dq_vfs::PAGE_SIZE;
        self.send_shared(conn, chunks, owed, false);
        if conn.is_backed_up() {
            self.postpone_dump(conn, dump, Awaited::Socket);
        }
    }
}

#[cfg(test)]
mod tests {
    use dq_vfs::PAGE_SIZE;
    use dq_wire::Header;

    use super::*;

    /// Returns a database of this size, whose pages are zeros that take no memory.
    fn sparse(pages: u32) -> Version {
        Version::empty(1).successor(2, &[], pages)
    }

    #[test]
    fn dump_is_limited_only_by_the_format() {
        let largest = (8 << 20) - 1;
        let dump = Dump::begin(b"app", sparse(largest), None).expect("it fits");
        let head = dump.head.expect("nothing is queued");
        let size = Header::decode(&head).expect("it has a header").body_size();
        assert_eq!(size / PAGE_SIZE as u64, u64::from(largest));
        assert!(Dump::begin(b"app", sparse(largest + 1), None).is_none());
    }

    #[test]
    fn dump_is_queued_in_parts() {
        for pages in [1, DUMPED_PAGES, DUMPED_PAGES + 1, 5 * DUMPED_PAGES] {
            let mut dump = Dump::begin(b"app", sparse(pages), None).expect("it fits");
            let parts = std::iter::repeat_with(|| dump.next_part().expect("it is intact").0);
            let parts: Vec<_> = parts.take_while(|part| !part.is_empty()).collect();
            assert_eq!(parts.len() as u32, pages.div_ceil(DUMPED_PAGES));
            let sent = parts.iter().flatten().map(Bytes::len).sum::<usize>();
            let size = Header::decode(&parts[0][0])
                .expect("it has a header")
                .body_size();
            assert_eq!((sent - Header::SIZE) as u64, size);
        }
    }
}
