//! Errors that clients distinguish by their code.

/// An error that says nothing about data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Refusal {
    /// The code, as on the wire.
    pub code: u64,
    /// The text.
    pub message: &'static str,
}

/// Not executed: a client may retry elsewhere. SQLITE_IOERR | 40 << 8.
pub(crate) const NOT_LEADER: Refusal = Refusal {
    code: 10250,
    message: "not leader",
};

/// The same as a result code of SQLite, with which commits are refused.
pub(crate) const NOT_LEADER_SQLITE: i32 = 10250;

/// Perhaps executed. SQLITE_IOERR | 41 << 8.
pub(crate) const LEADERSHIP_LOST: Refusal = Refusal {
    code: 10506,
    message: "leadership lost",
};

/// Another connection's transaction holds the write lock.
pub(crate) const BUSY: Refusal = Refusal {
    code: 5,
    message: "database is locked",
};

/// The client has opened the database to read only. SQLITE_READONLY.
pub(crate) const READ_ONLY: Refusal = Refusal {
    code: 8,
    message: "attempt to write a readonly database",
};

/// There is no space for the log: reads go on, and writes resume when there is. SQLITE_FULL.
pub(crate) const FULL: Refusal = Refusal {
    code: 13,
    message: "database or disk is full",
};

/// The same as a result code of SQLite, with which commits are refused.
pub(crate) const FULL_SQLITE: i32 = 13;

/// Requests that wait or are partly sent fill the memory that is set aside for them. SQLITE_NOMEM.
pub(crate) const CROWDED: Refusal = Refusal {
    code: 7,
    message: "too many large requests at the same time",
};

/// A statement was interrupted: SQLITE_INTERRUPT.
pub(crate) const INTERRUPTED: u64 = 9;

/// A read's version is too old: too many of its pages have been replaced since. SQLITE_IOERR.
pub(crate) const OUTDATED: Refusal = Refusal {
    code: 10,
    message: "read aborted: its snapshot is too old",
};

/// The outcome is unknown to the node.
pub(crate) const EXEC_FAILED: Refusal = Refusal {
    code: 10,
    message: "leader exec failed",
};
