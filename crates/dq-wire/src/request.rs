//! Client requests.
//!
//! [`Request::decode`] validates a request in the same order as C dqlite, because the order determines the response:
//! the type, the schema, the fixed fields, then the parameter header. Errors in the first two get a response
//! ([`RequestError::failure`]); the others close the connection. Trailing bytes are ignored, except in the requests that
//! carry SQL or parameters, where they are the sign of a NUL in a text.

use std::fmt;

use crate::codec::{DecodeError, Reader, put_text, put_u32, put_u64};
use crate::codes::wire::MISMATCH;
use crate::header::{Header, SCHEMA_DQ, begin_message, finish_message, request_type};
use crate::tuple::Params;

/// A request, borrowed from its body.
#[derive(Debug, Clone, PartialEq)]
pub enum Request<'a> {
    /// Ask for the leader.
    Leader,
    /// Register the client.
    Client {
        /// Chosen by the client; has no effect.
        id: u64,
    },
    /// Open a database for this connection.
    Open {
        /// Name of the database: a key, not a path.
        name: &'a [u8],
        /// Ignored by servers.
        flags: u64,
        /// Ignored by servers.
        vfs: &'a [u8],
    },
    /// Prepare a statement.
    Prepare {
        /// 0 to reject SQL after the first statement, or 1 to report where it starts.
        schema: u8,
        /// Id of the database: 0.
        db: u64,
        /// The SQL string.
        sql: &'a [u8],
    },
    /// Execute a prepared statement that returns no rows.
    Exec {
        /// Id of the database: 0.
        db: u32,
        /// Id of the statement.
        stmt: u32,
        /// Its parameters; their schema is the request's.
        params: Params<'a>,
    },
    /// Execute a prepared statement and return its rows.
    Query {
        /// Id of the database: 0.
        db: u32,
        /// Id of the statement.
        stmt: u32,
        /// Its parameters; their schema is the request's.
        params: Params<'a>,
    },
    /// Finalize a prepared statement.
    Finalize {
        /// Id of the database: 0.
        db: u32,
        /// Id of the statement.
        stmt: u32,
    },
    /// Execute every statement in an SQL string.
    ExecSql {
        /// Id of the database: 0.
        db: u64,
        /// The SQL string.
        sql: &'a [u8],
        /// Parameters for all statements, from left to right; their schema is the request's.
        params: Params<'a>,
    },
    /// Execute one statement and return its rows.
    QuerySql {
        /// Id of the database: 0.
        db: u64,
        /// The SQL string.
        sql: &'a [u8],
        /// Its parameters; their schema is the request's.
        params: Params<'a>,
    },
    /// Stop sending rows.
    Interrupt {
        /// Id of the database: 0, or [`INTERRUPT_WRITE`](crate::header::INTERRUPT_WRITE).
        db: u64,
    },
    /// Switch this connection to the Raft protocol; see [`crate::raft_rpc`].
    Connect {
        /// Node id of the sender.
        id: u64,
        /// The sender's address, as configured.
        address: &'a [u8],
    },
    /// Add a server to the cluster, as a spare.
    Add {
        /// Its node id.
        id: u64,
        /// Its address, an opaque string.
        address: &'a [u8],
    },
    /// Change a server's address: ADD with [`SCHEMA_DQ`].
    Move {
        /// Its node id.
        id: u64,
        /// The new address.
        address: &'a [u8],
    },
    /// Change a server's role.
    Assign {
        /// Its node id.
        id: u64,
        /// The role's code in the client protocol. It is kept as a raw number because unknown codes have an effect too;
        /// see `Role::from_wire`.
        role: u64,
    },
    /// Make a server a voter: the older form of [`Request::Assign`], with the same type.
    Promote {
        /// Its node id.
        id: u64,
    },
    /// Remove a server from the cluster.
    Remove {
        /// Its node id.
        id: u64,
    },
    /// Fetch the files of a database.
    Dump {
        /// Name of the database.
        name: &'a [u8],
    },
    /// List the members of the cluster.
    Cluster {
        /// 0 without roles, 1 with them.
        format: u64,
    },
    /// List the databases: CLUSTER with [`SCHEMA_DQ`] and a dedicated format. The response is ROWS with each database's
    /// name and size in bytes.
    Databases,
    /// Get the node's status, encoded like [`Request::Databases`]. The response is ROWS with one row and named columns.
    Status,
    /// List running and waiting client statements, encoded like [`Request::Databases`]. The response is ROWS with named
    /// columns.
    Statements,
    /// List the most recent slow statements, encoded like [`Request::Databases`]. The response is ROWS with named columns.
    SlowStatements,
    /// Cancel another connection's statement: INTERRUPT with [`SCHEMA_DQ`].
    EndStatement {
        /// Its ID in the response to [`Request::Statements`].
        id: u64,
    },
    /// Give the vote of a stopping node to a standby, encoded like [`Request::Databases`].
    Handover {
        /// Its node id.
        id: u64,
        /// The term of the leader that it asks.
        term: u64,
    },
    /// Transfer leadership.
    Transfer {
        /// Node id of the new leader, or 0 for any.
        id: u64,
    },
    /// Get the node's failure domain and weight.
    Describe {
        /// 0.
        format: u64,
    },
    /// Get the cluster's identity, which is returned in the same two fields: DESCRIBE with [`SCHEMA_DQ`].
    Identity,
    /// Get a read index, the leader's applied index after it has confirmed its leadership as for a read: LEADER with
    /// [`SCHEMA_DQ`]. The first field of the METADATA response is the index and the second is the term.
    ReadIndex,
    /// [`Request::ReadIndex`] from a follower, which the leader may count towards the majority for this request.
    FollowerReadIndex(FollowerState),
    /// Set the node's weight.
    Weight {
        /// The weight.
        weight: u64,
    },
}

/// Why a request could not be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestError {
    /// No request has this type.
    UnknownType,
    /// The request has no such schema.
    UnknownSchema {
        /// True for the five requests that prepare or execute statements, which fail with a different code.
        statement: bool,
    },
    /// A NUL has cut the SQL or a parameter short, so the request would do something else than its client has asked for.
    NulInText,
    /// The body is invalid. The connection is closed without a response.
    Malformed(DecodeError),
}

const NUL_IN_TEXT: &str = "the SQL or a text parameter contains a NUL character, or the parameters are malformed: \
    remove the NUL, or pass the value as a blob";

impl RequestError {
    /// Returns the code and message of the FAILURE response, or `None` if the connection must be closed instead.
    pub fn failure(&self) -> Option<(u64, &'static str)> {
        match self {
            RequestError::UnknownType => Some((1005, "unrecognized request type")),
            RequestError::UnknownSchema { statement: true } => {
                Some((1, "unrecognized schema version"))
            }
            RequestError::UnknownSchema { statement: false } => {
                Some((1005, "unrecognized schema version"))
            }
            RequestError::NulInText => Some((MISMATCH, NUL_IN_TEXT)),
            RequestError::Malformed(_) => None,
        }
    }
}

impl From<DecodeError> for RequestError {
    fn from(error: DecodeError) -> RequestError {
        RequestError::Malformed(error)
    }
}

impl fmt::Display for RequestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RequestError::UnknownType => f.write_str("unrecognized request type"),
            RequestError::UnknownSchema { .. } => f.write_str("unrecognized schema version"),
            RequestError::NulInText => f.write_str(NUL_IN_TEXT),
            RequestError::Malformed(error) => write!(f, "request: {error}"),
        }
    }
}

impl std::error::Error for RequestError {}

impl<'a> Request<'a> {
    /// Reads a request from its header and its whole body.
    ///
    /// # Errors
    /// See [`RequestError`]; type and schema are checked before the body.
    pub fn decode(header: &Header, body: &'a [u8]) -> Result<Request<'a>, RequestError> {
        check_schema(header)?;
        let schema = header.schema;
        let mut r = Reader::new(body);
        Ok(match header.kind {
            request_type::LEADER => match (schema, r.u64()?) {
                (0, _) => Request::Leader,
                (_, FORMAT_FOLLOWER) => Request::FollowerReadIndex(FollowerState::decode(&mut r)?),
                _ => Request::ReadIndex,
            },
            request_type::CLIENT => Request::Client { id: r.u64()? },
            request_type::OPEN => Request::Open {
                name: r.text()?,
                flags: r.u64()?,
                vfs: r.text()?,
            },
            request_type::PREPARE => {
                let (db, sql) = (r.u64()?, read_sql(&mut r)?);
                if !r.is_empty() {
                    return Err(RequestError::NulInText);
                }
                Request::Prepare { schema, db, sql }
            }
            request_type::EXEC => Request::Exec {
                db: r.u32()?,
                stmt: r.u32()?,
                params: read_params(&r, schema)?,
            },
            request_type::QUERY => Request::Query {
                db: r.u32()?,
                stmt: r.u32()?,
                params: read_params(&r, schema)?,
            },
            request_type::FINALIZE => Request::Finalize {
                db: r.u32()?,
                stmt: r.u32()?,
            },
            request_type::EXEC_SQL => Request::ExecSql {
                db: r.u64()?,
                sql: read_sql(&mut r)?,
                params: params_after_sql(&r, schema)?,
            },
            request_type::QUERY_SQL => Request::QuerySql {
                db: r.u64()?,
                sql: read_sql(&mut r)?,
                params: params_after_sql(&r, schema)?,
            },
            request_type::INTERRUPT => {
                let word = r.u64()?;
                match schema {
                    0 => Request::Interrupt { db: word },
                    _ => Request::EndStatement { id: word },
                }
            }
            request_type::CONNECT => Request::Connect {
                id: r.u64()?,
                address: r.text()?,
            },
            request_type::ADD => {
                let (id, address) = (r.u64()?, r.text()?);
                match schema {
                    0 => Request::Add { id, address },
                    _ => Request::Move { id, address },
                }
            }
            request_type::ASSIGN => {
                let id = r.u64()?;
                // A one-word body comes from versions in which voter was the only role.
                if r.is_empty() {
                    Request::Promote { id }
                } else {
                    Request::Assign { id, role: r.u64()? }
                }
            }
            request_type::REMOVE => Request::Remove { id: r.u64()? },
            request_type::DUMP => Request::Dump { name: r.text()? },
            request_type::CLUSTER => {
                let format = r.u64()?;
                match (schema, format) {
                    (SCHEMA_DQ, FORMAT_DATABASES) => Request::Databases,
                    (SCHEMA_DQ, FORMAT_STATUS) => Request::Status,
                    (SCHEMA_DQ, FORMAT_STATEMENTS) => Request::Statements,
                    (SCHEMA_DQ, FORMAT_SLOW_STATEMENTS) => Request::SlowStatements,
                    (SCHEMA_DQ, FORMAT_HANDOVER) => Request::Handover {
                        id: r.u64()?,
                        term: r.u64()?,
                    },
                    _ => Request::Cluster { format },
                }
            }
            request_type::TRANSFER => Request::Transfer { id: r.u64()? },
            request_type::DESCRIBE => {
                let format = r.u64()?;
                match schema {
                    0 => Request::Describe { format },
                    _ => Request::Identity,
                }
            }
            request_type::WEIGHT => Request::Weight { weight: r.u64()? },
            _ => return Err(RequestError::UnknownType),
        })
    }

    /// Returns the request's type, one of [`request_type`].
    pub fn kind(&self) -> u8 {
        match self {
            Request::Leader | Request::ReadIndex | Request::FollowerReadIndex(_) => {
                request_type::LEADER
            }
            Request::Client { .. } => request_type::CLIENT,
            Request::Open { .. } => request_type::OPEN,
            Request::Prepare { .. } => request_type::PREPARE,
            Request::Exec { .. } => request_type::EXEC,
            Request::Query { .. } => request_type::QUERY,
            Request::Finalize { .. } => request_type::FINALIZE,
            Request::ExecSql { .. } => request_type::EXEC_SQL,
            Request::QuerySql { .. } => request_type::QUERY_SQL,
            Request::Interrupt { .. } | Request::EndStatement { .. } => request_type::INTERRUPT,
            Request::Connect { .. } => request_type::CONNECT,
            Request::Add { .. } | Request::Move { .. } => request_type::ADD,
            Request::Assign { .. } | Request::Promote { .. } => request_type::ASSIGN,
            Request::Remove { .. } => request_type::REMOVE,
            Request::Dump { .. } => request_type::DUMP,
            Request::Cluster { .. }
            | Request::Databases
            | Request::Status
            | Request::Handover { .. }
            | Request::Statements
            | Request::SlowStatements => request_type::CLUSTER,
            Request::Transfer { .. } => request_type::TRANSFER,
            Request::Describe { .. } | Request::Identity => request_type::DESCRIBE,
            Request::Weight { .. } => request_type::WEIGHT,
        }
    }

    /// Appends the message, header included.
    ///
    /// # Panics
    /// If the body is larger than 32 GiB, or parameters were decoded from something other than whole
    /// words.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let start = begin_message(out);
        let mut schema = 0;
        match self {
            Request::Leader => put_u64(out, 0),
            Request::Client { id }
            | Request::Promote { id }
            | Request::Remove { id }
            | Request::Transfer { id } => put_u64(out, *id),
            Request::Open { name, flags, vfs } => {
                put_text(out, name);
                put_u64(out, *flags);
                put_text(out, vfs);
            }
            Request::Prepare {
                schema: version,
                db,
                sql,
            } => {
                schema = *version;
                put_u64(out, *db);
                put_text(out, sql);
            }
            Request::Exec { db, stmt, params } | Request::Query { db, stmt, params } => {
                schema = params.schema();
                put_u32(out, *db);
                put_u32(out, *stmt);
                out.extend_from_slice(params.as_bytes());
            }
            Request::Finalize { db, stmt } => {
                put_u32(out, *db);
                put_u32(out, *stmt);
            }
            Request::ExecSql { db, sql, params } | Request::QuerySql { db, sql, params } => {
                schema = params.schema();
                put_u64(out, *db);
                put_text(out, sql);
                out.extend_from_slice(params.as_bytes());
            }
            Request::Interrupt { db } => put_u64(out, *db),
            Request::Connect { id, address } | Request::Add { id, address } => {
                put_u64(out, *id);
                put_text(out, address);
            }
            Request::Move { id, address } => {
                schema = SCHEMA_DQ;
                put_u64(out, *id);
                put_text(out, address);
            }
            Request::Assign { id, role } => {
                put_u64(out, *id);
                put_u64(out, *role);
            }
            Request::Dump { name } => put_text(out, name),
            Request::Cluster { format } | Request::Describe { format } => put_u64(out, *format),
            Request::Databases => {
                schema = SCHEMA_DQ;
                put_u64(out, FORMAT_DATABASES);
            }
            Request::Status => {
                schema = SCHEMA_DQ;
                put_u64(out, FORMAT_STATUS);
            }
            Request::Handover { id, term } => {
                schema = SCHEMA_DQ;
                for word in [FORMAT_HANDOVER, *id, *term] {
                    put_u64(out, word);
                }
            }
            Request::Statements => {
                schema = SCHEMA_DQ;
                put_u64(out, FORMAT_STATEMENTS);
            }
            Request::SlowStatements => {
                schema = SCHEMA_DQ;
                put_u64(out, FORMAT_SLOW_STATEMENTS);
            }
            Request::EndStatement { id } => {
                schema = SCHEMA_DQ;
                put_u64(out, *id);
            }
            Request::Identity | Request::ReadIndex => {
                schema = SCHEMA_DQ;
                put_u64(out, 0);
            }
            Request::FollowerReadIndex(state) => {
                schema = SCHEMA_DQ;
                for word in [FORMAT_FOLLOWER, state.id, state.term, state.commit_index] {
                    put_u64(out, word);
                }
            }
            Request::Weight { weight } => put_u64(out, *weight),
        }
        finish_message(out, start, self.kind(), schema);
    }
}

fn read_sql<'a>(r: &mut Reader<'a>) -> Result<&'a [u8], RequestError> {
    let sql = r.text()?;
    (r.has_zero_padding(sql).then_some(sql)).ok_or(RequestError::NulInText)
}

fn read_params<'a>(r: &Reader<'a>, schema: u8) -> Result<Params<'a>, RequestError> {
    let params = Params::decode(r.rest(), schema)?;
    (params.is_exact().then_some(params)).ok_or(RequestError::NulInText)
}

/// A header that overruns the body is probably the rest of the SQL.
fn params_after_sql<'a>(r: &Reader<'a>, schema: u8) -> Result<Params<'a>, RequestError> {
    read_params(r, schema).map_err(|_| RequestError::NulInText)
}

/// The state of a follower at some time after the reads that it asks for began.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FollowerState {
    /// Its node id.
    pub id: u64,
    /// Its current term.
    pub term: u64,
    /// The last entry that it has and knows to be committed.
    pub commit_index: u64,
}

impl FollowerState {
    pub(crate) fn decode(r: &mut Reader<'_>) -> Result<FollowerState, DecodeError> {
        Ok(FollowerState {
            id: r.u64()?,
            term: r.u64()?,
            commit_index: r.u64()?,
        })
    }
}

/// The format word of [`Request::FollowerReadIndex`].
const FORMAT_FOLLOWER: u64 = 1;

/// The format word of [`Request::Databases`].
const FORMAT_DATABASES: u64 = 113;

/// The format word of [`Request::Status`].
const FORMAT_STATUS: u64 = 114;

/// The format word of [`Request::Statements`].
const FORMAT_STATEMENTS: u64 = 115;

/// The format word of [`Request::Handover`]. 116 is that of [`Restrict`](crate::rights::Restrict), and 118 that of
/// [`Terms`](crate::terms::Terms).
const FORMAT_HANDOVER: u64 = 117;

/// The format word of [`Request::SlowStatements`].
const FORMAT_SLOW_STATEMENTS: u64 = 119;

/// Checks that the request type supports the schema. CONNECT leaves the client protocol, so its schema is ignored.
fn check_schema(header: &Header) -> Result<(), RequestError> {
    let (known, statement) = match header.kind {
        request_type::PREPARE
        | request_type::EXEC
        | request_type::QUERY
        | request_type::EXEC_SQL
        | request_type::QUERY_SQL => (header.schema <= 1, true),
        request_type::CONNECT => (true, false),
        request_type::LEADER
        | request_type::INTERRUPT
        | request_type::ADD
        | request_type::CLUSTER
        | request_type::DESCRIBE => (header.schema == 0 || header.schema == SCHEMA_DQ, false),
        request_type::CLIENT
        | request_type::OPEN
        | request_type::FINALIZE
        | request_type::ASSIGN..=request_type::TRANSFER
        | request_type::WEIGHT => (header.schema == 0, false),
        _ => return Err(RequestError::UnknownType),
    };
    if known {
        Ok(())
    } else {
        Err(RequestError::UnknownSchema { statement })
    }
}

#[cfg(test)]
mod tests;
