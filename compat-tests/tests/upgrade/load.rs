//! Writers that insert numbered rows into the table `t`, and record what they were told.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, Ordering};
use std::thread::sleep;
use std::time::Duration;

use dq_blackbox::http;
use dq_blackbox::testutil::{Sql, TIMEOUT, pool_with, setting, wait_for};
use dq_client::{Outcome, Pool};

use crate::deployment::Deployment;

/// The example `notes` uses this one.
pub(crate) const DATABASE: &str = "notes";

/// The ids of the rows whose outcome is known.
#[derive(Debug, Clone, Default)]
pub(crate) struct Outcomes {
    pub(crate) acknowledged: BTreeSet<i64>,
    pub(crate) refused: BTreeSet<i64>,
}

pub(crate) struct Load {
    pool: Pool,
    services: Vec<String>,
    next_id: AtomicI64,
    outcomes: Mutex<Outcomes>,
}

/// Returns the value of a row.
pub(crate) fn value(id: i64) -> String {
    format!("row {id}.").repeat(1 + id as usize % 50)
}

impl Load {
    /// Creates the tables.
    pub(crate) fn new(deployment: &Deployment) -> Load {
        let pool = pool_with(deployment.client(), &deployment.nodes, DATABASE);
        pool.run_until_done(
            "CREATE TABLE IF NOT EXISTS t (id INTEGER PRIMARY KEY, v TEXT);
             CREATE TABLE IF NOT EXISTS ballast (id INTEGER PRIMARY KEY, data BLOB)",
        );
        for id in 0..setting("DQ_UPGRADE_MIB").unwrap_or(0) {
            let insert = format!("REPLACE INTO ballast VALUES ({id}, randomblob(1 << 20))");
            pool.run_until_done(&insert);
        }
        if !deployment.services.is_empty() {
            pool.run_until_done(
                "CREATE TRIGGER IF NOT EXISTS note_to_row AFTER INSERT ON note
                 BEGIN INSERT INTO t VALUES (new.tag, new.text); END",
            );
        }
        Load {
            pool,
            services: deployment.services.clone(),
            next_id: AtomicI64::new(0),
            outcomes: Mutex::default(),
        }
    }

    /// Returns the index of the service that writes a row, or the one beyond them for the pool. So the client in each
    /// release's embedded node meets the other release's leader.
    fn route(&self, id: i64) -> usize {
        id as usize % (self.services.len() + 1)
    }

    /// Writes one row.
    pub(crate) fn write(&self) {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let outcome = match self.services.get(self.route(id)) {
            Some(service) => {
                let note = format!(r#"{{"tag": "{id}", "text": "{}"}}"#, value(id));
                if notes_accepts(service, "POST", &note) {
                    Outcome::Done
                } else {
                    Outcome::Unknown
                }
            }
            None => {
                let insert = "INSERT INTO t VALUES (?, ?)";
                let inserted = self.pool.execute(insert, (id, value(id)));
                inserted.map_or_else(|error| error.outcome(), |_| Outcome::Done)
            }
        };
        let mut outcomes = self.outcomes.lock().expect("not poisoned");
        match outcome {
            Outcome::Done => _ = outcomes.acknowledged.insert(id),
            Outcome::NotDone => _ = outcomes.refused.insert(id),
            Outcome::Unknown => {}
        }
        drop(outcomes);
        // Leaves some CPU time to the other clusters.
        sleep(Duration::from_millis(30));
    }

    pub(crate) fn outcomes(&self) -> Outcomes {
        self.outcomes.lock().expect("not poisoned").clone()
    }

    /// Waits until the pool and each service have acknowledged a write that began after this call.
    #[track_caller]
    pub(crate) fn wait_for_every_route(&self) {
        let first = self.next_id.load(Ordering::Relaxed);
        wait_for(TIMEOUT, "writes go on through every route", || {
            let acknowledged = self.outcomes().acknowledged;
            let routes = acknowledged.range(first..).map(|id| self.route(*id));
            BTreeSet::from_iter(routes).len() > self.services.len()
        });
    }

    /// Waits until this many further writes have been acknowledged.
    #[track_caller]
    pub(crate) fn wait_for_writes(&self, count: usize) {
        let written = || self.outcomes().acknowledged.len();
        let goal = written() + count;
        wait_for(TIMEOUT, "writes go on", || written() >= goal);
    }
}

/// Sends a request for `/notes` to a service that may be down, and returns whether it has succeeded.
pub(crate) fn notes_accepts(service: &str, method: &str, body: &str) -> bool {
    let ask = || -> io::Result<String> {
        let mut stream = TcpStream::connect(service)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(http::request(method, "/notes", &[http::JSON], body).as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        Ok(response)
    };
    ask().is_ok_and(|response| response.starts_with("HTTP/1.1 200 "))
}
