//! The simulator's command line. Runs seeds, prints the failures and a summary, and exits with status 1 if any seed
//! failed.

use std::ops::Range;
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use clap::Parser;
use dq_raft::testing::cluster;
use dq_sim::{Report, proofs};

use stats::Stats;

mod stats;

/// Deterministic cluster simulator. Runs one simulation per seed.
#[derive(Debug, Parser)]
struct Arguments {
    /// Number of seeds to run.
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    first: u64,
    /// Print a trace of every event.
    #[arg(long)]
    verbose: bool,
    /// Derive the first seed from the current time.
    #[arg(long)]
    fresh: bool,
    /// Number of processes to run in parallel.
    #[arg(long, default_value_t = 1)]
    jobs: u64,
    /// Stop starting new seeds after this many seconds. With `--operator-errors`, the limit is per scenario.
    #[arg(long)]
    seconds: Option<u64>,
    /// Run only every Nth seed.
    #[arg(long, default_value_t = 1, hide = true)]
    stride: usize,
    /// Print raw counters for the parent process.
    #[arg(long, hide = true)]
    part: bool,
    /// Write each seed's trace hash to this file. Two builds that behave identically write the same hashes.
    #[arg(long)]
    hashes: Option<PathBuf>,
    /// Run every seed twice to check determinism.
    #[arg(long)]
    twice: bool,
    /// Inject this operator error repeatedly, or "all" for each in turn. Names include LostDirectory, OldDirectory,
    /// ExchangedDirectories, SameIdTwice, OtherCluster, OtherOptions, LongAbsence, SameAddress, FirstAlone, LeftOut and
    /// RepeatedRecovery.
    #[arg(long, visible_alias = "people", conflicts_with_all = ["hashes", "jobs", "twice", "proofs"])]
    operator_errors: Option<String>,
    /// Test only read confirmation (read index and leases), on Raft drivers without databases. Runs thousands of seeds
    /// per second.
    #[arg(long)]
    proofs: bool,
    /// Add clients that run their own SQLite and send page requests.
    #[arg(long, conflicts_with_all = ["operator_errors", "proofs"])]
    pages: bool,
    /// Add clients that lose responses and ask for their receipts.
    #[arg(long, conflicts_with_all = ["operator_errors", "proofs", "pages"])]
    receipts: bool,
}

impl Arguments {
    fn seeds(&self) -> Range<u64> {
        self.first..self.first.saturating_add(self.seeds)
    }

    /// Returns whether another seed may begin.
    fn has_time(&self, began: Instant) -> bool {
        (self.seconds).is_none_or(|most| began.elapsed().as_secs() < most)
    }
}

fn main() -> ExitCode {
    if passes() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Runs what the arguments ask for. Returns false if anything has failed.
fn passes() -> bool {
    let mut arguments = Arguments::parse();
    if arguments.verbose {
        dq_sim::print_log();
    }
    if arguments.fresh {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        arguments.first = now.map_or(1, |now| now.as_micros() as u64);
        println!("seeds from {} on", arguments.first);
    }
    let began = Instant::now();
    if arguments.proofs {
        return run_proofs(&arguments, began);
    }
    if let Some(mistake) = &arguments.operator_errors {
        return run_operator_errors(mistake, &arguments);
    }
    let total = match arguments.jobs {
        0 | 1 => run_seeds(&arguments, began),
        _ => run_jobs(&arguments),
    };
    if arguments.part {
        print!("{}", total.to_lines());
        return true;
    }
    if let Some(path) = &arguments.hashes
        && let Err(error) = std::fs::write(path, total.hashes())
    {
        println!("cannot write {}: {error}", path.display());
        return false;
    }
    total.print(began.elapsed());
    total.get("failures") == 0 && total.get("seeds") > 0
}

/// Runs seeds that test only read confirmation.
fn run_proofs(arguments: &Arguments, began: Instant) -> bool {
    for seed in arguments.seeds().take_while(|_| arguments.verbose) {
        let outcome = proofs::run(seed, |rng| {
            let mut plan = cluster::Plan::new(rng);
            println!("seed {seed}: {plan:#?}");
            plan.verbose = true;
            plan
        });
        println!("seed {seed}: {:?}", outcome.err());
    }
    let end = arguments
        .seconds
        .and_then(|most| began.checked_add(Duration::from_secs(most)));
    let (coverage, failed) = proofs::many(arguments.seeds(), arguments.jobs as usize, end);
    for (seed, why) in &failed {
        print_failure("--proofs ", *seed, std::slice::from_ref(why));
    }
    let seconds = began.elapsed().as_secs();
    println!("{coverage}proofs: {seconds} s; failures {}", failed.len());
    failed.is_empty() && coverage.get("reads") > 0
}

/// Runs the seeds with an operator error, and lists those that fail.
fn run_operator_errors(name: &str, arguments: &Arguments) -> bool {
    let (mut failed, mut made) = (0, 0);
    for mistake in dq_sim::OPERATOR_ERRORS {
        if name != "all" && format!("{mistake:?}") != name {
            continue;
        }
        let began = Instant::now();
        let (mut list, mut faults) = (Vec::new(), 0);
        let mut seeds = 0;
        for seed in arguments.seeds().take_while(|_| arguments.has_time(began)) {
            let report = dq_sim::run_with_operator_error(seed, mistake, arguments.verbose);
            seeds += 1;
            faults += report.faults.get(&mistake).copied().unwrap_or(0);
            if !report.failures.is_empty() {
                print_failure(
                    &format!("--operator-errors {mistake:?} "),
                    seed,
                    &report.failures,
                );
                list.push(seed);
            }
        }
        failed += list.len();
        made += faults;
        let seconds = began.elapsed().as_secs();
        println!(
            "{mistake:?}: {seeds} seeds in {seconds} s, made {faults} times, {} seeds failed: {list:?}",
            list.len()
        );
    }
    if made == 0 {
        println!("no mistake {name} was made: see --help for the names, or run more seeds");
    }
    failed == 0 && made > 0
}

/// Runs the seeds one after the other, in this process.
fn run_seeds(arguments: &Arguments, began: Instant) -> Stats {
    let mut total = Stats::default();
    let (run, options): (fn(u64, bool) -> Report, _) = if arguments.pages {
        (dq_sim::run_with_page_clients, "--pages ")
    } else if arguments.receipts {
        (dq_sim::run_with_receipts, "--receipts ")
    } else {
        (dq_sim::run, "")
    };
    let seeds = arguments.seeds().step_by(arguments.stride.max(1));
    for seed in seeds.take_while(|_| arguments.has_time(began)) {
        let before = cpu_micros();
        let mut report = run(seed, arguments.verbose);
        let micros = cpu_micros() - before;
        if arguments.twice && run(seed, false).hash != report.hash {
            report.failures.push("two runs differ".to_owned());
        }
        total.add_report(&report, micros);
        if !report.failures.is_empty() {
            print_failure(options, seed, &report.failures);
        }
    }
    total
}

/// Runs the seeds in several processes. Threads would not work, because SQLite's PRNG is process-wide.
fn run_jobs(arguments: &Arguments) -> Stats {
    let mut children = Vec::new();
    for job in 0..arguments.jobs {
        let first = arguments.first.saturating_add(job);
        let mut command =
            std::env::current_exe().map_or_else(|_| Command::new("dq-sim"), Command::new);
        command
            .args(["--part", "--first", &first.to_string()])
            .args(["--seeds", &arguments.seeds.saturating_sub(job).to_string()])
            .args(["--stride", &arguments.jobs.to_string()])
            .stdout(Stdio::piped());
        if let Some(seconds) = arguments.seconds {
            command.args(["--seconds", &seconds.to_string()]);
        }
        if arguments.twice {
            command.arg("--twice");
        }
        if arguments.pages {
            command.arg("--pages");
        }
        if arguments.receipts {
            command.arg("--receipts");
        }
        children.push(command.spawn());
    }
    let mut total = Stats::default();
    for child in children {
        let output = child.and_then(std::process::Child::wait_with_output);
        let text = output.map_or_else(
            |error| error.to_string(),
            |output| String::from_utf8_lossy(&output.stdout).into_owned(),
        );
        total.add_lines(&text);
    }
    total
}

/// Prints why a seed failed, and the command that reproduces it.
fn print_failure(options: &str, seed: u64, failures: &[String]) {
    println!("seed {seed} failed at commit {}:", commit());
    for why in failures {
        println!("  {why}");
    }
    println!("  to reproduce: dq-sim {options}--first {seed} --seeds 1 --verbose");
}

/// Returns the current commit for failure reports, from the environment or from git.
fn commit() -> String {
    if let Ok(commit) = std::env::var("DQ_SIM_COMMIT") {
        return commit;
    }
    let git = Command::new("git")
        .args(["rev-parse", "--short", "HEAD"])
        .output();
    match git {
        Ok(output) if output.status.success() => {
            String::from_utf8_lossy(&output.stdout).trim().to_owned()
        }
        _ => "unknown".to_owned(),
    }
}

/// Returns this thread's CPU time in microseconds, which is unaffected by other load on the machine.
fn cpu_micros() -> u64 {
    let time = nix::time::clock_gettime(nix::time::ClockId::CLOCK_THREAD_CPUTIME_ID);
    let micros = time.map_or(0, |time| time.tv_sec() * 1_000_000 + time.tv_nsec() / 1000);
    u64::try_from(micros).unwrap_or(0)
}
