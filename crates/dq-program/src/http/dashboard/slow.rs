//! The slow statements of all members. Those that differ only in their literals count as one pattern.

use std::collections::HashMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use dq_client::internals::SlowStatement;
use dq_client::{Cluster, ErrorKind, Member};
use dq_wire::codes::NOTFOUND;
use serde::Serialize;

use crate::status::ask_each;

/// The members' logs.
#[derive(Default)]
pub(super) struct Log {
    /// Each with the Unix time at which it ended and the address of its member, the oldest first.
    statements: Vec<(Duration, String, SlowStatement)>,
    /// Why those of some members are missing.
    pub(super) missing: Vec<String>,
}

/// The slow statements of one pattern on one database.
#[derive(Serialize)]
pub(super) struct Pattern<'l> {
    database: &'l str,
    /// The SQL without its literals.
    pattern: String,
    /// The SQL of the slowest.
    sql: &'l str,
    count: usize,
    /// The longest duration.
    ms: f64,
    /// When the last one ended, and the member that ran it.
    time_ms: u128,
    member: &'l str,
}

impl Log {
    /// Asks these members.
    pub(super) fn of(cluster: &Cluster<'_>, members: &[Member]) -> Log {
        let (mut log, mut not_recording) = (Log::default(), Vec::new());
        let ask = |it: &Member| {
            let answer = cluster.slow_statements_at(&it.address);
            let now = SystemTime::now().duration_since(UNIX_EPOCH);
            (it.address.clone(), answer, now.unwrap_or_default())
        };
        for (address, answer, now) in ask_each(members, ask) {
            match answer {
                Ok(all) => {
                    let dated =
                        |it: SlowStatement| (now.saturating_sub(it.age), address.clone(), it);
                    log.statements.extend(all.into_iter().map(dated));
                }
                Err(error) if error.sqlite_code() == Some(NOTFOUND) => {
                    not_recording.push(address);
                }
                Err(error) if matches!(error.kind(), ErrorKind::Sql | ErrorKind::Protocol) => {
                    let why = "runs C dqlite or an earlier release, which cannot list them";
                    log.missing.push(format!("{address} {why}"));
                }
                Err(error) => log.missing.push(format!("{address}: {error}")),
            }
        }
        if !not_recording.is_empty() {
            not_recording.sort();
            let all = not_recording.join(", ");
            let why =
                format!("they are recorded only with `--slow-statement-ms`, which is off on {all}");
            log.missing.push(why);
        }
        log.statements.sort_by_key(|(ended, ..)| *ended);
        log
    }

    /// Returns the patterns on the databases that a client `sees`, the most recent first.
    pub(super) fn patterns(&self, sees: impl Fn(&str) -> bool) -> Vec<Pattern<'_>> {
        let (mut patterns, mut places) = (Vec::new(), HashMap::new());
        let newest_first = self.statements.iter().rev();
        for (ended, member, one) in newest_first.filter(|(.., it)| sees(&it.database)) {
            let key = (&one.database, dq_wire::sql::pattern(&one.sql));
            let place = *places.entry(key).or_insert_with_key(|(database, pattern)| {
                patterns.push(Pattern {
                    database,
                    pattern: pattern.clone(),
                    sql: &one.sql,
                    count: 0,
                    ms: 0.0,
                    time_ms: ended.as_millis(),
                    member,
                });
                patterns.len() - 1
            });
            let pattern = &mut patterns[place];
            pattern.count += 1;
            let ms = one.duration.as_secs_f64() * 1000.0;
            if ms > pattern.ms {
                (pattern.ms, pattern.sql) = (ms, &one.sql);
            }
        }
        patterns
    }
}
