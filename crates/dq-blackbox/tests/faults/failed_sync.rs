//! Transient fsync failures: the node exits, and what it acknowledges after restarting survives a reboot.
//!
//! The disk is a thinly provisioned image on a smaller file system. While that is full, writes to previously unused
//! blocks fail. ext4 reports the error once, at the next sync, and keeps serving the data from the page cache.
//! Remounting drops that data, as a reboot would.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use dq_blackbox::program::Run;
use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::{
    Sql, TIMEOUT, lead_again, pool_with, retry, start, store, wait_for, within,
};
use dq_blackbox::{assert_contains, directory, or_return};
use dq_client::{Pool, RetryPolicy};
use dq_vfs::{Access, Db, Page, Step, TempStore, Version, Vfs, Write, limit_page_memory};

const BLOCK: u64 = 4096;
/// Blocks of the disk, and bytes that there are for them.
const BLOCKS: u64 = 32 << 10;
const POOL: &str = "size=56m";

/// A disk with ext4 that takes its space from a pool.
struct ThinDisk {
    pool: PathBuf,
    /// Where the disk is mounted.
    data: PathBuf,
    device: String,
}

/// Runs a program, and returns its output.
fn run(program: &str, arguments: &[&str]) -> io::Result<String> {
    let output = Command::new(program).args(arguments).output()?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        return Ok(text(&output.stdout));
    }
    let why = format!("{program} {arguments:?}: {}", text(&output.stderr));
    Err(io::Error::other(why))
}

fn path(path: &Path) -> &str {
    path.to_str().expect("temporary paths are UTF-8")
}

impl ThinDisk {
    fn new_or_skip() -> Option<ThinDisk> {
        let report = |why: &io::Error| {
            dq_blackbox::servers::skip(&format!("no disk can be made to fail here: {why}"))
        };
        ThinDisk::new().inspect_err(report).ok()
    }

    fn new() -> io::Result<ThinDisk> {
        let base = tempfile::Builder::new().prefix("dq-thin-").tempdir()?;
        let mut disk = ThinDisk {
            pool: base.path().join("pool"),
            data: base.path().join("data"),
            device: String::new(),
        };
        fs::create_dir(&disk.pool)?;
        fs::create_dir(&disk.data)?;
        run(
            "mount",
            &["-t", "tmpfs", "-o", POOL, "tmpfs", path(&disk.pool)],
        )?;
        // From here on, dropping it cleans up.
        let _ = base.keep();
        let image = disk.pool.join("image");
        File::create_new(&image)?.set_len(BLOCKS * BLOCK)?;
        let extended = "lazy_itable_init=0,lazy_journal_init=0,nodiscard";
        let options = [
            "-q", "-b", "4096", "-N", "256", "-J", "size=4", "-E", extended,
        ];
        run("mkfs.ext4", &[&options[..], &[path(&image)]].concat())?;
        reserve_metadata_space(&image)?;
        disk.device = run("losetup", &["--find", "--show", path(&image)])?;
        // A loop device reports a partial write as successful, so limit each write to one page.
        let name = disk.device.trim_start_matches("/dev/");
        fs::write(format!("/sys/block/{name}/queue/max_sectors_kb"), "4")?;
        disk.mount()?;
        Ok(disk)
    }

    fn mount(&self) -> io::Result<()> {
        run("mount", &[&self.device, path(&self.data)]).map(drop)
    }

    /// Remounts the disk, which drops its page cache.
    fn mount_again(&self) {
        retry(TIMEOUT, || run("umount", &[path(&self.data)]));
        self.mount().expect("it can be mounted again");
    }

    /// Uses up the pool.
    fn exhaust(&self) {
        let ballast = File::create(self.pool.join("ballast")).expect("a file");
        let page = [1; BLOCK as usize];
        let full = (0..).find_map(|at| ballast.write_all_at(&page, at * BLOCK).err());
        let full = full.map(|error| error.kind());
        assert_eq!(full, Some(io::ErrorKind::StorageFull));
    }

    /// Takes space from the pool for all blocks of a file that nobody is writing.
    fn provision(&self, file: &Path) {
        let content = fs::read(file).expect("it is read");
        let file = OpenOptions::new().write(true).open(file).expect("it opens");
        (file
            .write_all_at(&content, 0)
            .and_then(|()| file.sync_all()))
        .expect("it is written");
    }

    fn relieve(&self) {
        fs::remove_file(self.pool.join("ballast")).expect("it can be removed");
    }
}

impl Drop for ThinDisk {
    fn drop(&mut self) {
        // These fail if the setup did not get that far.
        let _ = run("umount", &["-l", path(&self.data)]);
        let _ = run("losetup", &["--detach", &self.device]);
        let _ = run("umount", &["-l", path(&self.pool)]);
        let _ = fs::remove_dir(&self.data);
        let _ = fs::remove_dir(&self.pool);
        let _ = self.pool.parent().map(fs::remove_dir);
    }
}

/// Writes the blocks that the file system uses itself, so that only contents of files can lack space.
fn reserve_metadata_space(image: &Path) -> io::Result<()> {
    let mut free = BTreeSet::new();
    for line in run("dumpe2fs", &[path(image)])?.lines() {
        let Some(ranges) = line.strip_prefix("  Free blocks: ") else {
            continue;
        };
        for range in ranges.split(", ").filter(|range| !range.is_empty()) {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            let number = |text: &str| text.parse::<u64>().map_err(io::Error::other);
            free.extend(number(first)?..=number(last)?);
        }
    }
    let image = OpenOptions::new().read(true).write(true).open(image)?;
    let mut content = [0; BLOCK as usize];
    for block in (0..BLOCKS).filter(|block| !free.contains(block)) {
        image.read_exact_at(&mut content, block * BLOCK)?;
        image.write_all_at(&content, block * BLOCK)?;
    }
    Ok(())
}

fn pool(server: &Server) -> Pool {
    pool_with(
        within(TIMEOUT.as_secs()).retry(RetryPolicy::never()),
        [server],
        "thin",
    )
}

/// Writes rows of this size until one is refused, at most `count`, and adds those that are acknowledged.
fn insert(server: &Server, acknowledged: &mut Vec<i64>, count: usize, size: u32) {
    // The write that ends the node waits this long for another leader.
    let config = within(TIMEOUT.as_secs()).acquire_timeout(std::time::Duration::from_secs(1));
    let pool = config.connect_lazy(store([server]), "thin");
    let mut session = retry(TIMEOUT, || pool.get());
    for _ in 0..count {
        let next = acknowledged.last().copied().unwrap_or(0) + 1;
        let sql = format!("INSERT INTO t VALUES ({next}, randomblob({size}))");
        if session.execute(&sql, ()).is_err() {
            return;
        }
        acknowledged.push(next);
    }
}

#[test]
fn writes_after_a_failed_fsync_and_restart_are_durable() {
    let disk = or_return!(ThinDisk::new_or_skip());
    let mut server = start(Kind::Dq, Options::default().parent_dir(&disk.data));
    pool(&server).run("CREATE TABLE t (n, content)");
    let mut acknowledged = Vec::new();
    insert(&server, &mut acknowledged, 5, 100);
    assert_eq!(acknowledged.len(), 5);

    disk.exhaust();
    insert(&server, &mut acknowledged, usize::MAX, 300_000);
    wait_for(TIMEOUT, "the node ends", || {
        server.exit_status().is_ok_and(|status| status.is_some())
    });
    server.kill().expect("it has ended");
    disk.relieve();

    lead_again(&mut server);
    let before = acknowledged.len();
    // The row whose write has failed may be there or not.
    let last = pool(&server).number("SELECT max(n) FROM t");
    acknowledged.extend((before as i64 + 1)..=last);
    insert(&server, &mut acknowledged, 5, 100);
    assert!(acknowledged.len() >= before + 5, "{}", server.log());

    server.kill().expect("killed");
    disk.mount_again();
    lead_again(&mut server);
    let rows: Vec<i64> = pool(&server).rows("SELECT n FROM t ORDER BY n");
    assert_eq!(rows, acknowledged);
}

#[test]
fn failed_sync_of_the_page_file_stops_the_node_and_loses_nothing() {
    let disk = or_return!(ThinDisk::new_or_skip());
    let checkpoints = ["--checkpoint-above", "0K", "--snapshot-threshold", "40"];
    let mut server = start(
        Kind::Dq,
        Options::default().with(&checkpoints).parent_dir(&disk.data),
    );
    pool(&server).run("CREATE TABLE t (n, content)");
    let mut acknowledged = Vec::new();
    insert(&server, &mut acknowledged, 50, 20_000);
    wait_for(TIMEOUT, "a checkpoint", || {
        !directory::snapshots(&server.data_dir()).is_empty()
    });
    insert(&server, &mut acknowledged, 20, 40_000);
    // Space for the log, but none for the pages of the next checkpoint.
    for name in directory::names(&server.data_dir()) {
        if name.starts_with("open-") {
            disk.provision(&server.data_dir().join(name));
        }
    }
    disk.exhaust();
    insert(&server, &mut acknowledged, 40, 100);
    wait_for(TIMEOUT, "the node ends", || {
        server.exit_status().is_ok_and(|status| status.is_some())
    });
    assert_contains!(server.log(), "is stopping: ");
    assert_contains!(server.log(), "sync dq-pages: ");
    server.kill().expect("it has ended");
    disk.relieve();

    // The next checkpoint takes the slots whose content is only in the cache.
    let before = directory::snapshots(&server.data_dir());
    lead_again(&mut server);
    let last = pool(&server).number("SELECT max(n) FROM t");
    acknowledged.extend((acknowledged.len() as i64 + 1)..=last);
    wait_for(TIMEOUT, "a checkpoint", || {
        insert(&server, &mut acknowledged, 1, 20_000);
        directory::snapshots(&server.data_dir()).last() != before.last()
    });
    server.kill().expect("killed");
    disk.mount_again();
    lead_again(&mut server);
    let rows: Vec<i64> = pool(&server).rows("SELECT n FROM t ORDER BY n");
    assert_eq!(rows, acknowledged);
    pool(&server).check_integrity();
}

/// Environment variable for a child process that keeps pages in this directory.
const PAGES_IN: &str = "DQ_TEST_PAGES_IN";

#[test]
fn a_process_whose_pages_cannot_be_written_ends() {
    if let Some(dir) = std::env::var_os(PAGES_IN) {
        return keep_pages(Path::new(&dir));
    }
    let disk = or_return!(ThinDisk::new_or_skip());
    disk.exhaust();
    let mut child = Command::new(std::env::current_exe().expect("this program"));
    child.args([
        "--exact",
        "failed_sync::a_process_whose_pages_cannot_be_written_ends",
    ]);
    let (code, _, said) = child.env(PAGES_IN, &disk.data).streams();
    assert_eq!(code, Some(1), "{said}");
    assert_contains!(said, "cannot be written to the disk");
}

fn keep_pages(dir: &Path) {
    limit_page_memory(0, dir);
    let page = |number: u32| Page::copy_from(&number.to_le_bytes());
    let pages: Vec<Page> = (0..1000).map(page).collect();
    // The kernel does this by itself some seconds later.
    let _ = run("sync", &["-f", path(dir)]);
    std::thread::sleep(TIMEOUT);
    drop(pages);
}

#[test]
fn temp_table_is_not_read_after_a_failed_write() {
    let disk = or_return!(ThinDisk::new_or_skip());
    disk.exhaust();
    let temp = TempStore::new(disk.data.clone(), 0, 0);
    let vfs = Vfs::register_extended(None, temp).expect("registers");
    let pin = Version::empty(1);
    let mut db = Db::open(&vfs, b"thin", pin.clone()).expect("opens");
    let write = Write::Slot { head: 1 };
    db.grant(Access { pin, write });
    let mut step = |sql: &str| {
        let prepared = db.prepare(sql.as_bytes()).expect("valid SQL");
        prepared.stmt.expect("a statement").step()
    };
    let rows = "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 3000)";
    let made = step(&format!(
        "CREATE TEMP TABLE t AS {rows} SELECT randomblob(4000) AS x FROM n"
    ));
    assert_eq!(made, Ok(Step::Done));
    let _ = run("sync", &["-f", path(&disk.data)]);
    for _ in 0..2 {
        let error = step("SELECT sum(length(x)) FROM t").expect_err("some of it is gone");
        assert_eq!(error.code & 0xff, 10, "{error}");
    }
}
