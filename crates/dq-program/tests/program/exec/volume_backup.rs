//! The continuous backup of a volume.

use std::fs::{self, File};
use std::thread::sleep;
use std::time::{Duration, SystemTime};

use dq_blackbox::point_in_time::Location;
use dq_blackbox::point_in_time::follower::next_second;
use dq_blackbox::program::{Run, dq_exec};
use dq_blackbox::servers::{Kind, Options, skip};
use dq_blackbox::testutil::{self, TIMEOUT, wait_for};
use tempfile::TempDir;

use super::Running;

#[test]
#[ignore = "needs FUSE"]
fn idle_volume_stores_nothing_and_is_restored_to_a_chosen_second() {
    if File::options().write(true).open("/dev/fuse").is_err() {
        return skip("exec --volume needs /dev/fuse");
    }
    let dir = TempDir::new().expect("a directory");
    fs::create_dir(dir.path().join("data")).expect("created");
    let location = Location::directory(&dir.path().join("store"));
    let server = testutil::start(Kind::Dq, location.options(Options::quick(1), "50ms"));
    let exec = |script: &str| {
        let mut exec = dq_exec(["--server", server.address(), "--lease=3s"]);
        exec.args(["--volume=app:data", "--", "sh", "-ec", script]);
        exec.current_dir(&dir);
        exec
    };
    let mut program = Running::start(exec(
        "cd data; mkdir notes; echo wanted >notes/a; seq 9000 >b; sync b; echo written; read line
         rm -r notes; echo mistake | tee b >c",
    ));
    program.expect("written");
    location.wait_beyond(SystemTime::UNIX_EPOCH);

    let log_end = || {
        sleep(Duration::from_millis(200));
        let status = testutil::cluster([&server]).status_at(server.address());
        status.expect("it responds").expect("it runs dq").last_index
    };
    // The first attempt may still see the tick of the last write.
    let is_quiet = || {
        let (index, periods) = (log_end(), location.periods("restorable"));
        wait_for(TIMEOUT, "renewals of the lease", || log_end() >= index + 3);
        location.periods("restorable") == periods
    };
    assert!(is_quiet() || is_quiet());

    let (second, mistaken) = (next_second(), SystemTime::now());
    program.send("");
    assert_eq!(program.status(), Some(0));
    location.wait_beyond(mistaken);
    let restore = [
        "restore",
        "--replace",
        "--server",
        server.address(),
        "--at",
        &second,
    ];
    location.command(&restore).succeeds();
    let found = exec("cd data; ls; cat notes/a; seq 9000 | cmp - b").succeeds();
    assert_eq!(found, "b\nnotes\nwanted\n");
}
