//! A disk damages the snapshots and the log of a running node, which finds that within a week and replaces them. The
//! preloaded library `damaged_files.c` lets the week pass.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;

use dq_blackbox::metrics::metric;
use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Kind, Options, Server, free_address};
use dq_blackbox::testutil::{
    Sql, TIMEOUT, lead_again, pool, start, store, voters, wait_for, wait_for_log,
    wait_until_current,
};
use dq_blackbox::{assert_contains, directory};
use dq_client::Config;
use tempfile::TempDir;

use crate::checkpoints::{load, options, rows, snapshot};

const CHECKED: &str = "checked the snapshots and the log";
const FOUND: &str = "found a damaged file";

/// The calendar of some nodes.
struct Calendar(TempDir);

impl Calendar {
    fn new() -> Calendar {
        let dir = tempfile::tempdir().expect("created");
        Command::new("cc")
            .args(["-shared", "-fPIC", "-Wall", "-Werror", "-o"])
            .arg(dir.path().join("damage.so"))
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/program/damaged_files.c"))
            .succeeds();
        Calendar(dir)
    }

    fn attach(&self, mut options: Options) -> Options {
        options.environment.extend([
            ("LD_PRELOAD".into(), self.0.path().join("damage.so").into()),
            ("WEEKS".into(), self.0.path().join("weeks").into()),
        ]);
        options
    }

    fn set_week(&self, week: usize) {
        fs::write(self.0.path().join("weeks"), vec![0; week]).expect("it is written");
    }
}

#[derive(Debug, Clone, Copy)]
enum Target {
    NewestSnapshot,
    NewestMeta,
    OlderSnapshot,
    SegmentBehindSnapshot,
    SegmentAfterSnapshot,
    OpenSegment,
}

fn segments(server: &Server) -> Vec<String> {
    let mut names = directory::names(&server.data_dir());
    names.retain(|name| name.starts_with('0'));
    names
}

/// The text of the row that is written last.
const LAST_ROW: &str = "the last row";

/// Returns a file, and the place of a byte in it that matters.
fn find(server: &Server, target: Target) -> (PathBuf, u64) {
    let (dir, snapshots) = (server.data_dir(), directory::snapshots(&server.data_dir()));
    let (older, newest) = (&snapshots[0], &snapshots[snapshots.len() - 1]);
    let path = dir.join(match target {
        Target::NewestSnapshot => newest.clone(),
        Target::NewestMeta => format!("{newest}.meta"),
        Target::OlderSnapshot => older.clone(),
        Target::SegmentBehindSnapshot => segments(server).remove(0),
        Target::SegmentAfterSnapshot => segments(server).pop().expect("a segment"),
        Target::OpenSegment => {
            let mut names = directory::names(&dir).into_iter();
            let place = |name: String| {
                let content = fs::read(dir.join(&name)).expect("it is read");
                let mut windows = content[..1 << 16].windows(LAST_ROW.len());
                let at = windows.position(|it| it == LAST_ROW.as_bytes())?;
                Some((dir.join(name), at as u64))
            };
            let found = names.find_map(|it| place(Some(it).filter(|it| it.starts_with("open-"))?));
            return found.expect("the row is in the log");
        }
    });
    let size = fs::metadata(&path).expect("it is there").len();
    (path, size - 3)
}

fn flip_bit((path, at): &(PathBuf, u64)) {
    let file = File::options().read(true).write(true).open(path);
    let (file, mut byte) = (file.expect("it is there"), [0]);
    file.read_exact_at(&mut byte, *at).expect("it is read");
    file.write_all_at(&[byte[0] ^ 1], *at).expect("written");
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).expect("it is set");
}

fn make_unreadable((path, _): &(PathBuf, u64)) {
    set_mode(path, 0o700);
}

/// Damages a file of an idle node without other members, and starts it again after a week and a crash.
fn single_node_heals(above: &str, target: Target, damage: fn(&(PathBuf, u64))) {
    let (calendar, metrics) = (Calendar::new(), free_address().expect("a port"));
    let mut server = start(Kind::Dq, calendar.attach(options(above)));
    let db = pool([&server], "db");
    load(&db);
    snapshot(&db, &server);
    // From here on, only damage causes a snapshot.
    server.stop().expect("it stops");
    let calm = ["--checkpoint-above", above, "--http", &metrics];
    server.set_arguments(Options::default().with(&calm).arguments);
    lead_again(&mut server);
    pool([&server], "db").run("UPDATE t SET n = 1 WHERE id = 1");
    server.stop().expect("it stops");
    lead_again(&mut server);
    let db = pool([&server], "db");
    db.run(&format!("INSERT INTO t VALUES (0, 0, '{LAST_ROW}')"));
    let expected = rows(&db);

    // In the second week, the node has applied nothing since the damaged snapshot.
    let weeks = if matches!(target, Target::NewestSnapshot) {
        2
    } else {
        1
    };
    for week in 1..=weeks {
        let place = find(&server, target);
        // The open segment gets another name.
        let file = File::open(&place.0).expect("it is there");
        damage(&place);
        calendar.set_week(week);
        wait_for(TIMEOUT, &format!("{target:?} is deleted"), || {
            file.metadata().expect("it is open").nlink() == 0
        });
        assert_eq!(metric(&metrics, "dq_damaged_files_total"), week as u64);
    }
    assert_contains!(server.log(), FOUND);
    server.kill().expect("killed");
    dq_server(["check"]).arg(server.data_dir()).succeeds();
    lead_again(&mut server);
    assert!(rows(&pool([&server], "db")) == expected, "{target:?}");
}

/// Each case spends most of its time waiting for the node's housekeeping, so they run side by side.
fn all_heal(cases: &[(&str, Target)], damage: fn(&(PathBuf, u64))) {
    thread::scope(|scope| {
        for &(above, target) in cases {
            scope.spawn(move || single_node_heals(above, target, damage));
        }
    });
}

#[test]
fn idle_single_node_replaces_files_with_wrong_bytes() {
    let cases = [
        ("never", Target::NewestSnapshot),
        ("never", Target::NewestMeta),
        ("never", Target::OlderSnapshot),
        ("never", Target::SegmentBehindSnapshot),
        ("never", Target::SegmentAfterSnapshot),
        ("never", Target::OpenSegment),
        ("256K", Target::NewestSnapshot),
    ];
    all_heal(&cases, flip_bit);
}

#[test]
fn idle_single_node_replaces_files_that_only_the_cache_can_read() {
    let cases = [
        ("never", Target::NewestMeta),
        ("256K", Target::NewestSnapshot),
        ("256K", Target::OpenSegment),
    ];
    all_heal(&cases, make_unreadable);
}

#[test]
fn follower_that_needs_damaged_entries_gets_the_new_snapshot() {
    let calendar = Calendar::new();
    let mut servers = voters(&[Kind::Dq; 3], &calendar.attach(Options::default()));
    let db = pool(&servers[..2], "db");
    servers[2].stop().expect("it stops");
    load(&db);
    for server in &servers[..2] {
        set_mode(&server.data_dir().join("open-1"), 0o700);
    }
    calendar.set_week(1);
    for server in &servers[..2] {
        wait_for_log(TIMEOUT, server, FOUND);
        wait_for(TIMEOUT, "the log is deleted", || {
            segments(server).is_empty()
        });
    }
    servers[2].start_again().expect("it starts");
    wait_for_log(TIMEOUT, &servers[2], "snapshot at ");
    wait_until_current(&servers[2]);
    let local = Config::new()
        .read_only()
        .connect(store(&servers[2..]), "db");
    assert!(rows(&local.expect("it serves reads")) == rows(&db));
    assert!(servers.iter().all(|it| !it.log().contains("read back")));
}

#[test]
fn files_that_come_and_go_are_not_damaged() {
    let calendar = Calendar::new();
    let server = start(Kind::Dq, calendar.attach(options("never")));
    let db = pool([&server], "db");
    load(&db);
    // So much log also makes the housekeeping frequent.
    let mut week = 0;
    wait_for(TIMEOUT, "several passes", || {
        week += 1;
        calendar.set_week(week);
        db.run("UPDATE busy SET x = randomblob(1000000)");
        server.log().matches(CHECKED).count() >= 8
    });
    assert!(!server.log().contains("damage"), "{}", server.log());
}

#[test]
fn lack_of_memory_is_not_damage() {
    let calendar = Calendar::new();
    let server = start(Kind::Dq, calendar.attach(options("never")));
    let db = pool([&server], "db");
    load(&db);
    snapshot(&db, &server);
    set_mode(&find(&server, Target::NewestSnapshot).0, 0o610);
    calendar.set_week(1);
    wait_for_log(TIMEOUT, &server, CHECKED);
    assert_contains!(
        server.log(),
        "cannot check a file for damage: read snapshot-"
    );
    assert!(!server.log().contains(FOUND), "{}", server.log());
}
