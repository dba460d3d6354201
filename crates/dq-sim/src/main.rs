//! Runs seeds, prints the failed ones and a summary, and exits with 1 if any failed.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use clap::Parser;
use dq_raft::cluster;
use dq_sim::proofs;

/// Simulates clusters, one per seed.
#[derive(Debug, Parser)]
struct Arguments {
    /// Number of seeds to run.
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    first: u64,
    /// Print everything that happens.
    #[arg(long)]
    verbose: bool,
    /// Begin with a new seed: the time.
    #[arg(long)]
    fresh: bool,
    /// Number of processes that share the seeds.
    #[arg(long, default_value_t = 1)]
    jobs: u64,
    /// Begin no seed after so many seconds; with `--people`, for each mistake.
    #[arg(long)]
    seconds: Option<u64>,
    /// Run only one of so many seeds.
    #[arg(long, default_value_t = 1, hide = true)]
    stride: usize,
    /// Print counts for the process that started this one.
    #[arg(long, hide = true)]
    part: bool,
    /// Write the hash of each seed's run to this file: two builds with the same behaviour write the same.
    #[arg(long)]
    hashes: Option<PathBuf>,
    /// Run every seed twice and compare the runs.
    #[arg(long)]
    twice: bool,
    /// Let operators repeat this mistake, or each in turn ("all"): LostDirectory, OldDirectory, ExchangedDirectories,
    /// SameIdTwice, OtherCluster, OtherOptions, LongAbsence.
    #[arg(long)]
    people: Option<String>,
    /// Confirmation of leaders only: drivers without databases, thousands of short runs a second.
    #[arg(long)]
    proofs: bool,
}

/// The results of a range of seeds.
#[derive(Debug, Default)]
struct Total {
    seeds: u64,
    failed: u64,
    micros: u64,
    compared: u64,
    moments: u64,
    faults: BTreeMap<String, u64>,
    hashes: BTreeMap<u64, u64>,
    /// Counts of faults by kind and place.
    sites: BTreeMap<String, u64>,
    /// Seeds by awaited event and the share of its limit that it took, in hundredths.
    shares: BTreeMap<(String, u64), u64>,
    /// Per awaited event, the largest share in thousandths, and its seed.
    largest: BTreeMap<String, (u64, u64)>,
    /// For clusters of three nodes: simulated microseconds, and processor time in microseconds.
    three: (u64, u64),
    /// Seeds in which a use of memory came within a tenth of its bound.
    reached: BTreeMap<String, u64>,
}

fn main() -> ExitCode {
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
        return prove(&arguments, began);
    }
    if let Some(mistake) = &arguments.people {
        return make_mistakes(mistake, &arguments);
    }
    let total = match arguments.jobs {
        0 | 1 => run_seeds(&arguments, began),
        _ => run_jobs(&arguments),
    };
    if arguments.part {
        println!("{}", total.to_line());
        return ExitCode::SUCCESS;
    }
    if let Some(path) = &arguments.hashes {
        let lines = total.hashes.iter();
        let lines = lines.map(|(seed, hash)| format!("{seed} {hash:016x}\n"));
        if let Err(error) = std::fs::write(path, lines.collect::<String>()) {
            println!("cannot write {}: {error}", path.display());
            return ExitCode::FAILURE;
        }
    }
    let list = |counts: &BTreeMap<String, u64>| {
        let counts = counts.iter().map(|(what, count)| format!("{what} {count}"));
        counts.collect::<Vec<_>>().join(", ")
    };
    println!(
        "seeds in which memory came within a tenth of its bound: {}",
        list(&total.reached).replace('-', " ")
    );
    println!("what faults hit: {}", list(&total.sites).replace('-', " "));
    let seconds = total.micros / 1_000_000;
    println!(
        "time taken, in hundredths of the bound, at 50/99/100 % of the seeds: {}",
        total.quantiles()
    );
    println!(
        "seeds {}, simulated {seconds} s in {} s, {} events of clients, {} comparisons, faults: {}; three nodes {} times real time per core; failures {}",
        total.seeds,
        began.elapsed().as_secs(),
        total.moments,
        total.compared,
        list(&total.faults),
        total.three.0 / total.three.1.max(1),
        total.failed,
    );
    if total.failed == 0 && total.seeds > 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Runs seeds that test only the confirmation of leaders.
fn prove(arguments: &Arguments, began: Instant) -> ExitCode {
    let seeds = arguments.first..arguments.first.saturating_add(arguments.seeds);
    for seed in seeds.clone().take_while(|_| arguments.verbose) {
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
    let (reached, failed) = proofs::many(seeds, arguments.jobs as usize, end);
    for (seed, why) in &failed {
        print_failure("--proofs ", *seed, std::slice::from_ref(why));
    }
    let seconds = began.elapsed().as_secs();
    println!("{reached}proofs: {seconds} s; failures {}", failed.len());
    if failed.is_empty() && reached.get("reads") > 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Runs the seeds with an operator's mistake, and names those that fail.
fn make_mistakes(name: &str, arguments: &Arguments) -> ExitCode {
    let mut failed = 0;
    for mistake in dq_sim::PEOPLE {
        if name != "all" && format!("{mistake:?}") != name {
            continue;
        }
        let began = Instant::now();
        let (mut list, mut faults) = (Vec::new(), 0);
        let mut seeds = 0;
        for seed in arguments.first..arguments.first.saturating_add(arguments.seeds) {
            if (arguments.seconds).is_some_and(|most| began.elapsed().as_secs() >= most) {
                break;
            }
            let report = dq_sim::run_with_people(seed, mistake, arguments.verbose);
            seeds += 1;
            faults += report.faults.get(&mistake).copied().unwrap_or(0);
            if !report.failures.is_empty() {
                print_failure(&format!("--people {mistake:?} "), seed, &report.failures);
                list.push(seed);
            }
        }
        failed += list.len();
        let seconds = began.elapsed().as_secs();
        println!(
            "{mistake:?}: {seeds} seeds in {seconds} s, made {faults} times, {} seeds failed: {list:?}",
            list.len()
        );
    }
    match failed {
        0 => ExitCode::SUCCESS,
        _ => ExitCode::FAILURE,
    }
}

/// Runs the seeds one after the other, in this process.
fn run_seeds(arguments: &Arguments, began: Instant) -> Total {
    let mut total = Total::default();
    let last = arguments.first.saturating_add(arguments.seeds);
    for seed in (arguments.first..last).step_by(arguments.stride.max(1)) {
        if arguments
            .seconds
            .is_some_and(|most| began.elapsed().as_secs() >= most)
        {
            break;
        }
        let before = processor_micros();
        let mut report = dq_sim::run(seed, arguments.verbose);
        if report.nodes == 3 {
            total.three.0 += report.micros;
            total.three.1 += processor_micros() - before;
        }
        for (what, permille) in &report.shares {
            let what = what.replace(' ', "-");
            total.note_largest(&what, (*permille, seed));
            let key = (what, permille.div_ceil(10));
            *total.shares.entry(key).or_default() += 1;
        }
        if arguments.twice && dq_sim::run(seed, false).hash != report.hash {
            report.failures.push("two runs differ".to_owned());
        }
        total.hashes.insert(seed, report.hash);
        total.seeds += 1;
        total.micros += report.micros;
        total.compared += report.compared;
        total.moments += report.moments;
        for (fault, count) in report.faults {
            *total.faults.entry(format!("{fault:?}")).or_default() += count;
        }
        for (site, count) in report.sites {
            *total.sites.entry(site).or_default() += count;
        }
        for (what, permille) in report.reached {
            *total.reached.entry(what.replace(' ', "-")).or_default() += u64::from(permille > 900);
        }
        if !report.failures.is_empty() {
            total.failed += 1;
            print_failure("", seed, &report.failures);
        }
    }
    total
}

/// Runs the seeds in several processes: SQLite has one generator of random numbers in each.
fn run_jobs(arguments: &Arguments) -> Total {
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
        children.push(command.spawn());
    }
    let mut total = Total::default();
    for child in children {
        let output = child.and_then(std::process::Child::wait_with_output);
        let text = output.map_or_else(
            |error| error.to_string(),
            |output| String::from_utf8_lossy(&output.stdout).into_owned(),
        );
        let text = text.trim_end();
        let (failures, line) = text.rsplit_once('\n').unwrap_or(("", text));
        if !failures.is_empty() {
            println!("{failures}");
        }
        if !total.add_line(line) {
            println!("a process ended early: {line}");
            total.failed += 1;
        }
    }
    total
}

impl Total {
    fn note_largest(&mut self, what: &str, share: (u64, u64)) {
        let largest = self.largest.entry(what.to_owned()).or_default();
        *largest = share.max(*largest);
    }

    /// Returns, per awaited event, the share of its limit that half of the seeds stayed within, 99 in a hundred, and
    /// all, and the seed that came closest.
    fn quantiles(&self) -> String {
        let mut texts = Vec::new();
        let mut names: Vec<&String> = self.shares.keys().map(|(what, _)| what).collect();
        names.dedup();
        for name in names {
            let of_name = || self.shares.iter().filter(|((what, _), _)| what == name);
            let all: u64 = of_name().map(|(_, count)| count).sum();
            let at = |percent: u64| {
                let mut seen = 0;
                let mut reached = of_name().map(|((_, share), count)| {
                    seen += count;
                    (*share, seen)
                });
                reached.find(|(_, seen)| seen * 100 >= all * percent)
            };
            let shares = [50, 99, 100].map(|percent| at(percent).map_or(0, |(share, _)| share));
            let [half, most, worst] = shares;
            let seed = self.largest.get(name).map_or(0, |(_, seed)| *seed);
            let name = name.replace('-', " ");
            texts.push(format!("{name} {half}/{most}/{worst} (seed {seed})"));
        }
        texts.join(", ")
    }

    /// Returns the counts as a line for the parent process.
    fn to_line(&self) -> String {
        let Total {
            seeds,
            failed,
            micros,
            compared,
            moments,
            faults,
            hashes,
            sites,
            shares,
            largest,
            three,
            reached,
        } = self;
        let mut line = format!(
            "total {seeds} {failed} {micros} {compared} {moments} {} {}",
            three.0, three.1
        );
        for (fault, count) in faults {
            line.push_str(&format!(" {fault}={count}"));
        }
        for (seed, hash) in hashes {
            line.push_str(&format!(" {seed}#{hash}"));
        }
        for (what, count) in reached {
            line.push_str(&format!(" {what}:{count}"));
        }
        for (site, count) in sites {
            line.push_str(&format!(" {site}@{count}"));
        }
        for ((what, percent), count) in shares {
            line.push_str(&format!(" {what}/{percent}/{count}"));
        }
        for (what, (permille, seed)) in largest {
            line.push_str(&format!(" {what}^{permille}^{seed}"));
        }
        line
    }

    /// Adds the counts of another process. Returns false if the line has none.
    fn add_line(&mut self, line: &str) -> bool {
        let mut words = line.split(' ');
        if words.next() != Some("total") {
            return false;
        }
        let counts = [
            &mut self.seeds,
            &mut self.failed,
            &mut self.micros,
            &mut self.compared,
            &mut self.moments,
            &mut self.three.0,
            &mut self.three.1,
        ];
        for count in counts {
            let Some(more) = words.next().and_then(|word| word.parse::<u64>().ok()) else {
                return false;
            };
            *count += more;
        }
        for word in words {
            if let Some((fault, count)) = word.split_once('=') {
                *self.faults.entry(fault.to_owned()).or_default() +=
                    count.parse::<u64>().unwrap_or(0);
            } else if let Some((seed, hash)) = word.split_once('#') {
                let (seed, hash) = (seed.parse().unwrap_or(0), hash.parse().unwrap_or(0));
                self.hashes.insert(seed, hash);
            } else if let [what, percent, count] = word.split('/').collect::<Vec<_>>()[..] {
                let key = (what.to_owned(), percent.parse().unwrap_or(u64::MAX));
                *self.shares.entry(key).or_default() += count.parse::<u64>().unwrap_or(0);
            } else if let [what, permille, seed] = word.split('^').collect::<Vec<_>>()[..] {
                let share = (permille.parse().unwrap_or(0), seed.parse().unwrap_or(0));
                self.note_largest(what, share);
            } else if let Some((site, count)) = word.split_once('@') {
                *self.sites.entry(site.to_owned()).or_default() +=
                    count.parse::<u64>().unwrap_or(0);
            } else if let Some((what, count)) = word.split_once(':') {
                *self.reached.entry(what.to_owned()).or_default() +=
                    count.parse::<u64>().unwrap_or(0);
            }
        }
        true
    }
}

/// Prints why a seed has failed, and the command that repeats it.
fn print_failure(options: &str, seed: u64, failures: &[String]) {
    println!("seed {seed} failed at commit {}:", commit());
    for why in failures {
        println!("  {why}");
    }
    println!("  repeat it: dq-sim {options}--first {seed} --seeds 1 --verbose");
}

/// Returns the running commit, for reports: from the environment, or from git.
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

/// Returns the processor time of this thread, microseconds: other programs do not count.
fn processor_micros() -> u64 {
    let time = nix::time::clock_gettime(nix::time::ClockId::CLOCK_THREAD_CPUTIME_ID);
    let micros = time.map_or(0, |time| time.tv_sec() * 1_000_000 + time.tv_nsec() / 1000);
    u64::try_from(micros).unwrap_or(0)
}
