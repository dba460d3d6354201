//! Every reason why a leader makes a request wait, or refuses it, before it opens, locks or commits to a database.
//!
//! [`admit`] has the rules, for SQL clients, page clients and chunks alike. It is a pure function of [`Facts`], which
//! [`Replica::ask_gate`] gathers. What depends only on the client, such as its rights, and the queue for the write lock are not part of it.

use std::borrow::Cow;

use super::Replica;
use super::request::fence::Lease;
use super::request::open::OpenRequest;
use super::request::restore_only::Location;
use super::request::resume::is_named_lock;
use super::sessions::connection::Conn;
use crate::error::{FULL, NOT_LEADER, READ_ONLY, RESULT_MEMORY_FULL, Refusal};

const DEPOSED: &str = "the commit was refused, because another instance has the lease of --single or Node::single, or the lock of \
    dq_sqlite::lock: drop the guard of such a lock, and lock again";

const UNREADABLE_LEASE: Refusal = Refusal {
    code: dq_wire::codes::wire::IOERR,
    message: "the commit was refused, because the leader cannot read the lease in .dq-leases",
};

/// What a request is about to do, in the order of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Open the database.
    Open,
    /// Begin a statement in a session that may write.
    Run,
    /// Take the write lock.
    Lock,
    /// Begin a commit, or go on with its next chunk.
    Commit,
    /// Add a commit to the head, after which it cannot be refused.
    Publish,
}

/// What the leader knows. By default, nothing stands in the way.
#[derive(Debug, Clone, Copy, Default)]
pub struct Facts {
    /// The client runs its own SQLite.
    pub is_page_client: bool,
    /// The database stands for a lock of `dq-sqlite`, and is never written.
    pub is_named_lock: bool,
    /// The database's indexes are being checked.
    pub is_checking_indexes: bool,
    /// What the backup location means for this database and this client.
    pub location: Location,
    /// The leader lets its writes finish before a transfer or a stop.
    pub is_draining: bool,
    /// It has asked another member to take over.
    pub is_transferring: bool,
    /// Its disk, or those of a majority, can take no entry.
    pub is_out_of_space: bool,
    /// Clients have not read the results of their writes.
    pub has_too_many_results: bool,
    /// The commit makes the database smaller, and a member runs C dqlite.
    pub shrinks_beside_c: bool,
    /// The commit exceeds the log's preallocated space, and the disk has not been measured since it arrived.
    pub awaits_measurement: bool,
    /// The commit is larger than the free space.
    pub exceeds_free_space: bool,
    /// Whether the client still has the leases that its commits depend on.
    pub lease: Lease,
}

/// The decision about a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// It may go on.
    Go,
    /// It asks again once this has happened.
    Wait(Wait),
    /// It fails, and has had no effect.
    Refuse(Reason),
}

/// What a request waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// The end of the [check](super::leader::indexes) of the database's indexes.
    IndexCheck,
    /// The first reading of the backup location.
    BackupLocation,
    /// A measurement of the free space.
    FreeSpace,
}

/// Why a request is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    /// Another member is about to lead.
    Handover,
    /// The cluster is empty, and its backup location belongs to another one.
    RestoreOnly,
    /// There is no room for the commit.
    NoSpace,
    /// The result could not be held.
    UnreadResults,
    /// C dqlite cannot follow a database that shrinks.
    Shrinks,
    /// Another instance has the client's lease.
    Deposed,
    /// It is unknown who has that lease.
    UnreadableLease,
}

/// Decides about a step. The first rule that applies wins.
pub fn admit(step: Step, facts: &Facts) -> Verdict {
    use Step::{Commit, Lock, Open, Publish, Run};
    use Verdict::{Go, Refuse};

    match step {
        // An application's own SQLite computes its own indexes.
        Open if facts.is_checking_indexes && !facts.is_page_client => {
            Verdict::Wait(Wait::IndexCheck)
        }
        Open | Run if facts.location == Location::Unread => Verdict::Wait(Wait::BackupLocation),
        // A SQL transaction is refused at its commit instead, and may read until then.
        Lock if facts.is_draining || facts.is_transferring && facts.is_page_client => {
            Refuse(Reason::Handover)
        }
        Lock if facts.location == Location::Foreign => Refuse(Reason::RestoreOnly),
        Lock if facts.is_out_of_space && !facts.is_named_lock => Refuse(Reason::NoSpace),
        Lock if facts.has_too_many_results && !facts.is_page_client => {
            Refuse(Reason::UnreadResults)
        }
        Commit if facts.shrinks_beside_c => Refuse(Reason::Shrinks),
        Commit if facts.is_transferring => Refuse(Reason::Handover),
        Commit if facts.is_out_of_space => Refuse(Reason::NoSpace),
        // Another process may have filled the disk, and the log cannot refuse an entry that it has accepted.
        Commit if facts.awaits_measurement => Verdict::Wait(Wait::FreeSpace),
        // Commits to other databases were admitted against the same space.
        Commit | Publish if facts.exceeds_free_space => Refuse(Reason::NoSpace),
        Publish if facts.lease == Lease::Lost => Refuse(Reason::Deposed),
        Publish if facts.lease == Lease::Unreadable => Refuse(Reason::UnreadableLease),
        _ => Go,
    }
}

/// A step, with what only its caller knows.
#[derive(Clone, Copy)]
pub(crate) enum Attempt<'a> {
    Open(&'a OpenRequest),
    Run,
    Lock,
    Commit {
        shrinks: bool,
    },
    /// The beginning of a commit that has waited in the queue for large ones.
    Large {
        pages: usize,
        is_measured: bool,
    },
    Publish {
        pages: usize,
    },
}

impl Replica {
    /// Decides about a step of a connection's request. It gathers only the facts that the step depends on, since some take a query.
    pub(crate) fn ask_gate(&mut self, conn: &Conn, attempt: Attempt<'_>) -> Verdict {
        let session = conn.session.as_ref();
        let database = session.map_or(&[][..], |it| &it.database);
        let mut facts = Facts {
            is_page_client: session.is_some_and(|it| it.pages.is_some()),
            is_draining: self.leadership.transfer.quiesce.is_some(),
            is_transferring: self.raft.driver.transferring(),
            ..Facts::default()
        };
        let step = match attempt {
            Attempt::Open(opening) => {
                facts.is_page_client = opening.for_pages;
                facts.is_checking_indexes = self.check_indexes_if_due(opening);
                if !opening.read_only {
                    facts.location = self.location_for(conn, &opening.name);
                }
                Step::Open
            }
            Attempt::Run => {
                facts.location = self.location_for(conn, database);
                Step::Run
            }
            Attempt::Lock => {
                facts.location = self.location_for(conn, database);
                facts.is_named_lock = facts.is_page_client && is_named_lock(database);
                facts.is_out_of_space = self.raft.driver.is_out_of_space();
                facts.has_too_many_results = self.sessions.has_too_many_results(&self.settings);
                Step::Lock
            }
            Attempt::Commit { shrinks } => {
                facts.shrinks_beside_c = shrinks && self.raft.driver.peer_on_c_dqlite().is_some();
                facts.is_out_of_space = self.raft.driver.is_out_of_space();
                Step::Commit
            }
            Attempt::Large { pages, is_measured } => {
                facts.is_out_of_space = self.raft.driver.is_out_of_space();
                facts.awaits_measurement = !is_measured;
                facts.exceeds_free_space = !self.has_space_for(pages);
                Step::Commit
            }
            Attempt::Publish { pages } => {
                facts.exceeds_free_space = !self.has_space_for(pages);
                facts.lease = self.lease_of(conn);
                Step::Publish
            }
        };
        let verdict = admit(step, &facts);
        if verdict == Verdict::Wait(Wait::BackupLocation) {
            self.restore_only.limit_wait(self.now);
        }
        verdict
    }

    /// Returns the code and the message of a refusal.
    pub(crate) fn explain(&self, reason: Reason) -> (u64, Cow<'static, str>) {
        let fixed = |why: Refusal| (why.code, why.message.into());
        match reason {
            Reason::Handover => fixed(NOT_LEADER),
            Reason::RestoreOnly => (READ_ONLY.code, self.restore_only.message().into()),
            Reason::NoSpace => (FULL.code, self.raft.no_space_message().into()),
            Reason::UnreadResults => fixed(RESULT_MEMORY_FULL),
            Reason::Shrinks => (
                FULL.code,
                self.shrink_refusal().map_or(FULL.message.into(), Cow::from),
            ),
            Reason::Deposed => (READ_ONLY.code, DEPOSED.into()),
            Reason::UnreadableLease => fixed(UNREADABLE_LEASE),
        }
    }
}
