//! The dashboard: its files, the data that it polls besides the cluster's status, and its SQL console.

mod console;
mod files;
pub(super) mod history;
mod slow;

use std::sync::Arc;
use std::time::{Duration, Instant};

use dq_client::internals::ActiveStatement;
use dq_client::{Cluster, DatabaseInfo, Member};
use dq_server::Metrics;
use serde::Serialize;

pub(super) use self::console::{Console, THREADS_MAX};
pub(super) use self::files::{file, has_file};
use self::history::{Counters, History, Point};
use super::auth::{Access, Level};
use super::cached::Cached;
use super::response::{Failure, HttpResponse, json};
use crate::cmd::statements;
use crate::cmd::statements::StatementJson;
use crate::status::Report;

/// How long the members' answers are cached.
const FRESH: Duration = Duration::from_millis(500);

/// Serves the data of the dashboard.
pub(crate) struct Dashboard {
    history: History,
    cluster: Arc<Cluster<'static>>,
    survey: Cached<Arc<Survey>>,
    /// The database for the dashboard's SQL console, or `None` if SQL is disabled.
    sql: Option<String>,
    /// Whether strangers on other machines can see the page.
    is_public: bool,
}

/// What the members have answered, about the databases of all clients.
struct Survey {
    /// `None` without a leader that lists them.
    databases: Option<Vec<DatabaseInfo>>,
    /// Each with the id of its member.
    statements: Vec<(u64, ActiveStatement)>,
    /// Why the statements of some members are missing.
    statements_missing: Vec<String>,
    slow: slow::Log,
}

impl Survey {
    /// Asks all members at once, since a silent one takes seconds. `known` are those in this node's log.
    fn of(cluster: &Cluster<'_>, known: Vec<Member>) -> Survey {
        let listed = cluster.members().ok().filter(|all| !all.is_empty());
        let has_leader = listed.is_some();
        let members = listed.unwrap_or(known);
        std::thread::scope(|scope| {
            let slow = scope.spawn(|| slow::Log::of(cluster, &members));
            let databases = has_leader.then(|| cluster.databases().ok()).flatten();
            let (statements, statements_missing) = statements::gather(cluster, &members);
            Survey {
                databases,
                statements,
                statements_missing,
                slow: slow.join().unwrap_or_default(),
            }
        })
    }
}

impl Dashboard {
    pub(crate) fn new(
        cluster: Arc<Cluster<'static>>,
        sql: Option<String>,
        is_public: bool,
    ) -> Dashboard {
        Dashboard {
            history: History::default(),
            cluster,
            survey: Cached::new(FRESH),
            sql,
            is_public,
        }
    }

    /// Adds a sample of these nodes' counters to the history.
    pub(crate) fn record(&self, nodes: Vec<Counters>) {
        self.history.record(Instant::now(), nodes);
    }

    /// Serves `/page.json`, with only the databases that the client may see.
    pub(super) async fn facts(
        &self,
        metrics: &Metrics,
        access: &Access,
        hides_sql: bool,
    ) -> Result<HttpResponse, Failure> {
        let sql = self.sql.as_deref().filter(|_| !hides_sql);
        let is_secret = self.is_public && sql.is_none();
        let sees = |database: &str| !is_secret && access.sees(database);
        let known = metrics.levels.members.iter().map(|it| Member {
            id: it.id,
            address: it.address.clone(),
            role: it.role,
        });
        let (cluster, known) = (self.cluster.clone(), known.collect());
        let survey = self
            .survey
            .get(move || Arc::new(Survey::of(&cluster, known)));
        let survey = survey.await.ok_or_else(|| Failure::internal(()))?;
        // Statements contain data as literals, so they are shown only where SQL is allowed.
        let statements = sql.map(|_| {
            let all = survey.statements.iter();
            let visible = all.filter(|(_, one)| sees(&one.database));
            statements::to_json(&visible.cloned().collect::<Vec<_>>())
        });
        let databases: Option<Vec<_>> = survey.databases.as_ref().map(|all| {
            let visible = all.iter().filter(|one| sees(&one.name));
            visible.map(|one| (one.name.as_str(), one.bytes)).collect()
        });
        let sql = sql.map(|default| {
            let first = databases.iter().flatten().next().map(|(name, _)| *name);
            let usable = sees(default).then_some(default).or(first);
            usable.unwrap_or_default()
        });
        let visibility = match access.level() {
            _ if is_secret => Visibility::None,
            Level::Admin => Visibility::All,
            Level::Read | Level::Write => Visibility::Permitted,
        };
        Ok(json(crate::json::to_string(&Facts {
            id: metrics.id.to_string(),
            address: &metrics.address,
            version: env!("CARGO_PKG_VERSION"),
            history: self.history.points(Instant::now()),
            latency_max_ms: history::LATENCY_MAX_MS,
            visibility,
            databases,
            slow: survey.slow.patterns(sees),
            slow_missing: &survey.slow.missing,
            sql,
            statements,
            statements_missing: &survey.statements_missing,
        })))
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

/// Which databases a client sees.
#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
enum Visibility {
    All,
    Permitted,
    None,
}

/// The body of `/page.json`. `page/node.js` has the same type.
#[derive(Serialize)]
struct Facts<'m> {
    /// A string, since JavaScript's numbers cannot hold every id.
    id: String,
    address: &'m str,
    version: &'static str,
    history: Vec<Point>,
    latency_max_ms: u64,
    visibility: Visibility,
    databases: Option<Vec<(&'m str, u64)>>,
    slow: Vec<slow::Pattern<'m>>,
    slow_missing: &'m [String],
    /// The database that the console starts with. It is empty if the client may use none that exists.
    sql: Option<&'m str>,
    statements: Option<Vec<StatementJson>>,
    statements_missing: &'m [String],
}
