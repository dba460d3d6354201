//! A go-dqlite application on dq's C library and on the current C dqlite: its transactions under contention, and its pause
//! when the leader goes silent.
//!
//! The application is `compat-tests/go/v3/transactions`. Each member has a network namespace, and its writers run in its own
//! process, so those of the leader are spared the round trips. A writer starts a transaction as soon as its last one has
//! committed. The rate counts the commits within a turn, and the other figures include those that finish after it.
//!
//! C dqlite runs with the busy timeout of 5 s that LXD sets, and with its default of none. The faster of the two is the
//! peer for each load. dq runs with its defaults, and with the refresh and early results.

mod cluster;

use std::io;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use clap::{Args, ValueEnum};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::measurements::{grouped, median, median_ratio, short};
use crate::network::machines::Machines;
use crate::rounds::Rounds;
use crate::{document, in_parallel};
use cluster::{Application, Programs, Subject, Tally};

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
    /// A release build of dq's libdqlite.so.0, to measure in place of the one beside this program.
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
    /// Rates and latencies of transactions.
    Transactions,
    /// The pause when the leader goes silent.
    SilentLeader,
}

/// The time of a round trip, and of a sync.
const DELAY_US: u32 = 2000;

/// Long enough to fill the pools and prepare the statements.
const WARM_UP: Duration = Duration::from_millis(200);

/// The longest pause that is measured.
const PAUSE_MAX: Duration = Duration::from_secs(15);

const DQ: Subject = Subject::Dq(&[]);
const DQ_WITH_BOTH: Subject = Subject::Dq(&["DQ_REFRESH_TRANSACTIONS", "DQ_EARLY_RESULTS"]);
const DQ_WITH_RESET: Subject = Subject::Dq(&["DQ_RESET_SILENT_LEADER"]);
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

const LOADS: [Load; 4] = [
    Load {
        label: "Like Juju, 16 writers",
        name: "juju",
        writers: [5, 5, 6],
    },
    Load {
        label: "Like LXD, 16 writers",
        name: "lxd",
        writers: [5, 5, 6],
    },
    Load {
        label: "Like Juju, 16 writers of one row",
        name: "one-row",
        writers: [5, 5, 6],
    },
    Load {
        label: "One writer, on a follower",
        name: "lxd",
        writers: [0, 1, 0],
    },
];

/// The results of one load on one subject in one round.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct Turn {
    rate: f64,
    p50_ms: f64,
    p99_ms: f64,
    leader_percent: f64,
    busy_per_write: f64,
    /// On each member.
    syncs_per_write: f64,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    /// The process stops, and its machine sends no more packets.
    PowerCut,
    /// The process stops, but its kernel still accepts connections and data.
    Freeze,
}

pub(crate) fn run(options: &Options) -> io::Result<()> {
    let programs = Programs::build(options)?;
    let is_wanted = |table| options.only.is_none_or(|only| only == table);
    let is_debug = cfg!(debug_assertions) && options.library.is_none();
    let output = &options.output;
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
fn compare_transactions(options: &Options, programs: &Programs) -> io::Result<(String, String)> {
    let subjects = [DQ, DQ_WITH_BOTH, C, C_WITHOUT_TIMEOUT];
    let mut applications = Vec::new();
    for subject in subjects {
        let mut application = Application::start(programs, subject, Machines::new(DELAY_US)?)?;
        for load in &LOADS[..2] {
            take_turn(&mut application, *load, WARM_UP)?;
        }
        applications.push(application);
    }
    let mut csv = "load,library,busy_timeout_s,per_s,p50_ms,p99_ms,leader_percent,\
                   busy_errors_per_write,syncs_per_write_and_member,round_trip_ms\n"
        .to_owned();
    eprint!("{csv}");
    let measure = |load: Load, at: usize| {
        let application = &mut applications[at];
        let round_trip_ms = application.machines.round_trip_us()? / 1000.0;
        let turn = take_turn(application, load, options.duration)?;
        let figures = [
            turn.rate,
            turn.p50_ms,
            turn.p99_ms,
            turn.leader_percent,
            turn.busy_per_write,
            turn.syncs_per_write,
            round_trip_ms,
        ];
        let line = format!(
            "\"{}\",{},{},{}\n",
            load.label,
            ["dq", "dq with both settings", "C dqlite", "C dqlite"][at],
            if subjects[at].has_busy_timeout() {
                5
            } else {
                0
            },
            figures.map(short).join(",")
        );
        eprint!("{line}");
        csv += &line;
        io::Result::Ok(turn)
    };
    let rounds = options.rounds;
    let results = rounds.run_loads(&LOADS, |_| 0..subjects.len(), measure)?;
    let mut text = format!(
        "Transactions per second, with p50 / p99 in milliseconds. Medians of {rounds} of {} s.\n\n",
        options.duration.as_secs_f64()
    );
    let c = format!("C dqlite {}", programs.c_version);
    let columns = [
        c.as_str(),
        "dq",
        "Ratio",
        "Leader's share of the writes, C / dq",
        "Busy errors per write, C / dq",
    ];
    text += &document::head("Load", columns);
    for (load, turns) in LOADS.iter().zip(&results) {
        for (dq, settings) in turns.iter().zip(["defaults", "both settings"]) {
            let label = format!("{}: {settings}", load.label);
            text += &row(&label, dq, [&turns[2], &turns[3]]);
        }
    }
    Ok((text, csv))
}

fn take_turn(application: &mut Application, load: Load, duration: Duration) -> io::Result<Turn> {
    let leader = application.leader()?;
    let syncs_before = application.syncs()?;
    application.begin(load.name, leader, &load.writers, duration)?;
    let tallies = (leader..leader + 3).map(|at| application.tally(at));
    let tallies = tallies.collect::<io::Result<Vec<_>>>()?;
    if tallies.iter().any(|it| it.stuck > 0) {
        return Err(io::Error::other("a transaction does not finish"));
    }
    let syncs = application.syncs()? - syncs_before;
    if syncs == 0 {
        return Err(io::Error::other("no sync was delayed"));
    }
    application.check(leader)?;
    Ok(summarize(&tallies, syncs, duration))
}

/// The first tally is the leader's.
fn summarize(tallies: &[Tally], syncs: u64, duration: Duration) -> Turn {
    let all = tallies.iter().flat_map(|it| &it.latencies_ms);
    let mut latencies: Vec<f64> = all.copied().collect();
    latencies.sort_by(f64::total_cmp);
    let percentile = |percent: usize| {
        let found = latencies.get(latencies.len() * percent / 100);
        found.copied().unwrap_or_default()
    };
    let sum = |count: fn(&Tally) -> usize| tallies.iter().map(count).sum::<usize>() as f64;
    let writes = latencies.len().max(1) as f64;
    Turn {
        rate: sum(|it| it.in_time) / duration.as_secs_f64(),
        p50_ms: percentile(50),
        p99_ms: percentile(99),
        leader_percent: 100.0 * tallies[0].latencies_ms.len() as f64 / writes,
        busy_per_write: sum(|it| it.busy_errors) / writes,
        syncs_per_write: syncs as f64 / tallies.len() as f64 / writes,
    }
}

/// Returns a line of the table, which compares dq's rounds with those of the faster peer.
fn row(label: &str, dq: &[Turn], peers: [&[Turn]; 2]) -> String {
    let rates = |turns: &[Turn]| turns.iter().map(|it| it.rate).collect::<Vec<_>>();
    let of = |turns: &[Turn], figure: fn(&Turn) -> f64| median(turns.iter().map(figure).collect());
    let [first, second] = peers.map(|turns| median(rates(turns)));
    let c = peers[usize::from(second > first)];
    let speed = |turns: &[Turn]| {
        let rate = grouped(of(turns, |it| it.rate));
        let p50 = grouped(of(turns, |it| it.p50_ms));
        format!("{rate} ({p50} / {})", grouped(of(turns, |it| it.p99_ms)))
    };
    let shares = [c, dq].map(|turns| format!("{:.0}%", of(turns, |it| it.leader_percent)));
    let busy = [c, dq].map(|turns| format!("{:.2}", of(turns, |it| it.busy_per_write)));
    let ratio = short(median_ratio(&rates(dq), &rates(c)));
    let cells = [
        speed(c),
        speed(dq),
        ratio,
        shares.join(" / "),
        busy.join(" / "),
    ];
    document::row(label, cells)
}

/// The clusters of a round run at the same time, because they mostly wait.
fn compare_pauses(rounds: Rounds, programs: &Programs) -> io::Result<String> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_commits_count_for_everything_but_the_rate() {
        let tally = |in_time, busy_errors, latencies_ms| Tally {
            in_time,
            busy_errors,
            stuck: 0,
            latencies_ms,
        };
        let tallies = [
            tally(6, 0, vec![5.0; 6]),
            tally(0, 20, vec![2100.0, 2050.0]),
        ];
        let expected = Turn {
            rate: 3.0,
            p50_ms: 5.0,
            p99_ms: 2100.0,
            leader_percent: 75.0,
            busy_per_write: 2.5,
            syncs_per_write: 0.5,
        };
        assert_eq!(summarize(&tallies, 8, Duration::from_secs(2)), expected);
    }

    #[test]
    fn a_row_compares_with_the_faster_peer() {
        let turns = |rate, busy_per_write| {
            [Turn {
                rate,
                busy_per_write,
                ..Turn::default()
            }]
        };
        let (dq, slow, fast) = (turns(300.0, 0.0), turns(50.0, 1.0), turns(100.0, 2.0));
        let expected = "| x | 100 (0 / 0) | 300 (0 / 0) | 3.0 | 0% / 0% | 2.00 / 0.00 |\n";
        assert_eq!(row("x", &dq, [&slow, &fast]), expected);
        assert_eq!(row("x", &dq, [&fast, &slow]), expected);
    }
}
