//! Clusters in this process, each node with a VFS of its own.

use std::path::PathBuf;
use std::time::Duration;

use dq_blackbox::metrics;
pub(crate) use dq_blackbox::testutil::TIMEOUT;
use dq_server::{Node, NodeBuilder, TemporaryCluster};
use rusqlite::Connection;

pub(crate) const GROUP_COMMIT: &str = "&dq_group_commit=1";

/// This makes the election timeout 4.5 s, so that a busy machine causes no election.
const LATENCY: Duration = Duration::from_millis(300);

/// Voters, of which the first one leads.
pub(crate) struct Cluster {
    nodes: Vec<Node>,
    _cluster: TemporaryCluster,
}

impl Cluster {
    pub(crate) fn start(size: u64, settings: impl Fn(NodeBuilder) -> NodeBuilder) -> Cluster {
        Cluster::start_each(size, |_, node| settings(node))
    }

    pub(crate) fn start_each(
        size: u64,
        settings: impl Fn(u64, NodeBuilder) -> NodeBuilder,
    ) -> Cluster {
        let cluster = TemporaryCluster::start_with(size as usize, |index, node| {
            // With automatic roles, only one node of a pair would vote.
            let node = if size == 2 { node.roles(None) } else { node };
            settings(index as u64 + 1, node.network_latency(LATENCY))
        });
        let cluster = cluster.unwrap();
        let nodes = Vec::from_iter((0..size as usize).map(|index| cluster.node(index).unwrap()));
        // Its connections are compared with a file, which refuses no statement.
        let options = dq_sqlite::Options::new().strict_returning(false);
        for node in &nodes {
            options.register_as(node, &vfs(node)).unwrap();
        }
        Cluster {
            nodes,
            _cluster: cluster,
        }
    }

    pub(crate) fn node(&self, index: usize) -> &Node {
        &self.nodes[index]
    }

    pub(crate) fn directory(&self, index: usize) -> PathBuf {
        self.nodes[index].meter().directory().to_owned()
    }

    pub(crate) fn stop(&mut self, index: usize) {
        self.nodes[index].clone().stop().unwrap();
    }

    /// Returns how many requests of this type the first node has received.
    pub(crate) fn requests(&self, kind: &str) -> u64 {
        let samples = metrics::parse(&self.node(0).metrics().unwrap().to_string());
        let name = format!(r#"dq_requests_total{{type="{kind}"}}"#);
        samples.get(&name).map_or(0, |count| *count as u64)
    }

    pub(crate) fn open(&self, node: usize, database: &str) -> Connection {
        self.open_with(node, database, "")
    }

    pub(crate) fn open_with(&self, node: usize, database: &str, parameters: &str) -> Connection {
        let uri = format!("file:{database}?vfs={}{parameters}", vfs(self.node(node)));
        let db = Connection::open(uri).unwrap();
        db.busy_timeout(TIMEOUT).unwrap();
        db
    }
}

fn vfs(node: &Node) -> String {
    format!("dq-{}", node.address())
}

#[track_caller]
pub(crate) fn run(db: &Connection, sql: &str) {
    if let Err(error) = script(db, sql) {
        panic!("{sql}: {error:?}: {}", reason(db));
    }
}

/// Runs statements, and discards their rows.
pub(crate) fn script(db: &Connection, sql: &str) -> rusqlite::Result<()> {
    for sql in sql.split(';') {
        let mut statement = db.prepare(sql)?;
        let mut rows = statement.raw_query();
        while rows.next()?.is_some() {}
    }
    Ok(())
}

#[track_caller]
pub(crate) fn number(db: &Connection, sql: &str) -> i64 {
    db.query_row(sql, (), |row| row.get(0)).expect(sql)
}

/// Returns the extended result code of a failure, or 0.
pub(crate) fn code<T>(result: rusqlite::Result<T>) -> i32 {
    result.map_or_else(
        |error| error.sqlite_error().unwrap().extended_code.get(),
        |_| 0,
    )
}

pub(crate) fn reason(db: &Connection) -> String {
    let reason = db.query_row("PRAGMA dq_error", (), |row| row.get(0));
    reason.unwrap_or_default()
}

#[track_caller]
pub(crate) fn assert_intact(db: &Connection) {
    let verdict = db.query_row("PRAGMA integrity_check", (), |row| row.get::<_, String>(0));
    assert_eq!(verdict.unwrap(), "ok");
}
