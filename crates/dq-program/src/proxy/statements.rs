//! A session's prepared statements. Their ids are the proxy's own, so they outlive the leader's.

use std::rc::Rc;

use dq_wire::codes::wire::{NOMEM, NOTFOUND};

use super::budget::{STATEMENTS, Share};
use super::failure::Failure;

/// The memory of a statement apart from its SQL, in bytes.
const OVERHEAD: usize = 64;

pub(super) struct Statements {
    by_id: Vec<Option<Statement>>,
    bytes: usize,
    share: Share,
}

pub(super) struct Statement {
    pub(super) sql: Rc<[u8]>,
    /// Its id on the leader, unless that has yet to prepare it.
    pub(super) prepared: Option<u32>,
}

impl Statements {
    pub(super) fn new() -> Statements {
        Statements {
            by_id: Vec::new(),
            bytes: 0,
            share: STATEMENTS.share(),
        }
    }

    /// Takes the memory for one more statement of at most this size.
    pub(super) fn reserve(&mut self, size: usize) -> Result<(), Failure> {
        if self.share.resize(self.bytes + size + OVERHEAD) {
            return Ok(());
        }
        let text = "the proxy's clients have too many prepared statements";
        Err(Failure::new(NOMEM, text))
    }

    /// Gives back what has been reserved and is not in use.
    pub(super) fn release_unused(&mut self) {
        self.share.resize(self.bytes);
    }

    /// Adds a statement for which memory was reserved. As on a node, it gets the lowest free id.
    pub(super) fn insert(&mut self, sql: &[u8], prepared: Option<u32>) -> u32 {
        let free = self.by_id.iter().position(Option::is_none);
        let id = free.unwrap_or_else(|| {
            self.by_id.push(None);
            self.by_id.len() - 1
        });
        self.by_id[id] = Some(Statement {
            sql: sql.into(),
            prepared,
        });
        self.bytes += sql.len() + OVERHEAD;
        u32::try_from(id).expect("fewer than 2^32 statements fit in the budget")
    }

    pub(super) fn get(&mut self, id: u32) -> Result<&mut Statement, Failure> {
        let found = self.by_id.get_mut(id as usize).and_then(Option::as_mut);
        found.ok_or_else(|| Failure::new(NOTFOUND, "no statement with the given id"))
    }

    /// Removes a statement, and returns its id on the leader.
    pub(super) fn remove(&mut self, id: u32) -> Result<Option<u32>, Failure> {
        let statement = self.get(id)?;
        let (size, prepared) = (statement.sql.len(), statement.prepared);
        self.by_id[id as usize] = None;
        self.bytes -= size + OVERHEAD;
        self.release_unused();
        Ok(prepared)
    }

    /// Notes that the session on the leader has ended.
    pub(super) fn unprepare(&mut self) {
        (self.by_id.iter_mut().flatten()).for_each(|statement| statement.prepared = None);
    }
}
