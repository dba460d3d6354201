//! A page file in a process that has SIGBUS handlers or a system call filter of its own, or whose pages the kernel evicts. Each case
//! runs in a child process.
//!
//! Truncating a file makes its mapping fault as a bad sector does.

#![cfg(all(
    target_os = "linux",
    any(target_arch = "x86_64", target_arch = "aarch64")
))]

mod common;

use std::ffi::{c_int, c_void};
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use std::{env, ptr, thread};

use common::Node;
use dq_vfs::{Db, PAGE_SIZE, Page, PageFile, PageNo, Version, Vfs};

/// Environment variable that gives a child process its directory.
const DIRECTORY: &str = "DQ_TEST_DIRECTORY";

const PAGES: u8 = 64;
const LAST: PageNo = PageNo(PAGES as u32);

/// Runs `case` in a child process of the calling test. Returns its output, and whether it has left the damage file.
fn in_child(case: impl FnOnce(&Path)) -> (Output, bool) {
    if let Some(dir) = env::var_os(DIRECTORY) {
        case(Path::new(&dir));
        std::process::exit(0);
    }
    let thread = thread::current();
    let name = thread.name().unwrap();
    // The system's temporary directory may be a tmpfs, which evicts nothing.
    let dir = PathBuf::from(env!("CARGO_TARGET_TMPDIR"));
    let dir = dir.join(format!("{name}-{}", std::process::id()));
    fs::create_dir_all(&dir).unwrap();
    let mut child = Command::new(env::current_exe().unwrap());
    child.args(["--exact", name, "--nocapture"]);
    let output = child.env(DIRECTORY, &dir).output().unwrap();
    let is_marked = dir.join("dq-damaged").exists();
    fs::remove_dir_all(dir).unwrap();
    (output, is_marked)
}

fn succeeds(case: impl FnOnce(&Path)) {
    let (output, _) = in_child(case);
    assert!(output.status.success(), "{output:?}");
}

/// Returns a descriptor of a page file, the page file, and a version in it whose page n is filled with n.
fn stored(dir: &Path) -> (File, PageFile, Version) {
    let path = dir.join("dq-pages");
    let (behind, file) = (File::create(&path).unwrap(), PageFile::open(&path).unwrap());
    let pages = (1..=PAGES).map(|fill| Page::copy_from(&[fill; PAGE_SIZE]));
    let version = file.store(&Version::from_pages(1, pages), None, &mut |_| Ok(()));
    (behind, file, version.unwrap())
}

/// Reads from a mapping that is not dq's, and faults.
fn fault(dir: &Path) {
    fs::write(dir.join("empty"), "").unwrap();
    let file = File::open(dir.join("empty")).unwrap();
    let (access, fd) = (libc::PROT_READ, file.as_raw_fd());
    // SAFETY: a new mapping, and the fault is intended.
    unsafe {
        let address = libc::mmap(ptr::null_mut(), 1, access, libc::MAP_SHARED, fd, 0);
        address.cast::<u8>().read_volatile();
    }
}

type Handler = unsafe extern "C" fn(c_int, *mut libc::siginfo_t, *mut c_void);

/// Installs a handler, and returns the previous one.
fn handle_with(handler: usize) -> usize {
    // SAFETY: zero is valid for all fields, and the pointers are valid.
    unsafe {
        let (mut action, mut before): (libc::sigaction, libc::sigaction) = std::mem::zeroed();
        (action.sa_sigaction, action.sa_flags) = (handler, libc::SA_SIGINFO);
        assert_eq!(libc::sigaction(libc::SIGBUS, &action, &mut before), 0);
        before.sa_sigaction
    }
}

#[test]
fn unreadable_page_is_an_error_until_it_is_repaired() {
    succeeds(|dir| {
        let (behind, file, version) = stored(dir);
        behind.set_len(0).unwrap();
        version.load([LAST]);
        assert!(version.scan(b"db").all(|page| page.is_err()));
        let is_blank = |(page, is_intact): (&Page, bool)| !is_intact && page.bytes()[0] == 0;
        assert!(version.scan_as_found().all(is_blank));
        let fill = |it: &dq_vfs::DamagedSlot| (it.slot, [it.page_no.0 as u8; PAGE_SIZE]);
        let contents = Vec::from_iter(file.damaged_slots().iter().map(fill));
        assert_eq!(file.repair(&contents).unwrap().len(), usize::from(PAGES));
        assert!(version.pages().map(|page| page.bytes()[0]).eq(1..=PAGES));
        let reopened = PageFile::open_to_read(&dir.join("dq-pages")).unwrap();
        assert!(reopened.load(file.list(&version)).is_some());
    });
}

#[test]
fn page_that_is_lost_while_in_use_ends_the_process_and_is_remembered() {
    let (output, is_marked) = in_child(|dir| {
        let (behind, _file, version) = stored(dir);
        let page = version.read(b"db", LAST).unwrap().unwrap();
        behind.set_len(0).unwrap();
        std::hint::black_box(page.bytes()[0]);
    });
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(said.contains("cannot be read back"), "{said}");
    assert_eq!((output.status.code(), is_marked), (Some(1), true));
}

#[test]
fn handlers_from_before_and_after_get_their_faults_and_no_others() {
    static CALLS: AtomicUsize = AtomicUsize::new(0);
    static DISPLACED: AtomicUsize = AtomicUsize::new(0);

    unsafe extern "C" fn earlier(_: c_int, info: *mut libc::siginfo_t, _: *mut c_void) {
        CALLS.fetch_add(1, Ordering::Relaxed);
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED;
        // SAFETY: it replaces the mapping that `fault` has made.
        unsafe { libc::mmap((*info).si_addr(), 1, libc::PROT_READ, flags, -1, 0) };
    }

    unsafe extern "C" fn later(signal: c_int, info: *mut libc::siginfo_t, context: *mut c_void) {
        CALLS.fetch_add(10, Ordering::Relaxed);
        let displaced = DISPLACED.load(Ordering::Relaxed);
        // SAFETY: dq's handler has this type.
        unsafe { std::mem::transmute::<usize, Handler>(displaced)(signal, info, context) };
    }

    succeeds(|dir| {
        handle_with(earlier as *const () as usize);
        let (behind, _file, version) = stored(dir);
        behind.set_len(0).unwrap();
        fault(dir);
        assert!(version.read(b"db", PageNo(2)).is_err());
        assert_eq!(CALLS.load(Ordering::Relaxed), 1);

        DISPLACED.store(handle_with(later as *const () as usize), Ordering::Relaxed);
        Db::open(&Vfs::register().unwrap(), b"db", Version::empty(2)).unwrap();
        assert!(version.read(b"db", PageNo(3)).is_err());
        fault(dir);
        assert_eq!(CALLS.load(Ordering::Relaxed), 12);
    });
}

#[test]
fn foreign_fault_without_a_handler_keeps_its_default_action() {
    let (output, is_marked) = in_child(|dir| {
        handle_with(libc::SIG_DFL);
        let _stored = stored(dir);
        // SAFETY: this only turns off core dumps.
        unsafe { libc::prctl(libc::PR_SET_DUMPABLE, 0) };
        fault(dir);
    });
    assert_eq!(output.status.signal(), Some(libc::SIGBUS), "{output:?}");
    assert!(!is_marked);
}

/// Makes `mincore` end the process, as `SystemCallFilter=@system-service` does.
fn forbid_mincore() {
    let step = |code: u32, k, jf| libc::sock_filter {
        code: code as u16,
        jt: 0,
        jf,
        k,
    };
    let mut steps = [
        step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
        step(libc::BPF_JMP | libc::BPF_JEQ, libc::SYS_mincore as u32, 1),
        step(libc::BPF_RET, libc::SECCOMP_RET_KILL_PROCESS, 0),
        step(libc::BPF_RET, libc::SECCOMP_RET_ALLOW, 0),
    ];
    let filter = libc::sock_fprog {
        len: steps.len() as u16,
        filter: steps.as_mut_ptr(),
    };
    // SAFETY: the filter is valid for the call.
    unsafe {
        assert_eq!(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0), 0);
        let mode = libc::SECCOMP_MODE_FILTER;
        assert_eq!(libc::prctl(libc::PR_SET_SECCOMP, mode, &filter), 0);
    }
}

#[test]
fn cold_pages_are_recognised_without_mincore() {
    succeeds(|dir| {
        let (behind, _file, version) = stored(dir);
        forbid_mincore();
        behind.sync_all().unwrap();
        // A fast disk may deliver the page during the inquiry.
        let is_found_cold = |_| {
            // SAFETY: this advice changes no content.
            unsafe { libc::posix_fadvise(behind.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) };
            version.is_any_on_disk((1..=LAST.0).map(PageNo))
        };
        assert!((0..100).any(is_found_cold));
        assert_eq!(version.scan(b"db").flatten().count(), usize::from(PAGES));
        assert!(!version.is_any_on_disk([LAST]));
    });
}

/// Returns a descriptor of a page file, the page file, and a database in it all of whose pages a statement has read.
fn scanned(dir: &Path) -> (File, PageFile, Version) {
    let path = dir.join("dq-pages");
    let (behind, file) = (File::create(&path).unwrap(), PageFile::open(&path).unwrap());
    let (mut node, _) = Node::with(
        "CREATE TABLE t AS WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 200)
         SELECT randomblob(3000) AS x FROM n",
    );
    node.head = file.store(&node.head, None, &mut |_| Ok(())).unwrap();
    node.must(&mut node.open(), "SELECT count(x) FROM t");
    (behind, file, node.head)
}

#[test]
fn pages_that_were_read_and_evicted_are_prefetched_again() {
    succeeds(|dir| {
        let (behind, _file, version) = scanned(dir);
        behind.sync_all().unwrap();
        let leaves = || (20..180).map(PageNo);
        let first = version.page(PageNo(1)).unwrap().as_ptr();
        let deadline = Instant::now() + Duration::from_secs(60);
        let pause = || {
            assert!(Instant::now() < deadline, "timed out");
            thread::sleep(Duration::from_millis(1));
        };
        // The kernel skips a page that is being read ahead.
        while !leaves().all(|no| version.is_any_on_disk([no])) {
            let size = version.page_count() as usize * PAGE_SIZE;
            // SAFETY: the mapping is shared and read-only, so neither advice changes its content.
            unsafe {
                libc::madvise(first as _, size, libc::MADV_DONTNEED);
                libc::posix_fadvise(behind.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED);
            }
            pause();
        }
        // Only the middle of the run is missing.
        version.load((20..40).chain(160..180).map(PageNo));
        while version.is_any_on_disk(leaves()) {
            version.prefetch(leaves());
            pause();
        }
    });
}

#[test]
fn cached_pages_are_prefetched_without_mincore() {
    succeeds(|dir| {
        forbid_mincore();
        let (_behind, _file, version) = scanned(dir);
        version.prefetch((20..180).map(PageNo));
    });
}
