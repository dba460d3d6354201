//! What a change of leader uploads, and how soon writes can be restored again.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::thread::{self, sleep};
use std::time::{Duration, Instant, SystemTime};

use dq_blackbox::point_in_time::Location;
use dq_blackbox::rng::Rng;
use dq_blackbox::servers::{self, Server};
use dq_blackbox::testutil::{self, leader_of, retry, wait_for};

use super::Options;
use super::node::{DATABASE, TIMEOUT, published, restore};
use super::workload::{self, UPDATE, UPDATES_PER_SECOND};
use crate::document;
use crate::measurements::grouped;

/// How long uploads are still counted after coverage has resumed.
const AFTERMATH: Duration = Duration::from_secs(2);

/// The old leader takes its last tick within this time of the election, and that one must not count.
const LAST_TICK: Duration = Duration::from_millis(500);

type End = fn(&mut Server) -> io::Result<()>;

pub(super) fn measure(options: &Options) -> io::Result<String> {
    let columns = ["Uploaded (kB)", "Of the data (%)", "Covered again (s)"];
    let mut text = format!(
        "Three nodes, up to {UPDATES_PER_SECOND} updates a second. The time runs from the signal until the new leader's \
         first writes can be restored.\nThe upload is everything stored in that time and the {} s after it.\n\n{}",
        AFTERMATH.as_secs(),
        document::head("Data and leader", columns)
    );
    for mb in [options.size, options.large] {
        let dir = tempfile::tempdir_in(options.dir.canonicalize()?)?;
        let store = dir.path().join("store");
        let mut servers = start(dir.path(), &store, mb)?;
        let (pool, mut random) = (testutil::pool(&servers, DATABASE), Rng::new(1));
        let mut update = || {
            let values = workload::update(&mut random, mb);
            retry(TIMEOUT, || pool.execute(UPDATE, values.clone()));
            sleep(Duration::from_secs(1) / UPDATES_PER_SECOND);
        };
        for (name, end) in [("stopped", Server::stop as End), ("killed", Server::kill)] {
            let mut result = None;
            testutil::repeat_during([&mut update], || {
                result = Some(change_leader(&mut servers, &store, end));
            });
            let (bytes, time) = result.expect("it has run")?;
            let cells = [
                grouped(bytes as f64 / 1e3),
                format!("{:.2}", bytes as f64 / 1e4 / f64::from(mb)),
                format!("{:.1}", time.as_secs_f64()),
            ];
            text += &document::row(&format!("{mb} MB, {name}"), cells);
        }
        let checksum = pool.query_one(workload::CHECKSUM, ());
        // That stores its last changes.
        let leader = leader_of(&servers);
        servers[leader].stop()?;
        drop(servers);
        restore(dir.path(), &store, checksum.map_err(io::Error::other)?)?;
    }
    Ok(text)
}

/// Starts three nodes with so many MB of data, and waits for their full backup.
fn start(dir: &Path, store: &Path, mb: u32) -> io::Result<Vec<Server>> {
    let mut servers = testutil::joined((1..=3).map(|id| servers::Options {
        deadline: TIMEOUT,
        ..servers::Options::stock(id).parent_dir(dir)
    }));
    let pool = testutil::pool(&servers, DATABASE);
    for sql in workload::fill(mb) {
        pool.execute(&sql, ()).map_err(io::Error::other)?;
    }
    // Backups begin only now, or the data would be uploaded as changes.
    testutil::kill_all(&mut servers);
    std::fs::create_dir(store)?;
    for server in &mut servers {
        let to = format!("--backup-to={}", store.display());
        server.set_arguments(vec![to, "--backup-changes-every=1s".to_owned()]);
        server.start_again()?;
    }
    wait_for_coverage(store, SystemTime::UNIX_EPOCH);
    Ok(servers)
}

/// Returns the bytes uploaded, and the time until coverage resumed.
fn change_leader(servers: &mut [Server], store: &Path, end: End) -> io::Result<(u64, Duration)> {
    servers.iter().for_each(testutil::wait_until_current);
    wait_for_coverage(store, SystemTime::now());
    let (leader, before, began) = (leader_of(servers), files(store), Instant::now());
    let (cluster, id) = (testutil::cluster(&*servers), servers[leader].id());
    // A process may take seconds to exit after it has handed over.
    let (time, mut added) = thread::scope(|scope| {
        let ending = scope.spawn(|| end(&mut servers[leader]));
        wait_for(TIMEOUT, "a new leader", || {
            cluster.leader().is_ok_and(|it| it.id != id)
        });
        wait_for_coverage(store, SystemTime::now() + LAST_TICK);
        let time = began.elapsed();
        sleep(AFTERMATH);
        let after = files(store);
        ending.join().expect("no panic").map(|()| (time, after))
    })?;
    added.retain(|path, _| !before.contains_key(path));
    servers[leader].start_again()?;
    Ok((added.values().sum(), time))
}

fn wait_for_coverage(store: &Path, time: SystemTime) {
    let location = Location::directory(store);
    wait_for(TIMEOUT, "coverage", || {
        sleep(Duration::from_millis(50));
        let periods = location.periods("restorable");
        periods.iter().any(|(_, end)| *end > time)
    });
}

/// Returns the size of each file in a tree.
fn files(path: &Path) -> BTreeMap<PathBuf, u64> {
    match path.metadata() {
        Ok(file) if file.is_file() => [(path.to_owned(), file.len())].into(),
        _ => published(path).flat_map(|path| files(&path)).collect(),
    }
}
