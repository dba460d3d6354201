//! What a load achieved in a turn, and how turns become rows. An operation is a transaction, or a call to LXD's API.

use std::time::Duration;

use crate::document;
use crate::measurements::{grouped, median, ratio_with_range, short};

/// What the clients of one member have seen.
#[derive(Default)]
pub(super) struct Tally {
    /// The operations that succeeded before the end of the load.
    pub(super) in_time: usize,
    pub(super) errors: usize,
    /// The clients whose last operation has not finished.
    pub(super) stuck: usize,
    /// One for each operation that succeeded, in time or not.
    pub(super) latencies_ms: Vec<f64>,
}

/// The results of one load on one subject in one round.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Turn {
    pub(super) rate: f64,
    pub(super) p50_ms: f64,
    pub(super) p99_ms: f64,
    pub(super) leader_percent: f64,
    pub(super) errors: usize,
    pub(super) errors_per_operation: f64,
    /// On each member.
    pub(super) syncs_per_operation: f64,
}

impl Turn {
    /// The first tally is the leader's.
    pub(super) fn new(tallies: &[Tally], syncs: u64, duration: Duration) -> Turn {
        let all = tallies.iter().flat_map(|it| &it.latencies_ms);
        let mut latencies: Vec<f64> = all.copied().collect();
        latencies.sort_by(f64::total_cmp);
        let percentile = |percent: usize| {
            let found = latencies.get(latencies.len() * percent / 100);
            found.copied().unwrap_or_default()
        };
        let sum = |count: fn(&Tally) -> usize| tallies.iter().map(count).sum::<usize>();
        let operations = latencies.len().max(1) as f64;
        let errors = sum(|it| it.errors);
        Turn {
            rate: sum(|it| it.in_time) as f64 / duration.as_secs_f64(),
            p50_ms: percentile(50),
            p99_ms: percentile(99),
            leader_percent: 100.0 * tallies[0].latencies_ms.len() as f64 / operations,
            errors,
            errors_per_operation: errors as f64 / operations,
            syncs_per_operation: syncs as f64 / tallies.len() as f64 / operations,
        }
    }

    /// Returns the figures for the file of individual rounds.
    pub(super) fn csv(&self, round_trip_ms: f64) -> String {
        let figures = [
            self.rate,
            self.p50_ms,
            self.p99_ms,
            self.leader_percent,
            self.errors_per_operation,
            self.syncs_per_operation,
            round_trip_ms,
        ];
        figures.map(short).join(",")
    }
}

pub(super) fn median_of(turns: &[Turn], figure: fn(&Turn) -> f64) -> f64 {
    median(turns.iter().map(figure).collect())
}

/// Returns the rounds of the subject with the higher rate.
pub(super) fn faster<'a>(first: &'a [Turn], second: &'a [Turn]) -> &'a [Turn] {
    let rate = |turns| median_of(turns, |it| it.rate);
    if rate(second) > rate(first) {
        second
    } else {
        first
    }
}

/// Returns the head of a table. `operations` names what the loads consist of, and `errors` the last column.
pub(super) fn head(c_version: &str, operations: &str, errors: &str) -> String {
    let columns = [
        &format!("C dqlite {c_version}"),
        "dq",
        "Ratio (rounds)",
        &format!("Leader's share of the {operations}, C / dq"),
        &format!("{errors}, C / dq"),
    ];
    document::head("Load", columns)
}

/// Returns a line of the table, which compares dq's rounds with those of C dqlite.
pub(super) fn row(label: &str, c: &[Turn], dq: &[Turn], errors: fn(&[Turn]) -> String) -> String {
    let rates = |turns: &[Turn]| turns.iter().map(|it| it.rate).collect::<Vec<_>>();
    let speed = |turns: &[Turn]| {
        let rate = match median_of(turns, |it| it.rate) {
            rate if rate < 10.0 => short(rate),
            rate => grouped(rate),
        };
        let p50 = grouped(median_of(turns, |it| it.p50_ms));
        let p99 = grouped(median_of(turns, |it| it.p99_ms));
        format!("{rate} ({p50} / {p99})")
    };
    let share = |turns| format!("{:.0}%", median_of(turns, |it| it.leader_percent));
    let cells = [
        speed(c),
        speed(dq),
        ratio_with_range(&rates(dq), &rates(c)),
        [c, dq].map(share).join(" / "),
        [c, dq].map(errors).join(" / "),
    ];
    document::row(label, cells)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_operations_count_for_everything_but_the_rate() {
        let tally = |in_time, errors, latencies_ms| Tally {
            in_time,
            errors,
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
            errors: 20,
            errors_per_operation: 2.5,
            syncs_per_operation: 0.5,
        };
        assert_eq!(Turn::new(&tallies, 8, Duration::from_secs(2)), expected);
    }

    fn turns(rates: [f64; 3]) -> [Turn; 3] {
        rates.map(|rate| Turn {
            rate,
            ..Turn::default()
        })
    }

    #[test]
    fn the_faster_peer_has_the_higher_median() {
        let (slow, fast) = (turns([50.0, 900.0, 50.0]), turns([100.0; 3]));
        assert_eq!(faster(&slow, &fast), fast);
        assert_eq!(faster(&fast, &slow), fast);
    }

    #[test]
    fn a_row_has_the_range_of_the_ratios_within_each_round() {
        let (c, dq) = (turns([100.0, 50.0, 200.0]), turns([300.0, 200.0, 100.0]));
        let expected = "| x | 100 (0 / 0) | 200 (0 / 0) | 3.0 (0.50–4.0) | 0% / 0% | 3 / 3 |\n";
        assert_eq!(row("x", &c, &dq, |it| it.len().to_string()), expected);
    }

    #[test]
    fn a_row_has_no_ratio_if_the_peer_finished_nothing_in_a_round() {
        let (c, dq) = (turns([100.0, 0.0, 200.0]), turns([100.0; 3]));
        assert!(row("x", &c, &dq, |_| String::new()).contains("| – |"));
    }
}
