//! Ctrl-C cancels a write, at the prompt and in a script, also through a proxy.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::process::ExitStatusExt;

use dq_blackbox::program::dq_server;
use dq_blackbox::testutil::{self, Sql, TIMEOUT, wait_for};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

const ENDLESS: &str = "UPDATE t SET n = (WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i FROM c) SELECT count(*) FROM c)";

/// Interrupts the first of two writes. The node has to confirm the cancellation, or the shell would doubt the outcome.
pub(crate) fn cancels_a_write(server: &str, node: &str, pool: &dq_client::Pool) {
    pool.run("CREATE TABLE IF NOT EXISTS t (n); INSERT INTO t (n) VALUES (7)");
    let home = tempfile::tempdir().expect("a directory");
    let (errors, script) = (
        home.path().join("errors"),
        format!("{ENDLESS}; DELETE FROM t;"),
    );
    for is_typed in [true, false] {
        let terminal = nix::pty::openpty(None, None).expect("a terminal");
        let mut shell = dq_server(["sql", "--server", server, "--database", "app"])
            .args((!is_typed).then_some(&script))
            .env("TERM", "dumb")
            .env("HOME", home.path())
            .stdin(terminal.slave.try_clone().expect("a copy"))
            .stdout(terminal.slave)
            .stderr(File::create(&errors).expect("created"))
            .spawn()
            .expect("it starts");
        let mut keyboard = File::from(terminal.master);
        writeln!(keyboard, "{script}\n.quit").expect("typed");
        wait_for(TIMEOUT, "the write runs", || {
            let listed = dq_server(["statements", "--server", node])
                .output()
                .expect("it runs");
            String::from_utf8_lossy(&listed.stdout).contains("UPDATE t")
        });
        kill(
            Pid::from_raw(shell.id().try_into().expect("a pid")),
            Signal::SIGINT,
        )
        .expect("sent");
        let status = shell.wait().expect("it ends");
        assert_eq!(
            status.signal(),
            (!is_typed).then_some(Signal::SIGINT as i32)
        );
        let said = fs::read_to_string(&errors).expect("text");
        assert!(
            said.contains("interrupted") && !said.contains("carried out"),
            "{said}"
        );
        assert_eq!(pool.rows::<i64>("SELECT n FROM t"), [7]);
        pool.run("UPDATE t SET n = 7");
    }
}

#[test]
fn ctrl_c_cancels_a_write() {
    let server = testutil::single(&[]);
    cancels_a_write(
        server.address(),
        server.address(),
        &testutil::pool([&server], "app"),
    );
}
