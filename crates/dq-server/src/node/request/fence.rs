//! Refuses the commits of an instance that has lost its lease.
//!
//! A commit is checked when it is published, against the head of the leases. If it passes, it enters the log before any
//! later change of the holder: a proposal with a change of the leases takes all writes that are waiting, and the leases come
//! last. A successor therefore starts after the last commit of the former holder, and no clock is involved.

use std::cell::Cell;
use std::hint::black_box;
use std::sync::Arc;

use dq_vfs::{Access, BindRef, Db, Error, PageNo, Step, Version, Vfs, Write};
use dq_wire::codes::ERROR;
use dq_wire::lease::{DATABASE, Fence};

use crate::node::Replica;
use crate::node::sessions::connection::Conn;

/// Limits for the query, which runs on the event loop although clients decide what the database holds.
const STEPS_MAX: u64 = 10_000;
const LOADED_PAGES_MAX: u32 = 256;

/// Whether a client still has the leases in its fences.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Lease {
    /// No other instance has one of them, or there is no fence.
    #[default]
    Held,
    /// Another instance has one.
    Lost,
    /// The table cannot be read.
    Unreadable,
}

/// The fence in a SQL session's terms, or those of a page session's latest commit.
#[derive(Debug, Default)]
pub(crate) struct SessionFence {
    fences: Vec<Fence>,
    /// The version of the leases that last allowed them, so that there is one query for each renewal, not for each commit.
    allowed_by: Cell<Option<u64>>,
}

impl SessionFence {
    pub(super) fn set(&mut self, fences: Vec<Fence>) {
        if self.fences != fences {
            (self.fences, self.allowed_by) = (fences, Cell::default());
        }
    }
}

impl Replica {
    /// Compares a session's fences with the head of the leases.
    pub(crate) fn lease_of(&self, conn: &Conn) -> Lease {
        let fence = conn.session.as_ref().map(|it| &it.fence);
        let Some(SessionFence { fences, allowed_by }) = fence.filter(|it| !it.fences.is_empty())
        else {
            return Lease::Held;
        };
        let name = DATABASE.as_bytes();
        let head = (self.leadership.leader.as_ref()).and_then(|it| it.heads.get(name));
        let committed = self.databases.by_name.get(name).map(|it| &it.committed);
        if let Some(leases) = head.map(|it| &it.version).or(committed)
            && allowed_by.get() != Some(leases.number())
        {
            match has_other_holder(&self.databases.vfs, leases, fences) {
                Ok(false) => allowed_by.set(Some(leases.number())),
                Ok(true) => return Lease::Lost,
                Err(_) => return Lease::Unreadable,
            }
        }
        Lease::Held
    }
}

/// Opens a version of the leases for a query on the event loop.
pub(super) fn open_leases(vfs: &Arc<Vfs>, leases: &Version) -> Result<Db, Error> {
    // With a budget, SQLite would fail at a page that has been spilled to disk.
    let pages = (1..=LOADED_PAGES_MAX.min(leases.page_count())).map(PageNo);
    for page in pages.filter_map(|no| leases.try_read(DATABASE.as_bytes(), no).ok()?) {
        black_box(page.bytes()[0]);
    }
    let mut db = Db::open(vfs, DATABASE.as_bytes(), leases.clone())?;
    let (pin, write) = (leases.clone(), Write::None);
    db.grant(Access { pin, write });
    db.set_budget(Some(STEPS_MAX));
    Ok(db)
}

fn has_other_holder(vfs: &Arc<Vfs>, leases: &Version, fences: &[Fence]) -> Result<bool, Error> {
    let mut db = open_leases(vfs, leases)?;
    let mut query = match db.prepare(b"SELECT 1 FROM lease WHERE name = ? AND holder <> ?") {
        // There is no such table.
        Err(error) if error.code == ERROR => return Ok(false),
        prepared => prepared?.stmt.expect("the text holds a statement"),
    };
    for fence in fences {
        query.bind(1, BindRef::Text(&fence.lease))?;
        query.bind(2, BindRef::Text(&fence.holder))?;
        if matches!(query.step()?, Step::Row) {
            return Ok(true);
        }
        query.reset();
    }
    Ok(false)
}
