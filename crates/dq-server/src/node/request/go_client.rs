//! Follows a connection of go-dqlite that no proxy looks after, and applies the [rules for its pool](crate::transaction::Pooled).
//!
//! Its state belongs to the connection, because it matters most once the session has ended.

use std::collections::BTreeMap;

use dq_wire::header::request_type::{EXEC, EXEC_SQL, PREPARE, QUERY, QUERY_SQL};
use dq_wire::response::Response;
use dq_wire::sql::Outline;

use crate::exec::{Handle, Source, Work};
use crate::node::Replica;
use crate::node::sessions::connection::{Conn, Session};
use crate::sql::until_nul;
use crate::transaction::{Admission, MAY_BE_REPEATED, Pooled, Transaction};

/// What a node knows about a connection of go-dqlite.
#[derive(Debug)]
pub struct GoClient {
    pool: Pooled,
    /// The beginning of each statement that the ended session had prepared, by id.
    texts: BTreeMap<u32, Box<[u8]>>,
    /// The hash of the current request, if that has begun outside a transaction.
    pub(super) hash: Option<u64>,
}

impl GoClient {
    pub(super) fn new(follows_c_dqlite: bool) -> GoClient {
        GoClient {
            pool: Pooled::new(follows_c_dqlite),
            texts: BTreeMap::new(),
            hash: None,
        }
    }
}

impl Conn {
    /// Takes the session away.
    pub(crate) fn end_session(&mut self) -> Option<Session> {
        let mut session = self.session.take()?;
        if let Some(go) = &mut self.go {
            go.pool.session_ended(session.transaction.is_open());
            go.texts = std::mem::take(&mut session.texts);
        }
        Some(session)
    }

    /// Returns whether closing the connection would make the rest of a transaction commit on its own.
    pub(crate) fn must_stay_open(&self) -> bool {
        let is_open = self.transaction_is(Transaction::is_open);
        (self.go.as_ref()).is_some_and(|go| go.pool.must_stay_open(is_open))
    }

    /// Returns the outline of a request's SQL.
    fn outline(&self, source: Option<&Source>) -> Outline {
        let sql = match source {
            Some(Source::Text(sql)) => until_nul(sql.rest(0)),
            Some(Source::Prepared(id)) => {
                let of_session = self.session.as_ref().map(|session| &session.texts);
                let texts = of_session.or(self.go.as_ref().map(|go| &go.texts));
                texts.and_then(|it| it.get(id)).map_or(&[][..], |sql| sql)
            }
            None => &[],
        };
        let handle = self.session.as_ref().and_then(|it| it.handle.as_deref());
        Outline::within(
            &String::from_utf8_lossy(sql),
            handle.map_or(&[], Handle::savepoints),
        )
    }
}

impl Replica {
    /// Returns whether a request of go-dqlite may go on. Otherwise it has got its response.
    pub(super) fn admit_go_request(&mut self, conn: &mut Conn, work: &Work) -> bool {
        if self.leadership.is_stopping() && conn.must_stay_open() {
            self.close_session(conn);
        }
        let is_open = conn.transaction_is(Transaction::is_open);
        let outline = || match work {
            Work::Prepare { sql, .. } => conn.outline(Some(&Source::Text(sql.clone()))),
            _ => conn.outline(work.source().as_ref()),
        };
        let Some(mut pool) = conn.go.as_ref().map(|go| go.pool) else {
            return true;
        };
        let admission = pool.admit(is_open, conn.asked.0, outline);
        let session = conn.session.as_ref().filter(|_| !is_open);
        let hash = session.and_then(|it| work.hash(&it.database, it.handle.as_deref()?));
        if let Some(go) = &mut conn.go {
            (go.pool, go.hash) = (pool, hash);
        }
        match admission {
            Admission::Run if hash.is_some_and(|hash| self.may_be_repeated(hash)) => {
                self.refuse_with(conn, &MAY_BE_REPEATED);
            }
            Admission::Run => return true,
            Admission::Succeed => {
                let (last_insert_id, rows_affected) = (0, 0);
                let response = Response::Result {
                    last_insert_id,
                    rows_affected,
                };
                self.respond(conn, &response);
            }
            Admission::Refuse(why) => self.refuse_with(conn, why),
        }
        false
    }

    /// Applies the rules to a request of go-dqlite that has failed. Returns the error that it gets instead, if any.
    pub(super) fn go_request_failed(
        &mut self,
        conn: &mut Conn,
        code: u64,
    ) -> Option<(u64, &'static str)> {
        let mut pool = conn.go.as_ref()?.pool;
        let is_sql = [EXEC, EXEC_SQL, PREPARE, QUERY, QUERY_SQL].contains(&conn.asked.0);
        let request = conn.request.as_ref().filter(|_| is_sql)?;
        let (has_written, is_open) = (
            request.published > 0,
            conn.transaction_is(Transaction::is_open),
        );
        let outline = || conn.outline(request.source.as_ref());
        let (instead, rolls_back) = pool.failed(code, has_written, is_open, outline);
        conn.go.as_mut()?.pool = pool;
        if rolls_back && let Some(name) = conn.session.as_ref().map(|it| it.database.clone()) {
            self.abort_transaction(conn, None);
            self.release_write_lock(conn, &name, false);
        }
        instead.map(|why| (why.code, why.message))
    }

    /// Rolls back the transaction of an idle connection that must stay open, and frees its SQLite connection. Returns false
    /// for any other connection, which the caller closes instead.
    pub(crate) fn end_go_transaction(&mut self, conn: &mut Conn) -> bool {
        let stays = conn.request.is_none() && conn.session.is_some() && conn.must_stay_open();
        if stays {
            self.close_session(conn);
        }
        stays
    }
}
