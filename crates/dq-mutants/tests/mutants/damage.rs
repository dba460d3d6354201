//! Mutants that trust a damaged page, or a wrong repair.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::{env, process};

use dq_vfs::{Access, Db, PAGE_SIZE, PageFile, PageNo, Step, Version, Vfs, Write};

use crate::{cases, is_found};

cases! {
    damaged_page_served: SkipPageCheck => |mutant| {
        is_found(mutant, 1, |_| {
            let (_file, version, _) = damaged_row();
            let mut db = open(&version, Write::None);
            let query = db.prepare(b"SELECT x FROM t").expect("the schema is intact");
            let row = query.stmt.expect("a statement").step();
            row.is_ok().then(|| "a damaged row is served".to_owned())
        });
    };
    repair_with_another_hash: RepairWithAnyPage => |mutant| {
        is_found(mutant, 1, |_| {
            let (file, version, slot) = damaged_row();
            version.try_read(b"db", PageNo(2)).expect_err("it is damaged");
            let repaired = file.repair(&[(slot, [7; PAGE_SIZE])]).expect("no fault");
            (!repaired.is_empty()).then(|| "another page is taken for a repair".to_owned())
        });
    };
}

fn open(version: &Version, write: Write) -> Db {
    let vfs = Vfs::register().expect("SQLite starts");
    let mut db = Db::open(&vfs, b"db", version.clone()).expect("it opens");
    let pin = version.clone();
    db.grant(Access { pin, write });
    db
}

/// Returns a stored database whose only row has a flipped bit, and the slot of that row.
fn damaged_row() -> (PageFile, Version, u32) {
    let empty = Version::empty(1);
    let mut db = open(&empty, Write::Slot { head: 1 });
    let create = db.prepare(b"CREATE TABLE t AS SELECT 'a' AS x");
    let done = create
        .expect("it is valid")
        .stmt
        .expect("a statement")
        .step();
    assert_eq!(done, Ok(Step::Done));
    let written = db.take_captures().remove(0);
    let version = empty.successor(2, &written.pages, written.page_count);

    let path = env::temp_dir().join(format!("dq-mutant-pages-{}", process::id()));
    let behind = File::create(&path).expect("it is created");
    let file = PageFile::open(&path).expect("it is mapped");
    fs::remove_file(path).expect("it is removed");
    let stored = file
        .store(&version, None, &mut |_| Ok(()))
        .expect("it is stored");
    let slot = file.list(&stored).flatten().last().expect("two pages").slot;
    let last_byte = u64::from(slot + 1) * PAGE_SIZE as u64 - 1;
    behind.write_all_at(b"c", last_byte).expect("it is written");
    (file, stored, slot)
}
