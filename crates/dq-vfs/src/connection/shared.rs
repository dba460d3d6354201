//! The state of a connection that its callbacks access through pointers.

use std::cell::{Cell, RefCell};
use std::sync::Arc;

use crate::connection::Connection;
use crate::connection::temp::TempStore;
use crate::ffi::alloc::Held;
use crate::sqlite::interrupt::Ended;
use crate::sqlite::reuse::Traces;
use crate::version::read_set::ReadSet;

/// Number of steps between checks whether a statement without a budget has been interrupted for good: some
/// hundred microseconds.
const LOOK_STEPS: u64 = 20_000;

/// Boxed before SQLite opens the database, and freed after it has closed it. Only one thread uses it at
/// a time: the one that holds the handle's lock, including the callbacks in its calls.
pub(crate) struct Shared {
    /// Borrowed only within one callback or method, never across a call into SQLite.
    pub(crate) connection: RefCell<Connection>,
    pub(crate) budget: Budget,
    pub(crate) ended: Ended,
    pub(crate) memory: Held,
    /// Whether ATTACH with a computed name is allowed, because it can only reach this crate's VFS.
    pub(crate) allow_computed_attach: bool,
    /// A statement has attached a database, perhaps only for itself, as VACUUM does.
    pub(crate) has_attached: Cell<bool>,
    /// Syncs are still on. Switching them off makes SQLite load the schema, so that waits for the first statement.
    pub(crate) has_syncs: Cell<bool>,
    /// SQLite is running a statement of this crate, which the authorizer neither restricts nor records.
    pub(crate) is_internal: Cell<bool>,
    /// The open transaction only stands in for one that was rolled back: see [`Db::abort_transaction`](crate::Db::abort_transaction).
    pub(crate) is_aborted: Cell<bool>,
    /// An extension has added functions.
    pub(crate) is_extended: bool,
    pub(crate) temp: Arc<TempStore>,
    pub(crate) reads: ReadSet,
    pub(crate) traces: Traces,
}

impl Shared {
    pub(crate) fn new(allow_computed_attach: bool, temp: Arc<TempStore>) -> Shared {
        Shared {
            connection: RefCell::new(Connection::new()),
            budget: Budget::default(),
            ended: Ended::default(),
            memory: Held::default(),
            allow_computed_attach,
            has_attached: Cell::new(false),
            has_syncs: Cell::new(false),
            is_internal: Cell::new(false),
            is_aborted: Cell::new(false),
            is_extended: false,
            temp,
            reads: ReadSet::default(),
            traces: Traces::default(),
        }
    }
}

/// Called when a statement takes long.
pub type Notice = Arc<dyn Fn() + Send + Sync>;

/// Virtual machine steps left for statements. With a budget, a statement does not wait for a disk either.
#[derive(Default)]
pub(crate) struct Budget {
    left: Cell<Option<u64>>,
    /// Called at the end of the budget, or before a wait for a disk. Then the statement goes on.
    notice: RefCell<Option<Notice>>,
    /// Number of steps between two calls of the progress handler.
    period: Cell<u64>,
    over: Cell<bool>,
    /// The budget is over because a statement would have had to wait for a disk.
    refused: Cell<bool>,
}

impl Budget {
    /// Sets the budget. Returns the number of steps after which SQLite must call [`Budget::spend`].
    pub(crate) fn set(&self, steps: Option<u64>, notice: Option<Notice>) -> i32 {
        self.notice.replace(notice);
        self.over.set(false);
        self.refused.set(false);
        self.left.set(steps);
        // The budget is exact within an eighth, and calls are too rare to take measurable time.
        let period = steps.map_or(LOOK_STEPS, |steps| (steps / 8).clamp(1, 1000));
        self.period.set(period);
        period as i32
    }

    /// Subtracts one period. Returns whether the statement must end.
    pub(crate) fn spend(&self) -> bool {
        let Some(left) = self.left.get() else {
            return false;
        };
        let left = left.saturating_sub(self.period.get());
        self.left.set(Some(left));
        if left == 0 && !self.notify() {
            self.over.set(true);
        }
        self.over.get()
    }

    /// Gives the notice, if there is one, and removes the budget. Returns false if there is none.
    fn notify(&self) -> bool {
        let notice = self.notice.take();
        if let Some(notice) = &notice {
            self.left.set(None);
            notice();
        }
        notice.is_some()
    }

    pub(crate) fn is_over(&self) -> bool {
        self.over.get()
    }

    /// Returns whether statements have a budget.
    pub(crate) fn is_set(&self) -> bool {
        self.left.get().is_some()
    }

    /// Called before a statement waits for a disk. If it has a budget, ends the budget and returns true: the statement
    /// must fail with SQLITE_INTERRUPT. SQLite may then wait to roll it back.
    pub(crate) fn refuse_to_wait(&self) -> bool {
        let refuses = self.is_set() && !self.over.get() && !self.notify();
        if refuses {
            self.over.set(true);
            self.refused.set(true);
        }
        refuses
    }

    /// Returns whether a statement that exceeds the budget goes on.
    pub(crate) fn notifies(&self) -> bool {
        self.notice.borrow().is_some()
    }

    pub(crate) fn has_refused(&self) -> bool {
        self.refused.get()
    }
}
