//! A test fixture that wraps one driver and collects its effects.

use dq_wire::{Configuration, EntryKind};

use crate::driver::{ChangeError, Driver, Effect, ProposeError, RaftRole, ReadOptions};
use crate::log::cache::Trailing;
use crate::message::*;
use crate::testing::testutil::*;
use crate::types::{DiskOp, LogEntry, Payload, Persist, Recovered, SnapshotMeta};

/// More than any log in these tests holds.
pub(super) const ALL_TRAILING: Trailing = Trailing::new(1000, 1 << 30);

/// Returns node 1 with this limit on its in-memory log.
pub(super) fn with_log_limit(log_bytes_max: u64, recovered: Recovered) -> Driver {
    let mut options = options(1);
    options.log_bytes_max = log_bytes_max;
    Driver::new(options, recovered).expect("valid")
}

pub(super) fn payload(bytes: Vec<u8>) -> Payload {
    bytes::Bytes::from(bytes).into()
}

/// A driver and the effects that it has produced.
pub(super) struct Bench {
    pub(super) driver: Driver,
    pub(super) now: u64,
    pub(super) sent: Vec<(u64, Message)>,
    pub(super) persists: Vec<Persist>,
    pub(super) applied: Vec<LogEntry>,
    pub(super) others: Vec<Effect>,
}

impl Bench {
    pub(super) fn new(recovered: Recovered) -> Bench {
        Bench::of(Driver::new(options(1), recovered).expect("valid"))
    }

    /// Starts the driver.
    pub(super) fn of(driver: Driver) -> Bench {
        let mut bench = Bench {
            driver,
            now: 1000,
            sent: Vec::new(),
            persists: Vec::new(),
            applied: Vec::new(),
            others: Vec::new(),
        };
        bench.driver.start(bench.now);
        bench.take();
        bench
    }

    /// Returns node 1, the only voter of these servers, as their leader with everything durable.
    pub(super) fn sole_leader(servers: &Configuration, terms: &[u64]) -> Bench {
        let mut bench = Bench::new(log(servers, terms));
        bench.durable();
        bench
    }

    /// Returns node 1 of three voters, with a CHANGE at 1 and commands of these terms after it.
    pub(super) fn of_three(terms: &[u64]) -> Bench {
        Bench::new(log(&voters(3), terms))
    }

    /// Like [`Bench::of_three`], with read options.
    pub(super) fn of_three_with(reads: ReadOptions, terms: &[u64]) -> Bench {
        let driver = Driver::new(options(1), log(&voters(3), terms)).expect("valid");
        Bench::of(driver.with_reads(reads))
    }

    /// Like [`Bench::of_three`], but elected leader of the next term by node 2, with everything durable.
    pub(super) fn leader_of_three(terms: &[u64]) -> Bench {
        let mut bench = Bench::of_three(terms);
        bench.elect();
        bench
    }

    /// Returns the term 2 leader of three after a restart. It has 70 entries of term 1 from index 2 on, none known to
    /// be committed. At 1 MiB each, they are more than a leader sends in one message.
    pub(super) fn leader_of_a_long_log(beginning: impl Fn(u32) -> Vec<u8>) -> Bench {
        let mut recovered = log(&voters(3), &[1; 70]);
        for (entry, number) in recovered.entries[1..].iter_mut().zip(0..) {
            let (beginning, mut bytes) = (beginning(number), vec![0; 1 << 20]);
            bytes[..beginning.len()].copy_from_slice(&beginning);
            entry.payload = payload(bytes);
        }
        let mut bench = Bench::of(with_log_limit(1 << 30, recovered));
        bench.elect();
        bench.sent();
        bench
    }

    /// Feeds the driver an input and collects its effects.
    pub(super) fn input<R>(&mut self, input: impl FnOnce(&mut Driver, u64) -> R) -> R {
        let result = input(&mut self.driver, self.now);
        self.take();
        result
    }

    /// Like [`Bench::input`], for a change or transfer that must start successfully.
    #[track_caller]
    pub(super) fn begin<R>(
        &mut self,
        request: impl FnOnce(&mut Driver, u64) -> Result<R, ChangeError>,
    ) -> R {
        self.input(request).expect("it may begin")
    }

    pub(super) fn snapshot_taken(&mut self, meta: &SnapshotMeta, trailing: Trailing) {
        self.input(|driver, _| driver.snapshot_taken(meta.clone(), trailing));
    }

    pub(super) fn wants_snapshot(&self) -> bool {
        self.others.contains(&Effect::SnapshotWanted)
    }

    /// Returns all disk operations so far.
    pub(super) fn ops(&self) -> impl Iterator<Item = &DiskOp> {
        self.persists.iter().flat_map(|persist| &persist.ops)
    }

    pub(super) fn take(&mut self) {
        let mut effects = Vec::new();
        self.driver.ready(&mut effects);
        for effect in effects {
            match effect {
                Effect::Send { to, message, .. } => self.sent.push((to, message)),
                Effect::Persist(persist) => self.persists.push(persist),
                Effect::Apply(entry) => self.applied.push(entry),
                other => self.others.push(other),
            }
        }
    }

    pub(super) fn receive(&mut self, from: u64, message: Message) {
        let result = self.input(|driver, now| driver.receive(now, &peer(from), message));
        assert_eq!(result, Ok(()));
    }

    pub(super) fn refused(&mut self, from: u64, message: Message) -> bool {
        let result = self.input(|driver, now| driver.receive(now, &peer(from), message));
        result.is_err()
    }

    /// Advances time by `ms`, in small steps.
    pub(super) fn pass(&mut self, ms: u64) {
        for _ in 0..ms / 5 {
            self.now += 5;
            self.driver.tick(self.now);
        }
        self.take();
    }

    pub(super) fn durable(&mut self) {
        if let Some(last) = self.persists.last() {
            self.driver.durable(last.id);
            self.take();
        }
    }

    pub(super) fn sent(&mut self) -> Vec<(u64, Message)> {
        std::mem::take(&mut self.sent)
    }

    pub(super) fn appends_to(&mut self, to: u64) -> Vec<AppendEntries> {
        let only = |(at, message)| match message {
            Message::AppendEntries(append) if at == to => Some(append),
            _ => None,
        };
        self.sent().into_iter().filter_map(only).collect()
    }

    pub(super) fn results(&mut self) -> Vec<AppendEntriesResult> {
        let only = |(_, message)| match message {
            Message::AppendEntriesResult(result) => Some(result),
            _ => None,
        };
        self.sent().into_iter().filter_map(only).collect()
    }

    pub(super) fn until_pre_candidate(&mut self) {
        for _ in 0..200 {
            if self.driver.role() == RaftRole::PreCandidate {
                return;
            }
            self.pass(5);
        }
        panic!("an election timeout has passed");
    }

    pub(super) fn elect(&mut self) {
        self.until_pre_candidate();
        let term = self.driver.term() + 1;
        self.receive(2, vote(term, true, true));
        self.durable();
        self.receive(2, vote(term, true, false));
        self.durable();
        assert_eq!(self.driver.role(), RaftRole::Leader);
    }

    /// Catches up node 2, a dq node that has only the first entry, for this many rounds, checking that each message is
    /// small. This node must be leader of term 2, whose first entry is 72.
    pub(super) fn catch_up_from_first_entry(&mut self, messages: usize) {
        self.receive(2, result(2, 71, 1, dq()));
        let mut has = 1;
        for _ in 0..messages {
            for append in self.appends_to(2) {
                assert!(append.leader_commit <= append.end());
                assert!(append.entries.len() <= 2, "the size of messages is bounded");
                if append.prev_index <= has {
                    has = has.max(append.end());
                }
            }
            self.receive(2, result(2, 0, has, dq()));
            self.durable();
        }
    }

    pub(super) fn propose(&mut self, number: u64) -> u64 {
        self.propose_payload(command(number))
    }

    pub(super) fn propose_payload(&mut self, payload: Payload) -> u64 {
        let entries = vec![(EntryKind::Command, payload)];
        let index = self.driver.propose(self.now, entries).expect("leads");
        self.take();
        index
    }

    /// Proposes an entry of this kind and returns the result.
    pub(super) fn try_propose(&mut self, kind: EntryKind) -> Result<u64, ProposeError> {
        self.driver.propose(self.now, vec![(kind, command(1))])
    }

    /// Delivers a successful response in the current term.
    pub(super) fn acknowledge(&mut self, from: u64, last_index: u64) {
        self.receive(from, ok(self.driver.term(), last_index));
    }

    /// Delivers a successful response from a dq node in the current term.
    pub(super) fn echo(&mut self, from: u64, last_index: u64, seq: u32, lease_ms: u32) {
        let echo = plain_echo(seq, lease_ms);
        self.receive(from, result(self.driver.term(), 0, last_index, echo));
    }

    pub(super) fn matched(&self, id: u64) -> u64 {
        let peer = self.driver.progress().into_iter().find(|p| p.id == id);
        peer.expect("in the tracker").match_index
    }
}
