//! A workload that pipelines all kinds of requests without waiting for responses.
//!
//! A node reads a connection's next request while still processing the effects of the previous one, so a membership
//! request may arrive while entries are being applied. Each batch therefore mixes reads and writes, which are recorded
//! in the history, with no-op requests such as membership changes for nonexistent nodes, cluster queries and statement
//! management.
//!
//! Responses are matched to requests by order. A read must see the earlier writes of its batch.

use dq_wire::Request;

use crate::client::{Answer, Client, Failure, params};
use crate::history::Fate;
use crate::registers::{Ask, RegisterOp};
use crate::workload::{self, INSERT_TOKEN, integers, judge, list_tokens, read_list};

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
struct Told {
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
    while client.goes_on() && client.ready().await {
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
        let ask = [Ask::Write(value), Ask::Read(None)][client.below(2) as usize];
        let (place, op) = workload::begin_register(client, key, ask);
        let op = Op::Register(key, place, op);
        match ask {
            Ask::Write(_) => self.exec(workload::WRITE_REGISTER, &[key, value], op),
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
        let mut told = Told::default();
        let sent = client.send(bytes);
        for op in ops {
            let answer = match &sent {
                Ok(()) => client.next_answer().await,
                // The batch was never sent.
                Err(_) => Err(Failure::Refused(10250, "no link".to_owned())),
            };
            client.trace(|| format!("receives {answer:?} for {op:?}"));
            let ends = matches!(&answer, Err(failure) if failure.ends_session());
            // One of the no-op requests finalizes a nonexistent statement, which fails with the same code.
            told.closes |= ends && !matches!(op, Op::Other);
            told.take(client, op, answer);
        }
        if told.closes {
            client.close();
        }
    }
}

/// Returns the outcome of a write.
fn fate(client: &Client, what: &str, answer: &Result<Answer, Failure>) -> Fate {
    match answer {
        Ok(Answer::Done(..)) => {
            client.progress();
            Fate::Done
        }
        Ok(other) => {
            client.wrong(format!("{what} is answered with {other:?}"));
            Fate::Unknown
        }
        Err(failure) => {
            judge(client, what, failure);
            Fate::of(answer)
        }
    }
}

impl Told {
    fn take(&mut self, client: &Client, op: Op, answer: Result<Answer, Failure>) {
        match op {
            Op::Token(token) => {
                client.end_tokens(&[token], fate(client, "a token's insert", &answer));
            }
            Op::Append(list, token) => {
                let fate = fate(client, "a list's append", &answer);
                if fate == Fate::Done {
                    self.appended.push((list, token));
                }
                client.history(|h| h.append_ended(list, token, fate));
            }
            Op::ReadList(list, began) => match answer {
                Ok(Answer::Rows(rows)) => {
                    let found = list_tokens(&rows);
                    let lacks = |(at, token): &&(i64, i64)| *at == list && !found.contains(token);
                    if let Some((_, token)) = self.appended.iter().find(lacks) {
                        let text = format!("list {list}: a client does not see its own {token}");
                        client.wrong(text);
                    }
                    read_list(client, list, began, &rows);
                }
                Ok(other) => client.wrong(format!("a list's read is answered with {other:?}")),
                Err(failure) => judge(client, "a list's read", &failure),
            },
            Op::Register(key, place, op) => {
                let answer = answer.map(|answer| match (op.ask, answer) {
                    (Ask::Read(_), Answer::Rows(rows)) => {
                        Ask::Read(integers(&rows).first().copied())
                    }
                    (ask, _) => ask,
                });
                workload::end_register(client, key, place, op, answer);
            }
            Op::Prepare => {
                if let Ok(other) = answer
                    && other != Answer::Statement(0)
                {
                    client.wrong(format!("PREPARE is answered with {other:?}"));
                }
            }
            Op::Begin => self.began = answer.is_ok(),
            Op::Within(token) => self.within = Some((token, answer.map(|_| ()))),
            Op::Commit => self.committed(client, answer),
            Op::Other => {}
        }
    }

    /// Records the response to a transaction's COMMIT.
    fn committed(&mut self, client: &Client, answer: Result<Answer, Failure>) {
        self.closes |= answer.is_err();
        let Some((token, inserted)) = self.within.take() else {
            return;
        };
        let fate = match (&inserted, &answer) {
            (Ok(()), Ok(_)) => Fate::Done,
            // BEGIN failed, so the INSERT ran in autocommit mode.
            (Ok(()), Err(_)) if !self.began => Fate::Done,
            (Err(failure), _) if failure.is_harmless() => Fate::Never,
            (Ok(()), Err(failure)) if failure.is_harmless() => Fate::Never,
            (Err(failure), _) | (_, Err(failure)) => {
                judge(client, "a transaction", failure);
                Fate::Unknown
            }
        };
        client.end_tokens(&[token], fate);
    }
}
