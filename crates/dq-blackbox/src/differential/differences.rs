//! Known differences between the responses of C dqlite and dq. All other responses must be identical.

use dq_wire::Response;
use dq_wire::header::response_type;

use super::drive::Exchange;
use crate::conformance::covers;
use crate::conformance::response::masked;
use crate::wire::Frame;

/// A known difference.
pub(super) struct Difference {
    /// Its description, for the summary of a run.
    pub(super) name: &'static str,
    /// The versions of C dqlite that have it.
    pub(super) targets: &'static [&'static str],
    /// Returns whether it explains this pair of responses: C dqlite's, then dq's.
    pub(super) explains: fn(&Past, &[Frame], &[Frame]) -> bool,
}

/// Earlier events on the same connection.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Past {
    /// A write was refused because the database was locked, and no rows were changed since then.
    refused: bool,
}

impl Past {
    /// Updates the state from C dqlite's response.
    pub(super) fn note(&mut self, c: &Exchange) {
        let [frame] = c.response.as_slice() else {
            return;
        };
        match frame.response() {
            Ok(Response::Failure { code: 5 | 517, .. }) => self.refused = true,
            Ok(Response::Result { rows_affected, .. }) if rows_affected > 0 => {
                self.refused = false;
            }
            _ => {}
        }
    }
}

pub(super) const DIFFERENCES: &[Difference] = &[
    Difference {
        name: "EXEC that yields a row has another code and text",
        targets: &["c-1.11.1"],
        explains: |_, c, ours| {
            // The message is SQLite's most recent one, which may come from any earlier statement.
            failure(c).is_some_and(|(code, _)| code == 100)
                && is_failure(ours, 1, "rows yielded when none expected for EXEC request")
        },
    },
    Difference {
        name: "a query's failure comes behind its columns and rows",
        targets: &["c<1.18.8"],
        explains: |_, c, ours| failure_behind_rows(c, ours),
    },
    Difference {
        name: "a transaction that has read the past gets an error, regardless of the write lock",
        targets: &["c"],
        explains: |_, c, ours| {
            is_failure(c, 5, "database is locked") && is_failure(ours, 517, "database is locked")
        },
    },
    Difference {
        name: "a prepared write that the schema has left behind is refused for the lock first",
        targets: &["c-1.11.1"],
        explains: |_, c, ours| {
            failure(c).is_some_and(|(code, _)| code == 1)
                && (is_failure(ours, 5, "database is locked")
                    || is_failure(ours, 517, "database is locked"))
        },
    },
    Difference {
        name: "and the other way round, where a transaction has read the past",
        targets: &["c-1.11.1"],
        explains: |_, c, ours| {
            is_failure(c, 517, "database is locked")
                && failure(ours)
                    .is_some_and(|(code, text)| code == 1 && text.starts_with("no such "))
        },
    },
    Difference {
        name: "a write that is refused by SQLite, not by the queue, sets the count of changes to 0",
        targets: &["c-1.11.1"],
        explains: |past, c, ours| match (result(c), result(ours)) {
            (Some((c_id, 0)), Some((id, _))) => past.refused && c_id == id,
            _ => false,
        },
    },
];

/// The relation between two responses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Comparison {
    /// The same bytes, except for padding.
    Same,
    /// Different as in this entry of [`DIFFERENCES`].
    Known(usize),
    /// Different without an explanation.
    Different,
}

/// Compares the responses of C and dq to one request.
pub(super) fn compare(target: &str, past: &Past, c: &Exchange, ours: &Exchange) -> Comparison {
    let [c, ours] = [c, ours].map(|it| it.response.iter().map(masked).collect::<Vec<_>>());
    if c == ours {
        return Comparison::Same;
    }
    let found = DIFFERENCES.iter().position(|difference| {
        let covers = |name: &&str| covers(name, target);
        difference.targets.iter().any(covers) && (difference.explains)(past, &c, &ours)
    });
    found.map_or(Comparison::Different, Comparison::Known)
}

/// Returns whether a statement failed because a table or column is missing. If it was dropped recently, C dqlite may
/// take a lock before it notices, and the transaction keeps that lock. dq notices first (see the end of
/// proto-spec/client.md).
pub(super) fn may_leave_lock(exchange: &Exchange) -> bool {
    failure(&exchange.response)
        .is_some_and(|(code, text)| code == 1 && text.starts_with("no such "))
}

/// Returns whether a statement was refused because of a lock.
pub(super) fn is_locked(exchange: &Exchange) -> bool {
    matches!(failure(&exchange.response), Some((5 | 517, _)))
}

fn failure(response: &[Frame]) -> Option<(u64, String)> {
    let [frame] = response else {
        return None;
    };
    match frame.response() {
        Ok(Response::Failure { code, message }) => {
            Some((code, String::from_utf8_lossy(message).into_owned()))
        }
        _ => None,
    }
}

fn result(response: &[Frame]) -> Option<(u64, u64)> {
    let [frame] = response else {
        return None;
    };
    match frame.response() {
        Ok(Response::Result {
            last_insert_id,
            rows_affected,
        }) => Some((last_insert_id, rows_affected)),
        _ => None,
    }
}

fn is_failure(response: &[Frame], code: u64, text: &str) -> bool {
    failure(response) == Some((code, text.to_owned()))
}

/// Returns whether C's last message is a FAILURE whose body holds the rows so far, and then the
/// failure. dq may have sent those rows before it, or none.
fn failure_behind_rows(c: &[Frame], ours: &[Frame]) -> bool {
    let (Some((c_last, _)), Some((our_last, our_rows))) = (c.split_last(), ours.split_last())
    else {
        return false;
    };
    let failures = [c_last, our_last].map(|frame| frame.header.kind == response_type::FAILURE);
    failures == [true, true]
        && c_last.body.len() > our_last.body.len()
        && c_last.body.ends_with(&our_last.body)
        && c.starts_with(our_rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exchange(responses: &[Response<'_>]) -> Exchange {
        Exchange {
            connection: 0,
            request: String::new(),
            response: responses.iter().map(Frame::from).collect(),
        }
    }

    fn failure(code: u64, message: &str) -> Response<'_> {
        Response::Failure {
            code,
            message: message.as_bytes(),
        }
    }

    fn result(rows_affected: u64) -> Response<'static> {
        Response::Result {
            last_insert_id: 7,
            rows_affected,
        }
    }

    const OLD: &str = "c-1.11.1";

    #[test]
    fn compare_detects_different_responses() {
        let past = Past::default();
        let (one, two) = (exchange(&[result(1)]), exchange(&[result(2)]));
        assert_eq!(compare(OLD, &past, &one, &one), Comparison::Same);
        assert_eq!(compare(OLD, &past, &one, &two), Comparison::Different);
    }

    #[test]
    fn known_difference_applies_only_to_its_version() {
        let c = exchange(&[failure(100, "another row available")]);
        let ours = exchange(&[failure(
            1,
            "rows yielded when none expected for EXEC request",
        )]);
        let past = Past::default();
        assert_eq!(compare(OLD, &past, &c, &ours), Comparison::Known(0));
        assert_eq!(compare("c-1.18.6", &past, &c, &ours), Comparison::Different);
    }

    #[test]
    fn zero_changes_are_excused_only_after_a_busy_write() {
        let (c, ours) = (exchange(&[result(0)]), exchange(&[result(3)]));
        let mut past = Past::default();
        assert_eq!(compare(OLD, &past, &c, &ours), Comparison::Different);
        past.note(&exchange(&[failure(5, "database is locked")]));
        assert!(matches!(
            compare(OLD, &past, &c, &ours),
            Comparison::Known(_)
        ));
        past.note(&exchange(&[result(1)]));
        assert_eq!(compare(OLD, &past, &c, &ours), Comparison::Different);
    }
}
