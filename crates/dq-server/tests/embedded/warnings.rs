//! Warnings that are logged once, however often their cause recurs.

use std::net::SocketAddr;
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use dq_blackbox::testutil::{TIMEOUT, in_own_process, wait_for};
use dq_client::Migration;
use socket2::{Domain, Socket, Type};

use crate::common::alone;
use crate::descriptors::Shortage;

struct Warnings(Mutex<String>);

impl Warnings {
    fn capture() -> &'static Warnings {
        static WARNINGS: Warnings = Warnings(Mutex::new(String::new()));
        log::set_logger(&WARNINGS).expect("the first logger");
        log::set_max_level(log::LevelFilter::Warn);
        &WARNINGS
    }

    fn count(&self, text: &str) -> usize {
        self.0.lock().expect("not poisoned").matches(text).count()
    }
}

impl log::Log for Warnings {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        *self.0.lock().expect("not poisoned") += &record.args().to_string();
    }

    fn flush(&self) {}
}

#[test]
fn descriptor_shortage_is_logged_once() {
    in_own_process(|| {
        let (warnings, (node, _dir, _)) = (Warnings::capture(), alone());
        let address: SocketAddr = node.address().parse().expect("an IP address");
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
        let _shortage = Shortage::begin();
        socket
            .connect(&address.into())
            .expect("it is in the backlog");
        wait_for(TIMEOUT, "a warning", || warnings.count("cannot accept") > 0);
        // The node tries several more times meanwhile.
        thread::sleep(Duration::from_millis(500));
        assert_eq!(warnings.count("cannot accept"), 1);
    });
}

#[test]
fn migration_that_does_nothing_is_logged() {
    in_own_process(|| {
        let (warnings, (_node, _dir, pool)) = (Warnings::capture(), alone());
        let dir = tempfile::tempdir().expect("a directory");
        for (name, sql) in [
            ("1_table.sql", "CREATE TABLE t (x)"),
            ("2_empty.sql", "-- CREATE TABLE v (x);\n;\n"),
            ("README.md", ""),
        ] {
            std::fs::write(dir.path().join(name), sql).expect("written");
        }
        let migrations = Migration::read_dir(dir.path()).expect("read");
        assert_eq!(pool.migrate(&migrations).expect("applied"), 2);
        assert_eq!(pool.migrate(&migrations).expect("nothing to do"), 0);
        let named = ["1_table", "2_empty has no statement", "README"];
        assert_eq!(named.map(|text| warnings.count(text)), [0, 1, 0]);
    });
}
