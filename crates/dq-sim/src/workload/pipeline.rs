//! A workload that pipelines all kinds of requests without waiting for responses.
//!
//! A node reads a connection's next request while still processing the effects of the previous one, so a membership
//! request may arrive while entries are being applied. Each batch therefore mixes reads and writes, which are recorded
//! in the history, with no-op requests such as membership changes for nonexistent nodes, cluster queries and statement
//! management.
//!
//! Responses are matched to requests by order. A read must see the earlier writes of its batch.

use dq_wire::Request;

use crate::checks::history::Outcome;
use crate::checks::linearizability::{Action, RegisterOp};
use crate::client::{Client, Failure, Reply, params};
use crate::workload::{self, INSERT_TOKEN, check_failure, integers, list_tokens, read_list};

/// Maximum number of operations in a batch. An operation may take several requests.
const BATCH_MAX: u64 = 6;

/// The id of a node that does not exist.
const UNKNOWN_NODE: u64 = 999;

/// The purpose of a request.
#[derive(Debug)]
enum Op {
    Token(i64),
    Append(i64, i64),
    /// A read of a list, with its start timestamp.
    ReadList(i64, u64),
    /// Operation on a register, and its position in the history.
    Register(i64, usize, RegisterOp),
    /// PREPARE; the statement gets the id 0, as the only one of its connection.
    Prepare,
    Begin,
    /// INSERT of a token after BEGIN.
    Within(i64),
    Commit,
    /// A request that has no effect, whatever its response.
    Other,
}

/// Requests that are sent together.
struct Batch<'a> {
    client: &'a Client,
    bytes: Vec<u8>,
    ops: Vec<Op>,
    /// Automatic role management is on. Avoid role requests, which would suspend it for seconds.
    roles: bool,
}

/// What a batch's responses have reported so far.
#[derive(Debug, Default)]
struct BatchResults {
    /// Lists, and the tokens appended to them.
    appended: Vec<(i64, i64)>,
    /// Whether BEGIN succeeded, and the result of the INSERT after it.
    began: bool,
    within: Option<(i64, Result<(), Failure>)>,
    /// The connection cannot be used any more.
    closes: bool,
}

/// See the [module documentation](self).
pub(crate) async fn pipeline(client: Client, think: u64, roles: bool) {
    while client.should_continue() && client.ready().await {
        let mut batch = Batch {
            client: &client,
            bytes: Vec::new(),
            ops: Vec::new(),
            roles,
        };
        for _ in 0..=client.below(BATCH_MAX) {
            batch.add();
        }
        if client.below(4) == 0 {
            batch.transaction();
            batch.other();
        }
        // Scale the think time to keep the same request rate as other clients.
        let requests = batch.ops.len() as u64;
        batch.run().await;
        client.think(requests * think).await;
    }
}

impl Batch<'_> {
    fn push(&mut self, request: &Request<'_>, op: Op) {
        request.encode(&mut self.bytes);
        self.ops.push(op);
    }

    fn exec(&mut self, sql: &str, values: &[i64], op: Op) {
        let params = params(values);
        let (db, sql, params) = (0, sql.as_bytes(), params.as_params());
        self.push(&Request::ExecSql { db, sql, params }, op);
    }

    fn query(&mut self, sql: &str, values: &[i64], op: Op) {
        let params = params(values);
        let (db, sql, params) = (0, sql.as_bytes(), params.as_params());
        self.push(&Request::QuerySql { db, sql, params }, op);
    }

    /// Adds a request, or several that belong together.
    fn add(&mut self) {
        let client = self.client;
        let list = client.below(3) as i64;
        match client.below(12) {
            0..3 => {
                let token = client.begin_token();
                self.exec(INSERT_TOKEN, &[token], Op::Token(token));
            }
            3 => self.prepared(),
            4 => {
                let token = client.history(|h| h.append_began(list));
                self.exec(workload::APPEND, &[token, list], Op::Append(list, token));
            }
            5 => self.query(
                workload::READ_LIST,
                &[list],
                Op::ReadList(list, client.tick()),
            ),
            6 => self.register(),
            _ => self.other(),
        }
    }

    /// Adds an INSERT by a prepared statement.
    fn prepared(&mut self) {
        let token = self.client.begin_token();
        let params = params(&[token]);
        let (schema, db, sql) = (0, 0, INSERT_TOKEN.as_bytes());
        self.push(&Request::Prepare { schema, db, sql }, Op::Prepare);
        let (db, stmt, params) = (0, 0, params.as_params());
        self.push(&Request::Exec { db, stmt, params }, Op::Token(token));
        self.push(&Request::Finalize { db, stmt }, Op::Other);
    }

    fn register(&mut self) {
        let client = self.client;
        let key = workload::some_register(client);
        let value = client.history(|h| h.unique());
        let action = [Action::Write(value), Action::Read(None)][client.below(2) as usize];
        let (position, op) = workload::begin_register(client, key, action);
        let op = Op::Register(key, position, op);
        match action {
            Action::Write(_) => self.exec(workload::WRITE_REGISTER, &[key, value], op),
            _ => self.query(workload::READ_REGISTER, &[key], op),
        }
    }

    /// Adds a transaction with one request per statement. Later requests in the batch must not write, since they would
    /// join this transaction if its COMMIT failed.
    fn transaction(&mut self) {
        let token = self.client.begin_token();
        self.exec("BEGIN", &[], Op::Begin);
        self.exec(INSERT_TOKEN, &[token], Op::Within(token));
        self.exec("COMMIT", &[], Op::Commit);
    }

    /// Adds a request that changes nothing.
    fn other(&mut self) {
        let id = UNKNOWN_NODE;
        let (role, weight) = (self.client.below(3), 0);
        let request = match self.client.below(if self.roles { 11 } else { 14 }) {
            0..3 => Request::Remove { id },
            3 => Request::Transfer { id },
            4 => Request::Add {
                id: 0,
                address: b"10.0.0.99:9000",
            },
            5 => Request::Leader,
            6 => Request::Cluster { format: 1 },
            7 => Request::Describe { format: 0 },
            8 => Request::Weight { weight },
            9 => Request::Client { id },
            10 => Request::Finalize { db: 0, stmt: 7 },
            11 => Request::Promote { id },
            _ => Request::Assign { id, role },
        };
        self.push(&request, Op::Other);
    }

    /// Sends the batch and records the responses.
    async fn run(self) {
        let Batch {
            client, bytes, ops, ..
        } = self;
        client.trace(|| format!("sends {ops:?}"));
        let mut results = BatchResults::default();
        let sent = client.send(bytes);
        for op in ops {
            let reply = match &sent {
                Ok(()) => client.next_reply().await,
                // The batch was never sent.
                Err(_) => Err(Failure::Refused(10250, "no link".to_owned())),
            };
            client.trace(|| format!("receives {reply:?} for {op:?}"));
            let ends = matches!(&reply, Err(failure) if failure.ends_session());
            // One of the no-op requests finalizes a nonexistent statement, which fails with the same code.
            results.closes |= ends && !matches!(op, Op::Other);
            results.take(client, op, reply);
        }
        if results.closes {
            client.close();
        }
    }
}

/// Returns the outcome of a write.
fn outcome(client: &Client, what: &str, reply: &Result<Reply, Failure>) -> Outcome {
    match reply {
        Ok(Reply::Done(..)) => {
            client.progress();
            Outcome::Done
        }
        Ok(other) => {
            client.report_violation(format!("{what} is answered with {other:?}"));
            Outcome::Unknown
        }
        Err(failure) => {
            check_failure(client, what, failure);
            Outcome::of(reply)
        }
    }
}

impl BatchResults {
    fn take(&mut self, client: &Client, op: Op, reply: Result<Reply, Failure>) {
        match op {
            Op::Token(token) => {
                client.end_tokens(&[token], outcome(client, "a token's insert", &reply));
            }
            Op::Append(list, token) => {
                let outcome = outcome(client, "a list's append", &reply);
                if outcome == Outcome::Done {
                    self.appended.push((list, token));
                }
                client.history(|h| h.append_ended(list, token, outcome));
            }
            Op::ReadList(list, began) => match reply {
                Ok(Reply::Rows(rows)) => {
                    let found = list_tokens(&rows);
                    let lacks = |(at, token): &&(i64, i64)| *at == list && !found.contains(token);
                    if let Some((_, token)) = self.appended.iter().find(lacks) {
                        let text = format!("list {list}: a client does not see its own {token}");
                        client.report_violation(text);
                    }
                    read_list(client, list, began, &rows);
                }
                Ok(other) => {
                    client.report_violation(format!("a list's read is answered with {other:?}"))
                }
                Err(failure) => check_failure(client, "a list's read", &failure),
            },
            Op::Register(key, position, op) => {
                let reply = reply.map(|reply| match (op.action, reply) {
                    (Action::Read(_), Reply::Rows(rows)) => {
                        Action::Read(integers(&rows).first().copied())
                    }
                    (action, _) => action,
                });
                workload::end_register(client, key, position, op, reply);
            }
            Op::Prepare => {
                if let Ok(other) = reply
                    && other != Reply::Statement(0)
                {
                    client.report_violation(format!("PREPARE is answered with {other:?}"));
                }
            }
            Op::Begin => self.began = reply.is_ok(),
            Op::Within(token) => self.within = Some((token, reply.map(|_| ()))),
            Op::Commit => self.committed(client, reply),
            Op::Other => {}
        }
    }

    /// Records the response to a transaction's COMMIT.
    fn committed(&mut self, client: &Client, reply: Result<Reply, Failure>) {
        self.closes |= reply.is_err();
        let Some((token, inserted)) = self.within.take() else {
            return;
        };
        let outcome = match (&inserted, &reply) {
            (Ok(()), Ok(_)) => Outcome::Done,
            // BEGIN failed, so the INSERT ran in autocommit mode.
            (Ok(()), Err(_)) if !self.began => Outcome::Done,
            (Err(failure), _) if failure.had_no_effect() => Outcome::NotDone,
            (Ok(()), Err(failure)) if failure.had_no_effect() => Outcome::NotDone,
            (Err(failure), _) | (_, Err(failure)) => {
                check_failure(client, "a transaction", failure);
                Outcome::Unknown
            }
        };
        client.end_tokens(&[token], outcome);
    }
}
