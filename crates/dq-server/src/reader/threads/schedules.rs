//! Runs [`State`] on seeded schedules, with simulated threads and time. Each event is what a thread does while it holds
//! the lock.

use crossbeam_channel::{Receiver, unbounded};
use dq_raft::testing::rng::Rng;

use super::*;

const SLOW_AFTER: Duration = Duration::from_millis(20);

#[derive(Clone, Copy)]
enum Phase {
    Sleeping { until: Instant, is_timer: bool },
    Notified { is_timer: bool },
    Reading { database: u64, turn: Instant },
    Warming { database: u64 },
}

struct Schedule {
    rng: Rng,
    now: Instant,
    state: State,
    /// The threads that have been spawned, but have not run yet.
    unstarted: usize,
    threads: Vec<(Worker, Phase)>,
    /// The database of each read that has not started.
    waiting: Vec<u64>,
    /// A read reports its database here.
    started: Receiver<u64>,
    cold_percent: usize,
}

impl Schedule {
    fn count(&self, filter: impl Fn(Phase) -> bool) -> usize {
        self.threads.iter().filter(|it| filter(it.1)).count()
    }

    /// Returns whether a read of this database may start, judging only by what the threads are doing.
    fn has_room(&self, wanted: u64) -> bool {
        let turns = self.count(|phase| match phase {
            Phase::Reading { turn, .. } => self.now < turn + SLOW_AFTER,
            Phase::Warming { database } => database == wanted,
            _ => false,
        });
        let warming = self.count(|phase| matches!(phase, Phase::Warming { .. }));
        turns < self.state.turns_max && warming < WARM_UPS_PER_TURN * self.state.turns_max
    }

    fn attend_queue(&mut self) {
        match self.state.call() {
            Some(Call::Spawn) => {
                self.state.spawned();
                self.unstarted += 1;
            }
            Some(Call::Wake) => {
                // A condition variable may wake any sleeper.
                let first = self.rng.below(self.threads.len());
                self.threads.rotate_left(first);
                for (_, phase) in &mut self.threads {
                    if let Phase::Sleeping { is_timer, .. } = *phase {
                        *phase = Phase::Notified { is_timer };
                        break;
                    }
                }
            }
            None => {}
        }
    }

    /// Lets a random thread go on. If it sleeps, that is a timeout or a spurious wake-up.
    fn advance(&mut self) {
        let at = self.rng.below(self.threads.len() + self.unstarted);
        if at >= self.threads.len() {
            self.unstarted -= 1;
            let worker = self.state.started(self.now);
            return self.step(worker);
        }
        let (worker, phase) = self.threads.swap_remove(at);
        let next = match phase {
            Phase::Sleeping { is_timer, .. } | Phase::Notified { is_timer } => {
                self.state.woke(is_timer);
                return self.step(worker);
            }
            Phase::Reading { database, turn } if self.rng.percent(self.cold_percent) => {
                self.state.begin_warm_up(database, Some(turn));
                Phase::Warming { database }
            }
            Phase::Reading { turn, .. } => {
                self.state.end_turn(Some(turn));
                return self.step(worker);
            }
            // Warm-ups are long, so that they reach their limit.
            Phase::Warming { .. } if self.rng.percent(90) => {
                return self.threads.push((worker, phase));
            }
            Phase::Warming { database } => {
                let turn = self.now;
                self.state.end_warm_up(database, turn);
                Phase::Reading { database, turn }
            }
        };
        self.threads.push((worker, next));
        self.attend_queue();
    }

    fn step(&mut self, mut worker: Worker) {
        match self.state.step(&mut worker, self.now) {
            Step::Run(job) => {
                job();
                let (database, turn) = (self.started.try_recv().unwrap(), self.now);
                assert!(self.has_room(database), "too many reads run");
                let at = self.waiting.iter().position(|it| *it == database);
                self.waiting.swap_remove(at.unwrap());
                self.threads
                    .push((worker, Phase::Reading { database, turn }));
                self.attend_queue();
            }
            Step::Sleep { pause, is_timer } => {
                assert!(!pause.is_zero(), "a thread spins");
                let until = self.now + pause;
                self.threads
                    .push((worker, Phase::Sleeping { until, is_timer }));
            }
            Step::Exit => {}
        }
    }

    fn check(&self) {
        assert_eq!(self.state.threads, self.threads.len() + self.unstarted);
        assert!(self.state.threads <= self.state.threads_max);
        let busy = self.count(|it| matches!(it, Phase::Reading { .. } | Phase::Warming { .. }));
        let waking = self.count(|phase| match phase {
            Phase::Sleeping { until, .. } => until <= self.now,
            _ => matches!(phase, Phase::Notified { .. }),
        });
        if waking + self.unstarted == 0 && busy < self.state.threads_max {
            let is_stuck = self.waiting.iter().any(|it| self.has_room(*it));
            assert!(!is_stuck, "a read could start, but no thread is coming");
        }
    }
}

fn run(seed: u64) {
    let (mut rng, (report, started)) = (Rng::new(seed), unbounded());
    let (databases, load) = (*rng.pick(&[1, 3, 40]), *rng.pick(&[3, 10, 50]));
    let mut schedule = Schedule {
        now: Instant::now(),
        state: State {
            turns_max: *rng.pick(&[1, 2, 4]),
            slow_after: SLOW_AFTER,
            threads_max: *rng.pick(&[1, 3, 32]),
            ..State::default()
        },
        unstarted: 0,
        threads: Vec::new(),
        waiting: Vec::new(),
        started,
        cold_percent: *rng.pick(&[0, 20, 80]),
        rng: rng.fork(),
    };
    let mut reads = 50;
    for _ in 0..100_000 {
        if reads > 0 && rng.percent(load) {
            reads -= 1;
            let (database, sql, report) = (rng.below(databases), rng.below(3), report.clone());
            let job = Box::new(move || report.send(database).unwrap());
            schedule.state.push(Statement { database, sql }, job);
            schedule.waiting.push(database);
            schedule.attend_queue();
        } else if rng.percent(20) {
            let pause = Duration::from_millis(rng.below(8));
            schedule.now += if rng.percent(2) { KEEP_ALIVE } else { pause };
        } else if schedule.state.threads > 0 {
            schedule.advance();
        } else if reads == 0 {
            return assert!(schedule.waiting.is_empty(), "a read is lost");
        }
        schedule.state.is_closed |= rng.chance(1) && seed.is_multiple_of(2);
        schedule.check();
    }
    panic!("the threads do not exit");
}

#[test]
fn reads_start_exactly_when_there_is_room_and_idle_threads_exit() {
    for seed in 0..300 {
        assert!(catch_unwind(|| run(seed)).is_ok(), "seed {seed}");
    }
}
