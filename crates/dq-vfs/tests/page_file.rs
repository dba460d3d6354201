//! The page file and file views. The memory limit and the page file are process-wide, so a single test covers them.

#![cfg(target_os = "linux")]

mod common;

use std::fs::{self, File};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use common::{Node, Value};
use dq_vfs::{
    FileView, PAGE_SIZE, Page, PageNo, PartialVersion, Version, limit_page_memory, live_pages,
    page_file_bytes, resident_bytes,
};

const MIB: usize = 1 << 20;

/// Environment variable that tells a child process what to test.
const CHILD: &str = "DQ_TEST_LOSE";

fn pages(numbers: Range<u32>) -> Vec<Page> {
    numbers
        .map(|number| Page::copy_from(&number.to_le_bytes()))
        .collect()
}

fn number(page: &Page) -> u32 {
    u32::from_le_bytes(*page.bytes().first_chunk().unwrap())
}

/// Finds this process's page file through its descriptor, since it is unlinked.
fn page_file() -> Option<PathBuf> {
    let descriptors = fs::read_dir("/proc/self/fd").unwrap();
    let mut paths = descriptors.map(|entry| entry.unwrap().path());
    paths.find(|path| {
        let target = fs::read_link(path).unwrap_or_default();
        target.to_string_lossy().contains("tmp-pages-")
    })
}

fn blocks() -> usize {
    fs::metadata(page_file().unwrap()).unwrap().blocks() as usize * 512
}

#[test]
fn pages_spill_beyond_the_memory_limit() {
    match std::env::var(CHILD).as_deref() {
        Ok("pages") => return read_truncated_pages(),
        Ok("address space") => return spill_with_little_address_space(),
        Ok("bulk") => return spill_bulk_transactions(),
        Ok("view") => return read_truncated_view(),
        Ok(use_of_page) => return use_damaged_page(use_of_page),
        Err(_) => {}
    }
    // The file is created only when it is needed. Without a valid directory, pages stay in memory.
    limit_page_memory(8 * MIB, Path::new("/nowhere"));
    let before = pages(0..4000);
    assert_eq!((page_file(), page_file_bytes()), (None, 0));

    limit_page_memory(8 * MIB, &std::env::temp_dir());
    let mut all = pages(4000..40_000);
    let in_memory = resident_bytes();
    assert!(in_memory < 18 * MIB, "{in_memory} bytes in memory");
    assert!(page_file_bytes() > 120 * MIB);
    assert!(blocks() >= page_file_bytes());
    let shared: Vec<Page> = all.iter().step_by(3).cloned().collect();
    assert!(all.iter().map(number).eq(4000..40_000));

    // Disk space is freed in steps of 1 MiB, and the remaining space is used again.
    let half = all.split_off(18_000);
    drop(all);
    assert!(shared.iter().map(number).eq((4000..40_000).step_by(3)));
    drop(shared);
    assert!(half.iter().map(number).eq(22_000..40_000));
    assert!(blocks() < half.len() * PAGE_SIZE + 3 * MIB, "{}", blocks());
    let more = pages(0..18_000);
    assert!(half.iter().map(number).eq(22_000..40_000));
    assert!(more.iter().map(number).eq(0..18_000));
    drop((half, more, before));
    assert_eq!(page_file_bytes(), 0);
    assert!(blocks() <= 3 * MIB, "{}", blocks());

    check_writes_are_pages_and_runs();
    check_budget_does_not_block();
    check_lookups_read_one_page_and_scans_read_ahead();

    let run_child = |what| {
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.args(["--exact", "pages_spill_beyond_the_memory_limit"]);
        child.env(CHILD, what).output().unwrap()
    };
    for what in ["address space", "bulk"] {
        let child = run_child(what);
        assert!(child.status.success(), "{child:?}");
    }
    for what in [
        "pages", "view", "query", "copied", "scan", "frame", "commit",
    ] {
        let child = run_child(what);
        let stderr = String::from_utf8_lossy(&child.stderr).into_owned();
        assert_eq!(child.status.code(), Some(1), "{what}: {stderr}");
        assert!(stderr.contains("cannot be read back"), "{stderr}");
    }
}

/// Returns the number of calls and of bytes that this thread has written, if the kernel counts them.
fn written() -> Option<[usize; 2]> {
    let counters = fs::read_to_string("/proc/thread-self/io").ok()?;
    Some(["syscw: ", "wchar: "].map(|name| {
        let value = counters.lines().find_map(|line| line.strip_prefix(name));
        value.unwrap().parse().unwrap()
    }))
}

/// Checks that a lone page costs one write of its size, and that a load takes far fewer calls than it has pages.
fn check_writes_are_pages_and_runs() {
    let _fills_the_memory = pages(0..8000);
    let contents: Vec<_> = (0..1000).map(|n| [n as u8; PAGE_SIZE]).collect();
    let start = written();
    let _lone = Page::copy_from(b"lone");
    let after_one = written();
    let loaded = Page::copy_all(&contents);
    if let (Some(start), Some(one), Some(all)) = (start, after_one, written()) {
        assert_eq!([one[0] - start[0], one[1] - start[1]], [1, PAGE_SIZE]);
        assert_eq!(all[1] - one[1], contents.len() * PAGE_SIZE);
        assert!(all[0] - one[0] < 100, "{} calls", all[0] - one[0]);
    }
    assert!(loaded.iter().map(Page::bytes).eq(&contents));

    // Scattered free pages, in memory and in the file.
    let mut kept = pages(0..9000);
    kept.retain(|page| number(page) % 7 > 2);
    let loaded = Page::copy_all(&contents);
    assert!(loaded.iter().map(Page::bytes).eq(&contents));
    assert!(kept.iter().map(number).eq((0..9000).filter(|n| n % 7 > 2)));
}

/// Returns the addresses at which the page file is mapped.
fn mapping() -> Range<usize> {
    let maps = fs::read_to_string("/proc/self/maps").unwrap();
    let line = maps.lines().find(|line| line.contains("tmp-pages-"));
    let mut numbers = line.unwrap().split(['-', ' ']);
    let mut next = || usize::from_str_radix(numbers.next().unwrap(), 16).unwrap();
    next()..next()
}

/// Makes the kernel evict all pages of a version that are in the page file, and returns their number.
///
/// `MADV_PAGEOUT` would not do: it skips pages that were never read, and large folios that it cannot split.
fn page_out(version: &Version) -> usize {
    let (file, mapping) = (File::open(page_file().unwrap()).unwrap(), mapping());
    let is_in_file = |page: &&Page| mapping.contains(&page.as_ptr().addr());
    let count = version.pages().filter(is_in_file).count();
    file.sync_all().unwrap();
    // The kernel skips a page that is being read ahead.
    wait_until("all pages are evicted", || {
        // SAFETY: the mapping is shared and read-only, so neither advice changes its content.
        unsafe {
            libc::madvise(mapping.start as _, mapping.len(), libc::MADV_DONTNEED);
            libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED);
        }
        evicted(version) >= count
    });
    count
}

/// Returns how many pages of a version are not in memory.
fn evicted(version: &Version) -> usize {
    let is_evicted = |page: &&Page| {
        let address = page.as_ptr().addr() & !(kernel_page_size() - 1);
        let mut found = 0;
        // SAFETY: the page is mapped, and `found` holds the result for one kernel page.
        assert_eq!(unsafe { libc::mincore(address as _, 1, &mut found) }, 0);
        found & 1 == 0
    };
    version.pages().filter(is_evicted).count()
}

fn kernel_page_size() -> usize {
    // SAFETY: it has no preconditions.
    unsafe { libc::sysconf(libc::_SC_PAGESIZE) as usize }
}

fn wait_until(what: &str, mut is_done: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !is_done() {
        assert!(Instant::now() < deadline, "timed out: {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Checks that a statement with a step budget does not block on non-resident pages.
fn check_budget_does_not_block() {
    let (mut node, mut db) = Node::with("CREATE TABLE t (i INTEGER PRIMARY KEY, x)");
    let rows = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 8000)";
    let insert = format!("INSERT INTO t {rows} SELECT i, zeroblob(3900) FROM n");
    node.must(&mut db, &insert);
    node.log.clear();
    assert!(page_out(&node.head) > 2000);

    let begin = |page: &Page| page.bytes()[..100].to_vec();
    let scanned: Vec<_> = node
        .head
        .scan(b"db")
        .flatten()
        .step_by(700)
        .map(begin)
        .collect();
    assert!(node.head.pages().step_by(700).map(begin).eq(scanned));
    page_out(&node.head);

    // The kernel may evict a page again before it is looked at.
    let part = || (4000..4256).map(PageNo);
    wait_until("loaded pages are resident", || {
        page_out(&node.head);
        node.head.load(part());
        !node.head.is_any_on_disk(part())
    });
    page_out(&node.head);

    let sum = "SELECT count(length(x)) FROM t";
    let mut read = |budget| {
        db.set_budget(budget);
        let read = node.run(&mut db, sum).map_err(|error| error.code);
        (read, db.over_budget(), db.would_wait())
    };
    assert_eq!(read(Some(1 << 30)), (Err(9), true, true));
    let all = Ok(vec![vec![Value::Integer(8000)]]);
    // The kernel may evict a page again between the two reads.
    wait_until("resident pages are read within the budget", || {
        assert_eq!(read(None), (all.clone(), false, false));
        read(Some(1 << 30)) == (all.clone(), false, false)
    });
}

fn check_lookups_read_one_page_and_scans_read_ahead() {
    if kernel_page_size() != PAGE_SIZE {
        // The kernel cannot load or evict a single database page.
        return;
    }
    let _fills_the_memory = pages(0..8000);
    let (mut node, mut db) = Node::with("CREATE TABLE t (i INTEGER PRIMARY KEY, x, padding)");
    let rows = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 3000)";
    node.must(
        &mut db,
        &format!("INSERT INTO t {rows} SELECT i, 0, zeroblob(3900) FROM n"),
    );
    // Updates scatter the pages over the file.
    for rest in [3, 0, 5, 1, 6, 4, 2] {
        node.must(&mut db, &format!("UPDATE t SET x = 1 WHERE i % 7 = {rest}"));
    }
    node.log.clear();
    let mut loaded_by = |sql: &str, at_least: usize| {
        let before = page_out(&node.head);
        assert!(before > 2000, "only {before} pages are in the file");
        node.must(&mut db, sql);
        let loaded = || before.saturating_sub(evicted(&node.head));
        // Prefetching is asynchronous.
        wait_until(sql, || loaded() >= at_least);
        loaded()
    };
    // Page 1, the root, an interior page and a leaf, and a leaf for each further row.
    let lookups = loaded_by("SELECT x FROM t WHERE i IN (1500, 1600, 1700)", 1);
    assert!(lookups <= 8, "{lookups} pages");
    for order in ["i > 1500 ORDER BY i", "i < 1500 ORDER BY i DESC"] {
        let scan = loaded_by(&format!("SELECT x FROM t WHERE {order} LIMIT 200"), 260);
        assert!(scan <= 410, "{scan} pages");
    }
}

/// Checks that pages spill in a process whose address space is smaller than the file system.
fn spill_with_little_address_space() {
    let limit = libc::rlimit {
        rlim_cur: 2 << 30,
        rlim_max: 2 << 30,
    };
    // SAFETY: `limit` is valid for a read.
    assert_eq!(unsafe { libc::setrlimit(libc::RLIMIT_AS, &limit) }, 0);
    limit_page_memory(MIB, &std::env::temp_dir());
    let pages = pages(0..5000);
    assert!(page_file_bytes() > 16 * MIB);
    assert!(pages.iter().map(number).eq(0..5000));
    assert!(
        Vec::<u8>::new().try_reserve(256 * MIB).is_ok(),
        "no address space is left"
    );
}

/// Checks that a transaction far above the limit leaves the memory free, in each form that a node holds it in.
fn spill_bulk_transactions() {
    limit_page_memory(2 * MIB, &std::env::temp_dir());
    let in_memory = || live_pages() - page_file_bytes() / PAGE_SIZE;
    let (mut node, mut db) = Node::with("CREATE TABLE t (x)");
    let rows = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 3000)";
    node.must(
        &mut db,
        &format!("INSERT INTO t {rows} SELECT randomblob(3900) FROM n"),
    );
    assert!(in_memory() < 20, "{} pages", in_memory());

    let contents = Vec::from_iter(node.head.pages().map(|page| *page.bytes()));
    let mut partial = PartialVersion::new(&Version::empty(1));
    for (first, chunk) in (1..).step_by(100).zip(contents.chunks(100)) {
        let pages = Vec::from_iter((first..).map(PageNo).zip(Page::copy_all(chunk)));
        partial.add(&pages).unwrap();
    }
    assert!(in_memory() < 20, "{} pages", in_memory());
    assert!(partial.finish(2).unwrap().pages().eq(node.head.pages()));

    node.must(&mut db, "BEGIN IMMEDIATE");
    for (first, chunk) in (1..).step_by(100).zip(contents.chunks(100)) {
        let hex = String::from_iter(chunk.as_flattened().iter().map(|it| format!("{it:02x}")));
        node.must(&mut db, &format!("SELECT dq_put_pages({first}, x'{hex}')"));
    }
    node.must(&mut db, "COMMIT");
    assert!(in_memory() < 20, "{} pages", in_memory());
    assert!(
        node.head
            .pages()
            .map(Page::bytes)
            .skip(1)
            .eq(&contents[1..])
    );
}

/// Returns a file, and a view of its first million bytes.
fn view() -> (File, FileView) {
    let path = std::env::temp_dir().join(format!("dq-view-{}", std::process::id()));
    fs::write(&path, vec![7; MIB]).unwrap();
    let file = File::options().read(true).write(true).open(&path).unwrap();
    fs::remove_file(path).unwrap();
    let view = FileView::new(&file, 1_000_000).unwrap();
    (file, view)
}

#[test]
fn view_maps_its_file() {
    let (file, view) = view();
    drop(file);
    assert!(view.as_ref() == vec![7; 1_000_000]);
}

fn read_truncated_view() {
    let (file, view) = view();
    file.set_len(0).unwrap();
    unreachable!("the file is empty, and begins with {}", view.as_ref()[0]);
}

/// Flips a bit in a spilled page, and uses that page.
fn use_damaged_page(how: &str) {
    limit_page_memory(0, &std::env::temp_dir());
    let (mut node, mut db) = Node::with("CREATE TABLE t (x)");
    let rows = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 300)";
    // With a small cache, the pages of an open transaction go to its WAL.
    node.must(&mut db, "PRAGMA cache_size = 10");
    node.must(&mut db, "BEGIN");
    let insert = format!("INSERT INTO t {rows} SELECT printf('row %d %.3000c', i, 'x') FROM n");
    node.must(&mut db, &insert);
    if !matches!(how, "frame" | "commit") {
        node.must(&mut db, "COMMIT");
    }

    let file = File::options()
        .read(true)
        .write(true)
        .open(page_file().unwrap())
        .unwrap();
    let mut content = vec![0; 2 * MIB];
    file.read_exact_at(&mut content, 0).unwrap();
    let at = content.windows(8).position(|it| it == b"row 150 ").unwrap();
    file.write_all_at(b"y", at as u64 + 8).unwrap();

    if how == "copied" {
        // A value this far back is not in SQLite's cache, and a write transaction reads it instead of mapping it.
        node.must(&mut db, "UPDATE t SET x = x || 'z' WHERE rowid = 150");
    } else if how == "scan" {
        let fills = node.head.scan(b"db").flatten().map(|page| page.bytes()[0]);
        std::hint::black_box(Vec::from_iter(fills));
    } else if how == "commit" {
        node.must(&mut db, "COMMIT");
    } else {
        node.must(&mut db, "SELECT x FROM t WHERE rowid = 150");
    }
}

/// Reads pages whose backing file has been truncated.
fn read_truncated_pages() {
    limit_page_memory(MIB, &std::env::temp_dir());
    let pages = pages(0..1000);
    let file = File::options().write(true).open(page_file().unwrap());
    file.unwrap().set_len(0).unwrap();
    let sum: u64 = pages.iter().map(|page| u64::from(number(page))).sum();
    unreachable!("the pages are gone, and their sum is {sum}");
}
