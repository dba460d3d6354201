//! Applications on dq's C library and on C dqlite: [LXD](lxd), and a go-dqlite application like Juju. For the latter, this
//! module measures the transactions under contention, and the pause when the leader goes silent.
//!
//! That application is `compat-tests/go/v3/transactions`. Each member has a network namespace, and its writers run in its own
//! process, so those of the leader are spared the round trips. A writer starts a transaction as soon as its last one has
//! committed. The rate counts the commits within a turn, and the other figures include those that finish after it.
//!
//! The current C dqlite runs with a busy timeout of 5 s, and with its default of none. The faster of the two is the
//! peer for each load. The tables begin with dq's defaults, for which it gets no variable.

mod cluster;
mod delays;
mod lxd;
mod results;

use std::io;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use clap::{Args, ValueEnum};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::measurements::median;
use crate::network::delay_check::with_right_delay;
use crate::network::machines::Machines;
use crate::rounds::Rounds;
use crate::{document, in_parallel};
use cluster::{Application, Programs, Subject};
use delays::{DELAY_US, SHORT_DELAY_US, SlowSync};
use results::{Turn, faster, median_of};

/// The libraries, the duration and the output.
#[derive(Args)]
pub(crate) struct Options {
    /// Measure only this table.
    #[arg(long, value_name = "TABLE")]
    only: Option<Table>,
    /// Rounds, in each of which every library has a turn.
    #[arg(long, default_value = "3")]
    rounds: Rounds,
    /// Seconds of a turn.
    #[arg(long, value_name = "SECONDS", default_value = "3", value_parser = crate::seconds)]
    duration: Duration,
    /// A release build of dq's libdqlite.so, to measure in place of the one beside this program.
    #[arg(long, value_name = "FILE")]
    library: Option<PathBuf>,
    /// The directory that scripts/fetch-upstream has unpacked C dqlite in.
    #[arg(long, value_name = "DIR", default_value = "target/upstream")]
    upstream: PathBuf,
    /// Directory for the programs.
    #[arg(long, value_name = "DIR", default_value = "target")]
    dir: PathBuf,
    #[command(flatten)]
    output: document::Output,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Table {
    /// Rates and latencies of calls to LXD.
    Lxd,
    /// Rates and latencies of transactions like Juju's.
    Transactions,
    /// The pause when the leader goes silent.
    SilentLeader,
}

/// Long enough to fill the pools and prepare the statements.
const WARM_UP: Duration = Duration::from_millis(200);

/// The longest pause that is measured.
const PAUSE_MAX: Duration = Duration::from_secs(15);

/// Environment variables and their values.
type Settings = &'static [(&'static str, &'static str)];

/// The default without a hypervisor.
const LEASE: (&str, &str) = ("DQ_READS", "lease");

/// With a lease, the settings that the manual recommends for LXD.
const TUNED: Settings = &[
    ("DQ_REFRESH_TRANSACTIONS", "true"),
    ("DQ_EARLY_RESULTS", "true"),
    LEASE,
];

/// Clusters of dq that take turns with C dqlite on one kind of network.
#[derive(Clone, Copy)]
struct Comparison {
    delay_us: u32,
    /// Each cluster's label in the table, and its settings.
    clusters: &'static [(&'static str, Settings)],
}

const COMPARISONS: [Comparison; 2] = [
    Comparison {
        delay_us: DELAY_US,
        clusters: &[("defaults", &[]), ("leases", &[LEASE]), ("tuned", TUNED)],
    },
    Comparison {
        delay_us: SHORT_DELAY_US,
        clusters: &[("defaults, 0.3 ms", &[])],
    },
];

const DQ: Subject = Subject::Dq(&[]);
const DQ_WITH_RESET: Subject = Subject::Dq(&[("DQ_RESET_SILENT_LEADER", "true")]);
const C: Subject = Subject::C {
    has_busy_timeout: true,
};
const C_WITHOUT_TIMEOUT: Subject = Subject::C {
    has_busy_timeout: false,
};

#[derive(Clone, Copy)]
struct Load {
    label: &'static str,
    /// Its name in the application.
    name: &'static str,
    /// On the leader, and on each follower.
    writers: [usize; 3],
}

const LOADS: [Load; 3] = [
    Load {
        label: "Like Juju, 16 writers",
        name: "juju",
        writers: [5, 5, 6],
    },
    Load {
        label: "Like Juju, 16 writers of one row",
        name: "one-row",
        writers: [5, 5, 6],
    },
    Load {
        label: "One writer, on a follower",
        name: "juju",
        writers: [0, 1, 0],
    },
];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    /// The process stops, and its machine sends no more packets.
    PowerCut,
    /// The process stops, but its kernel still accepts connections and data.
    Freeze,
}

pub(crate) fn run(options: &Options) -> io::Result<()> {
    let dq = crate::cluster::library(&options.dir, options.library.as_deref())?;
    let slow_sync = SlowSync::build(&options.dir)?;
    let is_wanted = |table| options.only.is_none_or(|only| only == table);
    let is_debug = cfg!(debug_assertions) && options.library.is_none();
    let output = &options.output;
    if is_wanted(Table::Lxd) {
        let (text, rounds) = lxd::compare(options, &dq, &slow_sync)?;
        output.publish_for_build("app-lxd", &text, is_debug)?;
        output.record_rounds("app-lxd", &rounds)?;
    }
    if options.only == Some(Table::Lxd) {
        return Ok(());
    }
    let programs = Programs::build(options, &dq, &slow_sync)?;
    if is_wanted(Table::Transactions) {
        let (text, rounds) = compare_transactions(options, &programs)?;
        output.publish_for_build("app", &text, is_debug)?;
        output.record_rounds("app", &rounds)?;
    }
    if is_wanted(Table::SilentLeader) {
        let text = compare_pauses(options.rounds, &programs)?;
        output.publish_for_build("app-silent-leader", &text, is_debug)?;
    }
    Ok(())
}

/// Returns the table, and the individual rounds as CSV.
fn compare_transactions(
    options: &Options,
    programs: &Programs<'_>,
) -> io::Result<(String, String)> {
    let mut text = format!(
        "Transactions per second, with p50 / p99 in milliseconds. Medians of {} of {} s.\n\n",
        options.rounds,
        options.duration.as_secs_f64()
    );
    text += &results::head(&programs.c_version, "writes", "Busy errors per write");
    let mut csv = "load,library,busy_timeout_s,per_s,p50_ms,p99_ms,leader_percent,\
                   busy_errors_per_write,syncs_per_write_and_member,round_trip_ms\n"
        .to_owned();
    eprint!("{csv}");
    for comparison in COMPARISONS {
        text += &transaction_rows(options, programs, comparison, &mut csv)?;
    }
    Ok((text, csv))
}

/// Returns the rows of one comparison, and adds its rounds to `csv`.
fn transaction_rows(
    options: &Options,
    programs: &Programs<'_>,
    comparison: Comparison,
    csv: &mut String,
) -> io::Result<String> {
    let peers = [C, C_WITHOUT_TIMEOUT].map(|subject| ("C dqlite".to_owned(), subject));
    let ours = comparison.clusters.iter();
    let ours = ours.map(|(label, settings)| (format!("dq: {label}"), Subject::Dq(settings)));
    let subjects = Vec::from_iter(peers.into_iter().chain(ours));
    let mut applications = Vec::new();
    for (_, subject) in &subjects {
        let machines = Machines::new(comparison.delay_us)?;
        let mut application = Application::start(programs, *subject, machines)?;
        take_turn(&mut application, LOADS[0], WARM_UP)?;
        applications.push(application);
    }
    let measure = |load: Load, at: usize| {
        let machines = applications[at].machines.clone();
        let turn = || take_turn(&mut applications[at], load, options.duration);
        let (turn, round_trip_ms) = with_right_delay(&*machines, turn)?;
        let (library, subject) = &subjects[at];
        let busy_timeout_s = if subject.has_busy_timeout() { 5 } else { 0 };
        let figures = turn.csv(round_trip_ms);
        let line = format!(
            "\"{}\",\"{library}\",{busy_timeout_s},{figures}\n",
            load.label
        );
        eprint!("{line}");
        *csv += &line;
        io::Result::Ok(turn)
    };
    let results = (options.rounds).run_loads(&LOADS, |_| 0..subjects.len(), measure)?;
    let busy = |turns: &[Turn]| format!("{:.2}", median_of(turns, |it| it.errors_per_operation));
    let mut rows = String::new();
    for ((settings, _), at) in comparison.clusters.iter().zip(2..) {
        for (load, turns) in LOADS.iter().zip(&results) {
            let label = format!("{}: {settings}", load.label);
            rows += &results::row(&label, faster(&turns[0], &turns[1]), &turns[at], busy);
        }
    }
    Ok(rows)
}

fn take_turn(application: &mut Application, load: Load, duration: Duration) -> io::Result<Turn> {
    let leader = application.leader()?;
    let syncs_before = application.syncs.total()?;
    application.begin(load.name, leader, &load.writers, duration)?;
    let tallies = (leader..leader + 3).map(|at| application.tally(at));
    let tallies = tallies.collect::<io::Result<Vec<_>>>()?;
    if tallies.iter().any(|it| it.stuck > 0) {
        return Err(io::Error::other("a transaction does not finish"));
    }
    let syncs = application.syncs.of_writes_since(syncs_before)?;
    application.check(leader)?;
    Ok(Turn::new(&tallies, syncs, duration))
}

/// The clusters of a round run at the same time, because they mostly wait.
fn compare_pauses(rounds: Rounds, programs: &Programs<'_>) -> io::Result<String> {
    let subjects = [C, DQ, DQ_WITH_RESET];
    let faults = [
        (Fault::PowerCut, "The leader's machine loses power"),
        (Fault::Freeze, "The leader's process freezes"),
    ];
    let cases = faults.map(|(fault, _)| subjects.map(|subject| (fault, subject)));
    let cases = cases.as_flattened();
    let results = rounds.run([()], |()| {
        // One by one, so that nothing disturbs their calibration.
        let machines = cases.iter().map(|_| Machines::new(DELAY_US));
        let machines = machines.collect::<io::Result<Vec<_>>>()?;
        let applications = in_parallel(cases.iter().zip(machines), |(case, machines)| {
            Application::start(programs, case.1, machines)
        })?;
        in_parallel(cases.iter().zip(applications), |(case, application)| {
            pause(application, case.0).inspect(|seconds| eprintln!("{case:?}: {seconds:.1} s"))
        })
    })?;
    let seconds = |pause: f64| {
        if pause > PAUSE_MAX.as_secs_f64() {
            format!("over {}", PAUSE_MAX.as_secs())
        } else {
            format!("{pause:.1}")
        }
    };
    let cell = |case: usize| {
        let pauses: Vec<f64> = results[0].iter().map(|round| round[case]).collect();
        let worst = pauses.iter().copied().fold(0.0, f64::max);
        match median(pauses) {
            pause if pause > PAUSE_MAX.as_secs_f64() => seconds(pause),
            pause => format!("{} ({})", seconds(pause), seconds(worst)),
        }
    };
    let c = format!("C dqlite {}", programs.c_version);
    let mut text = format!(
        "The longest transaction on the surviving members, in seconds; median (worst) of {rounds}.\n\n{}",
        document::head("Event", [&c, "dq", "dq, `DQ_RESET_SILENT_LEADER=true`"])
    );
    for (at, (_, label)) in faults.iter().enumerate() {
        let first = at * subjects.len();
        text += &document::row(label, (first..first + subjects.len()).map(cell));
    }
    Ok(text)
}

/// Returns the seconds of the longest transaction around a fault of the leader, or infinity if one does not finish. Each
/// follower has one writer, whose calls have no deadline.
fn pause(mut application: Application, fault: Fault) -> io::Result<f64> {
    let before = Duration::from_secs(2);
    let leader = application.leader()?;
    application.begin("pulse", leader + 1, &[1, 1], before + PAUSE_MAX)?;
    thread::sleep(before);
    if application.leader()? != leader {
        return Err(io::Error::other("the leader changed before the fault"));
    }
    if fault == Fault::PowerCut {
        application.machines.cut_off(leader);
    }
    let pid = application.member(leader).pid();
    kill(Pid::from_raw(pid.cast_signed()), Signal::SIGSTOP)?;
    let tallies = [
        application.tally(leader + 1)?,
        application.tally(leader + 2)?,
    ];
    if tallies.iter().any(|it| it.stuck > 0) {
        return Ok(f64::INFINITY);
    }
    application.check(leader + 1)?;
    let latencies = tallies.iter().flat_map(|it| &it.latencies_ms);
    Ok(latencies.copied().fold(0.0, f64::max) / 1000.0)
}
