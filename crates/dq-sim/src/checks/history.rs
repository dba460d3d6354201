//! Records the clients' operations, and checks that a single database could have produced their results.
//!
//! Every event gets a unique logical timestamp, so events are totally ordered. An operation without a response may have
//! taken effect at any time after it began, or never.

use std::collections::{BTreeMap, BTreeSet};

use crate::checks::linearizability::{self, RegisterOp};
use crate::client::Failure;

/// The outcome of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// Unknown, or still in flight.
    Unknown,
    Done,
    /// Definitely had no effect.
    NotDone,
}

impl Outcome {
    /// Returns the outcome of a write with this response.
    pub(crate) fn of<T>(reply: &Result<T, Failure>) -> Outcome {
        match reply {
            Ok(_) => Outcome::Done,
            Err(failure) if failure.had_no_effect() => Outcome::NotDone,
            Err(_) => Outcome::Unknown,
        }
    }
}

/// A token, which should be written once.
#[derive(Debug, Clone)]
struct Token {
    began: u64,
    ended: u64,
    outcome: Outcome,
}

#[derive(Debug, Clone)]
struct ListRead {
    began: u64,
    ended: u64,
    values: Vec<i64>,
}

/// The history of all client operations on one database.
#[derive(Debug, Default)]
pub(crate) struct History {
    moment: u64,
    /// Tokens inserted into tables without a unique key.
    tokens: BTreeMap<i64, Token>,
    /// Keys whose INSERT was refused as duplicate.
    keys_rejected: BTreeSet<i64>,
    /// Keys whose INSERT succeeded.
    keys_written: BTreeSet<i64>,
    keys_found: Option<BTreeSet<i64>>,
    /// Appends by list and token.
    appends: BTreeMap<i64, BTreeMap<i64, Token>>,
    reads: BTreeMap<i64, Vec<ListRead>>,
    registers: BTreeMap<i64, Vec<RegisterOp>>,
    /// Violations detected while recording.
    violations: Vec<String>,
    next: i64,
}

impl History {
    /// Advances the logical clock and returns its value.
    pub(crate) fn tick(&mut self) -> u64 {
        self.moment += 1;
        self.moment
    }

    /// Returns the number of recorded events.
    pub(crate) fn moments(&self) -> u64 {
        self.moment
    }

    /// Returns a number that no other operation gets.
    pub(crate) fn unique(&mut self) -> i64 {
        self.next += 1;
        self.next
    }

    /// Reports a consistency violation.
    pub(crate) fn report_violation(&mut self, what: String) {
        self.violations.push(what);
    }

    /// Returns a write that begins now.
    fn begin_write(&mut self) -> Token {
        let (began, ended, outcome) = (self.tick(), u64::MAX, Outcome::Unknown);
        Token {
            began,
            ended,
            outcome,
        }
    }

    /// Records the start of a token's INSERT.
    pub(crate) fn token_began(&mut self, token: i64) {
        let write = self.begin_write();
        self.tokens.insert(token, write);
    }

    /// Records the outcome of a token's INSERT.
    pub(crate) fn token_ended(&mut self, token: i64, outcome: Outcome) {
        let ended = self.tick();
        let write = self.tokens.get_mut(&token).expect("it has begun");
        (write.outcome, write.ended) = (outcome, ended);
    }

    /// Checks a read of all tokens that started at `began` and ends now.
    pub(crate) fn tokens_read(&mut self, began: u64, found: &[i64]) {
        let mut set = BTreeSet::new();
        let violations = &mut self.violations;
        for id in found {
            if !set.insert(*id) {
                violations.push(format!("token {id} was inserted twice"));
            }
        }
        for (id, token) in &self.tokens {
            let there = set.contains(id);
            match token.outcome {
                Outcome::Done if !there && token.ended < began => {
                    violations.push(format!("token {id} was acknowledged but is missing"));
                }
                Outcome::NotDone if there => {
                    violations.push(format!("token {id} was rejected but is present"));
                }
                _ => {}
            }
        }
        for id in &set {
            if !self.tokens.contains_key(id) {
                violations.push(format!("token {id} was never inserted"));
            }
        }
    }

    /// Records the result of inserting a unique key: either it already existed, or it exists now.
    pub(crate) fn key_answered(&mut self, key: i64, was_there: bool) {
        if was_there {
            self.keys_rejected.insert(key);
        } else if !self.keys_written.insert(key) {
            self.report_violation(format!("key {key} was inserted twice"));
        }
    }

    /// Records the keys found by the final read.
    pub(crate) fn keys_read(&mut self, found: BTreeSet<i64>) {
        self.keys_found = Some(found);
    }

    /// Records the start of an append to a list, and returns its token.
    pub(crate) fn append_began(&mut self, list: i64) -> i64 {
        let (token, write) = (self.unique(), self.begin_write());
        self.appends.entry(list).or_default().insert(token, write);
        token
    }

    /// Records the outcome of an append.
    pub(crate) fn append_ended(&mut self, list: i64, token: i64, outcome: Outcome) {
        let ended = self.tick();
        let appends = self.appends.entry(list).or_default();
        let write = appends.get_mut(&token).expect("it has begun");
        (write.outcome, write.ended) = (outcome, ended);
    }

    /// Records a read of a list that started at `began` and ends now.
    pub(crate) fn list_read(&mut self, list: i64, began: u64, values: Vec<i64>) {
        let ended = self.tick();
        self.reads.entry(list).or_default().push(ListRead {
            began,
            ended,
            values,
        });
    }

    /// Returns the last token that the latest read of a list has found.
    pub(crate) fn last_token_read(&self, list: i64) -> Option<i64> {
        self.reads.get(&list)?.last()?.values.last().copied()
    }

    /// Records the start of a register operation, and returns its index in the register's history.
    pub(crate) fn register_began(&mut self, key: i64, op: RegisterOp) -> usize {
        let ops = self.registers.entry(key).or_default();
        ops.push(op);
        ops.len() - 1
    }

    /// Records the result of a register operation, which may be unknown.
    pub(crate) fn register_ended(&mut self, key: i64, position: usize, op: RegisterOp) {
        self.registers.entry(key).or_default()[position] = op;
    }

    /// Returns all consistency violations.
    pub(crate) fn check(&self) -> Vec<String> {
        let mut violations = self.violations.clone();
        if let Some(found) = &self.keys_found {
            for key in self.keys_rejected.difference(found) {
                violations.push(format!(
                    "key {key} was reported as a duplicate but is missing"
                ));
            }
            for key in self.keys_written.difference(found) {
                violations.push(format!("key {key} was acknowledged but is missing"));
            }
        }
        for (list, reads) in &self.reads {
            if let Err(why) = self.check_list(*list, reads) {
                violations.push(format!("list {list}: {why}"));
            }
        }
        for (key, ops) in &self.registers {
            if let Some(why) = linearizability::check(ops) {
                violations.push(format!("register {key}: {why}"));
            }
        }
        violations
    }

    /// Checks the reads of an append-only list. Each read shows the list's whole history, so earlier reads must be
    /// prefixes of later ones.
    fn check_list(&self, list: i64, reads: &[ListRead]) -> Result<(), String> {
        let mut by_length: Vec<&ListRead> = reads.iter().collect();
        by_length.sort_by_key(|read| read.values.len());
        for pair in by_length.windows(2) {
            if !pair[1].values.starts_with(&pair[0].values) {
                return Err("two reads contradict each other".to_owned());
            }
        }
        let mut by_end: Vec<&ListRead> = reads.iter().collect();
        by_end.sort_by_key(|read| read.ended);
        let mut by_begin = by_end.clone();
        by_begin.sort_by_key(|read| read.began);
        let mut longest = 0;
        let mut ended = by_end.into_iter().peekable();
        for read in by_begin {
            while let Some(before) = ended.next_if(|before| before.ended < read.began) {
                longest = longest.max(before.values.len());
            }
            if read.values.len() < longest {
                return Err("a read went back in time".to_owned());
            }
        }
        let Some(appends) = self.appends.get(&list) else {
            return Ok(());
        };
        for read in reads {
            let there: BTreeSet<i64> = read.values.iter().copied().collect();
            if there.len() != read.values.len() {
                return Err("a token was appended twice".to_owned());
            }
            for (token, append) in appends {
                let done = append.outcome == Outcome::Done && append.ended < read.began;
                if done && !there.contains(token) {
                    return Err(format!(
                        "{token} was acknowledged before a read that lacks it"
                    ));
                }
                if append.outcome == Outcome::NotDone && there.contains(token) {
                    return Err(format!("{token} was rejected but is present"));
                }
            }
            // Each token's append must have started before the read ended, and non-overlapping appends must appear in
            // real-time order.
            let mut latest_begin = 0;
            for token in &read.values {
                let Some(append) = appends.get(token) else {
                    return Err(format!("{token} was never appended"));
                };
                if append.began > read.ended {
                    return Err(format!("{token} was read before it was written"));
                }
                if append.outcome == Outcome::Done && append.ended < latest_begin {
                    return Err(format!("{token} appears after a later append"));
                }
                latest_begin = latest_begin.max(append.began);
            }
        }
        Ok(())
    }
}
