//! `--reads local`, mostly on a node that lags on request.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use dq_client::internals::pages::PageClient;
use dq_client::{Config, Role};

use super::relay::Relay;
use super::*;

const LOCAL: &str = "--reads=local";

/// A sole voter, and a standby behind a relay. Both have `n = 1`.
struct Pair {
    leader: Server,
    standby: Server,
    relay: Arc<Relay>,
}

impl Pair {
    fn start() -> Pair {
        let leader = testutil::single(&[]);
        let options = Options::default().id(2).with(&["--snapshot-threshold=16"]);
        let (relay, options) = Relay::in_front_of(options);
        let standby = testutil::start(Kind::Dq, options);
        testutil::cluster([&leader])
            .add(2, standby.address(), Role::Standby)
            .expect("added");
        testutil::pool([&leader], "db").run("CREATE TABLE t AS SELECT 1 AS n");
        wait_until_current(&standby);
        Pair {
            leader,
            standby,
            relay,
        }
    }

    /// Sets `n = 2` on the leader only.
    fn leave_standby_behind(&self) {
        self.relay.lags.store(true, SeqCst);
        testutil::pool([&self.leader], "db").run("UPDATE t SET n = 2");
    }
}

fn wait_until_current(server: &Server) {
    // Without time for a second attempt, the client cannot move to another node.
    let config = Config::new().acquire_timeout(Duration::ZERO);
    testutil::retry(TIMEOUT, || {
        PageClient::new(config.clone(), testutil::store([server]))
            .reader("db")
            .pin(None)
    });
}

/// The `sqlite3` shell, on a machine of its own.
struct Shell {
    program: Running,
    _machine: Machine,
}

impl Shell {
    fn start(mode: &str, servers: [&Server; 2], options: &[&str]) -> Shell {
        let machine = Machine::new(mode, servers);
        let command = machine.exec(
            options,
            &["sqlite3", "-bail", "-cmd", ".timeout 60000", "db/db"],
        );
        Shell {
            program: Running::start(command),
            _machine: machine,
        }
    }

    /// Runs statements, and then returns `n`.
    #[track_caller]
    fn after(&mut self, sql: &str) -> String {
        self.program
            .send(&format!("{sql} SELECT 'n is ' || n FROM t;"));
        self.program.expect("n is ")
    }

    #[track_caller]
    fn read(&mut self) -> String {
        self.after("")
    }
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn programs_read_and_start_without_a_leader() {
    in_both_modes(|mode| {
        let mut pair = Pair::start();
        let mut shell = Shell::start(mode, [&pair.standby, &pair.leader], &[LOCAL]);
        assert_eq!(shell.after("UPDATE t SET n = 2;"), "2");
        wait_until_current(&pair.standby);
        pair.leader.kill().expect("killed");
        assert_eq!(shell.read(), "2");
        let machine = Machine::new(mode, [&pair.standby]);
        let mut new = machine.sh(&[], "ls db; sqlite3 db/db 'SELECT n FROM t'");
        assert_eq!(new.env("DQ_SQLITE_READS", "local").succeeds(), "db\n2\n");
    });
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn commit_waits_until_the_other_programs_of_its_node_see_it() {
    in_both_modes(|mode| {
        let pair = Pair::start();
        // On a stalled machine the programs leave the standby, and the attempt proves nothing.
        wait_for(2 * TIMEOUT, "a commit waits", || {
            let [mut writer, mut reader] =
                [(); 2].map(|()| Shell::start(mode, [&pair.standby, &pair.leader], &[LOCAL]));
            reader.read();
            let written = writer.after("BEGIN; UPDATE t SET n = n + 1;");
            pair.relay.lags.store(true, SeqCst);
            writer.program.send("COMMIT; SELECT 'done';");
            let early = writer
                .program
                .lines
                .recv_timeout(Duration::from_millis(500));
            pair.relay.lags.store(false, SeqCst);
            early.is_err() && writer.program.expect("done").is_empty() && reader.read() == written
        });
    });
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn connection_does_not_go_back_in_time_on_another_node() {
    in_both_modes(|mode| {
        let mut pair = Pair::start();
        pair.leave_standby_behind();
        let mut shell = testutil::retry(TIMEOUT, || {
            let mut shell = Shell::start(mode, [&pair.leader, &pair.standby], &[LOCAL]);
            (shell.read() == "2")
                .then_some(shell)
                .ok_or("it has left the leader")
        });
        pair.leader.kill().expect("killed");
        assert_eq!(
            Shell::start(mode, [&pair.standby, &pair.leader], &[LOCAL]).read(),
            "1"
        );
        shell.program.send("SELECT 'n is ' || n FROM t;");
        std::thread::sleep(Duration::from_millis(500));
        pair.relay.lags.store(false, SeqCst);
        testutil::lead_again(&mut pair.leader);
        assert_eq!(shell.program.expect("n is "), "2");
    });
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn idle_program_stays_on_its_node_after_a_restart() {
    in_both_modes(|mode| {
        // On a stalled machine the program leaves the standby anyway.
        wait_for(2 * TIMEOUT, "a read from the standby", || {
            let mut pair = Pair::start();
            let mut shell = Shell::start(mode, [&pair.standby, &pair.leader], &[LOCAL]);
            shell.read();
            pair.standby.kill().expect("killed");
            pair.standby.start_again().expect("started");
            wait_until_current(&pair.standby);
            pair.leave_standby_behind();
            shell.read() == "1"
        });
    });
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn unchanged_write_fails_on_an_unconfirmed_leader() {
    in_both_modes(|mode| {
        let pair = Pair::start();
        testutil::cluster([&pair.leader])
            .assign(2, Role::Voter)
            .expect("promoted");
        let machine = Machine::new(mode, [&pair.leader]);
        let delete =
            "sqlite3 -cmd '.timeout 600000' db/db 'SELECT n FROM t' 'DELETE FROM t WHERE n = 2'";
        machine.sh(&[LOCAL], delete).succeeds();
        pair.relay.lags.store(true, SeqCst);
        let (status, output, errors) = machine
            .sh(&[LOCAL], delete)
            .env("DQ_SQLITE_TIMEOUT_MS", "2000")
            .streams();
        assert_eq!((status, output.as_str()), (Some(10), "1\n"), "{errors}");
        pair.relay.lags.store(false, SeqCst);
        machine.sh(&[LOCAL], delete).succeeds();
    });
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn writer_starts_from_the_latest_version() {
    in_both_modes(|mode| {
        let pair = Pair::start();
        pair.leave_standby_behind();
        let mut shell = Shell::start(mode, [&pair.standby, &pair.leader], &[LOCAL]);
        shell.read();
        assert_eq!(shell.after("UPDATE t SET n = n + 10;"), "12");
    });
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn single_instance_catches_up_first() {
    in_both_modes(|mode| {
        let pair = Pair::start();
        pair.leave_standby_behind();
        let options = [LOCAL, "--single=app", "--lease=1h"];
        assert_eq!(
            Shell::start(mode, [&pair.standby, &pair.leader], &options).read(),
            "2"
        );
    });
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn default_mode_is_linearizable() {
    in_both_modes(|mode| {
        let pair = Pair::start();
        pair.leave_standby_behind();
        assert_eq!(
            Shell::start(mode, [&pair.standby, &pair.leader], &[]).read(),
            "2"
        );
    });
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn restarted_node_and_spare_serve_no_local_reads() {
    in_both_modes(|mode| {
        let mut pair = Pair::start();
        // The node restarts from a snapshot in which it is a member, and which lacks the last writes.
        let pool = testutil::pool([&pair.leader], "db");
        (0..20).for_each(|_| {
            pool.run("UPDATE t SET n = n + 1");
        });
        wait_until_current(&pair.standby);
        pair.relay.lags.store(true, SeqCst);
        pair.standby.kill().expect("killed");
        pair.standby.start_again().expect("started");
        let spare = testutil::start(Kind::Dq, Options::default().id(3));
        testutil::cluster([&pair.leader])
            .add(3, spare.address(), Role::Spare)
            .expect("added");
        let machine = Machine::new(mode, [&pair.standby, &spare, &pair.leader]);
        let mut read = machine.sh(&[LOCAL], "sqlite3 db/db 'SELECT n FROM t'");
        assert_eq!(read.succeeds(), "21\n");
    });
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn unknown_read_mode_is_an_error() {
    needs!("sqlite3");
    sqlite_extension();
    let server = testutil::single(&[]);
    let machine = Machine::new("--preload", [&server]);
    let mut inherited = machine.sh(&[], "true");
    inherited.env("DQ_SQLITE_READS", "fast");
    for mut command in [
        inherited,
        machine.sh(&["--reads=fast"], "true"),
        machine.sh(&[], "DQ_SQLITE_READS=fast sqlite3 db/a .tables"),
        machine.sh(&[], "sqlite3 'file:db/a?dq_reads=fast' .tables"),
    ] {
        let (status, _, errors) = command.streams();
        assert_ne!(status, Some(0));
        assert_contains!(errors, "must be linearizable or local, not \"fast\"");
    }
}
