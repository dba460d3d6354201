//! What each driver is told about a transaction that cannot go on.

use dq_blackbox::assert_contains;
use dq_blackbox::servers::Server;
use dq_blackbox::testutil::{Sql, TIMEOUT, pool, proxy, single, wait_for};
use dq_blackbox::wire::{HANDSHAKE, Wire, encoded, exec, query};
use dq_wire::Request;
use dq_wire::header::VFS_PLAIN_NULL;
use dq_wire::header::response_type::DB;

use super::{Client, Fixture};

const INSERT: &str = "INSERT INTO t (n) VALUES (1)";

const LATER: &str = "INSERT INTO t (n) VALUES (2)";

const MIB: usize = 1 << 20;

pub(super) const ENDLESS: &str = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c)";

impl Fixture {
    /// Returns a Go client that has just been told of the loss of its transaction.
    fn with_lost_transaction(&self) -> Client {
        let mut client = self.client();
        client.run(&format!("BEGIN; {INSERT}"));
        self.lose(LATER);
        assert_contains!(client.exec(LATER), "FAILURE 517 ", "database is locked");
        client
    }
}

#[test]
fn deferred_transaction_that_has_only_begun_goes_on() {
    let fixture = Fixture::start();
    let mut client = fixture.client();
    client.run("BEGIN DEFERRED TRANSACTION");
    assert_eq!(client.ask(&format!("PREPARE {INSERT:?}")), "STMT 0 0 0");
    for text in [LATER, "BEGIN", LATER] {
        fixture.lose(text);
    }
    client.run(LATER);
    assert_eq!(client.ask("EXEC 0"), "RESULT 2 1");
    assert_eq!(fixture.count(), 0, "the writes are part of the transaction");
    client.run("COMMIT");
    assert_eq!(fixture.count(), 2);
}

#[test]
fn client_that_was_given_the_lock_learns_of_its_loss() {
    let fixture = Fixture::start();
    for begin in ["BEGIN IMMEDIATE", "begin/**/exclusive transaction"] {
        for (mut client, code) in [(fixture.client(), "517"), (fixture.python(), "10250")] {
            // Until it has the lock, it has been promised nothing.
            fixture.lose(begin);
            client.run(begin);
            fixture.lose(INSERT);
            assert_contains!(client.exec(INSERT), &format!("FAILURE {code} "));
            assert_eq!(fixture.count(), 0);
        }
    }
}

#[test]
fn no_statement_of_a_lost_transaction_commits_on_its_own() {
    let fixture = Fixture::start();
    let script = format!("BEGIN; {INSERT}; SELECT no_such_column");
    for before in [
        &["BEGIN", INSERT][..],
        &["BEGIN", "SELECT 1 FROM t"],
        &["SAVEPOINT a", "SAVEPOINT b", INSERT, "RELEASE b"],
        &["BEGIN", INSERT, "ROLLBACK misspelt"],
        &["BEGIN", INSERT, "INSERT INTO t VALUES (1, 1)"],
        &["BEGIN", "CREATE TEMP TABLE u (n)"],
        &[&script],
    ] {
        let lose = |mut client: Client| {
            before.iter().for_each(|sql| drop(client.exec(sql)));
            fixture.lose(LATER);
            (client.exec(&format!("{LATER}; COMMIT")), client)
        };
        let (response, mut python) = lose(fixture.python());
        assert_contains!(response, "FAILURE 10250 ");
        assert!(python.is_closed(), "{before:?}");

        // After that code or a closed connection, go-dqlite would run the statement on another one.
        let (response, mut go) = lose(fixture.client());
        assert_contains!(response, "FAILURE 517 ", "nothing of it was committed");
        for request in ["EXEC_SQL", "QUERY_SQL", "PREPARE"] {
            assert_contains!(go.ask(&format!("{request} {LATER:?}")), "FAILURE 516 ");
        }
        assert_eq!(fixture.count(), 0, "{before:?}");
    }
}

#[test]
fn go_leaves_a_lost_transaction_as_on_a_node() {
    let fixture = Fixture::start();
    let ends: [fn(&mut Client); 5] = [
        |client| client.run("ROLLBACK"),
        |client| client.run("ROLLBACK; BEGIN; COMMIT"),
        |client| client.run("BEGIN; COMMIT"),
        |client| assert_contains!(client.exec("COMMIT"), "FAILURE 516 "),
        |client| {
            assert_eq!(client.ask(r#"PREPARE "ROLLBACK""#), "STMT 0 0 0");
            assert_eq!(client.ask("EXEC 0"), "RESULT 0 0");
        },
    ];
    for (end, count) in ends.into_iter().zip(1..) {
        let mut client = fixture.with_lost_transaction();
        end(&mut client);
        client.run(INSERT);
        assert_eq!(fixture.count(), count);

        client.run("BEGIN IMMEDIATE");
        fixture.lose(LATER);
        assert_contains!(client.exec(LATER), "FAILURE 517 ");
    }
}

#[test]
fn rollback_that_is_sent_as_a_query_gets_rows() {
    let fixture = Fixture::start();
    let mut direct = Client::open(&fixture.node);
    direct.run("BEGIN");
    let rows = direct.query("ROLLBACK");
    for (request, count) in [r#"QUERY_SQL "ROLLBACK""#, "QUERY 0"].into_iter().zip(1..) {
        let mut client = fixture.with_lost_transaction();
        assert_eq!(client.ask(r#"PREPARE "ROLLBACK""#), "STMT 0 0 0");
        assert_eq!(client.ask(request), rows);
        client.run(INSERT);
        assert_eq!(fixture.count(), count);
    }
}

#[test]
fn script_that_begins_with_commit_ends_a_lost_transaction() {
    let fixture = Fixture::start();
    let script = format!("COMMIT; {LATER}");
    let mut told = fixture.with_lost_transaction();
    assert_contains!(told.exec(&script), "FAILURE 516 ");
    let mut untold = fixture.client();
    untold.run(&format!("BEGIN; {INSERT}"));
    fixture.lose(LATER);
    assert_contains!(untold.exec(&script), "FAILURE 517 ");
    told.run(INSERT);
    untold.run(INSERT);
    assert_eq!(fixture.pool.rows::<i64>("SELECT n FROM t"), [1, 1]);
}

#[test]
fn script_that_would_begin_another_transaction_leaves_it_lost() {
    let fixture = Fixture::start();
    let mut client = fixture.with_lost_transaction();
    assert_contains!(client.exec("COMMIT; BEGIN"), "FAILURE 516 ");
    assert_contains!(client.exec(INSERT), "FAILURE 516 ");
    client.run("ROLLBACK");
    assert_eq!(fixture.count(), 0);
}

/// The proxy cannot know which savepoint a program means, once some of its statements have failed.
#[test]
fn release_does_not_end_a_lost_transaction() {
    let fixture = Fixture::start();
    let mut client = fixture.client();
    client.run(&format!("SAVEPOINT a; {INSERT}"));
    fixture.lose(LATER);
    let nested = format!("SAVEPOINT a; {LATER}; RELEASE a");
    assert_contains!(client.exec(&nested), "FAILURE 517 ");
    for sql in ["ROLLBACK TO a", "RELEASE a", LATER] {
        assert_contains!(client.exec(sql), "FAILURE 516 ");
    }
    client.run("ROLLBACK");
    client.run(INSERT);
    assert_eq!(fixture.count(), 1);
}

#[test]
fn temporary_table_of_a_lost_transaction_is_not_missed() {
    let fixture = Fixture::start();
    let mut client = fixture.client();
    let begin = |client: &mut Client| {
        client.run("BEGIN");
        client.run("CREATE TEMP TABLE u (n)");
    };
    begin(&mut client);
    fixture.lose(LATER);
    assert_contains!(client.exec(LATER), "FAILURE 517 ");
    client.run("ROLLBACK");

    begin(&mut client);
    client.run("COMMIT");
    fixture.lose(LATER);
    assert_contains!(client.exec(LATER), "FAILURE 14 ", "temporary tables");
}

#[test]
fn go_keeps_its_connection_whatever_else_its_transaction_has_lost() {
    let fixture = Fixture::start();
    let mut client = fixture.client();
    client.run("CREATE TEMP TABLE u (n)");
    client.run("BEGIN");
    fixture.lose(INSERT);
    assert_contains!(client.exec(INSERT), "FAILURE 14 ", "temporary tables");
    assert_contains!(client.exec(INSERT), "FAILURE 517 ");

    let mut client = fixture.with_lost_transaction();
    client.run("BEGIN");
    assert_contains!(client.query("SELECT total_changes()"), "FAILURE 1 ");
    client.run(INSERT);
    assert_eq!(fixture.count(), 0);
    // Once the transaction is over, the pool is made to replace it.
    client.run("ROLLBACK");
    assert_contains!(client.exec("BEGIN"), "FAILURE 10250 ");
    assert!(client.is_closed());
}

#[test]
fn go_keeps_a_connection_with_settings_that_has_lost_total_changes() {
    let fixture = Fixture::start();
    let mut client = fixture.client();
    client.run("PRAGMA foreign_keys = OFF");
    client.run(&format!("BEGIN; {INSERT}"));
    fixture.lose(LATER);
    assert_contains!(client.exec(LATER), "FAILURE 517 ");
    client.run("ROLLBACK");
    client.run(INSERT);
    assert_contains!(client.query("SELECT total_changes()"), "FAILURE 1 ");
    client.run(INSERT);
    assert_eq!(fixture.count(), 2);
    // The loss is reported once. The count then begins at the failover, and the setting is still there.
    let total = client.query("SELECT total_changes() AS n, * FROM pragma_foreign_keys");
    assert_eq!(total, r#"ROWS "n" "foreign_keys" | i2 i0"#);
}

#[test]
fn go_keeps_its_connection_if_rows_are_cut_short() {
    let mut fixture = Fixture::start();
    let mut wire = opened(&fixture.proxy, b"volatile");
    wire.exec("BEGIN");
    // A row is larger than the sockets' buffers, so the node dies while the first is on its way to the client.
    let sql = format!("{ENDLESS} SELECT zeroblob(40000000) FROM c");
    wire.send(&query(sql)).expect("sent");
    assert!(wire.is_readable());
    fixture.node.kill().expect("killed");
    let mut frames = std::iter::repeat_with(|| wire.response().expect("it is open"));
    let failure = frames.find_map(|frame| frame.failure());
    assert_eq!(failure.expect("the rows are endless").0, 517);
    assert_eq!(wire.refusal(&exec(INSERT)).0, 516);
}

#[test]
fn transaction_is_not_begun_again_after_the_proxy_has_given_up() {
    let fixture = Fixture::start();
    let give_up = |mut client: Client| {
        client.run("BEGIN");
        // As many as a request has attempts.
        (0..10).for_each(|_| fixture.lose("COMMIT"));
        assert_contains!(client.exec("COMMIT"), "FAILURE 14 ");
        client
    };
    assert_contains!(give_up(fixture.python()).exec(INSERT), "FAILURE 10250");
    assert_eq!(fixture.count(), 0);
    // Go's pool takes the transaction for ended.
    give_up(fixture.client()).run(INSERT);
    assert_eq!(fixture.count(), 1);
}

#[test]
fn transaction_that_has_ended_is_not_taken_for_lost() {
    let fixture = Fixture::start();
    let mut client = fixture.client();
    let conflict = "INSERT OR ROLLBACK INTO t VALUES (-1, 1), (-1, 1)";
    for (before, count) in [
        &["BEGIN", conflict][..],
        &["BEGIN", conflict, "ROLLBACK"],
        &["SAVEPOINT a", "RELEASE a"],
        &["BEGIN misspelt"],
    ]
    .into_iter()
    .zip(1..)
    {
        before.iter().for_each(|sql| drop(client.exec(sql)));
        fixture.lose(INSERT);
        client.run(INSERT);
        assert_eq!(fixture.count(), count, "{before:?}");
    }

    client.run("BEGIN; DELETE FROM t");
    fixture.lose("ROLLBACK");
    client.run("ROLLBACK");
    client.run(INSERT);
    assert_eq!(fixture.count(), 5);
}

#[test]
fn query_that_times_out_leaves_its_transaction_open() {
    let node = single(&["--statement-timeout", "1s"]);
    let (proxy, direct) = (proxy([&node]), pool([&node], "app"));
    direct.run("CREATE TABLE t (n)");
    let slow = query(format!("{ENDLESS} SELECT max(n) FROM c"));
    // Python would take code 9 for a rollback, and send no COMMIT.
    for (server, vfs, expected) in [
        (&node, &b""[..], 1),
        (&proxy, b"", 1),
        (&node, b"volatile", 9),
        (&node, VFS_PLAIN_NULL, 9),
    ] {
        let mut wire = opened(server, vfs);
        wire.exec(format!("BEGIN; {INSERT}"));
        let (code, message) = wire.refusal(&slow);
        assert_eq!(code, expected);
        assert_contains!(message, "statement timeout");
        assert_eq!(message.ends_with(" (code 9)"), code == 1, "{message}");
        wire.exec(format!("{LATER}; COMMIT"));
        assert_eq!(direct.rows::<i64>("DELETE FROM t RETURNING n"), [1, 2]);
    }

    // Its code stays outside a transaction. SQLite does roll back a write, and Python has to send the COMMIT that then fails.
    let mut python = opened(&node, b"");
    assert_eq!(python.refusal(&slow).0, 9);
    python.exec(format!("BEGIN; {INSERT}"));
    let write = format!("{ENDLESS} INSERT INTO t SELECT max(n) FROM c RETURNING n");
    for (request, real) in [(query(write), 9), (exec(LATER), 516)] {
        let (code, message) = python.refusal(&request);
        assert!(
            code == 1 && message.ends_with(&format!("(code {real})")),
            "{code}: {message}"
        );
    }
    assert_eq!(python.refusal(&exec("COMMIT")).0, 516);
}

#[test]
fn request_that_a_node_has_no_memory_for_leaves_its_transaction_open() {
    let node = single(&["--client-memory-mib=32"]);
    check_refusal(&node, &node, [12, 30]);
}

#[test]
fn request_that_a_proxy_has_no_memory_for_leaves_its_transaction_open() {
    let node = single(&[]);
    check_refusal(&proxy([&node]), &node, [250, 30]);
}

/// Opens the database with a VFS name. That of the Python packages is empty.
pub(super) fn opened(server: &Server, vfs: &[u8]) -> Wire {
    let mut wire = Wire::connect(server).expect("connects");
    wire.send(&HANDSHAKE).expect("sent");
    let (name, flags) = (&b"app"[..], 0);
    let request = Request::Open { name, flags, vfs };
    wire.expect(&encoded(&request), DB);
    wire
}

/// Sends a request in a transaction while another client is sending one, with these sizes in MiB. Python takes code 7 for a
/// rollback, so its next statement must not join the transaction.
fn check_refusal(server: &Server, node: &Server, [other, own]: [usize; 2]) {
    let large = |mib| exec(format!("{INSERT} --{}", " ".repeat(mib * MIB)));
    let direct = pool([node], "app");
    direct.run("CREATE TABLE t (n)");
    let memory = || server.memory_kib("VmRSS").expect("it runs") as usize * 1024;
    let (mut greedy, before) = (opened(server, b""), memory());
    greedy.send(&large(other)[..other * MIB]).expect("sent");
    wait_for(TIMEOUT, "it has arrived", || {
        memory() > before + (other - 4) * MIB
    });

    for (vfs, expected) in [(&b""[..], 1), (b"volatile", 7)] {
        let mut wire = opened(server, vfs);
        wire.exec(format!("BEGIN; {INSERT}"));
        let (code, message) = wire.refusal(&large(own));
        assert_eq!(code, expected, "{message}");
        wire.exec(format!("{LATER}; COMMIT"));
        assert_eq!(direct.rows::<i64>("DELETE FROM t RETURNING n"), [1, 2]);
    }
}
