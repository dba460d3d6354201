//! A change of the leader, without a proxy, repeats no write and stores no half transaction.

use std::thread;
use std::time::Duration;

use dq_blackbox::go_caller::Arg::Integer;
use dq_blackbox::go_caller::{Answer, CLIENTS, Caller};
use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::{
    self, Sql, TIMEOUT, leader_of, retry, voters, wait_for, wait_until_current,
};
use dq_blackbox::{assert_contains, needs};
use dq_wire::codes::wire::{ABORT_ROLLBACK, BUSY_SNAPSHOT, IOERR};

use super::{caller, library};

const WRITE: &str = "INSERT INTO t VALUES (?)";

struct Scene {
    go: Caller,
    servers: Vec<Server>,
}

impl Scene {
    fn start(kind: Kind, client: &str) -> Scene {
        let options = match kind {
            Kind::Dq => Options::default(),
            Kind::C => library(),
        };
        let servers = voters(&[kind; 3], &options.latency_ms(50));
        testutil::pool(&servers, "app").run_until_done("CREATE TABLE IF NOT EXISTS t (n)");
        let go = caller(client, &servers);
        Scene { go, servers }
    }

    fn count(&self, n: i64) -> i64 {
        testutil::pool(&self.servers, "app")
            .number(&format!("SELECT count(*) FROM t WHERE n = {n}"))
    }

    /// Sends a write that the paused followers only see after `fault` has hit the leader.
    fn write_in_doubt(&mut self, method: &str, n: i64, fault: fn(&mut Server)) -> Answer {
        self.servers.iter().for_each(wait_until_current);
        self.go.ok("keep", WRITE);
        let leader = leader_of(&self.servers);
        let followers = [1, 2].map(|offset| (leader + offset) % 3);
        for follower in followers {
            self.servers[follower].pause().expect("it runs");
        }
        self.go.send(method, WRITE, &[Integer(n)]);
        fault(&mut self.servers[leader]);
        for follower in followers {
            self.servers[follower].resume().expect("it runs");
        }
        let answer = self.go.receive();
        if self.servers[leader].pid().is_none() {
            self.servers[leader].start_again().expect("it starts");
        }
        answer
    }

    /// Repeats a fault until it has hit a write at the right moment, which a busy machine can miss. Returns the write's number.
    fn hit_a_write(&mut self, method: &str, first: i64, fault: fn(&mut Server)) -> i64 {
        for n in first..first + 10 {
            let answer = self.write_in_doubt(method, n, fault);
            let count = self.count(n);
            let Err((code, message)) = answer else {
                assert_eq!(count, 1, "{method}");
                continue;
            };
            assert!(code == IOERR && count <= 1, "{count} rows: {message}");
            assert_contains!(message, "may have been carried out");
            return n;
        }
        panic!("{method}: no write was in doubt");
    }

    fn hand_over(&self) {
        retry(TIMEOUT, || testutil::cluster(&self.servers).transfer(None));
    }
}

fn on_server_and_library(test: impl Fn(&mut Scene)) {
    needs!(Kind::Dq, "go");
    for kind in [Kind::Dq, Kind::C] {
        println!("{kind:?}");
        // go-dqlite 1 repeats nothing after the end of a connection.
        test(&mut Scene::start(kind, CLIENTS[2]));
    }
}

#[test]
fn write_is_not_repeated_when_its_leader_steps_down() {
    on_server_and_library(|scene| {
        scene.hit_a_write("exec", 0, |leader| {
            wait_for(TIMEOUT, "the leader steps down", || {
                leader.probe_leader().is_ok_and(|it| it != leader.address())
            });
        });
    });
}

#[test]
fn write_is_not_repeated_when_its_leader_crashes() {
    on_server_and_library(|scene| {
        for (method, first) in [("exec", 0), ("kept", 100)] {
            let n = scene.hit_a_write(method, first, |leader| {
                thread::sleep(Duration::from_millis(100));
                leader.kill().expect("it runs");
            });
            // A program that means to run it again can do so.
            let before = scene.count(n);
            assert_eq!(scene.go.call(method, WRITE, &[Integer(n)]), Ok("1".into()));
            assert_eq!(scene.count(n), before + 1);
        }
    });
}

#[test]
fn script_is_not_repeated_when_its_leader_crashes_in_a_later_statement() {
    on_server_and_library(|scene| {
        let script = "INSERT INTO t VALUES (1); CREATE TEMP TABLE slow AS WITH RECURSIVE c(n) AS \
            (SELECT 1 UNION ALL SELECT n + 1 FROM c WHERE (SELECT count(*) FROM t) = 1) SELECT max(n) FROM c";
        scene.go.send("exec", script, &[]);
        wait_for(TIMEOUT, "the first statement commits", || {
            scene.count(1) == 1
        });
        // By then, followers take an ordinary write for answered.
        thread::sleep(Duration::from_millis(1_500));
        let leader = leader_of(&scene.servers);
        scene.servers[leader].kill().expect("it runs");
        let code = scene.go.receive().map_err(|error| error.0);
        assert_eq!((code, scene.count(1)), (Err(IOERR), 1));
    });
}

#[test]
fn script_that_has_been_answered_is_not_refused_after_a_crash() {
    on_server_and_library(|scene| {
        let script = "INSERT INTO t VALUES (1); CREATE TABLE IF NOT EXISTS t (n)";
        scene.go.ok("exec", script);
        // Its entry follows the one that ends the script.
        testutil::pool(&scene.servers, "app").run("INSERT INTO t VALUES (2)");
        let leader = leader_of(&scene.servers);
        scene.servers[leader].kill().expect("it runs");
        scene.go.ok("exec", script);
        assert_eq!(scene.count(1), 2);
    });
}

#[test]
fn same_write_is_not_refused_after_a_handover_or_a_stop() {
    needs!(Kind::Dq, "go");
    let mut scene = Scene::start(Kind::Dq, CLIENTS[1]);
    let write = "INSERT INTO t VALUES (1)";
    scene.go.ok("exec", write);
    scene.hand_over();
    scene.go.ok("exec", write);
    let leader = leader_of(&scene.servers);
    scene.servers[leader].stop().expect("it stops");
    scene.go.ok("exec", write);
    assert_eq!(scene.count(1), 3);
}

#[test]
fn transaction_that_was_begun_in_sql_stays_lost_after_a_handover() {
    needs!(Kind::Dq, "go");
    for client in CLIENTS {
        let mut scene = Scene::start(Kind::Dq, client);
        scene.go.ok("exec", "BEGIN; INSERT INTO t VALUES (1)");
        scene.hand_over();
        let go = &mut scene.go;
        let message = go.fails(BUSY_SNAPSHOT, "exec", WRITE, &[Integer(1)]);
        assert_contains!(message, "database is locked");
        go.fails(ABORT_ROLLBACK, "prepared", WRITE, &[Integer(1)]);
        go.ok("exec", "ROLLBACK");
        go.ok("exec", "INSERT INTO t VALUES (2)");
        assert_eq!([1, 2].map(|n| scene.count(n)), [0, 1], "{client}");
    }
}

#[test]
fn stopping_leader_tells_a_transaction_that_it_is_lost() {
    needs!(Kind::Dq, "go");
    let mut scene = Scene::start(Kind::Dq, CLIENTS[2]);
    scene.go.ok("exec", "BEGIN");
    let leader = leader_of(&scene.servers);
    let Scene { go, servers } = &mut scene;
    thread::scope(|scope| {
        let stop = scope.spawn(|| servers[leader].stop());
        let error = loop {
            let has_stopped = stop.is_finished();
            match go.call("exec", WRITE, &[Integer(1)]) {
                Ok(_) => assert!(!has_stopped, "the write has run on its own"),
                Err(error) => break error,
            }
        };
        assert_eq!(error.0, BUSY_SNAPSHOT, "{error:?}");
        stop.join().expect("no panic").expect("it stops");
    });
    assert_eq!(scene.count(1), 0);
}

/// Its programs retry a transaction after `ErrBadConn`.
#[test]
fn library_reports_a_lost_transaction_as_c_dqlite() {
    needs!("go");
    let mut scene = Scene::start(Kind::C, CLIENTS[0]);
    scene.go.ok("begin", "");
    scene.go.ok("exec", "INSERT INTO t VALUES (1)");
    scene.hand_over();
    assert_contains!(
        scene.go.fails(0, "exec", WRITE, &[Integer(1)]),
        "bad connection"
    );
}
