//! `DQ_RESET_SILENT_LEADER` under a go-dqlite application whose calls have no deadline. Without it, they never return.

use std::fs::File;
use std::process::Command;
use std::thread;
use std::time::Duration;

use dq_blackbox::faults::CUT;
use dq_blackbox::faults::namespace::{self, Namespace};
use dq_blackbox::testutil::{TIMEOUT, wait_for};
use dq_blackbox::tls::{Files, Flaw};
use dq_blackbox::{assert_contains, or_return};
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use nix::sys::signal::Signal;

use crate::member::{Member, hosts};

const VARIABLE: &str = "DQ_RESET_SILENT_LEADER";

/// Part of the warning with which resets begin.
const RESET: &str = "is silent; reset";

/// Twice the time after which a silent leader would lose its connections.
const LONG_ENOUGH: Duration = Duration::from_millis(2500);

#[test]
fn calls_go_on_after_a_power_cut() {
    let (hosts, network) = or_return!(hosts(5));
    let addresses = [0, 1, 2, 3, 4].map(|n| format!("{}:9000", namespace::address(n)));
    let members = cluster(&hosts, &addresses, Transport::Tls, |n| n != 2);
    let [leader, voter, without_variable, standby, spare] = &members[..] else {
        unreachable!("there are five")
    };
    assert_eq!(leader.ask("roles"), "voter voter voter stand-by spare");
    make_leader(leader, [voter, standby, spare]);
    let other_port = format!("{}:8443", namespace::address(0));
    for member in [voter, without_variable, standby, spare] {
        write(member, "before");
        member.does(&format!("hold {other_port}"));
        member.does(&format!("greet {}", leader.address));
        member.does(&format!("greet {}", without_variable.address));
    }

    let set_links = |rule| {
        for other in 1..5 {
            network.set(0, other, rule);
            network.set(other, 0, rule);
        }
    };
    set_links(CUT);
    leader.signal(Signal::SIGSTOP);
    for member in [voter, standby, spare] {
        write(member, "after");
        assert_contains!(member.log(), &format!("{} {RESET}", leader.address));
        assert!(!is_open(member, &leader.address));
        assert!(is_open(member, &other_port));
        assert!(is_open(member, &without_variable.address));
        assert!(holds_its_lock(member));
        // An attempt to connect would otherwise last for minutes.
        let attempt = member.ask(&format!("hold {}", leader.address));
        assert_contains!(attempt, "connection reset");
    }
    assert!(is_open(without_variable, &leader.address));
    assert_eq!(voter.ask("count"), "7");

    // The node stops in the middle of all this.
    let is_watching = || spare.threads().iter().any(|name| name == "dq-reset");
    assert!(is_watching());
    spare.does("close");
    wait_for(TIMEOUT, "the thread has ended", || !is_watching());
}

#[test]
fn calls_go_on_after_a_freeze_and_the_leader_rejoins() {
    let (hosts, _network) = or_return!(hosts(1));
    let addresses = ["[::1]:9001", "localhost:9002", "[::ffff:127.0.0.1]:9003"];
    freeze_leaders(&cluster(&hosts, &addresses, Transport::Tls, |_| true), 3);
}

#[test]
fn calls_go_on_after_a_freeze_that_blocks_the_connect_function() {
    let (hosts, _network) = or_return!(hosts(1));
    let addresses = [1, 2, 3].map(|n| format!("127.0.0.1:900{n}"));
    freeze_leaders(
        &cluster(&hosts, &addresses, Transport::Upgrade, |_| true),
        1,
    );
}

/// Lets the first `count` of three members lead, freeze and rejoin in turn.
fn freeze_leaders(members: &[Member], count: usize) {
    for (n, leader) in members.iter().enumerate().take(count) {
        let others = [1, 2].map(|step| &members[(n + step) % 3]);
        make_leader(leader, others);
        for member in others {
            write(member, &format!("before {n}"));
        }

        leader.signal(Signal::SIGSTOP);
        for member in others {
            write(member, &format!("after {n}"));
            assert_contains!(member.log(), &format!("{} {RESET}", leader.address));
            // The kernel of a frozen process still accepts connections.
            member.does(&format!("hold {}", leader.address));
            member.wait_for(&format!("is-open {}", leader.address), "false");
        }

        leader.signal(Signal::SIGCONT);
        for member in others {
            let is_back = format!("the former leader {} is back", leader.address);
            wait_for(TIMEOUT, &is_back, || member.log().contains(&is_back));
        }
        // Only a member that has caught up can take over.
        make_leader(leader, others);
        leader.wait_for("count", &(4 * (n + 1)).to_string());
    }
}

#[test]
fn nothing_is_reset_without_an_election_or_after_a_handover() {
    let (hosts, _network) = or_return!(hosts(1));
    let addresses = [1, 2, 3, 4, 5].map(|n| format!("127.0.0.1:900{n}"));
    let members = cluster(&hosts, &addresses, Transport::Plain, |_| true);
    let [leader, second, third, standby, spare] = &members[..] else {
        unreachable!("there are five")
    };
    let assert_untouched = |members: &[&Member]| {
        thread::sleep(LONG_ENOUGH);
        for member in members {
            assert!(is_open(member, &leader.address));
            assert!(!member.log().contains(RESET));
        }
    };
    make_leader(leader, [second, third, standby, spare]);
    for member in [second, third, standby, spare] {
        member.does(&format!("greet {}", leader.address));
    }

    // The majority is gone.
    third.signal(Signal::SIGSTOP);
    leader.signal(Signal::SIGSTOP);
    assert_untouched(&[second, standby, spare]);
    leader.signal(Signal::SIGCONT);
    write(leader, "stalled");
    third.signal(Signal::SIGCONT);

    make_leader(leader, [second]);
    leader.does("handover");
    assert_untouched(&[second, third, standby, spare]);
    leader.does("close");
    for member in [second, third, standby, spare] {
        write(member, "after");
        assert!(!member.log().contains(RESET));
    }
}

#[test]
fn idle_connections_to_a_former_leader_are_reset_once_it_freezes() {
    let (hosts, _network) = or_return!(hosts(1));
    let addresses = [1, 2, 3].map(|n| format!("127.0.0.1:900{n}"));
    let members = cluster(&hosts, &addresses, Transport::Plain, |_| true);
    let [former, leader, other] = &members[..] else {
        unreachable!("there are three")
    };
    make_leader(former, [leader, other]);
    write(other, "before");
    // The pool need not keep its own connection.
    other.does(&format!("greet {}", former.address));
    make_leader(leader, [former, other]);
    thread::sleep(LONG_ENOUGH);
    assert!(is_open(other, &former.address));
    former.signal(Signal::SIGSTOP);
    other.wait_for(&format!("is-open {}", former.address), "false");
    write(other, "after");
}

#[test]
fn calls_go_on_on_a_member_that_was_demoted() {
    let (hosts, _network) = or_return!(hosts(1));
    let addresses = [1, 2, 3, 4].map(|n| format!("127.0.0.1:900{n}"));
    let members = cluster(&hosts, &addresses, Transport::Plain, |_| true);
    let (leader, demoted) = (&members[0], &members[2]);
    demoted.does("handover");
    assert_eq!(leader.ask("roles"), "voter voter spare voter");
    make_leader(leader, [demoted]);
    write(demoted, "before");
    leader.signal(Signal::SIGSTOP);
    write(demoted, "after");
}

#[test]
fn old_kernel_is_reported_once() {
    let (hosts, _network) = or_return!(hosts(1));
    let member = Member::start(&hosts[0], "127.0.0.1:9001", |command| {
        command.arg("-old-kernel").env(VARIABLE, "1");
    });
    member.does("close");
    member.does("start");
    write(&member, "works");
    let warning = format!("{VARIABLE} has no effect: close_range");
    assert_eq!(member.log().matches(&warning).count(), 1);
}

/// How members connect to each other.
#[derive(Clone, Copy)]
enum Transport {
    Plain,
    Tls,
    /// Through HTTP.
    Upgrade,
}

/// Starts members on these hosts in turn. `resets` says by position which of them get the variable.
fn cluster(
    hosts: &[Namespace],
    addresses: &[impl AsRef<str>],
    transport: Transport,
    resets: impl Fn(usize) -> bool,
) -> Vec<Member> {
    let dir = tempfile::tempdir().expect("a directory");
    let files = Files::self_signed(dir.path(), "cluster", Flaw::None);
    let configure = |n, command: &mut Command| {
        match transport {
            Transport::Plain => &mut *command,
            Transport::Tls => command
                .arg("-cert")
                .arg(&files.cert)
                .arg("-key")
                .arg(&files.key),
            Transport::Upgrade => command.arg("-upgrade"),
        };
        if n > 0 {
            command.args(["-join", addresses[0].as_ref()]);
        }
        if resets(n) {
            command.env(VARIABLE, "true");
        }
    };
    let places = hosts.iter().cycle().zip(addresses).enumerate();
    places
        .map(|(n, (host, address))| Member::start(host, address.as_ref(), |it| configure(n, it)))
        .collect()
}

/// Moves the leadership to a member, and waits until these others have noticed.
fn make_leader<'a>(leader: &Member, others: impl IntoIterator<Item = &'a Member> + Copy) {
    let is_watching = |member: &Member| {
        let log = member.log();
        let last = log.rsplit("watching the leader ").next();
        last.is_some_and(|rest| rest.starts_with(&leader.address))
    };
    wait_for(TIMEOUT, "all watch the leader", || {
        leader.ask("lead") == "true" && others.into_iter().all(is_watching)
    });
}

/// Stores a row. Like any application, it repeats a transaction whose connection has failed.
#[track_caller]
fn write(member: &Member, text: &str) {
    member.wait_for(&format!("write {text} on {}", member.address), "ok");
}

/// Returns whether the connection that a member holds to this address is still open.
fn is_open(member: &Member, address: &str) -> bool {
    let response = member.ask(&format!("is-open {address}"));
    response.parse().expect("true or false")
}

fn holds_its_lock(member: &Member) -> bool {
    let file = File::open(member.dir.path().join("local.db")).expect("the file exists");
    let mut lock = libc::flock {
        l_type: libc::F_RDLCK as _,
        l_whence: 0,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    };
    fcntl(&file, FcntlArg::F_GETLK(&mut lock)).expect("locks can be queried");
    i32::from(lock.l_type) == libc::F_WRLCK
}
