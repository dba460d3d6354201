//! In-process reads by an embedding application, and the read index requests that they cause.
//!
//! Like `dq_server::Reader`, they follow the node's rules for reads, and read from the versions that it has published. They read
//! the lists that clients append to, and are checked as part of the clients' history, as far as their need promises. Each list is watched after it is read, and the next read
//! must find the same tokens unless the watch has fired.

use std::sync::OnceLock;

use dq_server::internals::freshness::{
    Admission, Asker, Guard, Head, Need, Page, Standing, Tracker, Verdict, Wait,
};
use dq_server::internals::invalidation::{Alarm, Bell, PAGES_MAX, Watched, Watches};
use dq_server::internals::node::read_confirmation::{NoReadIndex, PROGRAM_READS, ReadId};
use dq_vfs::{ColumnRef, Db, PageNo, Refused, Step};
use dq_wire::request::FollowerState;
use dq_wire::{Header, Response};

use super::*;

/// The in-process reader state of a node.
#[derive(Debug, Default)]
pub(crate) struct Readers {
    /// The latest published version of each database.
    newest: BTreeMap<Bytes, Version>,
    /// A cached connection, as real readers have, since opening one costs more than many reads.
    db: Option<Db>,
    watches: Watches,
    /// The tokens of the lists that were read, with their watches.
    seen: BTreeMap<i64, (Vec<i64>, Arc<Alarm>)>,
    /// Reads that the node holds back, with what they wait for and since when, on its clock.
    waiting: BTreeMap<ReadId, (Read, Wait, u64)>,
    /// Those of them that have begun on a head, and wait for one of its pages.
    guarded: BTreeMap<ReadId, (Head, Guard)>,
    pub(super) tracker: Tracker,
    /// When the last read that was confirmed had begun.
    confirmed_at: Option<u64>,
    /// The node's clock and the history's at the beginning of each read.
    moments: Vec<(u64, u64)>,
    next: u64,
    /// The slots of the in-flight read index requests, by ID.
    questions: BTreeMap<u64, usize>,
    /// Read index requests from other nodes, by connection.
    asked: BTreeMap<u64, ReadIndexRequest>,
}

/// What a read has to find.
#[derive(Debug)]
struct Read {
    list: i64,
    need: Need,
    /// Every write that was acknowledged before this moment of the history.
    since: u64,
    /// These tokens at the beginning of the list.
    seen: Vec<i64>,
}

/// What the readers of all nodes remember. It outlasts their processes.
#[derive(Debug, Default)]
pub(crate) struct ReadMemory {
    /// The last tokens of each list that any node has shown, and the log index that it had applied.
    by_list: BTreeMap<i64, (u64, Vec<i64>)>,
    /// The last tokens of each list that each node has shown.
    by_node: BTreeMap<(usize, i64), Vec<i64>>,
}

/// The origin of a read index request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReadIndexRequest {
    node: usize,
    incarnation: u64,
    question: u64,
    state: Option<FollowerState>,
}

impl ReadMemory {
    /// Forgets what a node has shown, because it starts without a log, and so is a new node.
    pub(super) fn forget(&mut self, node: usize) {
        self.by_node.retain(|(other, _), _| *other != node);
    }
}

impl Readers {
    /// Creates the state for a node that starts with these databases.
    pub(super) fn new<'a>(databases: impl Iterator<Item = (&'a Bytes, &'a Version)>) -> Readers {
        Readers {
            newest: databases.map(|(n, v)| (n.clone(), v.clone())).collect(),
            ..Readers::default()
        }
    }

    /// Publishes a new version of a database.
    pub(super) fn applied(&mut self, name: Bytes, version: Version) {
        let before = self.newest.insert(name.clone(), version);
        if let Some(before) = before.filter(|_| name == workload::MAIN) {
            self.watches.applied(&before, &self.newest[&name]);
        }
    }

    /// Checks that the previous watch on a list missed no change, and starts a new one on the pages just read.
    fn watch(
        &mut self,
        list: i64,
        tokens: &[i64],
        (version, pages): (Version, Option<Vec<PageNo>>),
    ) -> Result<(), String> {
        let alarm = Arc::<Alarm>::default();
        let now = (tokens.to_vec(), alarm.clone());
        if let Some((before, watch)) = self.seen.insert(list, now)
            && before != tokens
            && !watch.take()
        {
            return Err(format!("a watch has missed a change of {before:?}"));
        }
        let watched = Watched {
            id: list.unsigned_abs(),
            database: Bytes::from_static(workload::MAIN.as_bytes()),
            version: version.clone(),
            pages,
            bell: Bell(alarm),
        };
        self.watches.add(watched, &version);
        Ok(())
    }
}

impl World {
    /// Performs an in-process read on a random node, and schedules the next one.
    pub(super) fn program_reads(&mut self) {
        if self.shared.borrow().phase >= Phase::Stopping {
            return;
        }
        let pause = self.reading.between(1, 2 * self.plan.think.max(MS));
        self.after(pause, Event::ProgramRead);
        let node = self.reading.below(self.plan.nodes as u64) as usize;
        let list = self.reading.below(3) as i64;
        let slot = &mut self.nodes[node];
        let Some(process) = &mut slot.process else {
            return;
        };
        if slot.paused_until > self.now {
            return;
        }
        let began = {
            let histories = &mut self.shared.borrow_mut().histories;
            histories.entry(workload::MAIN).or_default().tick()
        };
        let (now, readers) = (slot.clock.micros(self.now), &mut process.readers);
        readers.moments.push((now, began));
        let (need, since, seen) = match began % 8 {
            0 | 3 => {
                let last = self.read_memory.by_node.get(&(node, list));
                (Need::Any, 0, last.cloned().unwrap_or_default())
            }
            1 => {
                let last = self.read_memory.by_list.get(&list).cloned();
                let (index, tokens) = last.unwrap_or_default();
                (Need::Seen(index), 0, tokens)
            }
            2 => {
                let age = 4 * self.plan.think.max(MS);
                let old = readers.moments.iter().rfind(|(at, _)| at + age <= now);
                (Need::Within(age), old.map_or(0, |it| it.1), Vec::new())
            }
            _ => (Need::Latest, began, Vec::new()),
        };
        let read = Read {
            list,
            need,
            since,
            seen,
        };
        let standing = Standing {
            confirmed_at: readers.confirmed_at,
            ..process.machine.standing()
        };
        let verdict = standing.admit(need, Asker::Program, || now);
        let admission = match (need, verdict, standing.applied) {
            (Need::Latest, Verdict::After(wait @ Wait::Index(_)), Some(shown)) => {
                let newest = |name: &Bytes| readers.newest.get(name).cloned();
                let in_flight = readers.tracker.in_flight(&process.machine, shown, newest);
                in_flight.narrow(workload::MAIN.as_bytes(), wait)
            }
            _ => Admission::Verdict(verdict),
        };
        if need == Need::Latest && process.machine.driver().uses_read_leases() {
            process.mail.push_back(Mail::Input(Input::WantsLease));
            if standing.lease.is_some_and(|lease| now < lease.until) {
                *self.sites.entry("lease-reads".to_owned()).or_default() += 1;
            }
        }
        match admission {
            Admission::Verdict(Verdict::Now) => {
                let found = read_list(process, list, &self.vfs);
                self.note_read(node, &read, standing.applied, found);
            }
            Admission::Verdict(Verdict::After(wait)) => drop(hold(process, read, wait, now)),
            // The leader would serve it like any client's.
            Admission::Verdict(Verdict::Elsewhere) => {}
            Admission::Guarded(head) => {
                let guard = head.guard();
                if let Some((read, found)) = read_head(process, read, (head, guard), &self.vfs) {
                    *self
                        .sites
                        .entry("lease-reads-beside-writes".to_owned())
                        .or_default() += 1;
                    self.note_read(node, &read, None, found);
                }
            }
        }
        if (self.nodes[node].process.as_ref()).is_some_and(|it| !it.mail.is_empty()) {
            self.schedule_turn(node);
        }
    }

    /// Resumes a read that the node has held back.
    pub(super) fn read_ready(
        &mut self,
        node: usize,
        process: &mut Process,
        id: ReadId,
        response: Result<(), NoReadIndex>,
    ) {
        let Some((read, wait, at)) = process.readers.waiting.remove(&id) else {
            return;
        };
        if wait != Wait::Confirmation {
            process.mail.push_back(Mail::Input(Input::ReadEnded(id)));
        } else if response.is_ok() {
            process.readers.confirmed_at = process.readers.confirmed_at.max(Some(at));
        }
        if let (Some((head, mut guard)), Wait::Index(index)) =
            (process.readers.guarded.remove(&id), wait)
        {
            if response.is_err() || guard.waited(index).is_err() {
                return;
            }
            let site = if guard.has_fallen_back() {
                "lease-reads-that-fell-back"
            } else {
                "lease-reads-that-waited"
            };
            *self.sites.entry(site.to_owned()).or_default() += 1;
            if let Some((read, found)) = read_head(process, read, (head, guard), &self.vfs) {
                self.note_read(node, &read, None, found);
            }
            return;
        }
        let verdict = (process.machine.standing()).admit(read.need, Asker::Program, || at);
        if response.is_ok() && verdict != Verdict::Elsewhere {
            let found = read_list(process, read.list, &self.vfs);
            // The node may have applied more than it has published so far.
            self.note_read(node, &read, None, found);
        }
    }

    /// Checks what a read has found, on a node that has published the index `applied`.
    fn note_read(
        &mut self,
        node: usize,
        read: &Read,
        applied: Option<u64>,
        found: Result<Vec<i64>, String>,
    ) {
        self.trace(|| format!("n{} reads {read:?}: {found:?}", node + 1));
        // A cluster bootstrapped by mistake has different data, so ignore it as clients do.
        if self.nodes[node].cluster != 0 {
            return;
        }
        let Read {
            list,
            need,
            since,
            seen,
        } = read;
        let found = found.and_then(|tokens| {
            let why = || format!("a read with {need:?} went back from {seen:?} to {tokens:?}");
            if tokens.starts_with(seen) {
                Ok(tokens)
            } else {
                Err(why())
            }
        });
        let histories = &mut self.shared.borrow_mut().histories;
        let history = histories.entry(workload::MAIN).or_default();
        match found {
            Ok(tokens) => {
                if let Some(index) = applied {
                    self.read_memory
                        .by_list
                        .insert(*list, (index, tokens.clone()));
                }
                self.read_memory
                    .by_node
                    .insert((node, *list), tokens.clone());
                history.list_read(*list, *since, tokens);
            }
            Err(why) => history.report_violation(format!("node {}: list {list}: {why}", node + 1)),
        }
        self.program_reads_done += 1;
    }

    /// Sends a read index request to the leader.
    pub(super) fn ask_read_index(
        &mut self,
        node: usize,
        process: &mut Process,
        slot: usize,
        address: &str,
        state: Option<FollowerState>,
    ) {
        let question = process.readers.next;
        process.readers.next += 1;
        process.readers.questions.insert(question, slot);
        let silence = Mail::ReadIndex(question, Err(NoReadIndex::Later));
        self.mail_after(self.plan.election_ms * MS, node, silence);
        let Some(there) = self.reachable_at(node, address) else {
            return;
        };
        let later = self.delay();
        if self.nodes[there].is_c {
            let response = Mail::ReadIndex(question, Err(NoReadIndex::Unsupported));
            return self.mail_after(2 * later, node, response);
        }
        let request = ReadIndexRequest {
            node,
            incarnation: self.nodes[node].incarnation,
            question,
            state,
        };
        self.mail_after(later, there, Mail::ReadIndexAsked(request));
    }

    /// Delivers a read index request to the leader as a client request.
    pub(super) fn read_index_asked(
        &mut self,
        node: usize,
        process: &mut Process,
        request: ReadIndexRequest,
    ) -> ControlFlow<Crash> {
        let conn = process.next_conn;
        process.next_conn += 1;
        process.readers.asked.insert(conn, request);
        let mut bytes = PROTOCOL_V1.to_le_bytes().to_vec();
        request
            .state
            .map_or(Request::ReadIndex, Request::FollowerReadIndex)
            .encode(&mut bytes);
        self.step(node, process, Input::Accepted(conn, Origin::default()))?;
        self.step(node, process, Input::Bytes(conn, &bytes))
    }

    /// Routes the response back if this connection belongs to a read index request. Returns false otherwise.
    pub(super) fn serves_read_index(
        &mut self,
        node: usize,
        process: &mut Process,
        conn: u64,
        chunks: &[Bytes],
    ) -> bool {
        let Some(request) = process.readers.asked.remove(&conn) else {
            return false;
        };
        process.mail.push_back(Mail::Closed(conn));
        let bytes = joined(chunks);
        let header = Header::decode(&bytes).expect("an answer has a header");
        let response = match Response::decode(&header, &bytes[Header::SIZE..]) {
            Ok(Response::Metadata { failure_domain, .. }) => Ok(failure_domain),
            _ => Err(NoReadIndex::Later),
        };
        if self.is_reachable(node, request.node) {
            let later = self.delay();
            let mail = Box::new(Mail::ReadIndex(request.question, response));
            self.after(later, Event::Mail(request.node, request.incarnation, mail));
        }
        true
    }

    /// Handles the leader's response to a read index request, or its timeout.
    pub(super) fn read_index_received(
        &mut self,
        node: usize,
        process: &mut Process,
        question: u64,
        response: Result<u64, NoReadIndex>,
    ) -> ControlFlow<Crash> {
        match process.readers.questions.remove(&question) {
            Some(slot) => self.step(node, process, Input::ReadIndex(slot, response)),
            None => ControlFlow::Continue(()),
        }
    }
}

/// Hands a read that has begun at `now` to its node.
fn hold(process: &mut Process, read: Read, wait: Wait, now: u64) -> ReadId {
    let readers = &mut process.readers;
    let id = PROGRAM_READS + readers.next;
    readers.next += 1;
    readers.waiting.insert(id, (read, wait, now));
    process.mail.push_back(Mail::Input(Input::Read(id, wait)));
    id
}

/// Reads a list from a head, unless a page has to wait. A real reader would block there, whereas this one starts over later.
fn read_head(
    process: &mut Process,
    read: Read,
    (head, guard): (Head, Guard),
    vfs: &Arc<Vfs>,
) -> Option<(Read, Result<Vec<i64>, String>)> {
    let awaited = Arc::new(OnceLock::new());
    let (report, asked) = (awaited.clone(), guard.clone());
    let ask = move |number| match asked.page(number) {
        Page::OfHead => Ok(None),
        Page::Earlier(page) => Ok(Some(page)),
        Page::After(index) => {
            report.get_or_init(|| index);
            Err(Refused)
        }
    };
    let found = connection(process, head.version(), vfs).and_then(|mut db| {
        db.grant_guarded(head.version().clone(), Box::new(ask));
        let tokens = query(&mut db, read.list);
        db.release();
        process.readers.db = tokens.is_ok().then_some(db);
        tokens
    });
    let Some(index) = awaited.get() else {
        return Some((read, found));
    };
    let id = hold(process, read, Wait::Index(*index), 0);
    process.readers.guarded.insert(id, (head, guard));
    None
}

/// Takes the cached connection, or opens one on this version.
fn connection(process: &mut Process, version: &Version, vfs: &Arc<Vfs>) -> Result<Db, String> {
    let open = || Db::open(vfs, workload::MAIN.as_bytes(), version.clone()).map_err(text);
    process.readers.db.take().map_or_else(open, Ok)
}

/// Reads a list from the latest published version and watches it. The list is empty until its table exists.
fn read_list(process: &mut Process, list: i64, vfs: &Arc<Vfs>) -> Result<Vec<i64>, String> {
    let name = Bytes::from_static(workload::MAIN.as_bytes());
    let Some(version) = process.readers.newest.get(&name).cloned() else {
        return Ok(Vec::new());
    };
    let mut db = connection(process, &version, vfs)?;
    db.grant_noted(version.clone(), PAGES_MAX);
    let tokens = query(&mut db, list)?;
    let pages = db.take_noted();
    db.release();
    process.readers.db = Some(db);
    process.readers.watch(list, &tokens, (version, pages))?;
    Ok(tokens)
}

fn query(db: &mut Db, list: i64) -> Result<Vec<i64>, String> {
    let sql = format!("SELECT v FROM lists WHERE k = {list}");
    let mut stmt = match db.prepare(sql.as_bytes()) {
        Ok(prepared) => prepared.stmt.expect("the text has a statement"),
        Err(error) if error.message.starts_with(b"no such table") => return Ok(Vec::new()),
        Err(error) => return Err(text(error)),
    };
    match stmt.step().map_err(text)? {
        Step::Done => Ok(Vec::new()),
        Step::Row => match stmt.column(0) {
            ColumnRef::Text(tokens) => Ok(workload::parse_tokens(tokens)),
            other => Err(format!("it is {other:?}")),
        },
    }
}

fn text(error: dq_vfs::Error) -> String {
    String::from_utf8_lossy(&error.message).into_owned()
}
