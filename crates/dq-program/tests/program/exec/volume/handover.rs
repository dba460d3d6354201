//! A holder that cannot do its job hands over. The leases are too long to expire.

use dq_blackbox::metrics::metric;
use dq_blackbox::servers::free_address;
use dq_mount::local::path_of;

use super::*;

#[test]
#[ignore = "needs root and FUSE"]
fn holder_hands_over_after_each_fault_and_rejoins() {
    let server = or_return!(node());
    let mut machines = [(); 2].map(|()| Machine::with_volume("app", [&server]));
    let expected = machines[0].run(&[], "seq 9999 >file; cksum file");
    let mut bare = machines
        .each_ref()
        .map(|it| File::open(it.top()).expect("opened"));
    let script = "echo program $$; read _; echo >db/new; cat db/file >served; read _";
    for (fault, message) in [
        ("echo damage 1<>.dq-volume/2", "is damaged"),
        ("rm -r .dq-volume", "cannot use the local copy"),
        (
            "if umount $top; then exit 1; fi; umount -l $top",
            "was unmounted",
        ),
        ("umount -f $top || true", "was unmounted"),
        ("kill -9 $exec", "exec has died"),
    ] {
        let mut holder = Running::start(machines[0].sh(&[LONG_LEASE], script));
        let program = holder.expect_pid("program ");
        let standby = machines[1].stand_by(&[LONG_LEASE]);
        let (top, exec) = (machines[0].top(), holder.child.id());
        shell(
            path_of(&bare[0]),
            &format!("top={}; exec={exec}; {fault}", top.display()),
        );
        // Only a fault of the copy needs the program to reveal it.
        if fault.contains(".dq-volume") {
            holder.send("");
        }
        holder.expect(message);
        assert!(matches!(holder.status(), Some(125) | None), "{fault}");
        let successor = standby.active();
        assert!(!is_alive(program), "{fault}");
        assert_eq!(shell(&machines[0].root, "touch served; cat served"), "");
        assert_eq!(shell(machines[1].top(), "rm -f new; cksum file"), expected);
        successor.finish();
        machines.reverse();
        bare.reverse();
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn standby_without_its_program_exits_at_its_start() {
    let server = or_return!(node());
    let [first, second] = [(); 2].map(|()| Machine::with_volume("app", [&server]));
    let holder = first.hold(&[LONG_LEASE]);
    for (program, expected) in [
        ("./missing", 127),
        ("not-installed", 127),
        ("/dev/null", 126),
        ("/", 126),
    ] {
        let (status, text) = second.exec(&[], &[program]).ends();
        assert_eq!(status, Some(expected), "{text}");
        assert_contains!(text, "cannot run", program);
    }
    shell(first.top(), "cp /bin/true .");
    shell(&second.root, "ln -s db/true link");
    holder.finish();
    for inside in ["db/true", "./link"] {
        second.exec(&[], &[inside]).succeeds();
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn holder_counts_its_standbys() {
    let (server, metrics) = (or_return!(node()), free_address().expect("a port"));
    let [first, second] = [(); 2].map(|()| Machine::with_volume("app", [&server]));
    let _holder = first.hold(&[LONG_LEASE, "--metrics", &metrics]);
    let standby = second.stand_by(&[LONG_LEASE]);
    let count = || metric(&metrics, "dq_volume_standbys");
    wait_for(TIMEOUT, "it is counted", || count() == 1);
    standby.signal(Signal::SIGTERM);
    wait_for(TIMEOUT, "it is gone", || count() == 0);
}
