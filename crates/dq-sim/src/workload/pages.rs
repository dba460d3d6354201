//! Clients that run their own SQLite, and use page requests to read and write.
//!
//! They share their databases with the SQL workloads, and record their reads and appends in the same history, which
//! checks that pins and grants are linearizable and that commits have the outcome they report. In addition:
//!
//! - A cache that has followed the responses of any nodes must have the fingerprint of its version.
//! - Every version that a client is shown must be one that a node has already applied.
//! - A commit must produce exactly the client's pages, and valid pages must never be rejected.
//! - A silent lock holder stays silent until another writer has committed. If it kept the lock, the liveness checks
//!   would fail.
//! - Transactions resume after losing their connection. The log must have a commit's id once if its client was told
//!   that it is done, and not at all if it was told that it is not. Content could not show that for [`FLIP`].
//! - A commit that keeps the lock lets no other writer in, and the next transaction resumes under its own id.
//! - A grant that says that its leader is confirmed is linearizable, whether a heartbeat or the client's node has done that.

mod resume;

use std::collections::{BTreeMap, BTreeSet};

use dq_vfs::{Access, ColumnRef, Db, PAGE_SIZE, Page, PageNo, Step, Version, Write};
use dq_wire::pages::{
    CommitId, LockMode, LockStatus, Notification, NumberedPage, PageRequest, PageResponse,
    READ_PAGES_MAX, SEEN_UNKNOWN, SILENCE_MS, VersionId,
};
use dq_wire::request::FollowerState;

use self::resume::Grant;
use super::{MAIN, MONEY, SCRATCH, check_failure, parse_tokens};
use crate::checks::commit_ids::CommitIds;
use crate::checks::history::Outcome;
use crate::client::{Client, Failure, Phase};
use crate::plan::{MS, Plan};

const BUSY: u64 = 5;
/// The code of a pin while a C dqlite node leads.
const CANNOT_OPEN: u64 = 14;

/// Statements that change the schema and the size of a database. Each comes after [`CREATE_FILLER`].
const FILLER: [&str; 6] = [
    "REPLACE INTO filler VALUES(abs(random() % 3), randomblob(9000))",
    "REPLACE INTO filler VALUES(abs(random() % 3), randomblob(30000))",
    "REPLACE INTO filler VALUES(3, randomblob(140000))",
    "DELETE FROM filler",
    "DROP TABLE filler",
    "VACUUM",
];
const CREATE_FILLER: &str = "CREATE TABLE IF NOT EXISTS filler(k INTEGER PRIMARY KEY, data)";

/// Produces the same pages for every client, and restores the former ones the second time. It keeps the sum.
const FLIP: &str = "UPDATE accounts SET balance = 200 - balance";

/// The state that all page clients of a run share.
#[derive(Debug, Default)]
pub(crate) struct Observations {
    /// The fingerprint and size of every version that a node has applied, by database.
    applied: BTreeMap<Vec<u8>, BTreeSet<(u64, u32)>>,
    /// The version that a node has applied last, by database.
    latest: BTreeMap<Vec<u8>, VersionId>,
    /// What clients have concluded about their commits.
    outcomes: Vec<(CommitId, Outcome)>,
    /// The state of the node in whose process the running client is, if any.
    pub(crate) own_node: Option<FollowerState>,
    /// Coverage counters.
    pub(crate) counts: BTreeMap<&'static str, u64>,
}

impl Observations {
    /// Records that a node has applied this version.
    pub(crate) fn record_applied(&mut self, database: &[u8], version: &Version) {
        let versions = self.applied.entry(database.to_vec()).or_default();
        versions.insert((version.fingerprint(), version.page_count()));
        self.latest.insert(database.to_vec(), id_of(version));
    }

    /// Compares the clients' conclusions with the ids in the committed log.
    pub(crate) fn check_outcomes(&self, logged: &CommitIds) -> Result<(), String> {
        for (id, outcome) in &self.outcomes {
            if let (Outcome::Done, false) | (Outcome::NotDone, true) =
                (outcome, logged.is_committed(*id))
            {
                return Err(format!(
                    "the log contradicts the outcome {outcome:?} of {id:?}"
                ));
            }
        }
        Ok(())
    }

    fn is_applied(&self, database: &str, id: VersionId) -> bool {
        let versions = self.applied.get(database.as_bytes());
        versions.is_some_and(|all| all.contains(&(id.fingerprint, id.page_count)))
            || id == id_of(&Version::empty(1))
    }

    fn version_count(&self, database: &str) -> usize {
        let versions = self.applied.get(database.as_bytes());
        versions.map_or(0, BTreeSet::len)
    }
}

fn id_of(version: &Version) -> VersionId {
    VersionId {
        fingerprint: version.fingerprint(),
        page_count: version.page_count(),
    }
}

/// A page cache, which outlives connections.
#[derive(Debug, Default)]
struct Cache {
    version: Option<VersionId>,
    pages: BTreeMap<u32, Page>,
}

impl Cache {
    /// Applies the response to a pin. Returns whether the node knew what had changed, if anything has.
    fn update(&mut self, response: &PageResponse<'_>) -> Option<bool> {
        let before = self.version.replace(response.version);
        match &response.outdated {
            Some(outdated) => self.pages.retain(|number, _| !outdated.contains(number)),
            None => self.pages.clear(),
        }
        self.insert(response);
        (before != self.version).then_some(response.outdated.is_some())
    }

    fn insert(&mut self, response: &PageResponse<'_>) {
        let copy = |(number, page): &NumberedPage<'_>| (*number, Page::copy_from(*page));
        self.pages.extend(response.pages.iter().map(copy));
    }
}

/// See the [module documentation](self).
pub(crate) struct PageClient {
    client: Client,
    cache: Cache,
    /// The open session may write.
    is_writer: bool,
    think: u64,
    /// See [`Plan::page_stalls`].
    stalls: u64,
    /// See [`Plan::page_drops`].
    drops: u64,
    /// See [`Plan::page_flips`].
    flips: u64,
    /// See [`Plan::page_keeps`].
    keeps: u64,
    /// The result of the last LOCK, if that had an id.
    grant: Option<Grant>,
    /// Whether that grant has said that the leader is confirmed.
    is_confirmed: bool,
    /// The transaction for which the commit is to keep the lock. Its position is the best one known.
    next: Option<Grant>,
    /// A larger transaction is replicated in chunks.
    chunks_above: usize,
    has_c_nodes: bool,
}

impl PageClient {
    pub(crate) fn new(client: Client, plan: &Plan) -> PageClient {
        PageClient {
            client: client.for_pages(),
            cache: Cache::default(),
            is_writer: false,
            think: plan.think,
            stalls: plan.page_stalls,
            drops: plan.page_drops,
            flips: plan.page_flips,
            keeps: plan.page_keeps,
            grant: None,
            is_confirmed: false,
            next: None,
            chunks_above: plan.limits.chunks,
            has_c_nodes: !plan.c_nodes.is_empty(),
        }
    }

    /// Runs transactions until the workloads stop.
    pub(crate) async fn run(mut self) {
        while self.client.should_continue() {
            let result = match self.client.below(8) {
                0..3 => self.read().await.map(drop),
                3 => self.write_after_read().await,
                _ => self.write().await,
            };
            match result {
                Err(Failure::Refused(CANNOT_OPEN, _)) if self.has_c_nodes => {}
                Err(failure) => check_failure(&self.client, "a page request", &failure),
                Ok(()) => {}
            }
            // Some pins stay, and keep old pages alive.
            if self.client.below(4) > 0 {
                self.client.notify(Notification::Release);
            } else {
                self.client.notify(Notification::Unlock);
            }
            self.client.think(self.think).await;
        }
    }

    fn count(&self, event: &'static str) {
        let counts = &mut self.client.shared.borrow_mut().pages.counts;
        *counts.entry(event).or_default() += 1;
    }

    /// Reports a violation, and starts again without a cache or a connection.
    fn violation(&mut self, what: String) -> Failure {
        self.client.report_violation(what);
        self.client.close();
        self.cache = Cache::default();
        Failure::Unknown
    }

    /// Opens a session on the leader, or on any node, unless a suitable one is open.
    async fn connect(&mut self, writes: bool) -> Result<(), Failure> {
        if writes && !self.is_writer || !writes && self.client.below(2) == 0 {
            self.client.close();
        }
        if self.client.is_open() {
            return Ok(());
        }
        self.is_writer = writes;
        let is_open = if writes {
            self.client.ready().await
        } else {
            self.client.ready_to_read().await
        };
        is_open.then_some(()).ok_or(Failure::Unknown)
    }

    /// Sends a request that may pin a version, and returns the version in its response.
    async fn begin(&mut self, request: PageRequest<'_>) -> Result<VersionId, Failure> {
        let pins = !matches!(
            request,
            PageRequest::Lock {
                mode: LockMode::Plain | LockMode::Upgrade(_),
                ..
            }
        );
        let take = |response: PageResponse<'_>| {
            if let PageRequest::Lock { id, .. } = request {
                self.is_confirmed = response.is_confirmed;
                self.grant = match (id, response.status) {
                    (Some(id), Some(LockStatus::Granted(position))) => Some(Grant { id, position }),
                    _ => None,
                };
            }
            let is_known = pins.then(|| self.cache.update(&response));
            (response.version, is_known.flatten())
        };
        let (id, is_known) = self.client.call_pages(&request, take).await?;
        match is_known {
            Some(true) => self.count("page-cache-updated"),
            Some(false) => self.count("page-cache-dropped"),
            None => {}
        }
        let database = self.client.database;
        let is_applied = self.client.shared.borrow().pages.is_applied(database, id);
        if !is_applied {
            return Err(self.violation(format!("{request:?} got the uncommitted {id:?}")));
        }
        Ok(id)
    }

    async fn pin(&mut self) -> Result<VersionId, Failure> {
        let cached = self.cache.version;
        self.begin(PageRequest::Pin { cached, seen: None }).await
    }

    /// Reads the pages of the pinned version that the cache lacks, and returns the whole version.
    async fn load(&mut self, id: VersionId, may_move: bool) -> Result<Version, Failure> {
        let mut pinned = id;
        while let Some(first) = (1..=id.page_count).find(|no| !self.cache.pages.contains_key(no)) {
            // Reading cached pages again would hide stale ones.
            let is_missing = |no: &u32| !self.cache.pages.contains_key(no);
            let missing = (first..=id.page_count).take_while(is_missing).count() as u32;
            let most = [8, 2 * READ_PAGES_MAX][self.client.below(2) as usize];
            let count = missing.min(most);
            if may_move && (!self.client.is_open() || self.drops_connection()) {
                pinned = self.resume_read(id).await?;
            }
            let take = |response: PageResponse<'_>| {
                self.cache.insert(&response);
                response.version
            };
            self.client.notify(Notification::Keepalive);
            let request = PageRequest::Read { first, count };
            let found = self.client.call_pages(&request, take).await?;
            if found != pinned || !self.cache.pages.contains_key(&first) {
                return Err(self.violation(format!("{request:?} of {id:?} failed with {found:?}")));
            }
        }
        let version = Version::from_pages(1, self.cache.pages.values().cloned());
        if id_of(&version) != id {
            let found = id_of(&version);
            return Err(self.violation(format!("the page cache of {id:?} holds {found:?}")));
        }
        Ok(version)
    }

    /// Records what a version holds as a read that began at `began`.
    fn record_read(&mut self, version: &Version, began: u64) -> Result<(), Failure> {
        if self.client.database != SCRATCH {
            let sql = [
                "SELECT v FROM lists ORDER BY k",
                "SELECT CAST(sum(balance) AS TEXT) FROM accounts",
            ];
            let (_, mut rows) = execute(version, &sql).map_err(|why| self.violation(why))?;
            let sum = rows.pop();
            if sum != Some(vec![MONEY]) {
                return Err(self.violation(format!("a page client's accounts hold {sum:?}")));
            }
            for (list, tokens) in (0..).zip(rows) {
                self.client.history(|h| h.list_read(list, began, tokens));
            }
        }
        self.client.progress();
        Ok(())
    }

    /// Runs a read transaction on any node.
    async fn read(&mut self) -> Result<Version, Failure> {
        self.connect(false).await?;
        let began = self.client.tick();
        let id = self.pin().await?;
        if self.drops_connection() {
            // Like a small cache, so that there is something to read.
            self.cache.pages.retain(|_, _| self.client.below(3) > 0);
        }
        let version = self.load(id, true).await?;
        self.record_read(&version, began)?;
        self.count("page-read");
        Ok(version)
    }

    /// Runs a deferred transaction, which reads on any node and then writes on the leader.
    async fn write_after_read(&mut self) -> Result<(), Failure> {
        let base = self.read().await?;
        self.connect(true).await?;
        let mode = LockMode::Upgrade(id_of(&base));
        let granted = self
            .begin(PageRequest::Lock {
                mode,
                wait_ms: 0,
                id: self.new_id(),
                seen: None,
                follower: None,
            })
            .await?;
        if granted != id_of(&base) {
            return Err(self.violation(format!("{mode:?} was granted on {granted:?}")));
        }
        self.count("page-lock-upgraded");
        self.change(&base).await
    }

    /// Runs an immediate transaction, which takes the lock before it reads.
    async fn write(&mut self) -> Result<(), Failure> {
        self.connect(true).await?;
        let mode = match self.client.below(3) {
            0 => LockMode::Plain,
            _ => LockMode::Pin(self.cache.version),
        };
        // Only the client that keeps locks has whole versions.
        let mode = match mode {
            LockMode::Pin(Some(cached)) if self.keeps > 0 => LockMode::Complete(cached),
            _ => mode,
        };
        let mut began = self.client.tick();
        let is_local = began.is_multiple_of(3);
        let (follower, id) = loop {
            if !matches!(mode, LockMode::Complete(_)) {
                began = self.client.tick();
            }
            let follower = self.client.shared.borrow().pages.own_node;
            let waits = [0, 5, self.client.timeout / MS / 4];
            let wait_ms = waits[self.client.below(3) as usize] as u32;
            match self
                .begin(PageRequest::Lock {
                    mode,
                    wait_ms,
                    id: self.new_id(),
                    seen: if is_local {
                        Some(0)
                    } else {
                        follower.and(Some(SEEN_UNKNOWN))
                    },
                    follower,
                })
                .await
            {
                Err(Failure::Refused(BUSY, _))
                    if self.client.should_continue() && self.client.below(10) > 0 =>
                {
                    // The lock may be granted between two polls.
                    self.count("page-lock-polled");
                    self.client.sleep(self.client.below(4 * MS) + 1).await;
                }
                result => break (follower, result?),
            }
        };
        let is_cached =
            self.cache.version == Some(id) && self.cache.pages.len() == id.page_count as usize;
        if mode == LockMode::Plain && !is_cached && self.pin().await? != id {
            return Err(self.violation(format!("the database changed under a lock on {id:?}")));
        }
        let base = self.load(id, false).await?;
        if is_local && !self.is_confirmed {
            self.count("page-lock-unconfirmed");
        } else {
            if is_local && follower.is_some() {
                self.count("page-lock-confirmed-without-waiting");
            }
            self.record_read(&base, began)?;
        }
        self.change(&base).await
    }

    /// Runs transactions from the version that the client has locked, for as long as their commits keep the lock.
    async fn change(&mut self, base: &Version) -> Result<(), Failure> {
        let mut base = base.clone();
        while let Some(committed) = self.transact(&base).await? {
            let Some(next) = self.next.take().filter(|_| self.client.should_continue()) else {
                break;
            };
            self.count("page-transaction-after-keeping");
            (self.grant, base) = (Some(next), committed);
        }
        Ok(())
    }

    /// Changes a version, and usually commits. Returns the new version if the client knows that it is committed.
    async fn transact(&mut self, base: &Version) -> Result<Option<Version>, Failure> {
        let client = self.client.clone();
        if client.below(8) == 0 {
            return Ok(None); // a rollback
        }
        let keeping = self
            .grant
            .filter(|_| self.keeps > 0 && client.below(1000) < self.keeps);
        self.next = keeping.and_then(|grant| {
            Some(Grant {
                id: self.new_id()?,
                ..grant
            })
        });
        let mut sql = Vec::new();
        let flips = client.database != SCRATCH && client.below(1000) < self.flips;
        let append = (client.database != SCRATCH && !flips).then(|| {
            let list = client.below(3) as i64;
            let token = client.history(|h| h.append_began(list));
            let (from, to) = (client.below(4), client.below(4));
            sql.extend([
                format!("UPDATE lists SET v = v || ',{token}' WHERE k = {list}"),
                format!("UPDATE accounts SET balance = balance - 3 WHERE k = {from}"),
                format!("UPDATE accounts SET balance = balance + 3 WHERE k = {to}"),
            ]);
            (list, token)
        });
        if flips {
            sql.push(FLIP.to_owned());
        } else if append.is_none() || client.below(4) == 0 {
            let statement = FILLER[client.below(FILLER.len() as u64) as usize];
            sql.extend([CREATE_FILLER, statement].map(str::to_owned));
        }
        let (next, _) = execute(base, &sql).map_err(|why| self.violation(why))?;
        let mut outcome = Outcome::NotDone;
        let result = self.commit(base, &next, &mut outcome).await;
        if let Some(Grant { id, .. }) = self.grant {
            client
                .shared
                .borrow_mut()
                .pages
                .outcomes
                .push((id, outcome));
        }
        if let Some((list, token)) = append {
            client.history(|h| h.append_ended(list, token, outcome));
        }
        result.map(|()| (outcome == Outcome::Done).then_some(next))
    }

    /// Commits the difference between two versions, on as many connections as it takes. Keeps `outcome` up to date.
    async fn commit(
        &mut self,
        base: &Version,
        next: &Version,
        outcome: &mut Outcome,
    ) -> Result<(), Failure> {
        loop {
            let result = self.send_commit(base, next, outcome).await;
            let (Err(_), false, Some(grant)) = (&result, self.client.is_open(), self.grant) else {
                return result;
            };
            match self.resume_write(id_of(base), grant).await? {
                (version, LockStatus::Granted(position)) if version == id_of(base) => {
                    *outcome = Outcome::NotDone;
                    self.grant = Some(Grant { position, ..grant });
                }
                (version, LockStatus::Committed)
                    if version == id_of(next) && *outcome == Outcome::Unknown =>
                {
                    *outcome = Outcome::Done;
                    if self.next.is_some() {
                        // Without the lock, the next transaction has to resume too.
                        self.count("page-keeping-commit-resumed");
                        self.client.close();
                    }
                    return Ok(());
                }
                (version, LockStatus::Overtaken | LockStatus::Evicted) => {
                    if version == id_of(next) {
                        self.count("page-resume-after-identical-commit");
                    }
                    *outcome = Outcome::NotDone;
                    return result;
                }
                (_, LockStatus::Unknown) => return result,
                wrong => return Err(self.violation(format!("{grant:?} resumed with {wrong:?}"))),
            }
        }
    }

    /// Makes one attempt to commit. Sets `outcome` once the COMMIT is sent.
    async fn send_commit(
        &mut self,
        base: &Version,
        next: &Version,
        outcome: &mut Outcome,
    ) -> Result<(), Failure> {
        let client = self.client.clone();
        let numbered = (1..).zip(next.pages());
        let changed = numbered.filter(|(number, page)| base.page(PageNo(*number)) != Some(*page));
        let pages: Vec<_> = changed.map(|(no, page)| (no, page.bytes())).collect();
        let mut parts = pages.chunks([2, 16, 128][client.below(3) as usize].max(pages.len() / 4));
        let Some(last) = parts.next_back() else {
            return Ok(());
        };
        for part in parts {
            let pages = part.to_vec();
            let request = PageRequest::Write { pages };
            client.call_pages(&request, |_| ()).await?;
        }
        let was_slow = self.stall().await;
        let request = PageRequest::Commit {
            base: id_of(base),
            pins: client.below(2) == 0,
            page_count: next.page_count(),
            total: pages.len() as u32,
            pages: last.to_vec(),
            next: self.next.map(|next| next.id),
            fences: Vec::new(),
        };
        let dies = client.below(20) == 0;
        if dies || self.drops_connection() {
            // That happens just before or just after it sends the commit.
            if client.below(2) == 0 {
                client.send_pages(&request);
                *outcome = Outcome::Unknown;
            }
            client.close();
            if !dies {
                return Err(Failure::Unknown);
            }
            self.count("page-holder-died");
            return Ok(());
        }
        let result = client
            .call_pages(&request, |it| (it.version, it.status))
            .await;
        *outcome = Outcome::of(&result);
        self.count(match outcome {
            Outcome::Done => "page-commit",
            Outcome::NotDone => "page-commit-not-done",
            Outcome::Unknown => "page-commit-unknown",
        });
        let ((found, status), expected) = (result?, id_of(next));
        match (&mut self.next, status) {
            (Some(next), Some(LockStatus::Granted(position))) => next.position = position,
            (None, None) => {}
            _ => return Err(self.violation(format!("the commit of {expected:?} got {status:?}"))),
        }
        if found != expected {
            return Err(self.violation(format!("a commit of {expected:?} produced {found:?}")));
        }
        for (event, happened) in [
            ("page-commit-in-parts", last.len() < pages.len()),
            (
                "page-commit-in-chunks",
                pages.len() * PAGE_SIZE > self.chunks_above,
            ),
            ("page-commit-of-slow-holder", was_slow),
            ("page-commit-kept-lock", self.next.is_some()),
        ] {
            if happened {
                self.count(event);
            }
        }
        self.cache = Cache {
            version: Some(expected),
            pages: (1..).zip(next.pages().cloned()).collect(),
        };
        Ok(())
    }

    /// Sometimes holds the lock for a long time, with or without keepalives. Returns whether keepalives have covered
    /// more time than a holder may be silent.
    async fn stall(&self) -> bool {
        let client = &self.client;
        if client.phase() != Phase::Chaos {
            return false;
        }
        if client.below(6) == 0 {
            // Give the leader time to change.
            client.sleep(client.below(client.timeout / 20) + 1).await;
        }
        if client.database != MAIN || client.below(1000) >= self.stalls {
            return false;
        }
        let is_waiting = || client.should_continue() && client.is_open();
        if client.below(2) == 0 {
            let versions = || client.shared.borrow().pages.version_count(MAIN);
            let before = versions();
            while is_waiting() && versions() == before {
                client.sleep(100 * MS).await;
            }
            if !client.is_open() {
                self.count("page-holder-silent-and-closed");
            }
            return false;
        }
        let until = client.now() + (SILENCE_MS + 1000) * MS;
        while is_waiting() && client.now() < until {
            client.notify(Notification::Keepalive);
            client.sleep(SILENCE_MS / 8 * MS).await;
        }
        client.now() >= until
    }
}

/// Runs statements on a version. Returns the version that they produce, and the numbers in each row's first column.
fn execute(base: &Version, sql: &[impl AsRef<str>]) -> Result<(Version, Vec<Vec<i64>>), String> {
    let failed = |error: dq_vfs::Error| format!("a page client's SQLite failed: {error}");
    let mut db = Db::open(&crate::vfs()?, b"pages", base.clone()).map_err(failed)?;
    let (pin, head) = (base.clone(), base.number());
    let write = Write::Slot { head };
    db.grant(Access { pin, write });
    let mut rows = Vec::new();
    for sql in sql {
        let prepared = db.prepare(sql.as_ref().as_bytes()).map_err(failed)?;
        let mut stmt = prepared.stmt.expect("the text has a statement");
        while stmt.step().map_err(failed)? == Step::Row {
            match stmt.column(0) {
                ColumnRef::Text(text) => rows.push(parse_tokens(text)),
                other => return Err(format!("a page client has read {other:?}")),
            }
        }
    }
    let mut next = base.clone();
    for write_set in db.take_captures() {
        next = next.successor(next.number() + 1, &write_set.pages, write_set.page_count);
    }
    Ok((next, rows))
}
