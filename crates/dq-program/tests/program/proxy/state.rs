//! What becomes of a session's state and its request when its connection to the leader is lost.

use std::sync::atomic::Ordering::SeqCst;

use dq_blackbox::assert_contains;
use dq_blackbox::conformance::response::show;
use dq_blackbox::testutil::{Sql, TIMEOUT, fails_with, lead_again, patient, pool_with, wait_for};
use dq_blackbox::wire::{HANDSHAKE, Wire, exec, open};
use dq_client::{Right, Rights};
use dq_wire::header::response_type::DB;

use super::{Client, Fixture};

const INSERT: &str = "INSERT INTO t (n) VALUES (1)";

/// Returns more than a receipt holds.
const LARGE_INSERT: &str = "INSERT INTO t (n) VALUES (1) RETURNING zeroblob(5000)";

#[test]
fn write_runs_once_and_returns_its_result() {
    let fixture = Fixture::start();
    let mut client = fixture.client();
    assert_eq!(client.ask(&format!("PREPARE {INSERT:?}")), "STMT 0 0 0");
    let requests = [
        format!("EXEC_SQL {INSERT:?}"),
        "EXEC 0".to_owned(),
        format!("EXEC_SQL \"BEGIN; {INSERT}; COMMIT\""),
        format!("EXEC_SQL \"SAVEPOINT a; {INSERT}; RELEASE a\""),
    ];
    let mut ids = 1..;
    for loss in [&fixture.relay.loses_write, &fixture.relay.loses_response] {
        for (request, id) in requests.iter().zip(&mut ids) {
            loss.store(true, SeqCst);
            assert_eq!(client.ask(request), format!("RESULT {id} 1"), "{request}");
            assert!(!loss.load(SeqCst), "{request} asks for a receipt");
            assert_eq!(fixture.count(), id);
        }
    }
    fixture.lose_response();
    let returned = client.query(&format!("{INSERT} RETURNING id"));
    assert_eq!((&*returned, fixture.count()), ("ROWS \"id\" | i9", 9));
}

#[test]
fn commit_in_flight_is_answered_from_its_receipt() {
    let fixture = Fixture::start();
    let mut client = fixture.client();
    for (begin, end) in [("BEGIN", "COMMIT"), ("SAVEPOINT a", "RELEASE a")] {
        client.run(begin);
        client.run(INSERT);
        fixture.lose_response();
        client.run(end);
    }
    assert_eq!(fixture.count(), 2);

    client.run("BEGIN");
    client.run(INSERT);
    fixture.lose("COMMIT");
    assert_contains!(
        client.exec("COMMIT"),
        "FAILURE 10250",
        "nothing of it was committed"
    );
    assert!(client.is_closed());
    assert_eq!(fixture.count(), 2);
}

#[test]
fn lost_result_gets_a_code_that_no_driver_retries() {
    let fixture = Fixture::start();
    let mut client = fixture.client();
    fixture.lose_response();
    assert_contains!(
        client.query(LARGE_INSERT),
        "FAILURE 10 ",
        "was carried out, but"
    );
    client.run(INSERT);
    assert_eq!(fixture.count(), 2);
}

#[test]
fn write_is_not_sent_again_once_its_client_has_gone() {
    let fixture = Fixture::start();
    let mut wire = Wire::connect(&fixture.proxy).expect("connects");
    wire.send(&HANDSHAKE).expect("sent");
    wire.expect(&open(b"app"), DB);
    fixture.lose(INSERT);
    // The proxy cannot tell this from a closed connection, and the test can still see a response.
    fixture.proxy.pause().expect("paused");
    wire.send(&exec(INSERT)).expect("sent");
    wire.end_sending().expect("connected");
    fixture.proxy.resume().expect("resumed");
    assert!(wire.response().is_err(), "the write has been answered");
    assert_eq!(fixture.count(), 0);
}

/// What makes the proxy send requests of its own before a session's next write.
const DETOURS: [fn(&mut Wire); 3] = [
    // The proxy checks an idle session first.
    |_| std::thread::sleep(std::time::Duration::from_millis(1100)),
    // After these responses, it asks for the setting and for the transaction's state.
    |wire| _ = wire.exec("PRAGMA foreign_keys = OFF"),
    |wire| _ = wire.refusal(&exec("BEGIN; ROLLBACK; SELECT no_such_column")),
];

/// Sends a write on a new session after a detour, and closes the sending side. Returns whether there is a response.
fn is_answered_after_half_close(fixture: &Fixture, detour: impl Fn(&mut Wire)) -> bool {
    let mut wire = Wire::connect(&fixture.proxy).expect("connects");
    wire.send(&HANDSHAKE).expect("sent");
    wire.expect(&open(b"app"), DB);
    detour(&mut wire);
    fixture.proxy.pause().expect("paused");
    wire.send(&exec(INSERT)).expect("sent");
    wire.end_sending().expect("connected");
    fixture.proxy.resume().expect("resumed");
    wire.response().is_ok()
}

#[test]
fn write_that_has_waited_is_not_sent_once_its_client_has_gone() {
    let fixture = Fixture::start();
    for detour in DETOURS {
        fixture.relay.is_slow.store(true, SeqCst);
        assert!(!is_answered_after_half_close(&fixture, detour));
        fixture.relay.is_slow.store(false, SeqCst);
        assert_eq!(fixture.count(), 0);
    }
}

#[test]
fn half_close_cancels_no_write_while_the_leader_is_quick() {
    let fixture = Fixture::start();
    for detour in DETOURS {
        // On a busy machine, an attempt can be slow by itself.
        wait_for(TIMEOUT, "a response", || {
            is_answered_after_half_close(&fixture, detour)
        });
    }
    assert_eq!(fixture.count(), 3);
}

#[test]
fn half_close_cancels_no_write_for_a_wait_that_was_over_before_it() {
    let fixture = Fixture::start();
    wait_for(TIMEOUT, "a response", || {
        is_answered_after_half_close(&fixture, |wire| {
            fixture.relay.is_slow.store(true, SeqCst);
            wire.exec("PRAGMA foreign_keys = OFF");
            std::thread::sleep(std::time::Duration::from_millis(200));
            fixture.relay.is_slow.store(false, SeqCst);
            std::thread::sleep(std::time::Duration::from_secs(2));
        })
    });
    assert_eq!(fixture.count(), 1);
}

#[test]
fn reader_is_never_told_that_it_may_have_written() {
    let fixture = Fixture::start();
    for server in [&fixture.proxy, &fixture.node] {
        let config = patient().restrict("reader", Rights::none().with(Right::Read(b"app")));
        let reader = pool_with(config, [server], "app");
        fixture.relay.loses_write.store(true, SeqCst);
        assert_eq!(reader.number("PRAGMA user_version"), 0);
        assert!(!fixture.relay.loses_write.load(SeqCst));
    }
}

#[test]
fn no_pragma_but_one_fails_a_later_statement() {
    let fixture = Fixture::start();
    let mut client = fixture.client();
    client.exec("PRAGMA foreign_keys = OFF; PRAGMA journal_mode = WAL");
    let mut names = fixture.pool.rows::<String>("PRAGMA pragma_list");
    names.retain(|name| name != "max_page_count");
    names.push("unknown_to_sqlite".to_owned());
    for name in names {
        client.query(&format!("PRAGMA {name} = 0"));
    }
    fixture.lose(INSERT);
    client.run(INSERT);
    assert_eq!(fixture.count(), 1);
}

#[test]
fn every_pragma_of_a_connection_is_restored() {
    let fixture = Fixture::start();
    let mut client = fixture.client();
    let names = ["checkpoint_fullfsync", "fullfsync", "journal_size_limit"];
    for name in names {
        client.query(&format!("PRAGMA {name} = 1"));
    }
    fixture.lose(INSERT);
    client.run(INSERT);
    for name in names {
        let read = client.query(&format!("PRAGMA {name}"));
        assert_eq!(read, format!("ROWS {name:?} | i1"));
    }
}

#[test]
fn foreign_keys_stay_deferred_for_as_long_as_on_a_node() {
    const ORPHAN: &str = "INSERT INTO child VALUES (-1)";
    let fixture = Fixture::start();
    fixture.pool.run("CREATE TABLE child (id REFERENCES t)");
    for (between, expected) in [
        (&[][..], "RESULT "),
        (&["PRAGMA recursive_triggers = ON"], "RESULT "),
        (&["PRAGMA defer_foreign_keys = OFF"], "FAILURE 787 "),
        (&[INSERT], "FAILURE 787 "),
        (&["BEGIN", "ROLLBACK"], "FAILURE 787 "),
        (&["BEGIN", INSERT, "COMMIT"], "FAILURE 787 "),
    ] {
        for lost in [None, Some("BEGIN"), Some(ORPHAN)] {
            let server = lost.map_or(&fixture.node, |_| &fixture.proxy);
            let mut client = Client::open(server);
            client.run("PRAGMA defer_foreign_keys = ON");
            between.iter().for_each(|sql| client.run(sql));
            lost.into_iter().for_each(|text| fixture.lose(text));
            client.run("BEGIN");
            assert_contains!(client.exec(ORPHAN), expected);
            client.run("ROLLBACK");
        }
    }

    // It ends with a lost transaction too.
    let mut client = fixture.client();
    for sql in ["PRAGMA defer_foreign_keys = ON", "BEGIN", ORPHAN] {
        client.run(sql);
    }
    fixture.lose(INSERT);
    assert_contains!(client.exec(INSERT), "FAILURE 517 ");
    client.run("BEGIN");
    assert_contains!(client.exec(ORPHAN), "FAILURE 787 ");
}

#[test]
fn settings_and_statements_survive_a_restart() {
    let mut fixture = Fixture::start();
    fixture.pool.run("CREATE TABLE b AS SELECT 1 AS gone; CREATE TABLE c (v BOOLEAN); INSERT INTO c VALUES (NULL)");
    let mut client = fixture.client();
    client.run("PRAGMA foreign_keys = OFF; BEGIN; PRAGMA foreign_keys = ON; COMMIT");
    assert_contains!(
        client.exec("PRAGMA recursive_triggers = ON; misspelt"),
        "FAILURE 1 "
    );
    assert_contains!(client.exec("PRAGMA analysis_limit = 400"), "rows yielded");
    assert_contains!(client.exec("PRAGMA journal_mode = DELETE"), "FAILURE 23 ");
    for (sql, id) in [
        "SELECT 0",
        "SELECT * FROM c",
        "SELECT * FROM b",
        "PRAGMA legacy_alter_table = ON",
    ]
    .iter()
    .zip(0..)
    {
        assert_eq!(
            client.ask(&format!("PREPARE {sql:?}")),
            format!("STMT 0 {id} 0")
        );
    }
    let typed_null = client.ask("QUERY 1");
    fixture.pool.run("DROP TABLE b");

    fixture.node.stop().expect("stops");
    assert_eq!(client.ask("FINALIZE 0"), "EMPTY");
    lead_again(&mut fixture.node);
    assert_eq!(
        client.ask("QUERY 1"),
        typed_null,
        "the VFS name is the same"
    );
    assert_contains!(client.ask("QUERY 2"), "no such table: b");
    assert_contains!(client.ask("QUERY 0"), "FAILURE 12 ");
    for (name, value) in [
        ("foreign_keys", 0),
        ("recursive_triggers", 1),
        ("analysis_limit", 400),
        ("legacy_alter_table", 1),
    ] {
        let read = client.query(&format!("PRAGMA {name}"));
        assert_eq!(read, format!("ROWS {name:?} | i{value}"));
    }
}

#[test]
fn state_that_cannot_be_restored_fails_visibly() {
    let fixture = Fixture::start();
    for (before, lost) in [
        ("CREATE TEMP TABLE t (id, n)", "temporary tables"),
        (
            "BEGIN; CREATE TEMP TABLE t (id, n); COMMIT",
            "temporary tables",
        ),
        ("CREATE TEMP TABLE t (id, n); misspelt", "temporary tables"),
        ("ATTACH '' AS side", "attached databases"),
        ("PRAGMA max_page_count = 1000", "PRAGMA max_page_count"),
    ] {
        let mut client = fixture.client();
        client.exec(before);
        fixture.lose(INSERT);
        assert_contains!(client.exec(INSERT), "FAILURE 14 ", "was not run", lost);
        assert!(client.is_closed(), "{before}");
    }
    assert_eq!(fixture.count(), 0);

    let mut client = fixture.client();
    for sql in ["BEGIN", "CREATE TEMP TABLE u (n)", "DROP TABLE u", "COMMIT"] {
        client.run(sql);
    }
    fixture.lose(INSERT);
    client.run(INSERT);
    assert_eq!(fixture.count(), 1);
}

#[test]
fn temporary_table_does_not_start_the_snapshot() {
    let fixture = Fixture::start();
    let mut client = fixture.client();
    client.run("BEGIN");
    client.run("CREATE TEMP TABLE u (n)");
    // The proxy has finished with the previous request once it answers this one.
    client.ask("CLIENT 0");
    fixture.pool.run(INSERT);
    client.run(INSERT);
}

#[test]
fn hidden_call_of_last_insert_rowid_is_right_or_fails() {
    let fixture = Fixture::start();
    fixture.pool.run("CREATE TABLE line (id DEFAULT (last_insert_rowid())); CREATE VIEW v AS SELECT last_insert_rowid() AS a");
    let mut client = fixture.client();
    assert_contains!(client.exec("INSERT INTO t (id) VALUES ('text')"), "FAILURE");
    fixture.lose("FROM v");
    assert_eq!(client.query("SELECT a FROM v"), r#"ROWS "a" | i0"#);
    client.run("INSERT INTO t (id) VALUES (41)");
    for _ in 0..2 {
        fixture.lose("FROM v");
        assert_eq!(client.query("SELECT a FROM v"), r#"ROWS "a" | i41"#);
    }
    // The response to a query does not have the id.
    client.query(&format!("{INSERT} RETURNING id"));
    fixture.lose("INTO line");
    assert_contains!(
        client.exec("INSERT INTO line DEFAULT VALUES"),
        "last_insert_rowid() was lost"
    );
    client.run(INSERT);
    client.run("INSERT INTO line DEFAULT VALUES");
    assert_eq!(fixture.pool.rows::<i64>("SELECT id FROM line"), [43]);
}

#[test]
fn lost_counters_are_refused_until_they_are_set_again() {
    let fixture = Fixture::start();
    let mut client = fixture.client();
    fixture.lose_response();
    client.run(INSERT);
    let child = "INSERT INTO t (n) VALUES (last_insert_rowid())";
    assert_eq!(
        client.query("SELECT last_insert_rowid() AS a"),
        r#"ROWS "a" | i1"#
    );
    assert_contains!(client.query("SELECT changes()"), "changes() was lost");
    client.run(&format!("{INSERT}; {child}"));
    assert_eq!(fixture.pool.rows::<i64>("SELECT n FROM t"), [1, 1, 2]);
    assert_eq!(
        client.query("SELECT last_insert_rowid() AS a, changes() AS b"),
        r#"ROWS "a" "b" | i3 i1"#
    );
    assert_contains!(
        client.query("SELECT total_changes()"),
        "total_changes() was lost"
    );
    assert!(client.is_closed());
}

#[test]
fn query_runs_again_only_if_it_has_sent_no_rows() {
    let mut fixture = Fixture::start();
    let mut client = fixture.client();
    fixture.lose("SELECT 7");
    assert_eq!(client.query("SELECT 7"), r#"ROWS "7" | i7"#);

    let endless = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c) SELECT n FROM c";
    client.send(&format!("QUERY_SQL {endless:?}"));
    assert!(client.0.read().expect("answered").expect("open").is_part());
    fixture.node.kill().expect("killed");
    let mut last = client.0.read().expect("answered").expect("open");
    while last.is_part() {
        last = client.0.read().expect("answered").expect("open");
    }
    assert_contains!(
        show(&last),
        "FAILURE 10250",
        "the rest of the rows was lost"
    );
}

#[test]
fn restricted_rights_stay_restricted() {
    let fixture = Fixture::start();
    let rights = Rights::none().with(Right::Read(b"app"));
    let reader = pool_with(
        patient().restrict("reader", rights),
        [&fixture.proxy],
        "app",
    );
    fixture.lose("SELECT 7");
    assert_eq!(reader.number("SELECT 7"), 7);
    fails_with(23, reader.execute(INSERT, ()));
    fails_with(23, reader.cluster().dump("other"));
    assert_eq!(fixture.count(), 0);
}

#[test]
fn ctrl_c_cancels_a_write_through_the_proxy() {
    let fixture = Fixture::start();
    crate::sql::ctrl_c::cancels_a_write(
        fixture.proxy.address(),
        fixture.node.address(),
        &fixture.pool,
    );
}
