//! Events of a [session] in which clients also send page requests.
//!
//! The node checks the numbers, size, header and base of a commit, but not its B-trees. So clients commit corrupt
//! databases here, and the session's SQL, dumps, snapshots and restarts then run on them.

use std::collections::BTreeMap;

use arbitrary::{Result, Unstructured};
use dq_vfs::{PAGE_SIZE, Version};
use dq_wire::header::{PROTOCOL_V1, response_type};
use dq_wire::pages::message_type::PAGES;
use dq_wire::pages::{
    CommitId, LockMode, LogPosition, Notification, NumberedPage, PageRequest, VFS_PAGES, VersionId,
};
use dq_wire::request::Request;

use crate::harness::{Harness, exec, query, request};
use crate::{session, sql};

/// The events that the corpus must cover.
pub const REQUIRED_EVENTS: &[&str] = &[
    "bystander served",
    "pages: committed",
    "pages: committed in chunks",
    "pages: corruption found by SQL",
    "pages: corrupt database dumped",
    "pages: rejected",
    "response: busy",
    "response: pages",
    "restart",
    "snapshot taken",
];

/// The databases that the session's SQL clients use.
const DATABASES: [&[u8]; 2] = [b"d", b"e"];

/// So many new pages are replicated in chunks.
const LARGE_PAGES: u32 = 260;

/// SQLITE_CORRUPT.
const CORRUPT: u64 = 11;

/// The pages of a commit.
#[derive(Debug)]
struct Transaction {
    base: VersionId,
    page_count: u32,
    pages: BTreeMap<u32, [u8; PAGE_SIZE]>,
}

/// Runs one event. `connections` are those that it may use, whether they were opened for SQL or for pages.
pub(crate) fn event(
    u: &mut Unstructured<'_>,
    harness: &mut Harness,
    connections: &[u64],
) -> Result<()> {
    let kind = u.int_in_range(0..=7)?;
    if kind < 2 {
        return whole_transaction(u, harness);
    }
    if kind == 2 && connections.len() < session::CONNECTIONS_MAX || connections.is_empty() {
        let flags = u.ratio(1, 4)?.into();
        let id = harness.connect();
        harness.send(id, &opening(session::database(id), flags));
        return Ok(());
    }
    // Mostly the latest connection, so that its requests build on each other.
    let id = match connections.last() {
        Some(last) if u.ratio(1, 2)? => *last,
        _ => *u.choose(connections)?,
    };
    let mut bytes = Vec::new();
    for _ in 0..u.int_in_range(1..=3)? {
        append_request(u, harness, session::database(id), &mut bytes)?;
    }
    if u.ratio(1, 10)? {
        session::corrupt(u, &mut bytes)?;
    }
    session::send(u, harness, id, &bytes)?;
    harness.turn();
    Ok(())
}

fn opening(name: &[u8], flags: u64) -> Vec<u8> {
    let vfs = VFS_PAGES;
    let open = request(&Request::Open { name, flags, vfs });
    [&PROTOCOL_V1.to_le_bytes()[..], &open].concat()
}

/// Returns the committed version of a database, as page clients see it.
fn committed(harness: &Harness, database: &[u8]) -> Version {
    let mut databases = harness.machine.databases();
    let found = databases.find(|(name, version)| *name == database && !version.holds_nothing());
    found.map_or_else(|| Version::empty(1), |(_, version)| version.clone())
}

fn id_of(version: &Version) -> VersionId {
    VersionId {
        fingerprint: version.fingerprint(),
        page_count: version.page_count(),
    }
}

/// Returns a number that is usually near `likely`, and otherwise extreme or arbitrary.
fn number(u: &mut Unstructured<'_>, likely: u32) -> Result<u32> {
    Ok(match u.int_in_range(0..=7)? {
        0..=4 => u.int_in_range(0..=likely + 2)?,
        5 => *u.choose(&[u32::MAX, 1 << 31, dq_vfs::PENDING_BYTE_PAGE.0])?,
        _ => u.arbitrary()?,
    })
}

/// Appends any page request, or all requests of a commit.
fn append_request(
    u: &mut Unstructured<'_>,
    harness: &Harness,
    database: &[u8],
    out: &mut Vec<u8>,
) -> Result<()> {
    let mut version = id_of(&committed(harness, database));
    let size = version.page_count;
    if u.ratio(1, 6)? {
        version.page_count = number(u, size)?;
    }
    let cached = u.ratio(3, 4)?.then_some(version);
    let request = match u.int_in_range(0..=9)? {
        0 => PageRequest::Pin { cached, seen: None },
        1 => PageRequest::Read {
            first: number(u, size)?,
            count: number(u, size)?,
        },
        kind @ 2..=4 => {
            let status = harness.machine.status();
            let modes = [
                LockMode::Plain,
                cached
                    .filter(|it| it.page_count % 2 == 0)
                    .map_or(LockMode::Pin(cached), LockMode::Complete),
                LockMode::Upgrade(version),
            ];
            let (mut mode, wait_ms) = (*u.choose(&modes)?, number(u, 200)?);
            if kind == 4 {
                let index = status.applied_index.wrapping_sub(u64::from(wait_ms % 8));
                mode = LockMode::Resume(
                    version,
                    LogPosition {
                        term: status.term,
                        index,
                    },
                );
            }
            // There are few ids, so that sessions resume each other's transactions.
            let id = CommitId::new(u64::from(wait_ms % 3));
            PageRequest::Lock {
                mode,
                wait_ms,
                id,
                seen: None,
                follower: None,
            }
        }
        5 => PageRequest::Notify(*u.choose(&[
            Notification::Keepalive,
            Notification::Unlock,
            Notification::Release,
        ])?),
        6 => PageRequest::Write {
            pages: vec![(number(u, size)?, &[0x0d; PAGE_SIZE])],
        },
        _ => {
            let transaction = Transaction::arbitrary(u, harness, database)?;
            out.extend(transaction.requests(u)?.concat());
            return Ok(());
        }
    };
    request.encode(out);
    Ok(())
}

/// Connects a client that locks and commits, and then another one that uses the database.
fn whole_transaction(u: &mut Unstructured<'_>, harness: &mut Harness) -> Result<()> {
    let name = *u.choose(&DATABASES)?;
    harness.settle();
    let transaction = Transaction::arbitrary(u, harness, name)?;
    let requests = transaction.requests(u)?;
    let mut bytes = opening(name, 0);
    let mode = LockMode::Upgrade(transaction.base);
    let (wait_ms, id) = (0, CommitId::new(1));
    PageRequest::Lock {
        mode,
        wait_ms,
        id,
        seen: None,
        follower: None,
    }
    .encode(&mut bytes);
    let id = harness.connect();
    for request in [bytes].iter().chain(&requests) {
        harness.send(id, request);
        harness.settle();
    }
    let results = harness.results(id);
    harness.close(id);
    match results.get(requests.len() + 1) {
        Some((PAGES, _)) if transaction.pages.len() >= LARGE_PAGES as usize => {
            harness.coverage.note("pages: committed in chunks");
        }
        Some((PAGES, _)) => harness.coverage.note("pages: committed"),
        Some((response_type::FAILURE, CORRUPT)) => harness.coverage.note("pages: rejected"),
        _ => {}
    }
    use_database(u, harness, name)
}

/// Checks a database, runs statements on it, and dumps it.
fn use_database(u: &mut Unstructured<'_>, harness: &mut Harness, name: &[u8]) -> Result<()> {
    let mut requests = vec![query("PRAGMA quick_check"), query("SELECT * FROM t")];
    for _ in 0..u.int_in_range(0..=4)? {
        let send = *u.choose(&[exec, query])?;
        requests.push(send(u.choose(sql::TEXTS)?));
    }
    requests.push(request(&Request::Dump { name }));
    let id = harness.connect_to(name, &requests);
    harness.settle();
    let results = harness.results(id);
    harness.close(id);
    if results.contains(&(response_type::FAILURE, CORRUPT)) {
        harness.coverage.note("pages: corruption found by SQL");
        if results.contains(&(response_type::FILES, 0)) {
            harness.coverage.note("pages: corrupt database dumped");
        }
    }
    Ok(())
}

impl Transaction {
    /// Returns a transaction on the committed version. Its size and header are usually consistent.
    fn arbitrary(u: &mut Unstructured<'_>, harness: &Harness, name: &[u8]) -> Result<Transaction> {
        let base = committed(harness, name);
        let mut transaction = Transaction {
            base: id_of(&base),
            page_count: base.page_count(),
            pages: BTreeMap::new(),
        };
        for _ in 0..u.int_in_range(1..=3)? {
            transaction.change(u, harness, &base)?;
        }
        Ok(transaction)
    }

    /// Adds a page to the transaction, and returns its content.
    fn page(&mut self, base: &Version, number: u32) -> &mut [u8; PAGE_SIZE] {
        let old = base.page(dq_vfs::PageNo(number));
        let entry = self.pages.entry(number);
        entry.or_insert_with(|| old.map_or([0; PAGE_SIZE], |page| *page.bytes()))
    }

    fn resize(&mut self, base: &Version, page_count: u32) {
        self.page_count = page_count;
        self.pages.retain(|number, _| *number <= page_count);
        for number in base.page_count() + 1..=page_count {
            self.page(base, number);
        }
        self.page(base, 1)[28..32].copy_from_slice(&page_count.to_be_bytes());
    }

    fn change(
        &mut self,
        u: &mut Unstructured<'_>,
        harness: &Harness,
        base: &Version,
    ) -> Result<()> {
        let size = self.page_count;
        let target = u.int_in_range(1..=size)?;
        match u.int_in_range(0..=11)? {
            // A valid change, of the user version.
            0 => self.page(base, 1)[63] = u.arbitrary()?,
            1 => {
                // A valid database with an unrelated schema, whose cookie may be the same.
                let other = committed(harness, u.choose(&DATABASES)?);
                if other.page_count() < LARGE_PAGES {
                    let pages = other.pages().map(|page| *page.bytes());
                    self.pages = (1..).zip(pages).collect();
                    self.page_count = other.page_count();
                }
            }
            2 if size < LARGE_PAGES && u.int_in_range(0..=15)? == 15 => {
                self.resize(base, size + LARGE_PAGES);
            }
            2 => self.resize(base, u.int_in_range(1..=size + 4)?),
            3 => {
                let other = *self.page(base, u.int_in_range(1..=size)?);
                *self.page(base, target) = other;
            }
            4 => {
                let from = if target == 1 { 100 } else { 0 };
                let mut rng = dq_raft::testing::rng::Rng::new(u.arbitrary::<u16>()?.into());
                self.page(base, target)[from + 1..].fill_with(|| rng.word() as u8);
            }
            // A field of the database header.
            5 | 6 => {
                let at = 4 * u.int_in_range(4..=24)?;
                self.page(base, 1)[at..at + 4].copy_from_slice(&number(u, size)?.to_be_bytes());
            }
            // The reserved space of each page.
            7 => self.page(base, 1)[20] = u.arbitrary()?,
            // A B-tree page's header and cell pointers.
            8 | 9 => {
                let at = u.int_in_range(0..=15)? + if target == 1 { 100 } else { 0 };
                self.page(base, target)[at] = u.arbitrary()?;
            }
            // Its cells, which on page 1 are the schema.
            _ => {
                let at = PAGE_SIZE - u.int_in_range(1..=256)?;
                self.page(base, target)[at] = u.arbitrary()?;
            }
        }
        Ok(())
    }

    /// Returns the WRITE requests and the COMMIT, occasionally with a wrong number in them.
    fn requests(&self, u: &mut Unstructured<'_>) -> Result<Vec<Vec<u8>>> {
        let pages = self.pages.iter().map(|(number, page)| (*number, page));
        let mut pages: Vec<NumberedPage<'_>> = pages.collect();
        let (mut base, mut page_count, mut total) =
            (self.base, self.page_count, pages.len() as u32);
        match u.int_in_range(0..=23)? {
            19 => base.fingerprint ^= 1,
            20 => page_count = number(u, page_count)?,
            21 => total = number(u, total)?,
            22 => pages.reverse(),
            23 => {
                if let Some((last, _)) = pages.last_mut() {
                    *last = number(u, page_count)?;
                }
            }
            _ => {}
        }
        let part = (*u.choose(&[64, 1])?).max(pages.len() / 6);
        let mut parts = pages.chunks(part).map(<[_]>::to_vec);
        let commit = PageRequest::Commit {
            base,
            pins: total % 2 == 0,
            page_count,
            total,
            pages: parts.next_back().unwrap_or_default(),
            next: CommitId::new(total.into()).filter(|_| total % 3 == 0),
            fences: Vec::new(),
        };
        let writes = parts.map(|pages| PageRequest::Write { pages });
        let encode = |request: PageRequest<'_>| {
            let mut bytes = Vec::new();
            request.encode(&mut bytes);
            bytes
        };
        Ok(writes.chain([commit]).map(encode).collect())
    }
}
