//! After it reconnects, the shell reports only real errors.

use std::sync::atomic::Ordering::SeqCst;

use dq_blackbox::assert_contains;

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
