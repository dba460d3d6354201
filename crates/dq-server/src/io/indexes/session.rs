//! The SQL session of an index check.
//!
//! It is no pool, because that would follow the leadership to another node, whose SQLite may differ.

use std::fmt;
use std::io::{self, Write};

use dq_client::internals::pipe::ClientEnd;
use dq_wire::codes::{CONSTRAINT, ERROR, is_busy};
use dq_wire::{PROTOCOL_V1, Params, Request, Response, RowsEnd, ValueRef};

use crate::io::peer::probe::receive;
use crate::node::leader::indexes::CHECKER_VFS;

const CONSTRAINT_UNIQUE: i32 = CONSTRAINT | 8 << 8;

pub(super) struct Session(ClientEnd);

/// Why a statement has failed. The code is 0 if the node has not said.
pub(super) struct Failure {
    code: i32,
    message: String,
}

impl Failure {
    pub(super) fn is_busy(&self) -> bool {
        is_busy(self.code)
    }

    pub(super) fn is_duplicate(&self) -> bool {
        self.code == CONSTRAINT_UNIQUE
    }

    /// Returns whether other statements of the transaction can still succeed.
    pub(super) fn is_about_the_statement(&self) -> bool {
        matches!(self.code & 0xff, ERROR | CONSTRAINT)
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        Failure {
            code: 0,
            message: error.to_string(),
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl Session {
    pub(super) fn open(pipe: ClientEnd, name: &[u8]) -> Result<Session, Failure> {
        let mut session = Session(pipe);
        session.0.write_all(&PROTOCOL_V1.to_le_bytes())?;
        session.call(&Request::Open {
            name,
            flags: 0,
            vfs: CHECKER_VFS,
        })?;
        Ok(session)
    }

    pub(super) fn execute(&mut self, sql: &str) -> Result<(), Failure> {
        let (sql, params) = (sql.as_bytes(), Params::default());
        self.call(&Request::ExecSql { db: 0, sql, params })
            .map(drop)
    }

    /// Returns the rows of a query with `N` columns of text or integers.
    pub(super) fn query<const N: usize>(&mut self, sql: &str) -> Result<Vec<[String; N]>, Failure> {
        let (sql, params) = (sql.as_bytes(), Params::default());
        let rows = self.call(&Request::QuerySql { db: 0, sql, params })?;
        Ok(rows
            .into_iter()
            .filter_map(|row| row.try_into().ok())
            .collect())
    }

    pub(super) fn transaction(
        &mut self,
        work: impl FnOnce(&mut Session) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        self.execute("BEGIN IMMEDIATE")?;
        let done = work(self).and_then(|()| self.execute("COMMIT"));
        // SQLite may have rolled back already.
        done.inspect_err(|_| drop(self.execute("ROLLBACK")))
    }

    fn call(&mut self, request: &Request<'_>) -> Result<Vec<Vec<String>>, Failure> {
        let text = |value: &ValueRef<'_>| match value {
            ValueRef::Text(text) => String::from_utf8_lossy(text).into_owned(),
            ValueRef::Integer(number) => number.to_string(),
            _ => String::new(),
        };
        let (mut bytes, mut all) = (Vec::new(), Vec::new());
        request.encode(&mut bytes);
        self.0.write_all(&bytes)?;
        loop {
            let (header, body) = receive(&mut self.0)?;
            let mut rows = match Response::decode(&header, &body).map_err(io::Error::other)? {
                Response::Rows(rows) => rows,
                Response::Failure { code, message } => {
                    let message = String::from_utf8_lossy(message).into_owned();
                    return Err(Failure {
                        code: code as i32,
                        message,
                    });
                }
                _ => return Ok(all),
            };
            let mut row = Vec::new();
            while rows.next_row(&mut row).map_err(io::Error::other)? {
                all.push(row.iter().map(text).collect());
            }
            if rows.end() == Some(RowsEnd::Done) {
                return Ok(all);
            }
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Quotes a name.
pub(super) fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Quotes a text.
pub(super) fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}
