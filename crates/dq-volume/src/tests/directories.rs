//! Import, export, and the directories and databases that are refused.

use std::cell::Cell;
use std::ffi::OsString;
use std::os::unix::fs::symlink;

use super::*;

fn importer(lab: &Lab, machine: &str) -> Result<Standby> {
    start(Options {
        import: true,
        local: vec!["sub/cache".into()],
        ..lab.options(machine)
    })
}

#[test]
fn interrupted_import_starts_over() {
    let lab = Lab::new();
    let (top, sub, cache) = (
        lab.directory("a"),
        lab.directory("a/sub"),
        lab.directory("a/sub/cache"),
    );
    fs::write(
        sub.join(OsString::from_vec(b"odd \xff\n".into())),
        noise(700_000),
    )
    .unwrap();
    fs::write(top.join("key"), "secret").unwrap();
    fs::hard_link(top.join("key"), sub.join("hard")).unwrap();
    symlink("../key", sub.join("soft")).unwrap();
    let expected = list(&top);
    assert_refused(start(lab.options("a")), "pass --import");
    assert!(list(&top) == expected);

    fs::write(cache.join("local"), "stays").unwrap();
    fs::write(top.join("deleted later"), "").unwrap();
    let (holder, steps) = (promote(importer(&lab, "a").unwrap()).0, Cell::new(0));
    assert_refused(
        holder.import(&|| steps.replace(steps.get() + 1) > 12),
        "interrupted",
    );
    assert!(holder.finish(&timeout()));
    let mut standby = lab.standby("b");
    assert!(!standby.catch_up().unwrap());
    assert_refused(standby.claim(|| true), "import");
    assert_refused(lab.export(), "import");

    fs::remove_file(top.join("deleted later")).unwrap();
    for _ in 0..2 {
        promote(importer(&lab, "a").unwrap())
            .0
            .import(&timeout())
            .unwrap();
        assert!(lab.export().unwrap() == expected);
        assert!(cache.join("local").exists() && !top.join("key").exists());
        // As after a crash while the originals move.
        fs::rename(top.join("dq-imported/key"), top.join("key")).unwrap();
        fs::write(top.join(".dq-volume/imported"), "").unwrap();
    }
    assert!(list_copy(&promote(standby).0) == expected);
    fs::write(lab.directory("c").join("other"), "").unwrap();
    assert_refused(importer(&lab, "c"), "already has files");
}

#[test]
fn directory_has_to_go_with_the_volume() {
    let lab = Lab::new();
    let holder = lab.holder("a");
    assert_refused(start(lab.options("a")), "in use");
    for local in ["..", "/etc", ".", "x/../../y", ".dq-volume"] {
        assert_refused(
            start(Options {
                local: vec![local.into()],
                ..lab.options("b")
            }),
            "not a subdirectory",
        );
    }
    lab.directory("b/made/by/a/package");
    let mut standby = lab.standby("b");
    fs::remove_dir_all(lab.directory("b/.dq-volume")).unwrap();
    assert_refused(standby.claim(|| true), "was removed");

    drop(holder);
    lab.sql("BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT");
    assert_refused(start(lab.options("a")), "another volume");
    lab.standby("c");
    assert_refused(start(lab.options("a")), "another volume");
    lab.sql("UPDATE volume SET version = 2");
    assert_refused(start(lab.options("c")), "upgrade");
    lab.sql("DROP TABLE log");
    assert_refused(start(lab.options("d")), "not a volume");
}

#[test]
fn corrupt_volume_is_refused_before_any_name_is_created() {
    let lab = Lab::new();
    let (holder, target) = (lab.holder("a"), lab.directory("outside/target"));
    assert_eq!(save(&holder, "file", b"text"), 2);
    holder
        .queue
        .with(|files| files.create((ROOT, b"link"), libc::S_IFLNK, (0, 0), b".."))
        .unwrap();
    assert!(holder.finish(&timeout()));
    let renames = ["'../x'", "'..'", "'.'", "''", "'link/x'", "x'6100'"];
    let renames =
        renames.map(|name| format!("UPDATE entry SET name = CAST({name} AS BLOB) WHERE ino = 2"));
    let others = [
        "UPDATE entry SET parent = 3 WHERE ino = 2",
        "UPDATE entry SET parent = 9 WHERE ino = 2",
        "UPDATE entry SET ino = 1",
        "UPDATE entry SET ino = 9",
        "UPDATE inode SET size = -1",
        "UPDATE inode SET size = 1 << 62 WHERE ino = 2",
        "UPDATE inode SET mode = 0x61ff WHERE ino = 2",
        "DELETE FROM inode WHERE ino = 1",
        "UPDATE block SET hash = 1",
        "UPDATE block SET data = x'ff'",
        "UPDATE log SET changes = x'ffffffff00'",
    ];
    let mut session = lab.pool.get().unwrap();
    for sql in renames.iter().map(String::as_str).chain(others) {
        let mut undone = session.begin(TxMode::Immediate).unwrap();
        undone.execute_batch(sql).unwrap();
        assert_refused(crate::export(&mut *undone, &target), "corrupt");
        assert_eq!(names(&list(&lab.directory("outside"))), ["target"], "{sql}");
    }
    assert_eq!(crate::export(&mut *session, &target).unwrap().files, 2);
    assert_refused(crate::export(&mut *session, &target), "not empty");
}
