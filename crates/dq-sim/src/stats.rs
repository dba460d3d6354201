//! Aggregated statistics for a range of seeds, possibly from several processes.

use std::collections::BTreeMap;
use std::time::Duration;

use dq_sim::Report;

/// The group of overall totals.
const ALL: &str = "all";

/// The prefix of a liveness check's group, which holds each seed's time as thousandths of the limit.
const SHARE: &str = "share of ";

/// The last line of a process that has run its seeds.
const END: &str = "end of counts";

/// Sums, by group and name.
#[derive(Debug, Default)]
pub(crate) struct Stats(BTreeMap<String, BTreeMap<String, u64>>);

impl Stats {
    fn add(&mut self, group: &str, name: impl ToString, count: u64) {
        let group = self.0.entry(group.to_owned()).or_default();
        *group.entry(name.to_string()).or_default() += count;
    }

    fn group(&self, group: &str) -> impl Iterator<Item = (&String, &u64)> {
        self.0.get(group).into_iter().flatten()
    }

    /// Returns a group whose names are seeds.
    fn by_seed(&self, group: &str) -> BTreeMap<u64, u64> {
        let parsed = |(seed, value): (&String, &u64)| Some((seed.parse().ok()?, *value));
        self.group(group).filter_map(parsed).collect()
    }

    /// Returns an overall total.
    pub(crate) fn get(&self, name: &str) -> u64 {
        self.0
            .get(ALL)
            .and_then(|all| all.get(name))
            .map_or(0, |count| *count)
    }

    /// Adds the report of a seed, with its CPU time in microseconds.
    pub(crate) fn add_report(&mut self, report: &Report, cpu_time: u64) {
        self.add(ALL, "seeds", 1);
        self.add(ALL, "failures", u64::from(!report.failures.is_empty()));
        self.add(ALL, "micros", report.micros);
        self.add(ALL, "comparisons", report.compared);
        self.add(ALL, "moments", report.moments);
        if report.nodes == 3 {
            self.add(ALL, "micros of three", report.micros);
            self.add(ALL, "CPU time of three", cpu_time);
        }
        self.add("hashes", report.seed, report.hash);
        for (what, permille) in &report.shares {
            self.add(&format!("{SHARE}{what}"), report.seed, *permille);
        }
        for (fault, count) in &report.faults {
            self.add("faults", format!("{fault:?}"), *count);
        }
        for (site, count) in &report.sites {
            self.add("sites", site.replace('-', " "), *count);
        }
        for (what, permille) in &report.peaks {
            self.add("memory", what, u64::from(*permille > 900));
        }
    }

    /// Returns the sums as text for the parent process.
    pub(crate) fn to_lines(&self) -> String {
        let lines = self.0.iter().flat_map(|(group, sums)| {
            sums.iter()
                .map(move |(name, sum)| format!("{group}\t{name}\t{sum}\n"))
        });
        lines.collect::<String>() + END
    }

    /// Adds the sums of another process, and prints its other lines.
    pub(crate) fn add_lines(&mut self, text: &str) {
        for line in text.trim_end_matches(END).lines() {
            if let [group, name, sum] = line.split('\t').collect::<Vec<_>>()[..]
                && let Ok(sum) = sum.parse()
            {
                self.add(group, name, sum);
            } else {
                println!("{line}");
            }
        }
        if !text.ends_with(END) {
            println!("a process ended early");
            self.add(ALL, "failures", 1);
        }
    }

    /// Returns a line with the hash of each seed.
    pub(crate) fn hashes(&self) -> String {
        let hashes = self.by_seed("hashes").into_iter();
        hashes
            .map(|(seed, hash)| format!("{seed} {hash:016x}\n"))
            .collect()
    }

    /// Formats the median, 99th percentile and maximum of a liveness check as percentages of its limit, with the worst
    /// seed.
    fn quantiles(&self, group: &str) -> Option<String> {
        let what = group.strip_prefix(SHARE)?;
        let shares = self.by_seed(group).into_iter();
        let mut shares: Vec<_> = shares.map(|(seed, share)| (share, seed)).collect();
        shares.sort_unstable();
        let (_, seed) = shares.last()?;
        let at = |percent: usize| shares[(shares.len() * percent).div_ceil(100) - 1].0;
        let [half, most, worst] = [50, 99, 100].map(|percent| at(percent).div_ceil(10));
        Some(format!("{what} {half}/{most}/{worst} (seed {seed})"))
    }

    pub(crate) fn print(&self, elapsed: Duration) {
        let [memory, sites, faults] = ["memory", "sites", "faults"].map(|group| {
            let sums = self.group(group).map(|(name, sum)| format!("{name} {sum}"));
            sums.collect::<Vec<_>>().join(", ")
        });
        let quantiles = self.0.keys().filter_map(|group| self.quantiles(group));
        let quantiles = quantiles.collect::<Vec<_>>().join(", ");
        println!("seeds in which memory came within a tenth of its bound: {memory}");
        println!("what faults hit: {sites}");
        println!(
            "time taken, in hundredths of the bound, at 50/99/100 % of the seeds: {quantiles}"
        );
        println!(
            "seeds {}, simulated {} s in {} s, {} events of clients, {} comparisons, faults: {faults}; \
             three nodes {} times real time per core; failures {}",
            self.get("seeds"),
            self.get("micros") / 1_000_000,
            elapsed.as_secs(),
            self.get("moments"),
            self.get("comparisons"),
            self.get("micros of three") / self.get("CPU time of three").max(1),
            self.get("failures"),
        );
    }
}
