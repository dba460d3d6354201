//! go-dqlite 1 and 3, dqlite-client and SQLAlchemy write through `dq-server proxy`, while nodes are killed, go silent
//! and are restarted in turn. In the end, what each call was told is compared with what is stored.
//!
//! A longer run: `DQ_PROXY_FAULTS=200 DQ_SEED=7 cargo test --workspace --test clients failover:: -- --nocapture`.

#![cfg(target_os = "linux")]

use std::collections::BTreeMap;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use dq_blackbox::faults::network::Rule;
use dq_blackbox::faults::writers::{Call, Client, SCHEMA, Style, Writers};
use dq_blackbox::faults::{self, CUT, Testbed};
use dq_blackbox::rng::Rng;
use dq_blackbox::servers::{Kind, skip};
use dq_blackbox::testutil::{self, Sql, TIMEOUT, retry, setting, wait_until_current};
use dq_blackbox::{needs, or_return};

const NODES: usize = 3;

/// The time between two calls of a writer.
const PAUSE: Duration = Duration::from_millis(100);

/// The same for those that pause inside their transactions instead.
const SHORT_PAUSE: Duration = Duration::from_millis(1);

const BUSY: i32 = 5;

/// The proxy's code for a write whose outcome it does not know.
const UNKNOWN_OUTCOME: i32 = 10;

#[derive(Debug, Clone, Copy)]
enum Fault {
    Kill(Omen),
    /// All packets to and from a machine are lost.
    Silence(Omen),
    RollingRestart,
}

/// What happens just before a node fails. Under a light load, it would otherwise rarely have a write in flight.
#[derive(Debug, Clone, Copy)]
enum Omen {
    Nothing,
    /// Writes commit, but the proxy does not hear of it.
    LostResponses,
    /// Writes and COMMITs take long, so some have reached a follower and others have not.
    SlowReplication,
}

/// Every run begins with these, which hit the leader.
const FIRST_FAULTS: [Fault; 5] = [
    Fault::Silence(Omen::LostResponses),
    Fault::Kill(Omen::SlowReplication),
    Fault::RollingRestart,
    Fault::Silence(Omen::SlowReplication),
    Fault::Kill(Omen::LostResponses),
];

fn random_fault(rng: &mut Rng) -> Fault {
    let omen = *rng.pick(&[Omen::Nothing, Omen::LostResponses, Omen::SlowReplication]);
    match rng.below(11_u8) {
        0 => Fault::RollingRestart,
        1..=5 => Fault::Kill(omen),
        _ => Fault::Silence(omen),
    }
}

/// A cluster, and the applications by the names of their databases.
struct Scene {
    applications: BTreeMap<String, Writers>,
    testbed: Testbed,
}

impl Scene {
    #[track_caller]
    fn wait_until_all_write(&self) {
        let now = Instant::now();
        for (name, writers) in &self.applications {
            retry(TIMEOUT, || {
                let has_written = writers.have_written_since(now);
                let last_call = || (name, writers.calls().last().cloned());
                has_written.then_some(()).ok_or_else(last_call)
            });
        }
    }

    fn announce(&self, omen: Omen, node: usize) {
        let network = &self.testbed.network;
        match omen {
            Omen::Nothing => return,
            Omen::LostResponses => network.set(node + 1, 0, CUT),
            Omen::SlowReplication => {
                let slow = Rule {
                    delay_us: 60_000,
                    ..Rule::default()
                };
                (1..=NODES).for_each(|other| network.set(node + 1, other, slow));
            }
        }
        // Each writer makes a call meanwhile, unless the machine is busy. No check depends on that.
        thread::sleep(2 * PAUSE);
    }

    /// Causes a fault, checks that all writers carry on during it, and repairs it.
    fn suffer(&mut self, fault: Fault, node: usize) {
        match fault {
            Fault::Kill(omen) => {
                self.announce(omen, node);
                self.testbed.kill(node);
                self.testbed.heal();
                self.restart(node);
            }
            Fault::Silence(omen) => {
                self.announce(omen, node);
                self.testbed.cut_from_all(node);
                self.wait_until_all_write();
                self.testbed.heal();
                wait_until_current(&self.testbed.servers[node]);
            }
            Fault::RollingRestart => {
                for node in (node..node + NODES).map(|it| it % NODES) {
                    self.testbed.servers[node].stop().expect("it stops");
                    self.restart(node);
                }
            }
        }
    }

    fn restart(&mut self, node: usize) {
        self.wait_until_all_write();
        self.testbed.start_again(node);
        wait_until_current(&self.testbed.servers[node]);
    }
}

/// Returns what is wrong with a call, given the ids of its rows in ascending order.
fn violation(call: &Call, style: Style, ids: &[i64]) -> Option<&'static str> {
    match &call.result {
        Ok(_) if ids.len() < style.rows() => Some("acknowledged, but lost"),
        Ok(_) if ids.len() > style.rows() => Some("applied more than once"),
        Ok(id) if ids.last() != Some(id) => Some("the result names another row"),
        Ok(_) => None,
        // One node fails at a time, so the next leader always knows.
        Err((UNKNOWN_OUTCOME, _)) => Some("the outcome is unknown"),
        Err(_) if style == Style::Hasty && ids.len() < 2 => None,
        Err(_) if !ids.is_empty() => Some("failed, but stored"),
        // On a busy machine, a transaction can hold the lock for longer than the others wait.
        Err((BUSY, _)) => None,
        Err(_) if matches!(style, Style::Transaction | Style::Scripted | Style::Locked) => None,
        Err(_) => Some("a single statement failed"),
    }
}

/// Compares an application's calls with its rows, and returns what is wrong.
fn violations(calls: &[Call], styles: &[Style], rows: Vec<(i64, usize, usize)>) -> Vec<String> {
    let mut stored: BTreeMap<_, Vec<i64>> = BTreeMap::new();
    for (id, writer, call) in rows {
        stored.entry((writer, call)).or_default().push(id);
    }
    let mut found = Vec::new();
    // The newest row of each writer's calls so far.
    let mut newest = vec![0; styles.len()];
    for call in calls {
        let ids = stored.remove(&(call.writer, call.number));
        let (style, ids) = (styles[call.writer], ids.unwrap_or_default());
        let is_overtaken = call.result.is_ok() && ids.first() < Some(&newest[call.writer]);
        newest[call.writer] = ids.iter().copied().fold(newest[call.writer], i64::max);
        let order = is_overtaken.then_some("an earlier call was applied after this one");
        if let Some(what) = violation(call, style, &ids).or(order) {
            found.push(format!("{what}: {style:?}, {call:?}, rows {ids:?}"));
        }
    }
    found.extend(stored.keys().map(|key| format!("no call wrote {key:?}")));
    found
}

#[test]
fn writes_through_the_proxy_run_once_whichever_node_fails() {
    use Style::{Hasty, Locked, Prepared, Returning, Scripted, Statement, Transaction};

    let python = or_return!(testutil::python("dqlite-client and SQLAlchemy"));
    needs!(Kind::Dq, "go");
    if let Err(error) = faults::possible() {
        return skip(&error.to_string());
    }
    // The build may need the network, which this thread is about to leave.
    let programs = tempfile::tempdir().expect("a directory");
    let [go1, go3] = Client::in_go(programs.path()).expect("the Go program is built");
    let [dqlite_client, sqlalchemy] = Client::in_python(Path::new(python.get_program()));
    let in_go = [Statement, Prepared, Returning, Transaction, Hasty, Hasty];
    let clients: [(&Client, &[Style], Duration); 8] = [
        (&go1, &in_go, PAUSE),
        (&go3, &in_go, PAUSE),
        (
            &dqlite_client,
            &[Statement, Transaction, Hasty, Hasty],
            PAUSE,
        ),
        (&sqlalchemy, &[Transaction, Transaction], PAUSE),
        // These hold the lock nearly all the time, so they have databases of their own.
        (&go1, &[Scripted], SHORT_PAUSE),
        (&go3, &[Scripted], SHORT_PAUSE),
        (&go3, &[Locked, Locked], SHORT_PAUSE),
        (&dqlite_client, &[Locked, Locked, Scripted], SHORT_PAUSE),
    ];

    let seed = setting("DQ_SEED").unwrap_or(1);
    println!("seed {seed}");
    // With frequent snapshots, a restarted node knows the outcomes of recent writes only.
    let arguments = ["--roles=off", "--snapshot-threshold=256"];
    let testbed = Testbed::start(NODES, 0, &arguments, seed);
    let proxy = testutil::proxy(&testbed.servers);
    let start = |(client, styles, pause): (&Client, &[Style], Duration)| {
        let database = format!("{}-{:?}", client.name, styles[0]);
        testutil::pool(&testbed.servers, &database).run_until_done(SCHEMA);
        let mut command = client.command(&[proxy.address().to_owned()], &database, pause);
        command.env("WRITER_TIMEOUT", TIMEOUT.as_secs().to_string());
        (database, Writers::start(command, styles))
    };
    let mut scene = Scene {
        applications: clients.map(start).into(),
        testbed,
    };
    scene.wait_until_all_write();

    let mut rng = Rng::new(seed);
    let count = setting("DQ_PROXY_FAULTS").map_or(FIRST_FAULTS.len(), |count| count as usize);
    for number in 0..count {
        let leader = scene.testbed.leader(TIMEOUT).expect("there is a leader");
        let (fault, node) = match FIRST_FAULTS.get(number) {
            Some(&fault) => (fault, leader),
            None if rng.percent(80) => (random_fault(&mut rng), leader),
            None => (random_fault(&mut rng), rng.below(NODES)),
        };
        println!("fault {number}: {fault:?} at node {node}, while node {leader} leads");
        scene.suffer(fault, node);
    }
    scene.wait_until_all_write();

    let mut found = Vec::new();
    for (name, writers) in &mut scene.applications {
        let calls = writers.finish();
        let mut errors = BTreeMap::new();
        for (code, _) in calls.iter().filter_map(|call| call.result.as_ref().err()) {
            *errors.entry(code).or_insert(0) += 1;
        }
        println!("{name}: {} calls; errors by code: {errors:?}", calls.len());
        let pool = testutil::pool(&scene.testbed.servers, name);
        let rows = pool.rows("SELECT id, writer, call FROM t ORDER BY id");
        let wrong = violations(&calls, &writers.styles, rows);
        found.extend(wrong.iter().map(|what| format!("{name}: {what}")));
    }
    let (found, log) = (found.join("\n"), proxy.log());
    assert!(
        found.is_empty(),
        "seed {seed}:\n{found}\nthe proxy's log:\n{log}"
    );
}
