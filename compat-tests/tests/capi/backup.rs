//! Continuous backup of an unmodified go-dqlite application.

use std::time::SystemTime;

use dq_blackbox::or_return;
use dq_blackbox::point_in_time::Location;
use dq_blackbox::point_in_time::follower::{Follower, next_second};
use dq_blackbox::program::Run;
use nix::sys::signal::Signal;

use crate::stock::{Demo, Library, Programs};

#[test]
fn application_is_restored_to_a_chosen_second() {
    let programs = or_return!(Programs::find_or_skip(Library::Dq));
    let dir = tempfile::tempdir().expect("a directory");
    let mut node = Demo::start(&programs, dir.path().join("node"), None);
    node.wait("PUT", "key", "first", "done");
    let location = Location::directory(&dir.path().join("store"));
    let follow = |node: &Demo| Follower::start(&location, &node.db, "100ms", &[]);
    let mut follower = follow(&node);
    location.wait_beyond(SystemTime::UNIX_EPOCH);

    node.end(Signal::SIGKILL);
    let killed = SystemTime::now();
    node.start_again();
    node.wait("PUT", "key", "wanted", "done");
    location.wait_beyond(killed);
    assert_eq!(follower.stop(), Some(0));
    let mut follower = follow(&node);
    let second = next_second();
    let mistaken = SystemTime::now();
    node.wait("PUT", "key", "mistake", "done");
    location.wait_beyond(mistaken);
    assert_eq!(follower.stop(), Some(0));

    for (when, value) in [
        (&*format!("--at={second}"), "wanted"),
        ("--latest", "mistake"),
    ] {
        let mut restore = location.command(&["restore", "--replace", "--server", &node.db, when]);
        restore.succeeds();
        assert_eq!(node.request("GET", "key", ""), value);
    }
    assert_eq!(location.full_backups().len(), 1);
}
