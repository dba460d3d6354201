//! After it reconnects, the shell reports only real errors.

use std::fs::{self, File};
use std::io::Write;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use dq_blackbox::assert_contains;
use dq_blackbox::program::dq_server;
use dq_blackbox::testutil::{TIMEOUT, wait_for};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{Fixture, INSERT};

/// Part of the query with which the shell looks for temporary objects.
const OBJECTS: &str = "sqlite_temp_master";

/// Runs a script, and loses one request for each of the texts.
#[track_caller]
fn losing(fixture: &Fixture, texts: &[&'static str], script: &str) -> (bool, String) {
    let left = || fixture.relay.loses_texts.lock().expect("not poisoned");
    left().extend(texts);
    let ended = fixture.shell(script);
    assert!(left().is_empty(), "not all were lost: {ended:?}");
    ended
}

#[test]
fn script_continues_after_a_create_whose_response_is_lost() {
    let fixture = Fixture::start();
    for script in [
        "CREATE TABLE a (x); INSERT INTO t DEFAULT VALUES",
        "CREATE TEMP TABLE b AS SELECT 7; INSERT INTO t SELECT * FROM b",
    ] {
        fixture.relay.loses_response.store(true, SeqCst);
        assert_eq!(fixture.shell(script), (true, String::new()));
    }
    assert_eq!(fixture.count(), 2);
}

#[test]
fn script_stops_only_for_temporary_objects() {
    let fixture = Fixture::start();
    for (create, continues) in [
        ("CREATE TABLE temp (temporary)", true),
        ("CREATE VIEW v AS SELECT temp.temporary FROM temp", true),
        ("create/**/temp table t (id)", false),
        ("CREATE TEMPORARY TABLE t (id)", false),
        (
            "CREATE VIRTUAL TABLE IF NOT EXISTS [Temp] . t USING fts5 (id)",
            false,
        ),
        ("ATTACH '' AS side", false),
    ] {
        let before = fixture.count();
        let (succeeds, text) = losing(&fixture, &[OBJECTS], &format!("{create}; {INSERT}"));
        assert_eq!(succeeds, continues, "{create}: {text}");
        assert_eq!(fixture.count() - before, i64::from(continues), "{create}");
        assert_eq!(text.contains("temporary tables"), !continues, "{text}");
    }
}

#[test]
fn setting_survives_the_loss_of_its_value() {
    let fixture = Fixture::start();
    // The shell first fails to read the value, and then to restore it.
    let lost = ["PRAGMA cache_size\0", "-77"];
    let ended = losing(
        &fixture,
        &lost,
        "PRAGMA cache_size = -77; PRAGMA cache_size",
    );
    assert_eq!(ended, (true, "-77\n".to_owned()));

    let ignored = "BEGIN; PRAGMA foreign_keys = ON; ROLLBACK; PRAGMA foreign_keys";
    let script = format!("PRAGMA foreign_keys = OFF; {ignored}");
    let ended = losing(&fixture, &["BEGIN", "PRAGMA foreign_keys\0"], &script);
    assert_eq!(ended, (true, "0\n".to_owned()));
}

#[test]
fn lost_counters_are_no_error() {
    let fixture = Fixture::start();
    fixture.relay.loses_response.store(true, SeqCst);
    let (succeeds, text) = fixture.shell(&format!(".changes on\n{INSERT}; {INSERT}"));
    assert_contains!(
        text,
        "changes: unknown   total_changes: unknown\nchanges: 1   total_changes: unknown\n"
    );
    assert_eq!((succeeds, fixture.count()), (true, 2));
}

#[test]
fn settings_without_a_plain_value_are_restored() {
    let script = format!(
        "PRAGMA secure_delete = FAST; PRAGMA case_sensitive_like = ON; {INSERT}; \
         PRAGMA secure_delete; SELECT 'a' LIKE 'A'"
    );
    let ended = losing(&Fixture::start(), &[INSERT], &script);
    assert_eq!(ended, (true, "2\n2\n0\n".to_owned()));
}

#[test]
fn ctrl_c_ends_the_search_for_a_leader() {
    let fixture = Fixture::start();
    fixture.relay.ends_after_resolve.store(true, SeqCst);
    fixture.relay.loses_write.store(true, SeqCst);
    let home = tempfile::tempdir().expect("a directory");
    let errors = home.path().join("errors");
    let terminal = nix::pty::openpty(None, None).expect("a terminal");
    let server = fixture.server.address();
    let mut shell = dq_server(["sql", "--server", server, "--database", "app"])
        .env("TERM", "dumb")
        .env("HOME", home.path())
        .stdin(terminal.slave.try_clone().expect("a copy"))
        .stdout(terminal.slave)
        .stderr(File::create(&errors).expect("created"))
        .spawn()
        .expect("it starts");
    let mut keyboard = File::from(terminal.master);
    writeln!(keyboard, "{INSERT};").expect("typed");
    let says = |text: &str| fs::read_to_string(&errors).is_ok_and(|all| all.contains(text));
    wait_for(TIMEOUT, "the shell reconnects", || {
        fixture.relay.has_ended.load(SeqCst) && says("no leader yet")
    });
    let pid = Pid::from_raw(shell.id().try_into().expect("a pid"));
    kill(pid, Signal::SIGINT).expect("sent");
    // The search would end by itself after 15 s.
    wait_for(Duration::from_secs(12), "the shell gives up", || {
        says("interrupted; the write was not committed")
    });
    shell.kill().expect("killed");
    shell.wait().expect("it ends");
}
