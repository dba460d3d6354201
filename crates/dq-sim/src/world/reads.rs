//! Reads of programs in the process of their node, and the questions to the leader that they lead to.
//!
//! They read lists to which clients append, from the versions that the node has handed out, as `dq_server::Reader`
//! does; their history is checked with the clients'. Each list that was read is watched from then on: the next read finds
//! the same tokens, unless the watch has rung.

use dq_server::internals::node::reads::{NoReadIndex, PROGRAM_READS, ReadId};
use dq_server::internals::watches::{Alarm, Bell, PAGES_MAX, Watched, Watches};
use dq_vfs::{ColumnRef, Db, PageNo, Step};
use dq_wire::{Header, Response};

use super::*;

/// The readers of a node.
#[derive(Debug, Default)]
pub(crate) struct Readers {
    /// The databases as they see them.
    newest: BTreeMap<Bytes, Version>,
    /// Their connection, which is kept as real readers keep theirs: opening one costs more than many reads.
    db: Option<Db>,
    watches: Watches,
    /// The tokens of the lists that were read, with their watches.
    seen: BTreeMap<i64, (Vec<i64>, Arc<Alarm>)>,
    /// Reads that wait: which list, and since which moment.
    waiting: BTreeMap<ReadId, (i64, u64)>,
    next: u64,
    /// The question to the leader that is under way.
    question: Option<u64>,
    /// Questions of other nodes, by the connection on which each came.
    asked: BTreeMap<u64, Asker>,
}

/// Who asks a leader.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Asker {
    node: usize,
    life: u64,
    question: u64,
}

impl Readers {
    /// Those of a node that starts with these databases.
    pub(super) fn new<'a>(databases: impl Iterator<Item = (&'a Bytes, &'a Version)>) -> Readers {
        Readers {
            newest: databases.map(|(n, v)| (n.clone(), v.clone())).collect(),
            ..Readers::default()
        }
    }

    /// A database has moved on.
    pub(super) fn applied(&mut self, name: Bytes, version: Version) {
        let before = self.newest.insert(name.clone(), version);
        if let Some(before) = before.filter(|_| name == workload::MAIN) {
            self.watches.applied(&before, &self.newest[&name]);
        }
    }

    /// Watches a list that was read as these pages of a version.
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
    /// A program reads, and another one later.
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
        if slot.clock.millis(self.now) < process.machine.reads_confirmed_until() {
            let read = read_list(process, list, &self.vfs);
            return self.note_read(node, list, began, read);
        }
        let id = PROGRAM_READS + process.readers.next;
        process.readers.next += 1;
        process.readers.waiting.insert(id, (list, began));
        self.post(node, Mail::Input(Input::Read(id)));
    }

    /// A read that has waited goes on.
    pub(super) fn read_ready(
        &mut self,
        node: usize,
        process: &mut Process,
        id: ReadId,
        answer: Result<(), NoReadIndex>,
    ) {
        let waiting = process.readers.waiting.remove(&id);
        if let (Some((list, began)), Ok(())) = (waiting, answer) {
            let read = read_list(process, list, &self.vfs);
            self.note_read(node, list, began, read);
        }
    }

    fn note_read(&mut self, node: usize, list: i64, began: u64, read: Result<Vec<i64>, String>) {
        self.trace(|| format!("n{} reads list {list} since {began}: {read:?}", node + 1));
        // A cluster that a node has begun by mistake has other data, as for clients.
        if self.nodes[node].cluster != 0 {
            return;
        }
        let histories = &mut self.shared.borrow_mut().histories;
        let history = histories.entry(workload::MAIN).or_default();
        match read {
            Ok(tokens) => history.list_read(list, began, tokens),
            Err(why) => history.wrong(format!("node {}: list {list}: {why}", node + 1)),
        }
        self.program_reads_done += 1;
    }

    /// A node asks the leader for its read index.
    pub(super) fn ask_read_index(&mut self, node: usize, process: &mut Process, address: &str) {
        let question = process.readers.next;
        process.readers.next += 1;
        process.readers.question = Some(question);
        let silence = Mail::ReadIndex(question, Err(NoReadIndex::Later));
        self.mail_after(self.plan.election_ms * MS, node, silence);
        let Some(there) = self.reachable_at(node, address) else {
            return;
        };
        let later = self.delay();
        if self.nodes[there].is_c {
            let answer = Mail::ReadIndex(question, Err(NoReadIndex::Unsupported));
            return self.mail_after(2 * later, node, answer);
        }
        let asker = Asker {
            node,
            life: self.nodes[node].life,
            question,
        };
        self.mail_after(later, there, Mail::ReadIndexAsked(asker));
    }

    /// A question arrives, as a client's request.
    pub(super) fn read_index_asked(
        &mut self,
        node: usize,
        process: &mut Process,
        asker: Asker,
    ) -> ControlFlow<Death> {
        let conn = process.next_conn;
        process.next_conn += 1;
        process.readers.asked.insert(conn, asker);
        let mut bytes = PROTOCOL_V1.to_le_bytes().to_vec();
        Request::ReadIndex.encode(&mut bytes);
        self.step(node, process, Input::Accepted(conn, Origin::default()))?;
        self.step(node, process, Input::Bytes(conn, &bytes))
    }

    /// Carries the answer back, if this connection is a question's. False if it is not.
    pub(super) fn answers_read_index(
        &mut self,
        node: usize,
        process: &mut Process,
        conn: u64,
        pieces: &[Bytes],
    ) -> bool {
        let Some(asker) = process.readers.asked.remove(&conn) else {
            return false;
        };
        process.mail.push_back(Mail::Closed(conn));
        let bytes = joined(pieces);
        let header = Header::decode(&bytes).expect("an answer has a header");
        let answer = match Response::decode(&header, &bytes[Header::SIZE..]) {
            Ok(Response::Metadata { failure_domain, .. }) => Ok(failure_domain),
            _ => Err(NoReadIndex::Later),
        };
        if self.is_reachable(node, asker.node) {
            let later = self.delay();
            let mail = Box::new(Mail::ReadIndex(asker.question, answer));
            self.after(later, Event::Mail(asker.node, asker.life, mail));
        }
        true
    }

    /// The leader has answered, or nothing has come for long.
    pub(super) fn read_index_answered(
        &mut self,
        node: usize,
        process: &mut Process,
        question: u64,
        answer: Result<u64, NoReadIndex>,
    ) -> ControlFlow<Death> {
        match process.readers.question.take_if(|open| *open == question) {
            Some(_) => self.step(node, process, Input::ReadIndex(answer)),
            None => ControlFlow::Continue(()),
        }
    }
}

/// Returns the tokens of a list in the newest version that readers of this node have, and watches them. Before there is a
/// table, it is empty.
fn read_list(process: &mut Process, list: i64, vfs: &Arc<Vfs>) -> Result<Vec<i64>, String> {
    let name = Bytes::from_static(workload::MAIN.as_bytes());
    let Some(version) = process.readers.newest.get(&name).cloned() else {
        return Ok(Vec::new());
    };
    let mut db = match process.readers.db.take() {
        Some(db) => db,
        None => Db::open(vfs, &name, version.clone()).map_err(text)?,
    };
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
