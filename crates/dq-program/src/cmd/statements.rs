//! `dq-server statements`: lists what a cluster's clients are running or waiting for, and cancels statements.

use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, Write};
use std::str::FromStr;

use clap::{Args, Subcommand};
use dq_client::internals::ActiveStatement;
use dq_client::{Cluster, Member};
use dq_wire::pages::PAIR_SHIFT;
use serde::Serialize;

use crate::connect::Target;
use crate::status::{ask_each, rough};
use crate::{Result, json};

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(crate) struct Statements {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    target: Target,
    /// Print one JSON array instead of text.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Cancel a statement, or roll back an open transaction.
    ///
    /// The statement fails with code 9. A client that is not reading its rows, or only has a transaction open, is
    /// disconnected.
    End {
        /// Id of the statement, as listed.
        #[arg(value_name = "ID")]
        id: Id,
        #[command(flatten)]
        target: Target,
    },
}

/// A connection to a member, written as `3-1234`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Id {
    member: u64,
    connection: u64,
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.member, self.connection)
    }
}

impl FromStr for Id {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Id, &'static str> {
        let parts = text.split_once('-');
        let numbers = parts.map(|(one, other)| (one.parse(), other.parse()));
        match numbers {
            Some((Ok(member), Ok(connection))) => Ok(Id { member, connection }),
            _ => Err("not an id from `dq-server statements`, such as 1-57"),
        }
    }
}

impl Statements {
    pub(crate) fn run(&self) -> Result<()> {
        match &self.command {
            Some(Command::End { id, target }) => end(target, *id),
            None => self.list(),
        }
    }

    fn list(&self) -> Result<()> {
        let report = self.target.report()?;
        let members = report.seen().iter().map(|seen| &seen.member);
        let (listed, silent) = gather(&self.target.cluster()?, members);
        let mut out = io::stdout().lock();
        if self.json {
            writeln!(out, "{}", json::to_string(&to_json(&listed)))?;
        } else {
            write!(out, "{}", Table(&listed))?;
        }
        if silent.is_empty() {
            Ok(())
        } else {
            Err(silent.join("; ").into())
        }
    }
}

/// Queries these members. Returns all their statements, oldest first and each with its member's id, and the errors of
/// members that could not list theirs.
pub(crate) fn gather<'m>(
    cluster: &Cluster<'_>,
    members: impl IntoIterator<Item = &'m Member>,
) -> (Vec<(u64, ActiveStatement)>, Vec<String>) {
    let (mut listed, mut silent) = (Vec::new(), Vec::new());
    let members = Vec::from_iter(members);
    let ask = |member: &&'m Member| (*member, cluster.statements_at(&member.address));
    for (Member { id, address, .. }, answer) in ask_each(&members, ask) {
        match answer {
            Ok(Some(statements)) => {
                listed.extend(statements.into_iter().map(|statement| (*id, statement)));
            }
            Ok(None) => silent.push(format!(
                "node {id} runs C dqlite, which cannot list statements"
            )),
            Err(error) => silent.push(format!("node {id} at {address}: {error}")),
        }
    }
    // A SQLite program reads and writes on two connections, whose flags differ only in the bit for read-only.
    let flags = BTreeSet::from_iter(listed.iter().map(|(_, it)| it.flags));
    listed.retain(|(_, it)| {
        it.flags >> PAIR_SHIFT == 0 || it.flags & 1 == 0 || !flags.contains(&(it.flags ^ 1))
    });
    listed.sort_by_key(|(_, statement)| std::cmp::Reverse(statement.age));
    (listed, silent)
}

fn end(target: &Target, id: Id) -> Result<()> {
    let report = target.report()?;
    let member = report.member(id.member);
    let member = member.ok_or_else(|| format!("there is no member {}", id.member))?;
    let cluster = target.cluster()?;
    cluster.end_statement_at(&member.address, id.connection)?;
    writeln!(io::stdout(), "statement {id} was cancelled")?;
    Ok(())
}

/// Statements, each with the id of its member, as a table.
struct Table<'s>(&'s [(u64, ActiveStatement)]);

impl fmt::Display for Table<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return writeln!(f, "No client has a statement or an open transaction.");
        }
        let titles = ["ID", "TIME", "CLIENT", "DATABASE", "STATE"].map(str::to_owned);
        let rows = self.0.iter().map(|(member, statement)| {
            [
                id(*member, statement).to_string(),
                rough(statement.age),
                statement.client.clone(),
                line(&statement.database),
                state(*member, &statement.state),
            ]
        });
        let rows: Vec<[String; 5]> = std::iter::once(titles).chain(rows).collect();
        let widest = |at: usize| rows.iter().map(|row| row[at].chars().count()).max();
        let widths: Vec<usize> = (0..5).filter_map(widest).collect();
        let texts = self.0.iter().map(|(_, statement)| statement.sql.as_deref());
        for (row, sql) in rows.iter().zip(std::iter::once(Some("SQL")).chain(texts)) {
            for (cell, width) in row.iter().zip(&widths) {
                write!(f, "{cell:width$}  ")?;
            }
            writeln!(f, "{}", line(sql.unwrap_or("-")))?;
        }
        Ok(())
    }
}

fn id(member: u64, statement: &ActiveStatement) -> Id {
    Id {
        member,
        connection: statement.id,
    }
}

/// Rewrites a state that ends in another connection's number to use that connection's full id.
fn state(member: u64, state: &str) -> String {
    match state.rsplit_once(' ') {
        Some((words, number)) if number.parse::<u64>().is_ok() => {
            format!("{words} {member}-{number}")
        }
        _ => state.to_owned(),
    }
}

/// Collapses text to one line without control characters.
fn line(text: &str) -> String {
    let words = text.split(|c: char| c.is_whitespace() || c.is_control());
    let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
    words.join(" ")
}

/// A statement in `--json` output and on the dashboard.
#[derive(Debug, Serialize)]
pub(crate) struct StatementJson {
    id: String,
    ms: u128,
    client: String,
    database: String,
    state: String,
    sql: Option<String>,
}

pub(crate) fn to_json(listed: &[(u64, ActiveStatement)]) -> Vec<StatementJson> {
    let one = |(member, statement): &(u64, ActiveStatement)| StatementJson {
        id: id(*member, statement).to_string(),
        ms: statement.age.as_millis(),
        client: statement.client.clone(),
        database: statement.database.clone(),
        state: state(*member, &statement.state),
        sql: statement.sql.clone(),
    };
    listed.iter().map(one).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn statement(id: u64, ms: u64, state: &str, sql: Option<&str>) -> ActiveStatement {
        let mut statement = ActiveStatement::default();
        statement.id = id;
        statement.client = "10.0.0.9:5000".to_owned();
        statement.database = "app".to_owned();
        statement.state = state.to_owned();
        statement.age = Duration::from_millis(ms);
        statement.sql = sql.map(str::to_owned);
        statement
    }

    #[test]
    fn statements_are_shown_on_one_line_each() {
        let open = statement(57, 130_000, "has a transaction open", None);
        let sql = Some("INSERT\n  INTO t\x1b[2J");
        let waiting = statement(8, 1500, "waits to write, after 57", sql);
        let listed = [(1, open), (1, waiting)];
        let want = "\
ID    TIME   CLIENT         DATABASE  STATE                       SQL
1-57  2 min  10.0.0.9:5000  app       has a transaction open      -
1-8   1 s    10.0.0.9:5000  app       waits to write, after 1-57  INSERT INTO t [2J
";
        assert_eq!(Table(&listed).to_string(), want);
        let json = json::to_string(&to_json(&listed[1..]));
        assert!(json.starts_with("[{\"id\":\"1-8\",\"ms\":1500,"), "{json}");
        assert!(json.contains("\"INSERT\\n  INTO t\\u001b[2J\""), "{json}");
    }

    #[test]
    fn ids_round_trip() {
        let id: Id = "3-1234".parse().expect("valid");
        assert_eq!(id.to_string(), "3-1234");
        for text in ["", "3", "3-", "-3", "a-b", "3-1-2"] {
            assert!(text.parse::<Id>().is_err(), "{text}");
        }
    }
}
