//! The per-connection state that SQLite's callbacks reach through raw pointers.

use std::cell::{Cell, RefCell};
use std::sync::Arc;

use crate::connection::Connection;
use crate::connection::guard::GuardSlot;
use crate::connection::temp::TempStore;
use crate::ffi::alloc::MemoryUsage;
use crate::sqlite::interrupt::InterruptState;
use crate::sqlite::reuse::StatementEffects;
use crate::version::read_set::ReadSet;

/// Number of VM steps between checks for a permanent interrupt when there is no step budget: a few hundred
/// microseconds.
const INTERRUPT_POLL_STEPS: u64 = 20_000;

/// Boxed before SQLite opens the database and freed after it closes it. Only the thread that holds the handle's lock
/// uses it, either directly or from a callback.
pub(crate) struct Shared {
    /// Borrowed only within one callback or method, never across a call into SQLite.
    pub(crate) connection: RefCell<Connection>,
    pub(crate) budget: StepBudget,
    pub(crate) interrupts: InterruptState,
    pub(crate) memory: MemoryUsage,
    /// Whether ATTACH with a computed name is allowed, because it can only reach this crate's VFS.
    pub(crate) allow_computed_attach: bool,
    /// Whether a statement has attached a database, even if only while it ran, as VACUUM does.
    pub(crate) has_attached: Cell<bool>,
    /// Whether `PRAGMA synchronous=OFF` has yet to run. It loads the schema, so it is deferred to the first statement.
    pub(crate) has_syncs: Cell<bool>,
    /// Whether SQLite is running one of this crate's own statements, which the authorizer neither restricts nor
    /// records.
    pub(crate) is_internal: Cell<bool>,
    /// Whether the open transaction is a placeholder for one that was rolled back; see
    /// [`Db::abort_transaction`](crate::Db::abort_transaction).
    pub(crate) is_aborted: Cell<bool>,
    /// Why the transaction was aborted, until a statement has reported it.
    pub(crate) abort_cause: Cell<Option<crate::Error>>,
    /// Whether `PRAGMA delete_database` and `dq_put_pages` are forbidden.
    pub(crate) forbids_replacement: Cell<bool>,
    pub(crate) allows_writable_schema: Cell<bool>,
    /// Whether one of them has failed for that reason.
    pub(crate) wanted_replacement: Cell<bool>,
    /// See [`Db::has_met_duplicates_trigger`](crate::Db::has_met_duplicates_trigger).
    pub(crate) has_met_duplicates_trigger: Cell<bool>,
    /// Whether a [`last_insert_rowid()`](crate::functions::row_id) of 0 stands for an unknown value.
    pub(crate) has_lost_row_id: Cell<bool>,
    /// Whether that function has been replaced by one that fails then.
    pub(crate) guards_row_id: Cell<bool>,
    /// Whether an extension may have added functions.
    pub(crate) is_extended: bool,
    pub(crate) temp: Arc<TempStore>,
    pub(crate) reads: ReadSet,
    pub(crate) guard: GuardSlot,
    pub(crate) effects: StatementEffects,
}

impl Shared {
    pub(crate) fn new(allow_computed_attach: bool, temp: Arc<TempStore>) -> Shared {
        Shared {
            connection: RefCell::new(Connection::new()),
            budget: StepBudget::default(),
            interrupts: InterruptState::default(),
            memory: MemoryUsage::default(),
            allow_computed_attach,
            has_attached: Cell::new(false),
            has_syncs: Cell::new(false),
            is_internal: Cell::new(false),
            is_aborted: Cell::new(false),
            abort_cause: Cell::new(None),
            forbids_replacement: Cell::new(false),
            allows_writable_schema: Cell::new(false),
            wanted_replacement: Cell::new(false),
            has_met_duplicates_trigger: Cell::new(false),
            has_lost_row_id: Cell::new(false),
            guards_row_id: Cell::new(false),
            is_extended: false,
            temp,
            reads: ReadSet::default(),
            guard: GuardSlot::default(),
            effects: StatementEffects::default(),
        }
    }

    /// Returns whether an attempt to delete or replace the database must fail, and records it if so.
    ///
    /// This is checked when it happens and not by the authorizer, which does not see the functions in a column's
    /// DEFAULT.
    pub(crate) fn refuses_replacement(&self) -> bool {
        self.wanted_replacement.set(self.forbids_replacement.get());
        self.forbids_replacement.get()
    }
}

/// A callback that is invoked when a statement turns out to be slow.
pub type Notice = Arc<dyn Fn() + Send + Sync>;

/// A time on the caller's clock.
#[derive(Clone, Copy, Debug)]
pub struct Deadline {
    /// Returns the current time.
    pub clock: fn() -> u64,
    /// The last time that is not too late.
    pub at: u64,
}

impl Deadline {
    /// Returns whether the time has passed.
    pub fn has_passed(&self) -> bool {
        (self.clock)() > self.at
    }
}

/// The virtual machine steps that statements may still take. A statement with a budget does not block on disk I/O
/// either.
#[derive(Default)]
pub(crate) struct StepBudget {
    left: Cell<Option<u64>>,
    /// Called when the budget runs out, or before blocking on disk I/O. The statement then continues without a budget.
    notice: RefCell<Option<Notice>>,
    /// Also ends the budget.
    pub(crate) deadline: Cell<Option<Deadline>>,
    /// Number of steps between two calls of the progress handler.
    period: Cell<u64>,
    exhausted: Cell<bool>,
    /// Whether the budget was ended because a statement would have blocked on disk I/O.
    refused: Cell<bool>,
}

impl StepBudget {
    /// Sets the budget. Returns the interval, in steps, at which SQLite must call [`StepBudget::spend`].
    pub(crate) fn set(&self, steps: Option<u64>, notice: Option<Notice>) -> i32 {
        self.notice.replace(notice);
        self.deadline.set(None);
        self.exhausted.set(false);
        self.refused.set(false);
        self.left.set(steps);
        // This is accurate to within an eighth of the budget, and the calls are too rare to have a measurable cost.
        let period = steps.map_or(INTERRUPT_POLL_STEPS, |steps| (steps / 8).clamp(1, 1000));
        self.period.set(period);
        period as i32
    }

    /// Subtracts one period. Returns whether the statement must be interrupted.
    pub(crate) fn spend(&self) -> bool {
        let Some(left) = self.left.get() else {
            return false;
        };
        let left = left.saturating_sub(self.period.get());
        self.left.set(Some(left));
        let is_spent = left == 0 || self.deadline.get().is_some_and(|it| it.has_passed());
        if is_spent && !self.notify() {
            self.exhausted.set(true);
        }
        self.exhausted.get()
    }

    /// If there is a callback, lifts the budget and invokes it. Returns whether there was one.
    fn notify(&self) -> bool {
        let notice = self.notice.take();
        if let Some(notice) = &notice {
            self.left.set(None);
            notice();
        }
        notice.is_some()
    }

    pub(crate) fn is_over(&self) -> bool {
        self.exhausted.get()
    }

    /// Returns whether statements have a budget.
    pub(crate) fn is_set(&self) -> bool {
        self.left.get().is_some()
    }

    /// Called before a statement blocks on disk I/O. If it has a budget and no callback, ends the budget and returns
    /// true: the statement must fail with SQLITE_INTERRUPT. SQLite may then block while rolling it back.
    pub(crate) fn refuse_to_wait(&self) -> bool {
        let refuses = self.is_set() && !self.exhausted.get() && !self.notify();
        if refuses {
            self.exhausted.set(true);
            self.refused.set(true);
        }
        refuses
    }

    /// Called before a statement waits for a repair. Returns false if it must not, because it has a budget and no callback.
    pub(crate) fn may_wait(&self) -> bool {
        !self.is_set() || self.notify()
    }

    /// Returns whether a statement that exceeds the budget continues after a callback.
    pub(crate) fn notifies(&self) -> bool {
        self.notice.borrow().is_some()
    }

    pub(crate) fn has_refused(&self) -> bool {
        self.refused.get()
    }
}
