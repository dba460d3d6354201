//! Pages beside a steady stream of writes, and writes beside readers on all machines.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use dq_blackbox::rng::Rng;

use super::{Caller, Machines, Options, SUBJECTS, Shop, Subject};
use crate::document;
use crate::measurements::{median, short};
use crate::network::delay_check::{Delayed, checked};

const WRITES_PER_SECOND: u32 = 500;

/// Enough to keep that rate although each write takes a few milliseconds.
const WRITERS: u32 = 8;

/// The time between the pages of a reader in the background.
const PAGE_INTERVAL: Duration = Duration::from_millis(50);

const FAR_MS: u32 = 10;

/// The time in which a member gets its lease, or loses it.
const WARM_UP: Duration = Duration::from_millis(500);

type Request<'s> = fn(&mut Caller<'s>) -> io::Result<()>;

impl Caller<'_> {
    /// Changes one row of the table from which a page reads eight.
    fn update(&mut self) -> io::Result<()> {
        let sql = "UPDATE product SET description = substr(description, 2) || CAST($1 % 10 AS TEXT) WHERE id = $1";
        let product = self.any_row();
        self.writer.run(sql, product).map(drop)
    }
}

/// Callers on these machines, each of which repeats a request at an interval.
struct Background<'s> {
    machines: Vec<usize>,
    request: Request<'s>,
    interval: Duration,
}

impl<'s> Shop<'s> {
    /// Returns the milliseconds of a lone caller's requests on machine `at`.
    fn beside(
        &'s self,
        (subject, at, request): (Subject, usize, Request<'s>),
        background: &Background<'s>,
        duration: Duration,
        random: &mut Rng,
    ) -> io::Result<Vec<f64>> {
        let (is_over, mut caller) = (AtomicBool::new(false), self.caller(subject, at, random)?);
        let mut others = Vec::new();
        for at in &background.machines {
            others.push((
                self.service[*at].namespace,
                self.caller(subject, *at, random)?,
            ));
        }
        let (repeated, interval, is_over) = (background.request, background.interval, &is_over);
        thread::scope(|scope| {
            let threads = Vec::from_iter(others.into_iter().map(|(namespace, mut caller)| {
                scope.spawn(move || {
                    namespace.enter()?;
                    let offset = caller.random.below(interval.as_micros() as u64);
                    let mut due = Instant::now() + Duration::from_micros(offset);
                    while !is_over.load(Ordering::Relaxed) {
                        thread::sleep(due.saturating_duration_since(Instant::now()));
                        repeated(&mut caller)?;
                        due += interval;
                    }
                    io::Result::Ok(due.elapsed())
                })
            }));
            let times = self.service[at].namespace.within(|| {
                let began = Instant::now();
                while began.elapsed() < WARM_UP {
                    request(&mut caller)?;
                    thread::sleep(Duration::from_millis(1));
                }
                let mut times = Vec::new();
                while times.is_empty() || began.elapsed() < WARM_UP + duration {
                    times.push(caller.time(request)?);
                }
                io::Result::Ok(times)
            });
            is_over.store(true, Ordering::Relaxed);
            for thread in threads {
                let behind = thread.join().expect("it does not panic")?;
                if behind > (WARM_UP + duration) / 10 && interval < PAGE_INTERVAL {
                    eprintln!("the writers have fallen {behind:?} behind their rate");
                }
            }
            times
        })
    }
}

/// Returns the rows of these loads.
pub(super) fn measure<'s>(
    shop: &'s Shop<'s>,
    machines: &Machines,
    leader: usize,
    options: &Options,
    random: &mut Rng,
) -> io::Result<String> {
    let writers = Background {
        machines: vec![leader; WRITERS as usize],
        request: Caller::update,
        interval: Duration::from_secs(1) * WRITERS / WRITES_PER_SECOND,
    };
    let readers = Background {
        machines: vec![0, 1, 2],
        request: Caller::page,
        interval: PAGE_INTERVAL,
    };
    let mut row = |label: &str, at, request, background, far: Option<usize>| {
        let measure = |it| {
            checked(machines, || {
                if let Some(far) = far {
                    machines.move_away(far, FAR_MS * 1000);
                }
                let times = shop.beside((it, at, request), background, options.duration, random);
                if far.is_some() {
                    machines.calibrate()?;
                }
                times
            })
        };
        let times = options.rounds.run(SUBJECTS, measure)?;
        let cells = times.iter().map(|rounds| short(median(rounds.concat())));
        io::Result::Ok(document::row(&format!("{label} (ms)"), cells))
    };
    let (follower, mut text) = ((leader + 1) % 3, String::new());
    for (machine, at) in [("a follower's", follower), ("the leader's", leader)] {
        let label =
            format!("A page on {machine} machine, beside {WRITES_PER_SECOND} updates a second");
        text += &row(&label, at, Caller::page as Request<'s>, &writers, None)?;
    }
    let label = "An update on the leader's machine, while all machines read";
    text += &row(label, leader, Caller::update, &readers, None)?;
    let label = format!("The same, with one machine {FAR_MS} ms away");
    text += &row(&label, leader, Caller::update, &readers, Some(follower))?;
    Ok(text)
}
