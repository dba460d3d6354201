//! The dashboard, and the data that it polls besides the cluster's status.
//!
//! It is a single self-contained file. Its content security policy lets the browser run the embedded script and contact
//! this node, and nothing else.

pub(super) mod history;

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use dq_client::internals::ActiveStatement;
use dq_client::{Cluster, DatabaseInfo};
use dq_server::Metrics;
use hyper::header::{CONTENT_SECURITY_POLICY, HeaderValue, REFERRER_POLICY};
use ring::digest::{SHA256, digest};
use serde::Serialize;

use self::history::{Counters, History, Point};
use super::auth::Access;
use super::cached::Cached;
use super::response::{HTML, HttpResponse, json, with_content};
use crate::cmd::statements;
use crate::cmd::statements::StatementJson;
use crate::status::Report;

const PAGE: &str = include_str!("page.html");

/// How long the list of databases is cached.
const DATABASES_FRESH: Duration = Duration::from_secs(5);

/// How long the list of statements is cached.
const STATEMENTS_FRESH: Duration = Duration::from_secs(1);

/// Serves the dashboard.
pub(crate) struct Dashboard {
    policy: HeaderValue,
    history: History,
    cluster: Arc<Cluster<'static>>,
    /// `None` without a leader that lists them.
    databases: Cached<Option<Arc<Vec<DatabaseInfo>>>>,
    /// The statements of all clients, each with the id of its member.
    statements: Cached<Arc<[(u64, ActiveStatement)]>>,
    /// The database for the dashboard's SQL console, or `None` if SQL is disabled.
    sql: Option<String>,
    /// Whether strangers on other machines can see the page.
    is_public: bool,
}

impl Dashboard {
    pub(crate) fn new(
        cluster: Arc<Cluster<'static>>,
        sql: Option<String>,
        is_public: bool,
    ) -> Dashboard {
        Dashboard {
            policy: policy(),
            history: History::default(),
            cluster,
            databases: Cached::new(DATABASES_FRESH),
            statements: Cached::new(STATEMENTS_FRESH),
            sql,
            is_public,
        }
    }

    /// Adds a sample of these nodes' counters to the history.
    pub(crate) fn record(&self, nodes: Vec<Counters>) {
        self.history.record(Instant::now(), nodes);
    }

    pub(crate) fn html(&self) -> HttpResponse {
        let mut response = with_content(HTML, PAGE);
        let headers = response.headers_mut();
        headers.insert(CONTENT_SECURITY_POLICY, self.policy.clone());
        headers.insert(REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
        response
    }

    /// Serves `/page.json`, with only the databases that the client may see. The caches have those of all clients.
    pub(super) async fn facts(
        &self,
        metrics: &Metrics,
        access: &Access,
        hides_sql: bool,
    ) -> HttpResponse {
        let sql = self.sql.as_deref().filter(|_| !hides_sql);
        let sees = |database: &str| (!self.is_public || sql.is_some()) && access.sees(database);
        let cluster = self.cluster.clone();
        let list = move || cluster.databases().ok().map(Arc::new);
        let databases = self.databases.get(list).await.flatten();
        let cluster = self.cluster.clone();
        let list = move || {
            let members = cluster.members().unwrap_or_default();
            statements::gather(&cluster, &members).0.into()
        };
        // Statements contain data as literals, so they are shown only where SQL is allowed.
        let statements = match sql {
            Some(_) => self.statements.get(list).await,
            None => None,
        };
        let statements = statements.map(|all| {
            let visible = all.iter().filter(|(_, one)| sees(&one.database));
            statements::to_json(&visible.cloned().collect::<Vec<_>>())
        });
        let databases: Option<Vec<_>> = databases.as_deref().map(|all| {
            let visible = all.iter().filter(|one| sees(&one.name));
            visible.map(|one| (one.name.as_str(), one.bytes)).collect()
        });
        // The console starts with a database that the client may use.
        let sql = sql.and_then(|default| {
            let first = databases.iter().flatten().next().map(|(name, _)| *name);
            sees(default).then_some(default).or(first)
        });
        let mut slow = slow_statements(metrics);
        slow.retain(|one| sees(one.database));
        json(crate::json::to_string(&Facts {
            id: metrics.id.to_string(),
            address: &metrics.address,
            version: env!("CARGO_PKG_VERSION"),
            history: self.history.points(Instant::now()),
            databases,
            slow_ms: metrics.levels.slow_statement_ms.unwrap_or(0),
            slow,
            sql,
            statements: statements.as_deref(),
        }))
    }
}

/// The line at the top of the dashboard, which `/status` carries.
#[derive(Serialize)]
pub(super) struct Headline {
    level: &'static str,
    text: String,
}

impl Headline {
    pub(super) fn of(report: &Report) -> Headline {
        let (level, text) = match report.exit_code() {
            // The members are healthy, but whoever looks here is probably asking why writes fail.
            0 if report.has_blockers() => (
                "warning",
                "An open transaction is blocking other writers.".to_owned(),
            ),
            0 => ("ok", report.verdict()),
            _ if report.leader().is_none() => ("critical", report.verdict()),
            _ => ("warning", report.verdict()),
        };
        Headline { level, text }
    }
}

/// The body of `/page.json`.
#[derive(Serialize)]
struct Facts<'m> {
    /// A string, since JavaScript's numbers cannot hold every id.
    id: String,
    address: &'m str,
    version: &'static str,
    history: Vec<Point>,
    databases: Option<Vec<(&'m str, u64)>>,
    slow_ms: u64,
    slow: Vec<SlowStatement<'m>>,
    sql: Option<&'m str>,
    statements: Option<&'m [StatementJson]>,
}

#[derive(Serialize)]
struct SlowStatement<'m> {
    time_ms: u128,
    ms: f64,
    database: &'m str,
    sql: &'m str,
    /// The SQL without its literals.
    pattern: String,
}

/// Returns the slow statements, the newest first.
fn slow_statements(metrics: &Metrics) -> Vec<SlowStatement<'_>> {
    let now = SystemTime::now();
    let statements = metrics.levels.slow_statements.iter().rev().map(|one| {
        let ended = now - Duration::from_micros(one.ago_us);
        SlowStatement {
            time_ms: (ended.duration_since(UNIX_EPOCH).unwrap_or_default()).as_millis(),
            ms: one.duration_us as f64 / 1000.0,
            database: &one.database,
            sql: &one.sql,
            pattern: dq_wire::sql::pattern(&one.sql),
        }
    });
    statements.collect()
}

/// Returns the content security policy, which allows the page's script and style by their hashes.
fn policy() -> HeaderValue {
    let hash = |begin, end| {
        let part = PAGE
            .split_once(begin)
            .and_then(|(_, rest)| rest.split_once(end));
        let (part, _) = part.expect("the page has it");
        STANDARD.encode(digest(&SHA256, part.as_bytes()))
    };
    let policy = format!(
        "default-src 'none'; connect-src 'self'; img-src data:; script-src 'sha256-{}'; style-src 'sha256-{}'; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
        hash("<script>", "</script>"),
        hash("<style>", "</style>")
    );
    HeaderValue::from_str(&policy).expect("it is ASCII")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dashboard_is_self_contained() {
        assert_eq!(PAGE.matches("<script").count(), 1);
        assert_eq!(PAGE.matches("<style").count(), 1);
        for part in ["src=", "@import", "url(", " style=", " onclick="] {
            assert!(!PAGE.contains(part), "{part}");
        }
        let policy = policy().to_str().expect("text").to_owned();
        assert!(policy.contains("script-src 'sha256-"));
    }
}
