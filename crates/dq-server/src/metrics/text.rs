//! Renders metrics in the Prometheus text format, version 0.0.4, which all scrapers support.

use std::fmt::{self, Display};
use std::time::{SystemTime, UNIX_EPOCH};

use dq_wire::header::request_type;

use super::{BOUNDS_US, BackupMetrics, Histogram, Metrics};

/// The client request types and their labels.
const KINDS: [(u8, &str); 18] = [
    (request_type::LEADER, "leader"),
    (request_type::CLIENT, "client"),
    (request_type::OPEN, "open"),
    (request_type::PREPARE, "prepare"),
    (request_type::EXEC, "exec"),
    (request_type::QUERY, "query"),
    (request_type::FINALIZE, "finalize"),
    (request_type::EXEC_SQL, "exec_sql"),
    (request_type::QUERY_SQL, "query_sql"),
    (request_type::INTERRUPT, "interrupt"),
    (request_type::ADD, "add"),
    (request_type::ASSIGN, "assign"),
    (request_type::REMOVE, "remove"),
    (request_type::DUMP, "dump"),
    (request_type::CLUSTER, "cluster"),
    (request_type::TRANSFER, "transfer"),
    (request_type::DESCRIBE, "describe"),
    (request_type::WEIGHT, "weight"),
];

/// The labels of `Counters::page_requests`.
const PAGE_KINDS: [&str; 6] = [
    "page_pin",
    "page_read",
    "page_lock",
    "page_write",
    "page_commit",
    "page_notify",
];

impl fmt::Display for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut out = Text::default();
        self.raft(&mut out);
        self.members(&mut out);
        self.requests_and_log(&mut out);
        self.connections_and_memory(&mut out);
        self.files(&mut out);
        self.backups(&mut out);
        f.write_str(&out.lines)
    }
}

impl Metrics {
    fn raft(&self, out: &mut Text) {
        let (id, status, counters) = (self.id, &self.status, &self.counters);
        let (address, version) = (Label(&self.address), env!("CARGO_PKG_VERSION"));
        let leader = status.leader.as_ref().map_or(0, |(id, _)| *id);
        let labels = format!("id=\"{id}\",address=\"{address}\",version=\"{version}\"");
        out.gauge("dq_info", "The node.").labelled(&labels, 1);
        out.gauge("dq_leading", "1 if this node leads and serves.")
            .is(u8::from(status.leading));
        out.gauge("dq_standby_only", "1 if this node is capped at standby.")
            .is(u8::from(self.levels.is_capped));
        out.gauge("dq_leader_id", "Id of the leader, 0 if none is known.")
            .is(leader);
        out.gauge("dq_term", "Current term.").is(status.term);
        out.counter("dq_leaderships_total", "Elections won by this node.")
            .is(counters.leaderships);
        out.counter("dq_leader_changes_total", "Changes of the leader.")
            .is(counters.leader_changes);
        out.counter("dq_lease_reads_total", "Local reads under a lease.")
            .is(counters.lease_reads);
        out.counter(
            "dq_lease_reads_waited_total",
            "Reads under a lease that waited for a commit.",
        )
        .is(counters.lease_waits);
        out.counter(
            "dq_commits_held_seconds_total",
            "Time for which commits waited for the holders of leases.",
        )
        .is(self.levels.commits_held_ms as f64 / 1000.0);
        out.counter(
            "dq_clock_stops_total",
            "1 once this node's clock was found to have stopped.",
        )
        .is(u8::from(self.levels.has_clock_stopped));
        out.gauge("dq_last_index", "Last entry of the log.")
            .is(status.last_index);
        out.gauge("dq_commit_index", "Last entry known to be committed.")
            .is(status.commit_index);
        out.gauge("dq_applied_index", "Last entry applied here.")
            .is(status.applied_index);
    }

    fn members(&self, out: &mut Text) {
        let members = &self.levels.members;
        out.gauge("dq_member", "A member of the cluster.");
        for member in members {
            let (id, address, role) = (member.id, Label(&member.address), member.role);
            let labels = format!("id=\"{id}\",address=\"{address}\",role=\"{role}\"");
            out.labelled(&labels, 1);
        }
        let lags = members
            .iter()
            .filter_map(|member| Some((member.id, member.lag?)));
        out.gauge(
            "dq_member_lag_entries",
            "Entries that a member is missing, as seen by the leader.",
        )
        .by("id", lags);
        let silences = members
            .iter()
            .filter_map(|member| Some((member.id, Seconds(member.silent_ms? * 1000))));
        out.gauge(
            "dq_member_silent_seconds",
            "Time since the leader has heard from a member.",
        )
        .by("id", silences);
    }

    fn requests_and_log(&self, out: &mut Text) {
        let (counters, levels, shell) = (&self.counters, &self.levels, &self.shell);
        let requests = KINDS.map(|(kind, name)| (name, counters.requests[usize::from(kind)]));
        let page_requests = PAGE_KINDS.into_iter().zip(counters.page_requests);
        out.counter("dq_transactions_total", "Transactions committed as leader.")
            .is(counters.transactions);
        out.counter("dq_requests_total", "Requests of clients.")
            .by("type", requests.into_iter().chain(page_requests));
        out.counter("dq_failures_total", "Failures returned to clients.")
            .by("code", &counters.failures);
        out.counter(
            "dq_access_refusals_total",
            "Requests and connections refused by access control.",
        )
        .is(counters.access_refusals);
        let outcomes = ["committed", "not_committed", "unknown"];
        out.counter(
            "dq_resolutions_total",
            "Writes whose client lost the response and asked for the outcome.",
        )
        .by("outcome", outcomes.into_iter().zip(counters.resolutions));
        let outcomes = ["refreshed", "conflict", "abandoned"];
        out.counter(
            "dq_refreshes_total",
            "Transactions that wanted to write after their snapshot had become stale.",
        )
        .by("outcome", outcomes.into_iter().zip(counters.refreshes));
        out.histogram("dq_request_seconds", "Time from a request to its response.");
        out.buckets("type=\"prepare\"", &counters.prepare);
        out.buckets("type=\"exec\"", &counters.exec);
        out.buckets("type=\"query\"", &counters.query);
        out.buckets("type=\"page_pin\"", &counters.page_pin);
        out.buckets("type=\"page_commit\"", &counters.page_commit);
        out.histogram(
            "dq_log_write_seconds",
            "Time of a write to the log, with its sync.",
        )
        .buckets("", &shell.log_write);
        out.counter(
            "dq_log_written_bytes_total",
            "Bytes of entries given to the log.",
        )
        .is(shell.log_bytes);
        out.gauge(
            "dq_page_deltas",
            "1 if this node leads and writes page deltas.",
        )
        .is(u8::from(levels.writes_page_deltas));
        out.gauge(
            "dq_checkpoints",
            "1 if this node's snapshots are checkpoints.",
        )
        .is(u8::from(levels.has_checkpoint));
        out.histogram("dq_loop_turn_seconds", "Duration of event loop iterations.")
            .buckets("", &shell.turn);
        let outcomes = [
            ("written", counters.snapshots_written),
            ("failed", counters.snapshots_failed),
            ("installed", counters.snapshots_installed),
            ("sent", counters.snapshots_sent),
        ];
        out.counter("dq_snapshots_total", "Snapshots, by outcome.")
            .by("what", outcomes);
        out.gauge("dq_snapshot_index", "Last entry in the newest snapshot.")
            .is(levels.snapshot_index);
    }

    fn connections_and_memory(&self, out: &mut Text) {
        let (status, levels, shell) = (&self.status, &self.levels, &self.shell);
        out.gauge("dq_connections", "Open connections, of clients and nodes.")
            .is(status.connections);
        out.counter("dq_connections_accepted_total", "Connections accepted.")
            .is(shell.accepted);
        out.counter(
            "dq_connections_refused_total",
            "Connections closed because of the connection limit.",
        )
        .is(shell.refused);
        out.gauge("dq_watches", "Queries that are watched.")
            .is(shell.watches);
        out.counter("dq_watch_runs_total", "Runs of watched queries.")
            .is(shell.watch_runs);
        out.counter("dq_watch_results_total", "New results of watched queries.")
            .is(shell.watch_results);
        out.gauge("dq_sessions", "Clients with an open database.")
            .is(levels.sessions);
        out.gauge("dq_databases", "Databases.").is(levels.databases);
        out.gauge("dq_database_bytes", "Size of all databases.")
            .is(levels.database_bytes);
        let causes = [
            ("write", levels.writers_waiting as u64),
            ("commit", levels.commits_waiting as u64),
            ("thread", shell.sql_queue as u64),
            ("disk", shell.log_queue),
        ];
        out.gauge("dq_waiting", "Waiting work, by cause.")
            .by("for", causes);
        out.gauge(
            "dq_writers_blocked_seconds",
            "How long one transaction has kept other writers out.",
        )
        .is(levels.writers_blocked_ms as f64 / 1000.0);
        let parts = [
            ("pages", self.page_memory as u64),
            ("old_pages", status.old_pages),
            ("log", levels.log_memory),
            ("requests", levels.request_memory as u64),
            ("answers", levels.answer_memory as u64),
            ("peers", levels.peer_memory as u64),
            ("sqlite", levels.sqlite_memory as u64),
            ("uncommitted", levels.uncommitted_memory as u64),
            ("unstored", levels.unstored_memory),
        ];
        out.gauge("dq_memory_bytes", "Memory, by purpose.")
            .by("part", parts);
    }

    fn files(&self, out: &mut Text) {
        out.gauge(
            "dq_page_file_bytes",
            "Database pages that have spilled to a file.",
        )
        .is(self.page_file);
        out.gauge(
            "dq_damaged_pages",
            "Stored pages that are damaged, and not repaired.",
        )
        .is(self.shell.damaged_pages);
        out.counter(
            "dq_repaired_pages_total",
            "Damaged pages that were repaired.",
        )
        .is(self.shell.repaired_pages);
        out.counter(
            "dq_damaged_files_total",
            "Snapshots and log segments that the running node has found to be damaged.",
        )
        .is(self.shell.damaged_files);
        out.counter(
            "dq_rebuilds_total",
            "Times that a damaged data directory was rebuilt from the other members.",
        )
        .is(self.rebuilds.count);
        out.gauge(
            "dq_last_rebuild_timestamp_seconds",
            "When the data directory was last rebuilt.",
        );
        if let Some(time) = self.rebuilds.last {
            out.is(time);
        }
        if let Some(disk) = &self.disk {
            let parts = [
                ("log", disk.log),
                ("snapshots", disk.snapshots),
                ("other", disk.other),
            ];
            out.gauge(
                "dq_disk_bytes",
                "Size of the data directory, by kind of file.",
            )
            .by("part", parts);
            out.gauge("dq_disk_free_bytes", "Free space of the file system.")
                .is(disk.free);
        }
        out.gauge("dq_disk_full", "1 if writes are refused for lack of space.")
            .is(u8::from(self.levels.disk_full));
        let expiries = self
            .certificates
            .iter()
            .map(|it| (it.file.display(), unix_seconds(it.at)));
        out.gauge(
            "dq_certificate_expiry_timestamp_seconds",
            "When a certificate expires.",
        )
        .by("file", expiries);
    }

    fn backups(&self, out: &mut Text) {
        out.lines += &backup_metrics_text(self.backups, self.status.leading);
        out.gauge("dq_backup_info", "The backup options of this node.");
        let settings = &self.backup_settings;
        if settings.is_on() {
            let labels = [
                ("store", settings.store.clone().unwrap_or_default()),
                ("every_ms", settings.every_ms.to_string()),
                ("keep", settings.keep.to_string()),
                ("changes_every_ms", settings.changes_every_ms.to_string()),
                ("compress", settings.compress.to_string()),
                ("encrypt_to", settings.recipients.join(",")),
            ];
            let labels = labels.map(|(name, value)| format!("{name}=\"{}\"", Label(&value)));
            out.labelled(&labels.join(","), 1);
        }
    }
}

/// Renders the metrics of backups, which a process without a node can have too.
pub fn backup_metrics_text(backups: Option<BackupMetrics>, is_writing: bool) -> String {
    let mut out = Text::default();
    out.gauge(
        "dq_backup_last_success_timestamp_seconds",
        "The last good backup of the cluster.",
    );
    if let Some(time) = backups.and_then(|backups| backups.last_good) {
        out.is(unix_seconds(time));
    }
    out.gauge(
        "dq_backup_restorable_timestamp_seconds",
        "The newest time that this node's continuous backup can restore.",
    );
    if let Some(time) = backups.and_then(|backups| backups.restorable_until) {
        out.is(unix_seconds(time));
    }
    out.gauge(
        "dq_backup_restorable_age_seconds",
        "The age of the newest restorable state.",
    );
    // A former leader's would grow forever.
    if is_writing && let Some(time) = backups.and_then(|backups| backups.restorable_until) {
        out.is(time.elapsed().unwrap_or_default().as_secs());
    }
    out.counter(
        "dq_backup_failures_total",
        "Backups that failed on this node.",
    );
    if let Some(backups) = backups {
        out.is(backups.failures);
    }
    out.counter(
        "dq_backup_gaps_total",
        "Gaps after which this node has resumed the continuous backup.",
    );
    if let Some(backups) = backups {
        out.is(backups.gaps);
    }
    out.lines
}

/// Returns a time as Unix seconds, or 0 if it is before 1970.
pub(crate) fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_secs())
}

/// The output so far. Samples belong to the most recently started metric family.
#[derive(Default)]
struct Text {
    lines: String,
    family: &'static str,
}

impl Text {
    fn begin(&mut self, name: &'static str, kind: &str, help: &str) -> &mut Text {
        self.lines += &format!("# HELP {name} {help}\n# TYPE {name} {kind}\n");
        self.family = name;
        self
    }

    fn gauge(&mut self, name: &'static str, help: &str) -> &mut Text {
        self.begin(name, "gauge", help)
    }

    fn counter(&mut self, name: &'static str, help: &str) -> &mut Text {
        self.begin(name, "counter", help)
    }

    fn histogram(&mut self, name: &'static str, help: &str) -> &mut Text {
        self.begin(name, "histogram", help)
    }

    fn sample(&mut self, suffix: &str, labels: &str, value: impl Display) {
        self.lines += &match labels {
            "" => format!("{}{suffix} {value}\n", self.family),
            _ => format!("{}{suffix}{{{labels}}} {value}\n", self.family),
        };
    }

    fn is(&mut self, value: impl Display) {
        self.sample("", "", value);
    }

    fn labelled(&mut self, labels: &str, value: impl Display) {
        self.sample("", labels, value);
    }

    /// Adds a sample for each value of one label.
    fn by(&mut self, label: &str, samples: impl IntoIterator<Item = (impl Display, impl Display)>) {
        for (key, value) in samples {
            self.labelled(&format!("{label}=\"{}\"", Label(&key.to_string())), value);
        }
    }

    fn buckets(&mut self, labels: &str, histogram: &Histogram) {
        let comma = if labels.is_empty() { "" } else { "," };
        let up_to = |bound: &dyn Display| format!("{labels}{comma}le=\"{bound}\"");
        let mut sum = 0;
        for (bound, count) in BOUNDS_US.iter().zip(&histogram.counts) {
            sum += count;
            self.sample("_bucket", &up_to(&Seconds(*bound)), sum);
        }
        self.sample("_bucket", &up_to(&"+Inf"), histogram.count());
        self.sample("_sum", labels, Seconds(histogram.sum_us));
        self.sample("_count", labels, histogram.count());
    }
}

/// Displays microseconds as seconds.
struct Seconds(u64);

impl fmt::Display for Seconds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = format!("{}.{:06}", self.0 / 1_000_000, self.0 % 1_000_000);
        f.write_str(text.trim_end_matches('0').trim_end_matches('.'))
    }
}

/// Displays a label value with escaping.
struct Label<'a>(&'a str);

impl fmt::Display for Label<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let quoted = self.0.replace('\\', "\\\\").replace('"', "\\\"");
        f.write_str(&quoted.replace('\n', "\\n"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_and_labels_follow_the_format() {
        for (micros, text) in [
            (0, "0"),
            (100, "0.0001"),
            (2_500_000, "2.5"),
            (7_000_000, "7"),
        ] {
            assert_eq!(Seconds(micros).to_string(), text);
        }
        assert_eq!(Label("a\"b\\c\nd").to_string(), "a\\\"b\\\\c\\nd");
    }
}
