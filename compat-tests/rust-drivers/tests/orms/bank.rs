//! The application that each library implements: three accounts, and transfers of one coin.

use std::collections::BTreeSet;

pub(crate) type Result<T> = std::result::Result<T, Failure>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Failure {
    /// `SQLITE_BUSY` or `SQLITE_BUSY_SNAPSHOT`.
    Busy,
    /// 10250.
    NotCommitted,
    /// 10506, or an I/O error from a library that hides its code.
    OutcomeUnknown,
    /// The application rolled back.
    Cancelled,
    Other(String),
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Begin {
    Deferred,
    Immediate,
}

/// The payer and the payee of a transfer.
pub(crate) fn parties(transfer: i64) -> (i64, i64) {
    let payer = transfer % 3;
    (payer, (payer + 1 + transfer / 3 % 2) % 3)
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Ledger {
    pub(crate) balances: Vec<i64>,
    pub(crate) transfers: BTreeSet<i64>,
}

impl Ledger {
    /// The ledger that results from exactly these transfers.
    pub(crate) fn after(transfers: impl IntoIterator<Item = i64>) -> Ledger {
        let transfers: BTreeSet<i64> = transfers.into_iter().collect();
        let mut balances = vec![1000; 3];
        for (payer, payee) in transfers.iter().copied().map(parties) {
            balances[payer as usize] -= 1;
            balances[payee as usize] += 1;
        }
        Ledger {
            balances,
            transfers,
        }
    }
}

/// A connection pool on one node.
pub(crate) trait Bank: Sync {
    const HAS_GROUP_COMMIT: bool;

    fn connect(vfs: &str) -> Self;

    /// Applies the pending migrations.
    fn migrate(&self) -> Result<()>;

    /// Reverts the migration that creates the table `transfer`.
    fn revert(&self) -> Result<()>;

    /// Runs a transfer in a transaction, which commits if `before_commit` succeeds.
    ///
    /// The program computes the new balances, so a stale read shows in the ledger. The transaction also empties all
    /// accounts in a nested transaction, which it rolls back.
    fn transfer(
        &self,
        id: i64,
        begin: Begin,
        before_commit: impl FnOnce() -> Result<()>,
    ) -> Result<()>;

    /// Reads both tables in one transaction.
    fn ledger(&self) -> Result<Ledger>;
}
