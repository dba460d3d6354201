//! The seeded test of continuous backups, for any kind of target, and helpers for other tests of them.
//!
//! Two writers each change two databases, one step at a time, and record every state. Meanwhile leaders with different
//! clocks are killed or stopped, and the target fails. Whatever is restored has to be one of the recorded states, from no
//! later than the time that was asked for.

pub mod follower;
pub mod restarts;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::thread::sleep;
use std::time::{Duration, SystemTime};

use dq_client::Pool;

use crate::program::{Run, dq_server};
use crate::rng::Rng;
use crate::servers::{Options, Server};
use crate::testutil::{self, Sql, leader_of, retry};

/// A local S3 is slow on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(240);

/// The error of the clocks of nodes 2 and 3. It is longer than the test, so a time tells which clock showed it.
const SKEW: Duration = Duration::from_secs(7200);

/// The rows of each database that has its table.
type State = BTreeMap<String, BTreeMap<i64, String>>;

/// The value of `--backup-to`, and the environment that it needs.
#[derive(Debug)]
pub struct Location {
    pub path: String,
    pub environment: Vec<(OsString, OsString)>,
}

impl Location {
    /// Creates the directory if necessary.
    pub fn directory(path: &Path) -> Location {
        std::fs::create_dir_all(path).expect("created");
        Location {
            path: path.display().to_string(),
            environment: Vec::new(),
        }
    }

    /// Makes a node back up its changes here.
    pub fn options(&self, mut options: Options, every: &str) -> Options {
        options.environment.extend(self.environment.clone());
        options.with(&["--backup-to", &self.path, "--backup-changes-every", every])
    }

    /// Returns a command that ends with this location.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = dq_server(arguments);
        command.arg(&self.path).envs(self.environment.clone());
        command
    }

    /// Returns the start and end of each period of this kind that `list-backups` shows.
    pub fn periods(&self, kind: &str) -> Vec<(SystemTime, SystemTime)> {
        let (_, listed, _) = self.command(&["list-backups"]).streams();
        let period = |line: &str| {
            let mut words = line.strip_prefix(kind)?.split_whitespace();
            let mut time = || humantime::parse_rfc3339(words.next()?).ok();
            time().zip(time())
        };
        listed.lines().filter_map(period).collect()
    }

    /// Restores this time, or the latest, into files. Returns the rows of their tables `t (id, v)`, and the time reached.
    ///
    /// # Errors
    /// The output of the failed command, which has left nothing behind.
    pub fn restore(&self, at: Option<SystemTime>) -> Result<(State, SystemTime), String> {
        let dir = tempfile::tempdir().expect("a directory");
        let to = dir.path().join("out");
        let when = at.map_or("--latest".to_owned(), |at| format!("--at={}", text(at)));
        let mut restore = self.command(&["restore", &when]);
        let (succeeds, output) = restore
            .arg("--to")
            .arg(&to)
            .env("TMPDIR", dir.path())
            .outcome();
        assert_eq!(
            crate::directory::names(dir.path()).len(),
            usize::from(succeeds),
            "{output}"
        );
        if !succeeds {
            return Err(output);
        }
        let reached = output
            .lines()
            .find_map(|it| it.strip_prefix("restored to "));
        let reached = humantime::parse_rfc3339(reached.expect(&output)).expect(&output);
        let mut names = crate::directory::names(&to);
        names.retain(|name| !name.starts_with('.'));
        let read = |name: String| {
            rows(&to.join(&name))
                .expect("readable")
                .map(|rows| (name, rows))
        };
        Ok((names.into_iter().filter_map(read).collect(), reached))
    }
}

fn rows(file: &Path) -> rusqlite::Result<Option<BTreeMap<i64, String>>> {
    let db = rusqlite::Connection::open(file)?;
    let check: String = db.query_row("PRAGMA integrity_check", (), |row| row.get(0))?;
    assert_eq!(check, "ok");
    if !db.prepare("SELECT 1 FROM sqlite_schema")?.exists(())? {
        return Ok(None);
    }
    let mut query = db.prepare("SELECT id, trim(v) FROM t")?;
    let rows = query.query_map((), |row| Ok((row.get(0)?, row.get(1)?)))?;
    rows.collect::<Result<_, _>>().map(Some)
}

/// Formats a time as `dq-server` does.
pub fn text(time: SystemTime) -> String {
    humantime::format_rfc3339_millis(time).to_string()
}

/// Gives a node a wall clock that is wrong by this many seconds. The library for that is built in `dir`.
pub fn with_skew(mut options: Options, seconds: i64, dir: &Path) -> Options {
    let library = dir.join(format!("skew{seconds}.so"));
    Command::new("cc")
        .args(["-shared", "-fPIC", "-Wall", "-Werror", "-o"])
        .arg(&library)
        .arg(format!("-DSKEW={seconds}"))
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("src/point_in_time/skewed_clock.c"))
        .succeeds();
    options
        .environment
        .push(("LD_PRELOAD".into(), library.into()));
    options
}

/// Returns the true time at which one of the three clocks showed this one.
fn true_time(shown: SystemTime) -> SystemTime {
    match shown.elapsed() {
        Ok(age) if age > SKEW / 2 => shown + SKEW,
        Err(ahead) if ahead.duration() > SKEW / 2 => shown - SKEW,
        _ => shown,
    }
}

struct Writer {
    pools: [(String, Pool); 2],
    /// Each state of its databases, and when the step that led to it began.
    states: Mutex<Vec<(State, SystemTime)>>,
}

impl Writer {
    fn new(servers: &[Server], names: [&str; 2]) -> Writer {
        Writer {
            pools: names.map(|name| (name.to_owned(), testutil::pool(servers, name))),
            states: Mutex::new(vec![(State::new(), SystemTime::UNIX_EPOCH)]),
        }
    }

    /// Takes one step, which may safely be repeated if its outcome is unknown.
    fn step(&self, rng: &mut Rng) {
        let mut states = self.states.lock().expect("not poisoned");
        let (mut state, number) = (states[states.len() - 1].0.clone(), states.len());
        let ((name, pool), id) = (rng.pick(&self.pools), rng.below(60_i64));
        let sql = match (state.get_mut(name), rng.below(40)) {
            (None, _) => {
                state.insert(name.clone(), BTreeMap::new());
                "CREATE TABLE IF NOT EXISTS t (id INTEGER PRIMARY KEY, v UNIQUE)".to_owned()
            }
            (Some(_), 0) => {
                state.remove(name);
                "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT".to_owned()
            }
            (Some(_), 2..5) => "VACUUM".to_owned(),
            (Some(rows), 5..8) => {
                rows.retain(|other, _| *other <= id);
                format!("DELETE FROM t WHERE id > {id}")
            }
            (Some(rows), _) => {
                rows.insert(id, number.to_string());
                let width = rng.between(1, 6000);
                format!("REPLACE INTO t VALUES ({id}, printf('%{width}d', {number}))")
            }
        };
        states.push((state, SystemTime::now()));
        drop(states);
        pool.run_until_done(&sql);
        sleep(Duration::from_millis(20));
    }

    fn last_step(&self) -> usize {
        self.states.lock().expect("not poisoned").len() - 1
    }

    /// Returns the last step up to `reached` after which its databases were as restored. There has to be one.
    fn step_of(&self, restored: &State, reached: SystemTime) -> usize {
        let mut own = restored.clone();
        own.retain(|name, _| self.pools.iter().any(|(other, _)| other == name));
        let (states, time) = (
            self.states.lock().expect("not poisoned"),
            true_time(reached),
        );
        let step = states
            .iter()
            .rposition(|(state, began)| *state == own && *began <= time);
        step.unwrap_or_else(|| panic!("by {}, there was no state {own:?}", text(reached)))
    }
}

/// Waits until the latest restorable state has every step that has begun.
fn catch_up(location: &Location, writers: &[Writer; 2]) {
    let wanted = writers.each_ref().map(Writer::last_step);
    retry(TIMEOUT, || {
        sleep(Duration::from_millis(300));
        let (state, reached) = location.restore(None)?;
        let found = writers.each_ref().map(|it| it.step_of(&state, reached));
        let is_current = found[0] >= wanted[0] && found[1] >= wanted[1];
        is_current
            .then_some(())
            .ok_or(format!("{found:?} of {wanted:?}"))
    });
}

/// Runs the seeded test, and restores about this many moments. `set_outage` makes the target fail, or work again.
pub fn check_random_history(location: &Location, moments: usize, mut set_outage: impl FnMut(bool)) {
    let seed = testutil::setting("DQ_SEED").unwrap_or(1);
    println!("DQ_SEED={seed}");
    let (mut rng, dir) = (Rng::new(seed), tempfile::tempdir().expect("a directory"));
    let skew = SKEW.as_secs() as i64;
    let mut servers = testutil::joined([(1, 0), (2, -skew), (3, skew)].map(|(id, skew)| {
        let options = Options::with_roles(id).latency_ms(100);
        let options = options.with(&["--backup-every=5s", "--backup-keep=1000"]);
        location.options(with_skew(options, skew, dir.path()), "200ms")
    }));
    let writers = [["a", "b"], ["c", "d"]].map(|names| Writer::new(&servers, names));
    // So that there is always something to restore.
    testutil::pool(&servers, "idle").run_until_done("CREATE TABLE IF NOT EXISTS t (id, v)");
    let steps = writers.each_ref().map(|writer| {
        let mut rng = rng.fork();
        move || writer.step(&mut rng)
    });
    testutil::repeat_during(steps, || {
        // Whether the target fails, and how the leader ends.
        type End = fn(&mut Server) -> std::io::Result<()>;
        let (kill, stop): (End, End) = (Server::kill, Server::stop);
        for (is_down, end) in [
            (true, None),
            (false, Some(kill)),
            (true, Some(kill)),
            (false, Some(stop)),
        ] {
            catch_up(location, &writers);
            set_outage(is_down);
            // Writes go on during an outage.
            let goal = writers[0].last_step() + 20 + rng.below(30_usize);
            testutil::wait_for(TIMEOUT, "writes", || writers[0].last_step() >= goal);
            if let Some(end) = end {
                let leader = leader_of(&servers);
                end(&mut servers[leader]).expect("it ends");
                retry(TIMEOUT, || testutil::cluster(&servers).leader());
                servers[leader].start_again().expect("it starts");
            }
            set_outage(false);
        }
        // The clock that is ahead is followed by the one that is behind.
        for id in [3, 2] {
            retry(TIMEOUT, || match testutil::cluster(&servers).leader()?.id {
                leader if leader == id => Ok(()),
                _ => testutil::cluster(&servers).transfer(Some(id)),
            });
            sleep(Duration::from_secs(1));
            catch_up(location, &writers);
        }
    });
    catch_up(location, &writers);
    testutil::kill_all(&mut servers);

    let periods = location.periods("restorable");
    assert!(periods.len() >= 4, "{periods:?}");
    for &(start, end) in &periods {
        let length = end.duration_since(start).expect("in order").as_millis() as u64;
        let within = (0..moments / periods.len()).map(|_| rng.between(0, length));
        for millis in within.chain([0, length]) {
            let at = start + Duration::from_millis(millis);
            let (state, reached) = location.restore(Some(at)).expect("it is covered");
            assert!(start <= reached && reached <= at && (at < end || reached == end));
            for writer in &writers {
                writer.step_of(&state, reached);
            }
        }
        let before = start - Duration::from_millis(1);
        if !periods.iter().any(|(_, end)| *end == before) {
            let error = location.restore(Some(before)).expect_err("not covered");
            crate::assert_contains!(error, "nearest restorable time", &text(start));
        }
    }
}
