//! Clients that block other writers with an abandoned transaction or unread rows. The blocked writers learn who holds
//! the write lock, and eventually get it.

use dq_blackbox::assert_contains;
use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::{
    Sql, TIMEOUT, cluster, fails_with, joined, pool, single, start, wait_for, wait_for_log,
};
use dq_blackbox::wire::{Wire, exec};
use dq_client::{Connection, ErrorKind};

/// Returns a node with these timeouts, in ms, and a connection whose transaction has written a row.
fn with_open_transaction(busy: u32, idle: u32) -> (Server, Connection) {
    let idle = idle.to_string();
    let mut options = Options::default().with(&["--idle-transaction-timeout-ms", &idle]);
    options.busy_timeout_ms = Some(busy);
    let server = start(Kind::Dq, options);
    let mut holder = pool([&server], "app").get().expect("a connection");
    for sql in [
        "CREATE TABLE t (a)",
        "BEGIN IMMEDIATE",
        "INSERT INTO t VALUES ('forgotten')",
    ] {
        holder.execute(sql, ()).expect(sql);
    }
    (server, holder)
}

#[test]
fn idle_transaction_yields_to_another_writer() {
    // Without a busy timeout, the writer is refused until the transaction has been idle for long enough.
    for busy in [0, 60_000] {
        let (server, mut holder) = with_open_transaction(busy, 300);
        let mut other = pool([&server], "app").get().expect("a connection");
        loop {
            match other.execute("INSERT INTO t VALUES ('other')", ()) {
                Ok(_) => break,
                Err(error) => assert_eq!((error.kind(), busy), (ErrorKind::Busy, 0), "{error}"),
            }
        }
        let commit = holder.execute("COMMIT", ());
        commit.expect_err("the transaction is gone");
        let rows = other.query_one::<String>("SELECT group_concat(a) FROM t", ());
        assert_eq!(rows.expect("read"), "other");
        assert_contains!(server.log(), "closed the connection of 127.0.0.1:");
    }
}

#[test]
fn transaction_ends_when_a_members_machine_freezes() {
    // Without a busy timeout, the other writer never waits in the queue.
    let servers = joined(
        (1..=2).map(|id| Options::with_roles(id).with(&["--idle-transaction-timeout-ms", "1h"])),
    );
    let pool = pool(&servers[..1], "app");
    pool.run("CREATE TABLE t (a)");
    let mut holder = pool.get().expect("a connection");
    for sql in ["BEGIN", "INSERT INTO t VALUES ('lost')"] {
        holder.execute(sql, ()).expect(sql);
    }
    dq_blackbox::testutil::wait_until_current(&servers[1]);
    servers[1].pause().expect("paused");
    pool.run_until_done("INSERT INTO t VALUES ('other')");
    assert_contains!(
        servers[0].log(),
        "rolled back the transaction of 127.0.0.1:",
        "since node 2 at"
    );

    let late = "INSERT INTO t VALUES ('late')";
    assert_contains!(
        fails_with(516, holder.execute(late, ())),
        "machine stopped responding"
    );
    for sql in [late, "COMMIT"] {
        fails_with(516, holder.execute(sql, ()));
    }
    assert_eq!(pool.rows::<String>("SELECT a FROM t"), ["other"]);
}

#[test]
fn log_names_the_write_lock_holder() {
    let (server, mut holder) = with_open_transaction(60_000, 0);
    let other = pool([&server], "app");
    let writer = std::thread::spawn(move || other.run("INSERT INTO t VALUES ('other')"));
    let waits = "writes to \"app\" have waited 10 s for the client 127.0.0.1:";
    wait_for_log(TIMEOUT, &server, waits);
    holder.execute("COMMIT", ()).expect("it is still open");
    writer.join().expect("it has written");
    wait_for_log(TIMEOUT, &server, "writes to \"app\" are no longer blocked");
    assert_eq!(server.log().matches(waits).count(), 1);
}

#[test]
#[cfg(target_os = "linux")]
#[ignore = "needs root"]
fn dead_machine_does_not_get_the_write_lock_again() {
    use std::io::{Read, Write};
    use std::net::TcpStream;

    use dq_blackbox::wire::{HANDSHAKE, open};
    use socket2::{SockFilter, SockRef};

    /// The BPF program `ret #0`, with which a socket drops every packet.
    const DROP_ALL: [SockFilter; 1] = [SockFilter::new(0x06, 0, 0, 0)];

    if !nix::unistd::geteuid().is_root() {
        return dq_blackbox::servers::skip("a filter on a TCP socket needs root");
    }
    let (server, mut first) = with_open_transaction(600_000, 0);
    first.execute("ROLLBACK", ()).expect("it is open");
    let send = |sql: &str| {
        let mut stream = TcpStream::connect(server.address()).expect("connects");
        stream.set_read_timeout(Some(TIMEOUT)).expect("set");
        let requests = [HANDSHAKE.to_vec(), open(b"app"), exec(sql)];
        stream.write_all(&requests.concat()).expect("sent");
        stream.read_exact(&mut [0; 16]).expect("it is open");
        stream
    };
    let mut holder = send("BEGIN IMMEDIATE");
    holder.read_exact(&mut [0; 24]).expect("it has the lock");
    let waiters = ["INSERT INTO t VALUES ('dead')"; 16].map(|sql| {
        // Spread their probes, so that some are answered later than the holder's last one.
        std::thread::sleep(std::time::Duration::from_millis(130));
        send(sql)
    });
    let mut survivor = send("INSERT INTO t VALUES ('alive')");
    // By then all of them are being probed.
    wait_for_log(TIMEOUT, &server, "have waited 10 s");

    for stream in waiters.iter().chain([&holder]) {
        SockRef::from(stream)
            .attach_filter(&DROP_ALL)
            .expect("attached");
    }
    survivor.read_exact(&mut [0; 24]).expect("it gets the lock");
    let rows = pool([&server], "app").rows::<String>("SELECT a FROM t");
    assert_eq!(rows, ["alive"]);
}

#[test]
fn busy_error_names_the_write_lock_holder() {
    let (server, mut holder) = with_open_transaction(1100, 60_000);
    let mut other = pool([&server], "app").get().expect("a connection");
    let refused = other.execute("INSERT INTO t VALUES ('other')", ());
    let refused = refused.expect_err("the lock is held");
    assert_eq!(refused.kind(), ErrorKind::Busy);
    let message = refused.message();
    assert!(
        message.starts_with("database is locked: 127.0.0.1:"),
        "{message}"
    );
    assert_contains!(message, " has an open transaction, ");
    holder.execute("COMMIT", ()).expect("still open");
}

#[test]
fn unread_rows_yield_to_another_writer() {
    // The other writer is refused after its timeout, or gets its turn after the first one's.
    for (busy, idle) in [(300, "60000"), (60_000, "300")] {
        let mut options = Options::default().with(&["--idle-transaction-timeout-ms", idle]);
        options.busy_timeout_ms = Some(busy);
        let server = start(Kind::Dq, options);
        let mut reader = Wire::open(&server).expect("opens");
        reader.exec("CREATE TABLE t (a); BEGIN");
        // More rows than sockets hold.
        let rows = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 20000) \
            INSERT INTO t SELECT hex(zeroblob(500)) FROM n RETURNING a";
        reader.query(rows);
        let mut other = Wire::open(&server).expect("opens");
        let response = other.ask(&exec("INSERT INTO t VALUES ('other')"));
        let response = response.expect("answered");
        let message = response.failure().map(|(_, message)| message);
        if busy == 300 {
            let message = message.expect("the first one keeps the lock");
            let why = "is not reading the rows of its statement";
            assert!(message.ends_with(why), "{message}");
        } else {
            assert_eq!(message, None);
            assert!(reader.is_hung_up());
            assert_contains!(server.log(), "it did not read the rows of its statement");
        }
    }
}

#[test]
fn write_that_returns_too_much_needs_a_transaction() {
    let server = single(&["--client-memory-mib=32"]);
    let pool = pool([&server], "app");
    pool.run("CREATE TABLE t (a)");
    let insert = |count: usize| {
        format!(
            "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {count}) \
             INSERT INTO t SELECT i FROM n RETURNING zeroblob(1000)"
        )
    };
    assert_eq!(pool.rows::<Vec<u8>>(&insert(8_000)).len(), 8_000);
    let error = pool.query(&insert(9_000), (), |_| Ok(()));
    let error = fails_with(18, error).to_string();
    assert_contains!(error, "up to 8 MiB", "between BEGIN and COMMIT");
    assert_eq!(pool.number("SELECT count(*) FROM t"), 8_000);

    let mut connection = pool.get().expect("a connection");
    connection.execute("BEGIN", ()).expect("it begins");
    let rows = connection
        .query(&insert(9_000), ())
        .and_then(|it| it.collect::<Vec<u8>>());
    assert_eq!(rows.expect("they are streamed").len(), 9_000);
}

#[test]
fn failed_commit_leaves_no_transaction_open() {
    let server = single(&[]);
    let pool = pool([&server], "hostile.db");
    pool.run(
        "CREATE TABLE parent (id INTEGER PRIMARY KEY); \
         CREATE TABLE child (parent REFERENCES parent DEFERRABLE INITIALLY DEFERRED); \
         CREATE VIEW orphan AS SELECT parent FROM child; \
         CREATE TRIGGER abandoned INSTEAD OF INSERT ON orphan BEGIN \
            INSERT INTO child VALUES (new.parent); SELECT RAISE(IGNORE); END",
    );
    let mut wire = Wire::open(&server).expect("opens");
    wire.refusal(&exec("INSERT INTO orphan VALUES (9) RETURNING parent"));
    wire.exec("INSERT INTO parent VALUES (1)");
    drop(wire);
    pool.run("INSERT INTO parent VALUES (2)");
    assert_eq!(pool.number("SELECT count(*) FROM parent"), 2);
}

#[test]
fn full_socket_buffers_do_not_abort_a_transaction() {
    let (server, mut holder) = with_open_transaction(0, 0);
    // As much as the kernel may hold for a client that reads slowly.
    let sql = "SELECT zeroblob(100000) UNION ALL SELECT zeroblob(36 << 20)";
    let mut rows = holder.query(sql, ()).expect("it runs");
    rows.next().expect("a row");
    // The second row is on its way before the INTERRUPT.
    let operator = cluster([&server]);
    wait_for(TIMEOUT, "the statement has stopped running", || {
        let listed = operator
            .statements_at(server.address())
            .expect("it answers");
        listed.iter().flatten().any(|it| it.state != "runs")
    });
    drop(rows);
    holder.execute("COMMIT", ()).expect("it is still open");
}
