//! dq on C dqlite data directories after a crash or corruption. Each directory is either loaded without losing or
//! inventing an entry, or rejected unmodified, as `dq-server check` predicts. `dq-raft`'s `tests/disk/corruption.rs` covers
//! all variants of these states; here C dqlite wrote the bytes and the node is a real process.

use std::fs;
use std::ops::RangeInclusive;
use std::path::Path;

use dq_blackbox::directory::{self, files, names};
use dq_blackbox::needs;
use dq_blackbox::servers::{Kind, Server};
use dq_blackbox::testutil::{Sql, lead_again, pool};

const ROWS: i64 = 40;

/// Returns a killed C dqlite node that has written `rows` rows, one log entry each.
fn rows_by_c(rows: i64) -> Server {
    let mut server = Server::start_single(Kind::C).expect("C starts");
    let pool = pool([&server], "crash");
    pool.run("CREATE TABLE t (a INTEGER PRIMARY KEY, b)");
    for a in 0..rows {
        pool.run(&format!("INSERT INTO t VALUES ({a}, hex(randomblob(20)))"));
    }
    drop(pool);
    server.kill().expect("killed");
    server.change_kind(Kind::Dq).expect("it is down");
    server
}

/// Returns the name of the open segment with entries.
fn open_in_use(dir: &Path) -> String {
    let mut used = files(dir);
    used.retain(|name, bytes| name.starts_with("open-") && bytes.iter().any(|&byte| byte != 0));
    assert_eq!(used.len(), 1, "one is in use: {:?}", names(dir));
    used.into_keys().collect()
}

/// Returns the names of the closed segments, ascending.
fn closed_segments(dir: &Path) -> Vec<String> {
    let mut names = names(dir);
    names.retain(|name| name.len() == 33 && name.as_bytes()[16] == b'-');
    names
}

fn starts_with(server: &mut Server, expected: RangeInclusive<i64>) {
    let (starts, text) = directory::check(server);
    assert!(starts, "{text}");
    lead_again(server);
    let pool = pool([&*server], "crash");
    let rows = pool.number("SELECT count(*) FROM t WHERE length(b) = 40");
    assert!(expected.contains(&rows), "{rows}, not {expected:?}");
    pool.check_integrity();
}

#[test]
fn acknowledged_writes_survive_a_c_crash() {
    needs!(Kind::C);
    let mut server = rows_by_c(ROWS);
    starts_with(&mut server, ROWS..=ROWS);
}

#[test]
fn garbage_behind_what_c_has_written_is_cut_off() {
    needs!(Kind::C);
    let mut server = rows_by_c(ROWS);
    let path = server.data_dir().join(open_in_use(&server.data_dir()));
    let mut bytes = fs::read(&path).expect("it can be read");
    let end = bytes.iter().rposition(|&byte| byte != 0);
    let from = (end.expect("it is in use") + 1).next_multiple_of(8) + 4096;
    bytes[from..from + 100].fill(0xa5);
    fs::write(&path, bytes).expect("it can be written");
    starts_with(&mut server, ROWS..=ROWS);
}

#[test]
fn corrupt_open_segment_before_an_intact_one_is_rejected() {
    needs!(Kind::C);
    let mut server = rows_by_c(ROWS);
    let dir = server.data_dir();
    let name = open_in_use(&dir);
    let bytes = fs::read(dir.join(&name)).expect("it can be read");
    fs::write(dir.join("open-900"), &bytes).expect("it can be written");
    let mut spoilt = bytes;
    spoilt[8..64].fill(0x77);
    fs::write(dir.join(&name), spoilt).expect("it can be written");
    // C deletes the first and gives the second one's entries the indexes of the first's.
    directory::is_refused(&mut server, &name);
}

#[test]
fn closed_segment_with_extra_entries_is_rejected() {
    needs!(Kind::C);
    let mut server = rows_by_c(ROWS);
    // A start and a clean stop of C close the segment.
    server.change_kind(Kind::C).expect("it is down");
    server.start_again().expect("C starts");
    server.stop().expect("C stops");
    server.change_kind(Kind::Dq).expect("it is down");
    let dir = server.data_dir();
    let last = closed_segments(&dir).pop().expect("a closed segment");
    let (first, end) = last.split_once('-').expect("it has two numbers");
    let (first, end): (u64, u64) = (first.parse().expect("one"), end.parse().expect("two"));
    assert!(end > first, "{last} has several entries");
    let renamed = format!("{first:016}-{:016}", end - 1);
    fs::rename(dir.join(&last), dir.join(&renamed)).expect("it can be renamed");
    // C sets the file aside and starts without its entries.
    directory::is_refused(&mut server, &renamed);
}

/// C dqlite takes a snapshot every 1024 entries.
const ROWS_WITH_SNAPSHOT: i64 = 1100;

fn snapshot_index(dir: &Path) -> u64 {
    let index = |name: &String| name.strip_suffix(".meta")?.split('-').nth(2)?.parse().ok();
    let newest = names(dir).iter().filter_map(index).max();
    newest.expect("C has taken a snapshot")
}

#[test]
fn ambiguous_c_entries_are_rejected() {
    needs!(Kind::C);
    let mut server = rows_by_c(ROWS_WITH_SNAPSHOT);
    let dir = server.data_dir();
    let (snapshot, closed) = (snapshot_index(&dir), closed_segments(&dir));
    let open = open_in_use(&dir);
    let whole = files(&dir);
    let last = |name: &String| name[17..].parse::<u64>().expect("an index");
    assert!(
        closed.len() > 1 && last(&closed[0]) < snapshot,
        "{closed:?}"
    );
    starts_with(&mut server, ROWS_WITH_SNAPSHOT..=ROWS_WITH_SNAPSHOT);
    server.stop().expect("stops");

    // C dqlite installed a snapshot and was killed before deleting the old log. After a restart it appended entries and
    // was killed again. It then numbers those entries as if they followed the old log.
    let mut renumbered = whole.clone();
    renumbered.retain(|name, _| !closed[1..].contains(name));
    directory::restore(&dir, &renumbered);
    directory::is_refused(&mut server, &open);

    // Killed before it appended anything: only the snapshot counts, and it is complete.
    let mut installed = renumbered;
    installed.retain(|name, _| !name.starts_with("open-"));
    directory::restore(&dir, &installed);
    let applied = i64::try_from(snapshot).expect("small");
    starts_with(&mut server, applied - 16..=applied);
    server.stop().expect("stops");

    // Only the snapshot and the entries after it, as after a completed installation.
    let mut finished = whole;
    finished.retain(|name, _| !closed.contains(name));
    directory::restore(&dir, &finished);
    starts_with(&mut server, ROWS_WITH_SNAPSHOT..=ROWS_WITH_SNAPSHOT);
}
