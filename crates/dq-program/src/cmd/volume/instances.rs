//! The running instances of each volume. They are listed beside the leases, but have no effect on them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crossbeam_channel::{Sender, bounded};
use dq_client::{Pool, RetryPolicy};
use dq_volume::Metrics;
use dq_wire::catalog::INSTANCE;
use dq_wire::codes::ERROR;
use dq_wire::lease::DATABASE;
use serde::Serialize;

use crate::Result;
use crate::connect::{REFRESH_INTERVAL, Target, quick};

const INTERVAL: Duration = Duration::from_secs(3);

const EXPIRE: &str = "DELETE FROM instance WHERE expires < strftime('%s') + 0";
const RENEW: &str = "REPLACE INTO instance VALUES (?, ?, strftime('%s') + 8)";
const READ: &str = "SELECT id, id IN (SELECT holder FROM lease WHERE duration_ms > 0) FROM instance
    WHERE name = ? AND expires >= strftime('%s') + 0 ORDER BY id";

/// Lists this instance until it is dropped, and counts the standbys for its metrics.
pub(crate) struct Registration {
    is_ready: Arc<AtomicBool>,
    thread: Option<(Sender<()>, JoinHandle<()>)>,
}

impl Registration {
    pub(crate) fn keep(
        target: &Target,
        database: &str,
        id: &str,
        metrics: Arc<Metrics>,
    ) -> Result<Registration> {
        let config = quick(target.tls.client()?).retry(RetryPolicy::never());
        let config = config.refresh_interval(REFRESH_INTERVAL);
        let pool = config.connect_lazy(target.store(), DATABASE);
        let row = [id, database].map(str::to_owned);
        let mut is_listed = renew(&pool, &row, false);
        let is_ready = Arc::new(AtomicBool::new(true));
        let should_renew = is_ready.clone();
        let (stop, stopped) = bounded::<()>(0);
        let thread = thread::Builder::new().name("dq-instance".to_owned());
        let thread = thread.spawn(move || {
            while stopped
                .recv_timeout(INTERVAL)
                .is_err_and(|it| it.is_timeout())
            {
                is_listed = should_renew.load(Relaxed) && renew(&pool, &row, is_listed);
                if is_listed && let Ok(instances) = Instances::read(&pool, &row[1]) {
                    metrics.set_standbys(instances.standbys.len());
                }
            }
            // Otherwise the row expires.
            if is_listed {
                remove(&pool, &row[0]);
            }
        })?;
        Ok(Registration {
            is_ready,
            thread: Some((stop, thread)),
        })
    }

    /// A standby that cannot keep its copy up to date could not take over, so it lets its row expire.
    pub(crate) fn set_ready(&self, is_ready: bool) {
        self.is_ready.store(is_ready, Relaxed);
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.thread.take() {
            drop(stop);
            let _ = thread.join();
        }
    }
}

/// Takes an instance off the list. If that fails, its row expires.
pub(crate) fn remove(pool: &Pool, id: &str) {
    let _ = pool.execute("DELETE FROM instance WHERE id = ?", (id,));
}

fn renew(pool: &Pool, row: &[String; 2], is_listed: bool) -> bool {
    let prepare = || pool.execute(&format!("{INSTANCE}; {EXPIRE}"), ());
    (is_listed || prepare().is_ok()) && pool.execute(RENEW, row).is_ok()
}

/// Each as `HOST/PID`.
#[derive(Default, Serialize)]
pub(super) struct Instances {
    pub(super) holder: Option<String>,
    pub(super) standbys: Vec<String>,
}

impl Instances {
    pub(super) fn of(target: &Target, database: &str) -> Result<Instances> {
        let pool = target.leader_config()?.connect(target.store(), DATABASE)?;
        Instances::read(&pool, database)
    }

    fn read(pool: &Pool, database: &str) -> Result<Instances> {
        let rows: Vec<(String, bool)> =
            match pool.query(READ, (database,), |row| Ok((row.get(0)?, row.get(1)?))) {
                // The tables do not exist until an instance has run.
                Err(error) if error.sqlite_code() == Some(ERROR) => Vec::new(),
                rows => rows?,
            };
        let mut found = Instances::default();
        for (id, is_holder) in rows {
            let process = id
                .rsplit_once('/')
                .map_or(&*id, |(process, _)| process)
                .escape_debug()
                .to_string();
            if is_holder {
                found.holder = Some(process);
            } else {
                found.standbys.push(process);
            }
        }
        Ok(found)
    }
}
