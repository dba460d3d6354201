//! Runs every sequence of six events through [`State`], beside a model of the leader and of what the program knows.
//!
//! The model shares no code with the proxy. It takes a statement's meaning from its whole text.

use std::collections::BTreeMap;

use dq_client::internals::relay::Commits;
use dq_wire::codes::wire::{CANTOPEN, CONSTRAINT, INTERRUPT};

use super::*;

const LENGTH: usize = 6;

#[derive(Debug, Clone, Copy)]
enum Event {
    /// The leader responds to a script.
    Run(&'static str),
    /// The same, but it fails before the proxy can ask it anything else.
    RunAndFail(&'static str),
    /// It fails while it runs a script, and nobody knows the outcome.
    LoseResponse(&'static str),
    /// It fails, and no other appears before the proxy gives the script up.
    Outage(&'static str),
    Prepare(&'static str),
    /// It fails between two requests.
    Failover,
    /// The proxy has no memory for a request.
    NoMemory,
}

const EVENTS: [Event; 36] = [
    Event::Run("BEGIN"),
    Event::Run("BEGIN IMMEDIATE"),
    Event::Run("INSERT"),
    Event::Run("COMMIT"),
    Event::Run("ROLLBACK"),
    Event::Run("SAVEPOINT a"),
    Event::Run("SAVEPOINT b"),
    Event::Run("RELEASE a"),
    Event::Run("ROLLBACK TO a"),
    Event::Run("INSERT duplicate"),
    Event::Run("INSERT OR ROLLBACK"),
    Event::Run("SELECT too long"),
    Event::Run("COMMIT orphans"),
    Event::Run("SAVEPOINT a; INSERT duplicate; RELEASE a"),
    Event::Run("BEGIN; INSERT duplicate; COMMIT"),
    Event::RunAndFail("COMMIT orphans"),
    Event::Run("BEGIN; INSERT"),
    Event::Run("INSERT; COMMIT"),
    Event::Run("COMMIT; INSERT"),
    Event::Run("COMMIT; BEGIN"),
    Event::Run("ROLLBACK; INSERT"),
    Event::Run("SAVEPOINT a; INSERT; RELEASE a"),
    Event::Run("SAVEPOINT a; INSERT duplicate; RELEASE a"),
    Event::RunAndFail("INSERT duplicate"),
    Event::RunAndFail("RELEASE a"),
    Event::LoseResponse("COMMIT"),
    Event::LoseResponse("COMMIT; BEGIN"),
    Event::Outage("BEGIN"),
    Event::Outage("INSERT"),
    Event::Outage("COMMIT"),
    Event::Outage("ROLLBACK"),
    Event::Prepare("INSERT"),
    Event::Prepare("ROLLBACK"),
    Event::Prepare("RELEASE a"),
    Event::Failover,
    Event::NoMemory,
];

/// A session on a leader that keeps the transaction of a read that has timed out, as C dqlite does.
#[derive(Debug, Clone, Default)]
struct Leader {
    /// The names of the open savepoints. A transaction that BEGIN has opened has an empty one first.
    stack: Vec<&'static str>,
    has_committed: bool,
}

impl Leader {
    fn run(&mut self, statement: &'static str) -> Result<(), u64> {
        let name = statement.rsplit(' ').next().expect("a word");
        let newest = self.stack.iter().rposition(|it| *it == name).ok_or(ERROR);
        let is_open = !self.stack.is_empty();
        match statement {
            "BEGIN" | "BEGIN IMMEDIATE" if !is_open => self.stack.push(""),
            "COMMIT" | "ROLLBACK" if is_open => self.stack.clear(),
            "SAVEPOINT a" | "SAVEPOINT b" => self.stack.push(name),
            "RELEASE a" => self.stack.truncate(newest?),
            "ROLLBACK TO a" => self.stack.truncate(newest? + 1),
            "INSERT" => {}
            "COMMIT orphans" if is_open => return Err(CONSTRAINT),
            "INSERT duplicate" => return Err(CONSTRAINT),
            "INSERT OR ROLLBACK" => {
                self.stack.clear();
                return Err(CONSTRAINT);
            }
            "SELECT too long" => return Err(INTERRUPT),
            _ => return Err(ERROR),
        }
        self.has_committed |= self.stack.is_empty() && statement != "ROLLBACK";
        Ok(())
    }
}

/// The transaction that a program has begun and not ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Program {
    Outside,
    /// It has been promised nothing.
    Waiting,
    Working,
    Lost {
        knows: bool,
    },
    /// go-dqlite's COMMIT has failed. The program may or may not believe that the transaction is still open.
    Unsure,
}

#[derive(Debug, Clone)]
struct World {
    state: State,
    leader: Option<Leader>,
    program: Program,
}

impl World {
    fn apply(&mut self, event: Event) {
        let was_open = self.is_open();
        let (sql, done) = match event {
            Event::Failover => {
                self.fail_over();
                ("", Ok(()))
            }
            Event::NoMemory => ("", Err(Failure::new(NOMEM, "too large"))),
            Event::Prepare(sql) => ("", self.prepare(sql)),
            Event::Run(sql)
            | Event::RunAndFail(sql)
            | Event::LoseResponse(sql)
            | Event::Outage(sql) => (sql, self.run(sql, event)),
        };
        if sql == "ROLLBACK" {
            assert!(done.is_ok() || !was_open, "ROLLBACK has failed: {done:?}");
            assert!(!self.state.is_open(), "ROLLBACK has not ended it");
        }
        if let Err(failure) = done {
            let failure = self.state.settle(failure);
            self.tell(sql, was_open, failure);
        }
        if self.state.is_lost() {
            self.leader = None;
        }
        assert_eq!(self.state.is_lost(), self.is_lost());
        assert_eq!(self.state.is_open(), self.is_open());
        assert_ne!(self.state.current(), Transaction::Unknown);
    }

    fn is_open(&self) -> bool {
        !matches!(self.program, Program::Outside | Program::Unsure)
    }

    fn is_lost(&self) -> bool {
        matches!(self.program, Program::Lost { .. } | Program::Unsure)
    }

    fn fail_over(&mut self) {
        self.leader = None;
        self.state.disconnected();
        if self.program == Program::Working {
            self.program = Program::Lost { knows: false };
        }
    }

    fn connect(&mut self, admission: Admission) {
        let stack = Vec::from_iter((admission == Admission::BeginAgain).then_some(""));
        self.leader = Some(Leader {
            stack,
            has_committed: false,
        });
    }

    fn prepare(&mut self, sql: &str) -> Result<(), Failure> {
        let script = Script::new(sql, &self.state.current());
        if self.leader.is_none() {
            match self.state.admit_prepare(&script)? {
                Admission::AnswerHere => assert_eq!(sql, "ROLLBACK"),
                admission => self.connect(admission),
            }
        }
        Ok(())
    }

    /// Makes the calls that a session makes for a script.
    fn run(&mut self, sql: &'static str, event: Event) -> Result<(), Failure> {
        let script = Script::new(sql, &self.state.current());
        let is_outage = matches!(event, Event::Outage(_));
        if is_outage {
            self.fail_over();
        }
        if self.leader.is_none() {
            let admission = self.state.admit(&script);
            let knows = matches!(
                self.program,
                Program::Lost { knows: true } | Program::Unsure
            );
            if knows && sql.starts_with("BEGIN") {
                self.program = Program::Outside;
            }
            match admission {
                Ok(Admission::AnswerHere) => {
                    assert_eq!(sql, "ROLLBACK");
                    assert!(!self.state.answered(&script, None));
                    self.program = Program::Outside;
                    return Ok(());
                }
                Ok(admission) if !is_outage => self.connect(admission),
                Ok(_) => {
                    if self.program == Program::Waiting {
                        self.program = Program::Lost { knows: false };
                    }
                    let failure = Failure::new(CANTOPEN, "no leader");
                    return Err(self.state.gave_up(&script, failure));
                }
                Err(failure) => return Err(self.state.gave_up(&script, failure)),
            }
        }
        if let Event::LoseResponse(_) = event {
            self.check_may_run(sql);
            self.fail_over();
            self.state.unanswered(&script);
            self.program = match sql {
                "COMMIT" => Program::Outside,
                _ => Program::Lost { knows: false },
            };
            return Ok(());
        }
        let was_outside = self.program == Program::Outside;
        let failure = self.execute(sql, &script);
        let needs_probe = self.state.answered(&script, failure);
        let is_open = self.program != Program::Outside;
        if let Event::RunAndFail(_) = event {
            self.fail_over();
            // The proxy cannot tell whether the transaction had ended, and has to assume that it had not.
            if needs_probe {
                self.program = Program::Lost { knows: false };
            }
        } else if needs_probe {
            self.state.probed(is_open.then_some(ERROR), failure);
        }
        // The pool sends no ROLLBACK after a script that was to commit.
        let was_to_commit = sql.contains("COMMIT") && !sql.ends_with("BEGIN")
            || was_outside && sql.ends_with("; RELEASE a");
        if failure.is_some() && was_to_commit && self.is_open() && self.state.driver == Driver::Go {
            self.program = Program::Unsure;
        }
        // Python takes this code for a rollback, which the proxy has to make true.
        if failure == Some(INTERRUPT) && is_open && self.state.driver == Driver::Python {
            self.program = Program::Lost { knows: true };
        }
        Ok(())
    }

    fn check_may_run(&self, sql: &str) {
        let is_open = !self.leader.as_ref().expect("a session").stack.is_empty();
        assert_eq!(is_open, self.program != Program::Outside);
        assert!(
            !self.is_lost() || sql.starts_with("ROLLBACK;"),
            "a statement of a lost transaction runs"
        );
    }

    /// Runs a script on the leader, and returns its code if it fails.
    fn execute(&mut self, sql: &'static str, script: &Script) -> Option<u64> {
        self.check_may_run(sql);
        let leader = self.leader.as_mut().expect("a session");
        let failure = sql.split("; ").try_for_each(|it| leader.run(it)).err();
        let has_committed = std::mem::take(&mut leader.has_committed);
        let asks_for_receipt = script.commits != Commits::Never;
        assert!(asks_for_receipt || !has_committed, "an unforeseen commit");
        self.program = match self.program {
            _ if leader.stack.is_empty() => Program::Outside,
            Program::Outside if sql == "BEGIN" => Program::Waiting,
            _ => Program::Working,
        };
        failure
    }

    /// Gives the program a failure of the proxy's own.
    fn tell(&mut self, sql: &str, was_open: bool, failure: Failure) {
        let is_go = self.state.driver == Driver::Go;
        let knows = self.program == Program::Lost { knows: true };
        match failure {
            Failure::Refuse(code, _) => {
                assert_ne!(code, NOT_LEADER, "the driver repeats the statement");
                if code == BUSY_SNAPSHOT {
                    assert!(is_go && self.program == Program::Lost { knows: false });
                    self.program = Program::Lost { knows: true };
                }
                assert!(code != ABORT_ROLLBACK || knows);
                assert!(code != NOMEM || !was_open || self.state.driver != Driver::Python);
                // No ROLLBACK follows a failed COMMIT.
                if sql.starts_with("COMMIT") && !sql.ends_with("BEGIN") && (is_go || knows) {
                    self.program = Program::Outside;
                }
            }
            Failure::RefuseAndClose(..) | Failure::Close => {
                // A COMMIT does nothing on another connection.
                let is_repeated = is_go && was_open && !matches!(sql, "COMMIT" | "COMMIT orphans");
                assert!(!is_repeated, "go-dqlite repeats it on its own");
                *self = World::new(self.state.driver);
            }
        }
    }

    fn new(driver: Driver) -> World {
        World {
            state: State::new(driver),
            leader: Some(Leader::default()),
            program: Program::Outside,
        }
    }
}

#[test]
fn no_sequence_of_events_runs_a_statement_outside_its_transaction() {
    for driver in [Driver::Go, Driver::Python, Driver::Other] {
        // Sequences that lead to the same world go on alike, so the first stands for all of them.
        let mut worlds = vec![(World::new(driver), Vec::new())];
        for _ in 0..LENGTH {
            let mut next = BTreeMap::new();
            for (before, past) in &worlds {
                for event in EVENTS {
                    let (mut world, past) = (before.clone(), [&past[..], &[event]].concat());
                    let apply = std::panic::AssertUnwindSafe(|| world.apply(event));
                    let is_right = std::panic::catch_unwind(apply).is_ok();
                    assert!(is_right, "{driver:?}, after {past:?}");
                    next.entry(format!("{world:?}")).or_insert((world, past));
                }
            }
            worlds = next.into_values().collect();
        }
    }
}
