//! Contract tests that call the VFS methods the way SQLite does. Each test covers one requirement.

mod open;

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::ptr::{null, null_mut};
use std::sync::Arc;

use libsqlite3_sys::*;

use super::{File, main_file, opening, wal_file};
use crate::connection::shared::Shared;
use crate::connection::temp::TempStore;
use crate::connection::wal_index::REGION_SIZE;
use crate::connection::wal_index::{HEADER_SIZE, summary};
use crate::{Access, PAGE_SIZE, Page, PageNo, Version, Vfs, World, Write};
use open::OpenFile;

fn table(vfs: &Vfs) -> *mut sqlite3_vfs {
    // SAFETY: the name is a string.
    let table = unsafe { sqlite3_vfs_find(vfs.name().as_ptr()) };
    assert!(!table.is_null());
    table
}

/// Returns a database of `count` pages, each filled with its number.
fn version(number: u64, count: u8) -> Version {
    let pages = (1..=count).map(|i| Page::copy_from(&[i; PAGE_SIZE]));
    Version::from_pages(number, pages)
}

/// Returns the offset of a frame in the WAL.
fn at(index: i64) -> i64 {
    32 + index * (24 + PAGE)
}

/// Returns a frame header. Only a commit frame has a non-zero size.
fn header(page_no: u8, size: u8) -> Vec<u8> {
    [vec![0, 0, 0, page_no, 0, 0, 0, size], vec![9; 16]].concat()
}

/// The size of a page, as an offset.
const PAGE: i64 = PAGE_SIZE as i64;

const SHARED_LOCK: c_int = SQLITE_SHM_LOCK | SQLITE_SHM_SHARED;
const SHARED_UNLOCK: c_int = SQLITE_SHM_UNLOCK | SQLITE_SHM_SHARED;
const EXCLUSIVE_LOCK: c_int = SQLITE_SHM_LOCK | SQLITE_SHM_EXCLUSIVE;
const EXCLUSIVE_UNLOCK: c_int = SQLITE_SHM_UNLOCK | SQLITE_SHM_EXCLUSIVE;
/// Lock slots of a WAL-index.
const WRITE: c_int = 0;
const CHECKPOINT: c_int = 1;
const READ_0: c_int = 3;

#[test]
fn failed_open_clears_methods() {
    let vfs = Vfs::register().unwrap();
    for flags in [
        SQLITE_OPEN_MAIN_DB,
        SQLITE_OPEN_MAIN_JOURNAL,
        SQLITE_OPEN_SUPER_JOURNAL,
    ] {
        let mut open = OpenFile::blank();
        assert_eq!(open.x_open(&vfs, Some(c"other"), flags), SQLITE_CANTOPEN);
        assert!(
            open.file.base.pMethods.is_null(),
            "SQLite would close a file that has methods"
        );
    }
}

#[test]
fn read_returns_pinned_page_and_zero_fills() {
    let mut open = OpenFile::main(version(1, 3), Write::None);
    assert_eq!(open.size(), 3 * PAGE);
    assert_eq!(open.read(PAGE_SIZE, PAGE), (0, vec![2; PAGE_SIZE]));
    let within = PAGE + 24;
    assert_eq!(open.read(16, within), (0, vec![2; 16]));
    let (rc, bytes) = open.read(10, 3 * PAGE - 4);
    assert_eq!(rc, SQLITE_IOERR_SHORT_READ);
    assert_eq!(bytes, [3, 3, 3, 3, 0, 0, 0, 0, 0, 0]);
    let (rc, bytes) = open.read(8, 1 << 40);
    assert_eq!((rc, bytes), (SQLITE_IOERR_SHORT_READ, vec![0; 8]));
}

#[test]
fn out_of_range_offsets_are_errors() {
    let mut open = OpenFile::main(version(1, 1), Write::None);
    assert_eq!(open.read(1, -1).0, SQLITE_IOERR_READ);
    assert_eq!(open.read(1, i64::MAX).0, SQLITE_IOERR_SHORT_READ);
    assert_eq!(open.write(&[0], 0), SQLITE_IOERR_WRITE);
    let mut wal = open.wal();
    assert_eq!(wal.read(1, -1).0, SQLITE_IOERR_READ);
    assert_eq!(wal.write(&[0; 24], -1), SQLITE_IOERR_WRITE);
    assert_eq!(wal.write(&[0; 24], i64::MAX), SQLITE_IOERR_WRITE);
    assert_eq!(wal.write(&[0; 5], 32), SQLITE_IOERR_WRITE);
    let mut temporary = OpenFile::temporary();
    assert_eq!(temporary.read(1, -1).0, SQLITE_IOERR_READ);
    assert_eq!(temporary.write(&[0], -1), SQLITE_IOERR_WRITE);
    assert_eq!(temporary.write(&[0], i64::MAX), SQLITE_FULL);
}

#[test]
fn locks_above_shared_are_busy() {
    let mut open = OpenFile::main(version(1, 1), Write::None);
    let x_lock = open.methods().xLock.unwrap();
    for (level, rc) in [
        (SQLITE_LOCK_SHARED, SQLITE_OK),
        (SQLITE_LOCK_RESERVED, SQLITE_BUSY),
        (SQLITE_LOCK_EXCLUSIVE, SQLITE_BUSY),
    ] {
        // SAFETY: the file is open.
        assert_eq!(unsafe { x_lock(open.as_ptr(), level) }, rc, "level {level}");
    }
}

#[test]
fn first_region_always_has_a_header() {
    let mut open = OpenFile::main(version(7, 5), Write::None);
    let (rc, region) = open.shm_map(0, false);
    assert_eq!(rc, SQLITE_OK);
    assert_eq!(region as usize % 8, 0);
    // SAFETY: the region is longer.
    let header = unsafe { region.cast::<[u8; HEADER_SIZE]>().read() };
    let found = summary(&header);
    assert_eq!((found.mx_frame, found.page_count), (0, 5));
    assert_eq!(open.shm_map(1, false), (SQLITE_OK, null_mut()));
    let (_, second) = open.shm_map(1, true);
    assert!(!second.is_null());
    assert_eq!(
        open.shm_map(0, true).1,
        region,
        "regions stay where they are"
    );
    assert_eq!(open.shm_map(1, false).1, second);
}

#[test]
fn pin_moves_only_on_first_read_lock() {
    let mut open = OpenFile::reading(version(1, 1), Write::None);
    assert_eq!(open.connection().pinned(), Some(1));
    open.grant(version(2, 2), Write::None);
    assert_eq!(open.size(), PAGE, "the transaction keeps what it reads");
    assert_eq!(open.shm_lock(READ_0 + 1, SHARED_LOCK), SQLITE_OK);
    assert_eq!(open.shm_lock(READ_0, SHARED_UNLOCK), SQLITE_OK);
    assert_eq!(open.connection().pinned(), Some(1), "one read lock is left");
    open.shm_lock(READ_0 + 1, SHARED_UNLOCK);
    assert_eq!(open.connection().pinned(), None);
    open.shm_lock(READ_0, SHARED_LOCK);
    assert_eq!(open.size(), 2 * PAGE);
    open.shm_lock(READ_0, SHARED_UNLOCK);
    open.connection().release();
    assert_eq!(
        open.shm_lock(READ_0, SHARED_LOCK),
        SQLITE_IOERR_SHMLOCK,
        "no grant"
    );
}

#[test]
fn write_lock_follows_the_grant() {
    let one = version(1, 1);
    let mut open = OpenFile::reading(one.clone(), Write::None);
    for (write, rc) in [
        (Write::None, SQLITE_BUSY),
        (Write::Slot { head: 9 }, SQLITE_BUSY_SNAPSHOT),
        (Write::Slot { head: 1 }, SQLITE_OK),
        (Write::Refuse { code: 10250 }, SQLITE_OK),
    ] {
        open.grant(one.clone(), write);
        assert_eq!(open.shm_lock(WRITE, EXCLUSIVE_LOCK), rc, "{write:?}");
        if rc == SQLITE_OK {
            open.shm_lock(WRITE, EXCLUSIVE_UNLOCK);
        }
        assert_eq!(open.connection().take_wanted_write(), write == Write::None);
    }
    assert!(open.connection().take_captures().is_empty());
}

#[test]
fn checkpoint_lock_is_always_busy() {
    let mut open = OpenFile::main(version(1, 1), Write::Slot { head: 1 });
    assert_eq!(open.shm_lock(CHECKPOINT, EXCLUSIVE_LOCK), SQLITE_BUSY);
    let x_shm_lock = open.methods().xShmLock.unwrap();
    // SAFETY: the file is open.
    let rc = unsafe { x_shm_lock(open.as_ptr(), WRITE, 2, EXCLUSIVE_LOCK) };
    assert_eq!(rc, SQLITE_BUSY, "also together with others");
}

#[test]
fn fetched_pages_live_with_the_read_lock() {
    let mut open = OpenFile::main(version(1, 3), Write::None);
    assert!(open.fetch(2).is_null(), "nothing is pinned");
    open.shm_map(0, false);
    open.shm_lock(READ_0, SHARED_LOCK);
    let page = open.fetch(2);
    // SAFETY: the page was fetched and not returned; more than 256 bytes after it are mapped.
    unsafe {
        assert_eq!(std::slice::from_raw_parts(page, PAGE_SIZE), [2; PAGE_SIZE]);
        page.add(PAGE_SIZE + 255).read_volatile();
    }
    assert!(open.fetch(4).is_null(), "beyond the end");
    let x_unfetch = open.methods().xUnfetch.unwrap();
    // SAFETY: the page was fetched; null is a hint.
    unsafe {
        assert_eq!(x_unfetch(open.as_ptr(), PAGE, page.cast()), SQLITE_OK);
        assert_eq!(x_unfetch(open.as_ptr(), 0, null_mut()), SQLITE_OK);
    }
    open.shm_lock(READ_0, SHARED_UNLOCK);
    assert!(open.fetch(2).is_null(), "the pin is gone");
}

#[test]
fn unreturned_page_outlives_the_pin() {
    let mut open = OpenFile::reading(version(1, 2), Write::None);
    let page = open.fetch(2);
    open.shm_lock(READ_0, SHARED_UNLOCK);
    open.connection().release();
    // SAFETY: still not returned.
    assert_eq!(unsafe { page.read() }, 2);
}

#[test]
fn wal_frames_round_trip() {
    let mut open = OpenFile::reading(version(1, 3), Write::Slot { head: 1 });
    let mut wal = open.wal();
    assert_eq!(wal.size(), 0);
    assert_ne!(wal.write(&header(1, 0), at(0)), 0, "without the write lock");
    open.shm_lock(WRITE, EXCLUSIVE_LOCK);
    assert_eq!(wal.write(&[7; 32], 0), 0);
    // The page before its header, as SQLite writes them since 3.55.
    assert_eq!(wal.write(&[5; PAGE_SIZE], at(0) + 24), 0);
    assert_eq!(wal.write(&header(2, 0), at(0)), 0);
    assert_eq!(wal.size(), at(1));
    assert_eq!(wal.read(32, 0), (0, vec![7; 32]));
    assert_eq!(wal.read(8, at(0) + 16), (0, vec![9; 8]));
    let (rc, bytes) = wal.read(24 + PAGE_SIZE, at(0));
    assert_eq!(
        (rc, &bytes[..24], &bytes[24..]),
        (0, &header(2, 0)[..], &[5; PAGE_SIZE][..])
    );
    let (rc, bytes) = wal.read(4, at(1) - 2);
    assert_eq!((rc, bytes), (SQLITE_IOERR_SHORT_READ, vec![5, 5, 0, 0]));
    open.shm_lock(WRITE, EXCLUSIVE_UNLOCK);
    assert_eq!(wal.size(), 0, "the header never said that it was committed");
    assert!(open.connection().take_captures().is_empty());
}

#[test]
fn commit_is_captured_on_write_unlock() {
    let mut open = OpenFile::main(version(1, 3), Write::Slot { head: 1 });
    let (_, region) = open.shm_map(0, false);
    open.shm_lock(READ_0, SHARED_LOCK);
    open.shm_lock(WRITE, EXCLUSIVE_LOCK);
    let mut wal = open.wal();
    // Page 2 twice, page 5 beyond the size of the commit, page 1 with the commit mark.
    for (index, (page_no, size, fill)) in (0..).zip([(2, 0, 5), (5, 0, 6), (2, 0, 7), (1, 3, 8)]) {
        assert_eq!(wal.write(&header(page_no, size), at(index)), 0);
        assert_eq!(wal.write(&[fill; PAGE_SIZE], at(index) + 24), 0);
    }
    // SAFETY: the region is longer; the fields are mx_frame and the page count.
    unsafe {
        region.add(16).cast::<u32>().write(4);
        region.add(20).cast::<u32>().write(3);
    }
    open.shm_lock(WRITE, EXCLUSIVE_UNLOCK);
    let write_sets = open.connection().take_captures();
    assert_eq!(write_sets.len(), 1);
    let write_set = &write_sets[0];
    assert_eq!((write_set.base, write_set.page_count), (1, 3));
    assert!(!write_set.delete_database);
    let pages = write_set.pages.iter();
    let pages: Vec<_> = pages.map(|(n, page)| (*n, page.bytes()[0])).collect();
    assert_eq!(pages, [(PageNo(1), 8), (PageNo(2), 7)]);
    assert_eq!(wal.size(), at(4), "still there for the reader");
}

#[test]
fn page_limit_counts_distinct_pages() {
    let mut open = OpenFile::reading(version(1, 3), Write::Slot { head: 1 });
    open.connection().set_page_limit(2);
    open.shm_lock(WRITE, EXCLUSIVE_LOCK);
    let mut wal = open.wal();
    let mut write = |index, page_no| wal.write(&header(page_no, 0), at(index));
    assert_eq!(write(0, 2), 0);
    assert_eq!(write(1, 3), 0);
    assert_eq!(write(2, 3), 0, "the same page again does not count");
    assert_eq!(write(3, 2), 0);
    assert_eq!(write(4, 4), SQLITE_FULL);
    assert_eq!(write(2, 5), SQLITE_FULL, "a frame that is used again");
    assert_eq!(write(1, 5), 0, "replaces the second page");
}

#[test]
fn mmap_size_round_trips() {
    let mut open = OpenFile::main(version(1, 1), Write::None);
    let mut ask = |mut value: i64| {
        let x_file_control = open.methods().xFileControl.unwrap();
        let op = SQLITE_FCNTL_MMAP_SIZE;
        // SAFETY: the argument is a number.
        let rc =
            unsafe { x_file_control(open.as_ptr(), op, std::ptr::from_mut(&mut value).cast()) };
        (rc, value)
    };
    assert!(ask(-1).1 > 0);
    ask(4096);
    assert_eq!(ask(-1), (SQLITE_OK, 4096));
}

#[test]
fn unknown_pragmas_are_left_to_sqlite() {
    let mut open = OpenFile::main(version(1, 1), Write::None);
    assert_eq!(open.pragma(c"user_version", None), (SQLITE_NOTFOUND, None));
    let (rc, message) = open.pragma(c"Locking_Mode", Some(c"exclusive"));
    assert_eq!(rc, SQLITE_ERROR);
    assert!(message.is_some());
    let (rc, message) = open.pragma(c"delete_database", None);
    assert_eq!(rc, SQLITE_ERROR);
    let message = message.unwrap().into_string().unwrap();
    assert!(message.contains("BEGIN IMMEDIATE"));
}

#[test]
fn temp_file_holes_read_as_zeros() {
    let mut file = OpenFile::temporary();
    assert_eq!(file.write(b"end", 200_000), 0);
    assert_eq!(file.write(b"start", 0), 0);
    assert_eq!(file.size(), 200_003);
    assert_eq!(file.read(5, 0), (0, b"start".to_vec()));
    assert_eq!(file.read(5, 199_998), (0, b"\0\0end".to_vec()));
    assert_eq!(file.read(4, 100_000), (0, vec![0; 4]));
    let (rc, bytes) = file.read(6, 200_001);
    assert_eq!(
        (rc, bytes),
        (SQLITE_IOERR_SHORT_READ, b"nd\0\0\0\0".to_vec())
    );
    let across: Vec<u8> = (0..=255).collect();
    assert_eq!(file.write(&across, 65_536 - 100), 0);
    assert_eq!(file.read(256, 65_536 - 100), (0, across));
}

#[test]
fn temp_file_regrows_with_zeros() {
    let mut file = OpenFile::temporary();
    assert_eq!(file.write(&[1; 100], 0), 0);
    let x_truncate = file.methods().xTruncate.unwrap();
    // SAFETY: the file is open.
    unsafe {
        assert_eq!(x_truncate(file.as_ptr(), 40), SQLITE_OK);
        assert_eq!(x_truncate(file.as_ptr(), 80), SQLITE_OK);
    }
    let (rc, bytes) = file.read(80, 0);
    assert_eq!(
        (rc, &bytes[..40], &bytes[40..]),
        (0, &[1; 40][..], &[0; 40][..])
    );
}

#[test]
fn access_finds_wal_but_no_journal() {
    let vfs = Vfs::register().unwrap();
    let table = table(&vfs);
    // SAFETY: the table lives as long as the process.
    let x_access = unsafe { (*table).xAccess.unwrap() };
    for (name, exists) in [(c"name-wal", 1), (c"name-journal", 0), (c"name", 0)] {
        let mut result = -1;
        // SAFETY: all pointers are valid.
        let rc = unsafe { x_access(table, name.as_ptr(), SQLITE_ACCESS_EXISTS, &mut result) };
        assert_eq!((rc, result), (SQLITE_OK, exists), "{name:?}");
    }
}

#[test]
fn full_pathname_is_unchanged_or_too_long() {
    let vfs = Vfs::register().unwrap();
    let table = table(&vfs);
    let mut out = [1 as c_char; 8];
    let name = c"../a b";
    // SAFETY: all pointers are valid.
    unsafe {
        let x_full_pathname = (*table).xFullPathname.unwrap();
        for (size, rc) in [(6, SQLITE_CANTOPEN), (7, SQLITE_OK)] {
            let found = x_full_pathname(table, name.as_ptr(), size, out.as_mut_ptr());
            assert_eq!(found, rc);
        }
        assert_eq!(CStr::from_ptr(out.as_ptr()), name);
    }
    assert_eq!(out[7], 1);
}

#[test]
fn sleep_dlopen_and_delete_do_nothing() {
    let vfs = Vfs::register().unwrap();
    let table = table(&vfs);
    let start = std::time::Instant::now();
    // SAFETY: the strings are valid.
    unsafe {
        assert_eq!((*table).xSleep.unwrap()(table, 120_000_000), 120_000_000);
        assert!((*table).xDlOpen.unwrap()(table, c"libc.so.6".as_ptr()).is_null());
        assert_eq!(
            (*table).xDelete.unwrap()(table, c"x".as_ptr(), 0),
            SQLITE_IOERR_DELETE_NOENT
        );
    }
    assert!(start.elapsed().as_secs() < 120, "it has slept");
}

#[test]
fn time_and_randomness_come_from_the_world() {
    struct Fixed;
    impl World for Fixed {
        fn unix_millis(&self) -> i64 {
            1_000
        }
        fn randomness(&self, bytes: &mut [u8]) {
            bytes.fill(4);
        }
    }
    let vfs = Vfs::register_with(Box::new(Fixed)).unwrap();
    let table = table(&vfs);
    let mut random = [0 as c_char; 5];
    let (mut millis, mut days) = (0, 0.0);
    // SAFETY: all pointers are valid.
    unsafe {
        assert_eq!(
            (*table).xRandomness.unwrap()(table, 4, random.as_mut_ptr()),
            4
        );
        (*table).xCurrentTimeInt64.unwrap()(table, &mut millis);
        (*table).xCurrentTime.unwrap()(table, &mut days);
    }
    assert_eq!(random, [4, 4, 4, 4, 0]);
    assert_eq!(millis, 210_866_760_000_000 + 1_000);
    assert!((days - 2_440_587.5).abs() < 0.001, "1970 in days");
}

#[test]
fn device_flags_avoid_padding_and_syncs() {
    let flags = SQLITE_IOCAP_POWERSAFE_OVERWRITE | SQLITE_IOCAP_SEQUENTIAL;
    for methods in [&main_file::METHODS, &wal_file::METHODS] {
        // SAFETY: the function does not look at the file.
        let got = unsafe { methods.xDeviceCharacteristics.unwrap()(null_mut()) };
        assert_eq!(got, flags);
    }
}
