//! A workload that loses responses on purpose, and asks for its receipts. The history checks what it is told against
//! the rows.

use std::num::NonZeroU16;

use bytes::{Bytes, BytesMut};
use dq_raft::log::generation::TERMS;
use dq_wire::pages::LogPosition;
use dq_wire::receipts::{Resolution, Resolve, SessionId, WriteId};
use dq_wire::{Request, Value};

use super::{INSERT_TOKEN, check_failure, integers};
use crate::checks::history::{History, Outcome};
use crate::client::{Client, Failure, Reply, encoded, params, take_reply};
use crate::plan::MS;

/// See the [module documentation](self).
pub(crate) async fn receipts(client: Client, think: u64) {
    while let Some(mut session) = Session::open(&client).await {
        while client.should_continue() && session.write().await {
            client.think(think).await;
        }
        client.back_off(think).await;
    }
}

struct Session<'c> {
    client: &'c Client,
    last_write: WriteId,
    position: LogPosition,
}

impl<'c> Session<'c> {
    /// Opens the database on the leader, retrying until it succeeds or the workload must stop.
    async fn open(client: &'c Client) -> Option<Session<'c>> {
        while client.should_continue() {
            let id = SessionId(client.history(History::unique).unsigned_abs().into());
            let mut session = Session {
                client,
                last_write: WriteId {
                    session: id,
                    sequence: NonZeroU16::MIN,
                },
                position: LogPosition { term: 0, index: 0 },
            };
            let (name, flags, vfs) = (client.database.as_bytes(), 0, client.vfs);
            let mut open = encoded(&Request::Open { name, flags, vfs });
            id.add_to_open(&mut open, 0);
            if client.find_leader().await && session.call(open).await.is_ok() {
                return Some(session);
            }
            client.sleep(client.below(30 * MS) + MS).await;
        }
        None
    }

    async fn call(&mut self, request: Vec<u8>) -> Result<Reply, Failure> {
        self.client.send(request)?;
        loop {
            match self.client.next_reply().await? {
                Reply::Position(position) => self.position = position,
                reply => return Ok(reply),
            }
        }
    }

    /// Inserts tokens, and records their outcome. Returns whether the session can go on.
    async fn write(&mut self) -> bool {
        let client = self.client;
        let mut tokens = vec![client.begin_token()];
        let mut request = match client.below(6) {
            0 => query(&format!("{INSERT_TOKEN} RETURNING id"), &tokens),
            1 => query(
                &format!("{INSERT_TOKEN} RETURNING id, zeroblob(5000)"),
                &tokens,
            ),
            2 => {
                tokens.push(client.begin_token());
                exec(&format!("{INSERT_TOKEN}; {INSERT_TOKEN}"), &tokens)
            }
            3 => {
                let begin = exec(&format!("BEGIN; {INSERT_TOKEN}"), &tokens);
                if self.call(begin).await.is_err() {
                    client.close();
                    client.end_tokens(&tokens, Outcome::NotDone);
                    return false;
                }
                exec("COMMIT", &[])
            }
            _ => exec(INSERT_TOKEN, &tokens),
        };
        self.last_write.sequence = self.last_write.sequence.saturating_add(1);
        let (write, since) = (self.last_write, self.position);
        write.mark(&mut request);
        match client.below(6) {
            0 => client.send_late(request, 0),
            // The request may arrive after the question about it.
            1 => client.send_late(request, client.below(100 * MS)),
            _ => match self.call(request).await {
                Ok(_) => {
                    client.end_tokens(&tokens, Outcome::Done);
                    client.progress();
                    return true;
                }
                Err(failure) => check_failure(client, "a write with a receipt", &failure),
            },
        }
        client.close();
        if client.below(4) == 0 {
            // Long enough for elections, restarts and snapshots.
            client.sleep(client.below(client.timeout)).await;
        }
        resolve(client, Resolve { write, since }, &tokens).await;
        false
    }

    /// Returns the body of the response to RESOLVE.
    async fn ask(&mut self, resolve: Resolve) -> Option<Bytes> {
        let mut request = Vec::new();
        resolve.encode(&mut request);
        match self.call(request).await {
            Ok(Reply::Resolution(body)) => Some(body),
            _ => None,
        }
    }

    /// Checks that a stored response names the row of this token.
    async fn check_response(&mut self, response: &[u8], token: i64) {
        let ids = match take_reply(&mut BytesMut::from(response), &mut Vec::new()) {
            Some(Ok(Reply::Done(1, id))) => vec![id.cast_signed()],
            Some(Ok(Reply::Rows(rows))) => integers(&rows),
            other => {
                return self
                    .client
                    .report_violation(format!("the receipt of token {token} holds {other:?}"));
            }
        };
        if let Ok(found) = self
            .call(query("SELECT t FROM tokens WHERE id = ?", &ids))
            .await
            && found != Reply::Rows(vec![vec![Value::Integer(token)]])
        {
            self.client.report_violation(format!(
                "the receipt of token {token} names the row {found:?}"
            ));
        }
    }

    /// Checks that the leader rules nothing out for a position that is not in its log.
    async fn check_other_log(&mut self, mut resolve: Resolve) {
        match self.client.below(2) {
            0 => resolve.since.term += TERMS,
            _ => resolve.since.index = u64::MAX,
        }
        if let Some(body) = self.ask(resolve).await
            && Resolution::decode(&body) != Ok(Resolution::Unknown)
        {
            self.client.report_violation(
                "a write that was ruled out has a receipt, or was in another log",
            );
        }
    }
}

/// Asks leaders until one responds, and records the outcome of the tokens.
async fn resolve(client: &Client, resolve: Resolve, tokens: &[i64]) {
    while let Some(mut session) = Session::open(client).await {
        let Some(body) = session.ask(resolve).await else {
            client.sleep(client.below(30 * MS) + MS).await;
            continue;
        };
        let resolution = Resolution::decode(&body).expect("a node's response is valid");
        client.trace(|| format!("learns that {tokens:?} are {resolution:?}"));
        let is_new_term = session.position.term != resolve.since.term;
        match resolution {
            Resolution::Unknown => client.count("receipt-unknown"),
            Resolution::NotCommitted => {
                client.count(if is_new_term {
                    "receipt-absent-in-new-term"
                } else {
                    "receipt-absent"
                });
                client.end_tokens(tokens, Outcome::NotDone);
                session.check_other_log(resolve).await;
            }
            Resolution::Committed([]) => {
                client.count("receipt-without-response");
                client.end_tokens(tokens, Outcome::Done);
            }
            // A script whose second statement has failed.
            Resolution::Committed(response) if tokens.len() > 1 && is_failure(response) => {
                client.end_tokens(&tokens[..1], Outcome::Done);
            }
            Resolution::Committed(response) => {
                client.count(if is_new_term {
                    "receipt-found-in-new-term"
                } else {
                    "receipt-found"
                });
                client.end_tokens(tokens, Outcome::Done);
                session
                    .check_response(response, tokens[tokens.len() - 1])
                    .await;
            }
        }
        return client.progress();
    }
}

fn is_failure(response: &[u8]) -> bool {
    matches!(
        take_reply(&mut BytesMut::from(response), &mut Vec::new()),
        Some(Err(_))
    )
}

fn exec(sql: &str, values: &[i64]) -> Vec<u8> {
    let params = params(values);
    let (db, sql, params) = (0, sql.as_bytes(), params.as_params());
    encoded(&Request::ExecSql { db, sql, params })
}

fn query(sql: &str, values: &[i64]) -> Vec<u8> {
    let params = params(values);
    let (db, sql, params) = (0, sql.as_bytes(), params.as_params());
    encoded(&Request::QuerySql { db, sql, params })
}
