//! Prepared statements, and a session's cache of them.
//!
//! The server must be told by FINALIZE when a statement is dropped. That request is queued and sent with
//! the next one, so that dropping a statement does not block.

use dq_wire::{Request, Response};

use crate::error::{Error, ErrorKind, Outcome, Result};
use crate::params::Params;
use crate::rows::Rows;
use crate::session::{Call, Done, Session};
use crate::sql::Script;
use crate::value::without_nul;

/// Maximum number of statements in a session's cache.
const CACHED_MAX: usize = 16;

/// A prepared statement.
#[derive(Debug)]
pub struct Statement<'s> {
    session: &'s mut Session,
    inner: Prepared,
    /// Return the statement to the cache instead of finalizing it.
    keep: bool,
}

/// The server's description of a statement.
#[derive(Debug, Clone, Default)]
struct Prepared {
    sql: String,
    id: u32,
    params: u64,
}

/// Unused statements, the most recently used one last.
#[derive(Debug, Default)]
pub(crate) struct CachedStatements {
    list: Vec<Prepared>,
}

impl Prepared {
    fn request(session: &mut Session, sql: &str) -> Result<Prepared> {
        let response = session.conn().call(&Request::Prepare {
            schema: 0,
            db: 0,
            sql: without_nul(sql)?,
        });
        // Preparing a statement changes nothing.
        let response = response.map_err(|error| error.with_outcome(Outcome::NotDone))?;
        let Response::Stmt { id, params, .. } = response.response else {
            session.conn().mark_broken();
            return Err(Error::new(ErrorKind::Protocol, "expected a STMT response"));
        };
        let sql = sql.to_owned();
        Ok(Prepared { sql, id, params })
    }
}

impl<'s> Statement<'s> {
    pub(crate) fn prepare(
        session: &'s mut Session,
        sql: &str,
        keep: bool,
    ) -> Result<Statement<'s>> {
        let list = &mut session.cached.list;
        let inner =
            if keep && let Some(index) = list.iter().position(|statement| statement.sql == sql) {
                list.remove(index)
            } else {
                Prepared::request(session, sql)?
            };
        Ok(Statement {
            session,
            inner,
            keep,
        })
    }

    /// Returns the number of parameters, which is the highest parameter number as in `sqlite3_bind_parameter_count`.
    pub fn param_count(&self) -> u64 {
        self.inner.params
    }

    /// Executes the statement, which must not return rows.
    ///
    /// # Errors
    /// Fails if the values do not match the parameters, or the statement fails.
    pub fn execute(&mut self, params: impl Params) -> Result<Done> {
        self.start(Call::Exec(self.inner.id), &params)?;
        self.session.receive_done()
    }

    /// Executes the statement and streams its rows.
    ///
    /// # Errors
    /// See [`Session::query`](crate::Session::query).
    pub fn query(&mut self, params: impl Params) -> Result<Rows<'_>> {
        self.start(Call::Query(self.inner.id), &params)?;
        Rows::begin(self.session)
    }

    fn start(&mut self, call: Call<'_>, params: &impl Params) -> Result<()> {
        let script = Script::new(&self.inner.sql);
        let bindings = params.bindings()?;
        let values = script.bind(&bindings)?;
        self.session.start(&script, call, &values)
    }
}

impl Drop for Statement<'_> {
    fn drop(&mut self) {
        let inner = std::mem::take(&mut self.inner);
        if !self.keep {
            self.session.conn().finalize_later(inner.id);
            return;
        }
        let list = &mut self.session.cached.list;
        list.push(inner);
        if list.len() > CACHED_MAX {
            let oldest = list.remove(0);
            self.session.conn().finalize_later(oldest.id);
        }
    }
}
