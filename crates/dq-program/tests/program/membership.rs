//! Membership operations and operator errors, with the real binary: data directories that are lost, copied or from
//! another cluster, duplicate ids, and machines that move.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::Duration;

use dq_blackbox::directory::{self, content};
use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::free_address;
use dq_blackbox::testutil::{Sql, TIMEOUT, retry, wait_for, wait_until};
use dq_blackbox::{assert_contains, http};
use dq_client::{Cluster, Config, MemStore, Member, Pool, Role};
use dq_wire::raft_rpc::Greeting;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

/// A node as an operator runs it: a command line, and a directory.
struct Machine {
    root: TempDir,
    address: String,
    arguments: Vec<String>,
    /// A file in place of /etc/hosts.
    hosts: Option<PathBuf>,
    child: Option<Child>,
}

impl Machine {
    fn new(address: &str, arguments: &[&str]) -> Machine {
        Machine {
            root: TempDir::new().expect("there is room"),
            address: address.to_owned(),
            arguments: arguments.iter().map(|word| (*word).to_owned()).collect(),
            hosts: None,
            child: None,
        }
    }

    fn dir(&self) -> PathBuf {
        self.root.path().join("data")
    }

    /// Runs the usual command.
    fn start(&mut self) {
        let log = self.root.path().join("log");
        let log = File::options().create(true).append(true).open(log);
        let log = log.expect("the log can be written");
        let mut command = dq_server([
            "run",
            "--network-latency-ms",
            "20",
            "--address",
            &self.address,
        ]);
        command.arg("--dir").arg(self.dir()).args(&self.arguments);
        if let Some(hosts) = &self.hosts {
            command = with_hosts(hosts, &command);
        }
        let child = command
            .env("RUST_LOG", "info")
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a second handle"))
            .stderr(log)
            .spawn();
        self.child = Some(child.expect("it starts"));
    }

    fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().expect("our own child");
            child.wait().expect("our own child");
        }
    }

    fn lose_directory(&mut self) {
        fs::remove_dir_all(self.dir()).expect("it can be removed");
    }

    fn log(&self) -> String {
        fs::read_to_string(self.root.path().join("log")).unwrap_or_default()
    }

    fn signal(&self, signal: Signal) {
        let pid = self.child.as_ref().expect("it was started").id();
        kill(Pid::from_raw(pid.cast_signed()), signal).expect("our own child");
    }

    /// Waits until the process fails, and returns its log.
    fn refusal(&mut self) -> String {
        self.exits_with(1)
    }

    /// Waits until the process ends, and returns its log.
    fn exits_with(&mut self, code: i32) -> String {
        let mut child = self.child.take().expect("it was started");
        let status = retry(TIMEOUT, || {
            let status = child.try_wait().expect("our own child");
            status.ok_or_else(|| self.log())
        });
        assert_eq!(status.code(), Some(code));
        self.log()
    }

    #[track_caller]
    fn waits_for(&self, part: &str) {
        wait_until(TIMEOUT, || self.log(), |log| log.contains(part));
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.kill();
        if thread::panicking() {
            // A failure to print cannot be reported.
            let _ = writeln!(std::io::stderr(), "--- {}\n{}", self.address, self.log());
        }
    }
}

fn store(machines: &[Machine]) -> MemStore {
    MemStore::new(machines.iter().map(|machine| machine.address.clone()))
}

fn cluster(machines: &[Machine]) -> Cluster<'static> {
    Cluster::new(Config::new(), store(machines))
}

fn members(machines: &[Machine]) -> Vec<Member> {
    cluster(machines).members().expect("there is a leader")
}

fn member_at(machines: &[Machine], node: usize) -> Member {
    let mut members = members(machines).into_iter();
    let member = members.find(|member| member.address == machines[node].address);
    member.expect("a member")
}

/// Waits until there are three members, which all vote.
fn wait_for_voters(machines: &[Machine]) -> Vec<Member> {
    let vote = |all: &Vec<Member>| all.iter().map(|m| m.role).eq([Role::Voter; 3]);
    // The leader lists a promotion before it has replicated it, and killing the leader then would undo it.
    let is_replicated = |all: &Vec<Member>| {
        let mut views = all
            .iter()
            .map(|member| cluster(machines).members_at(&member.address));
        views.all(|view| view.map_or(true, |view| view == *all))
    };
    wait_until(
        TIMEOUT,
        || members(machines),
        |all| vote(all) && is_replicated(all),
    )
}

fn pool(machines: &[Machine]) -> Pool {
    Pool::connect(store(machines), "demo").expect("the settings are fine")
}

/// Returns the number of rows in a table.
fn count_in(table: &str, machines: &[Machine]) -> i64 {
    pool(machines).number(&format!("SELECT count(*) FROM {table}"))
}

fn count(machines: &[Machine]) -> i64 {
    count_in("t", machines)
}

/// Starts three nodes with the same command line, and creates a table with one row.
fn three() -> Vec<Machine> {
    let addresses = [(); 3].map(|()| free_address().expect("a port"));
    let peers = addresses.join(",");
    let arguments = ["--peers", &peers];
    let machines = addresses.iter().map(|a| Machine::new(a, &arguments));
    let mut machines: Vec<Machine> = machines.collect();
    machines.iter_mut().for_each(Machine::start);
    wait_for_voters(&machines);
    let pool = pool(&machines);
    pool.run("CREATE TABLE t (a)");
    pool.run("INSERT INTO t VALUES (1)");
    machines
}

#[test]
fn peers_bootstrap_and_replace_a_lost_directory() {
    let mut machines = three();
    for lost in 0..3 {
        let before = members(&machines);
        machines[lost].kill();
        machines[lost].lose_directory();
        machines[lost].start();
        let address = machines[lost].address.clone();
        let id = |members: &[Member]| {
            let member = members.iter().find(|member| member.address == address);
            member.map(|member| (member.id, member.role))
        };
        let former = id(&before).expect("it was a member").0;
        wait_for(TIMEOUT, "the node is replaced", || {
            let now = wait_for_voters(&machines);
            id(&now).is_some_and(|(id, role)| id != former && role == Role::Voter)
        });
        assert_eq!(count(&machines), 1);
    }
}

#[test]
fn peers_alias_of_own_address_is_reported() {
    let peer = free_address().expect("a port");
    let address = peer.replace("127.0.0.1", "localhost");
    let mut machine = Machine::new(&address, &["--peers", &peer]);
    machine.start();
    machine.waits_for(&format!("--address {address} is not in --peers {peer}"));
}

#[test]
fn wiped_first_node_does_not_bootstrap_again() {
    let first = free_address().expect("a port");
    let mut machines = vec![Machine::new(&first, &["--id", "1"])];
    for id in ["2", "3"] {
        let address = free_address().expect("a port");
        machines.push(Machine::new(&address, &["--id", id, "--join", &first]));
    }
    machines.iter_mut().for_each(Machine::start);
    wait_for_voters(&machines);
    pool(&machines).run("CREATE TABLE t (a)");
    for round in 0..4 {
        machines[0].kill();
        machines[0].lose_directory();
        machines[0].start();
        // Written through any node, read through the first one alone.
        pool(&machines[1..]).run("INSERT INTO t VALUES (1)");
        let alone = cluster(&machines[..1]);
        let leader = retry(TIMEOUT, || alone.leader()).address;
        let others = cluster(&machines[1..]);
        assert_eq!(leader, others.leader().expect("a leader").address);
        assert_eq!(count(&machines[..1]), round + 1);
    }
}

#[test]
fn duplicate_id_exits_and_names_the_owner() {
    let machines = three();
    let member = members(&machines)[1].clone();
    let address = free_address().expect("a port");
    let id = member.id.to_string();
    let mut second = Machine::new(&address, &["--id", &id, "--join", &machines[0].address]);
    second.start();
    assert_contains!(second.refusal(), &member.address, "--id");
    // A copy of its directory is refused too.
    let owner = machines.iter().find(|m| m.address == member.address);
    fs::remove_dir_all(second.dir()).expect("it can be removed");
    fs::create_dir(second.dir()).expect("it can be made");
    for file in fs::read_dir(owner.expect("a member").dir()).expect("it is there") {
        let file = file.expect("it can be listed");
        // Segments may be closed meanwhile, so the copy of a running node's directory may not open.
        let _ = fs::copy(file.path(), second.dir().join(file.file_name()));
    }
    second.start();
    second.refusal();
    assert_eq!(members(&machines).len(), 3);
}

#[test]
fn live_member_keeps_its_address() {
    let machines = three();
    let before = members(&machines);
    let member = &before[1];
    // Its command line was copied, with or without the id.
    let id = member.id.to_string();
    for more in [&[][..], &["--id", &id]] {
        let bind = free_address().expect("a port");
        let arguments = ["--bind", &bind, "--join", &machines[0].address];
        let mut copy = Machine::new(&member.address, &[&arguments, more].concat());
        copy.start();
        let log = copy.refusal();
        assert_contains!(log, &member.address, &format!("member {id}"), "--address");
    }
    assert_eq!(members(&machines), before);
}

/// Recovers a cluster of three with the first machine, and starts the others on their directories, before it or after it.
fn left_out_members_end(are_first: bool) {
    let mut machines = three();
    let member = format!("{}={}", member_at(&machines, 0).id, machines[0].address);
    machines.iter_mut().for_each(Machine::kill);
    let mut recover = dq_server(["recover", "--member", &member]);
    recover.arg(machines[0].dir()).succeeds();
    let (survivor, others) = machines.split_at_mut(1);
    if are_first {
        others.iter_mut().for_each(Machine::start);
        let cluster = cluster(others);
        retry(TIMEOUT, || cluster.leader());
    }
    survivor[0].start();
    retry(TIMEOUT, || cluster(survivor).leader());
    if !are_first {
        others.iter_mut().for_each(Machine::start);
    }
    for other in others.iter_mut() {
        let log = other.refusal();
        assert_contains!(log, "data/dq-ended: ", &survivor[0].address, "empty");
    }
    pool(survivor).run("INSERT INTO t VALUES (2)");
    // They know it even if no other node tells them again.
    survivor[0].kill();
    others[0].start();
    others[0].refusal();
    survivor[0].start();
    for other in others {
        other.lose_directory();
        other.start();
    }
    wait_for_voters(&machines);
    assert_eq!(count(&machines), 2);
}

#[test]
fn excluded_members_exit_when_they_return() {
    left_out_members_end(false);
}

#[test]
fn excluded_members_exit_when_the_recovered_node_starts() {
    left_out_members_end(true);
}

/// Starts a recovered machine, adds two more, and replaces the first under a new id.
fn grow_and_replace(survivor: Machine, id: u64) -> Vec<Machine> {
    let mut new = vec![survivor];
    for _ in 0..2 {
        let address = free_address().expect("a port");
        new.push(Machine::new(&address, &["--join", &new[0].address]));
    }
    new.iter_mut().for_each(Machine::start);
    wait_for_voters(&new);
    new[0].kill();
    new[0].lose_directory();
    new[0].arguments = vec!["--join".to_owned(), new[1].address.clone()];
    new[0].start();
    wait_for(TIMEOUT, "the node is replaced", || {
        wait_for_voters(&new).iter().all(|member| member.id != id)
    });
    new
}

#[test]
fn excluded_members_do_not_start_after_the_recovered_node_was_replaced() {
    let mut old = three();
    let id = member_at(&old, 0).id;
    old.iter_mut().for_each(Machine::kill);
    recover_alone(&old[0], id).succeeds();
    let new = grow_and_replace(old.remove(0), id);
    for machine in &mut old {
        machine.start();
        assert_contains!(
            machine.refusal(),
            &new[0].address,
            "was recovered from this one"
        );
    }
}

#[test]
fn suspended_members_exit_after_a_recovery_with_a_mistyped_address() {
    let mut old = three();
    let id = member_at(&old, 0).id;
    let mut survivor = old.remove(0);
    old.iter().for_each(|m| m.signal(Signal::SIGSTOP));
    survivor.kill();
    let mut recover = dq_server(["recover", "--member"]);
    recover.arg(format!("{id}={}", free_address().expect("a port")));
    recover.arg(survivor.dir()).succeeds();
    survivor.arguments.clear();
    survivor.start();
    let new = [survivor];
    assert_eq!(count(&new), 1);
    old.iter().for_each(|m| m.signal(Signal::SIGCONT));
    for machine in &mut old {
        assert_contains!(machine.refusal(), "data/dq-ended: ", &new[0].address);
    }
    assert_eq!(count(&new), 1);
}

#[test]
fn saved_copy_is_not_recovered_beside_the_recovered_cluster() {
    let mut machines = three();
    let id = member_at(&machines, 0).id;
    machines.iter_mut().for_each(Machine::kill);
    let mut saved = stop_and_copy(&mut machines[0]);
    saved.address.clone_from(&machines[0].address);
    recover_alone(&machines[0], id).succeeds();
    machines[0].arguments.clear();
    for machine in &mut machines[1..] {
        machine.lose_directory();
        machine.arguments = vec!["--join".to_owned(), saved.address.clone()];
    }
    machines.iter_mut().for_each(Machine::start);
    wait_for_voters(&machines);
    machines[0].kill();
    recover_alone(&saved, id).fails_with(&format!("member remove {id}"));
}

#[test]
fn excluded_members_do_not_start_beside_a_relocated_recovery() {
    let mut old = three();
    let id = member_at(&old, 0).id;
    old.iter_mut().for_each(Machine::kill);
    let mut survivor = [old.remove(0)];
    let vacated = std::mem::replace(&mut survivor[0].address, free_address().expect("a port"));
    recover_alone(&survivor[0], id).succeeds();
    survivor[0].arguments.clear();
    survivor[0].start();
    let _added = join_at(&vacated, &survivor);
    for machine in &mut old {
        machine.start();
        assert_contains!(machine.refusal(), &vacated, "was recovered from this one");
        assert!(!machine.dir().join("dq-ended").exists());
    }
}

#[test]
fn test_cluster_does_not_speak_for_a_member_that_was_added_again() {
    let mut healthy = three();
    let id = member_at(&healthy, 2).id;
    let mut staging = [healthy.remove(2)];
    staging[0].kill();
    retry(TIMEOUT, || cluster(&healthy).remove(id));
    staging[0].arguments.clear();
    for force in [&[][..], &["--force"]] {
        recover_alone(&staging[0], id).args(force).succeeds();
        staging[0].start();
        assert_eq!(count(&staging), 1);
        staging[0].kill();
    }
    let vacated = std::mem::replace(&mut staging[0].address, free_address().expect("a port"));
    staging[0].start();
    let arguments = ["--id", &id.to_string(), "--join", &healthy[0].address];
    healthy.push(Machine::new(&vacated, &arguments));
    healthy[2].start();
    wait_for_voters(&healthy);
    healthy.remove(2).kill();
    survives_test_cluster_at(&vacated, &mut healthy, &staging);
}

#[test]
fn test_cluster_from_a_cold_copy_does_not_speak_for_its_original() {
    let mut healthy = three();
    let id = member_at(&healthy, 0).id;
    healthy.iter_mut().for_each(Machine::kill);
    let mut staging = [stop_and_copy(&mut healthy[0])];
    let member = format!("{id}={}", healthy[0].address);
    let mut recover = dq_server(["recover", "--member", &member]);
    recover.arg(staging[0].dir()).succeeds();
    healthy.iter_mut().for_each(Machine::start);
    staging[0].arguments.clear();
    staging[0].start();
    let vacated = healthy.remove(2).address.clone();
    survives_test_cluster_at(&vacated, &mut healthy, &staging);
}

/// Adds a node to `staging` at the address of a stopped member, and restarts the two `healthy` members in turn.
fn survives_test_cluster_at(vacated: &str, healthy: &mut [Machine], staging: &[Machine]) {
    // Both must be running by now: a member refuses to start if the test cluster is all that it finds.
    assert_eq!(count(healthy), 1);
    let _added = join_at(vacated, staging);
    wait_for(TIMEOUT, "the cluster meets the test cluster", || {
        let mut logs = healthy.iter().map(Machine::log);
        logs.any(|log| log.contains("was recovered from this one"))
    });
    for node in 0..2 {
        let other = &healthy[1 - node];
        let (other_address, logged) = (other.address.clone(), other.log().len());
        healthy[node].kill();
        wait_for(TIMEOUT, "the other member misses it", || {
            healthy[1 - node].log()[logged..].contains("no leader")
        });
        assert!(cluster(healthy).members_at(&other_address).is_ok());
        healthy[node].start();
        assert_eq!(count(healthy), 1);
    }
}

/// Adds a new node to a cluster of one, and waits until it has the log.
fn join_at(address: &str, first: &[Machine]) -> Machine {
    let mut added = Machine::new(address, &["--join", &first[0].address]);
    added.start();
    wait_for(TIMEOUT, "it has the log", || {
        let members = cluster(first).members_at(address);
        members.is_ok_and(|members| members.len() == 2)
    });
    added
}

/// Returns `recover` for a stopped machine as the only member.
fn recover_alone(machine: &Machine, id: u64) -> Command {
    let mut recover = dq_server(["recover", "--member", &format!("{id}={}", machine.address)]);
    recover.arg(machine.dir());
    recover
}

fn status(machines: &[Machine]) -> Command {
    let addresses: Vec<&str> = machines
        .iter()
        .map(|machine| &machine.address[..])
        .collect();
    dq_server(["status", "--server", &addresses.join(",")])
}

#[test]
fn recovering_a_former_member_does_not_end_the_cluster() {
    let mut machines = three();
    let id = member_at(&machines, 2).id;
    machines[2].kill();
    let before = content(&machines[2].dir());
    recover_alone(&machines[2], id).fails_with(&format!("member remove {id}"));
    assert!(content(&machines[2].dir()) == before, "nothing was changed");
    let (healthy, staging) = machines.split_at_mut(2);
    retry(TIMEOUT, || cluster(healthy).remove(id));
    recover_alone(&staging[0], id).succeeds();
    staging[0].start();
    pool(staging).run("DELETE FROM t");
    // Their --peers still name that machine.
    for node in 0..2 {
        healthy[node].kill();
        healthy[node].start();
        wait_until(TIMEOUT, || status(healthy).outcome(), |(fine, _)| *fine);
    }
    assert_eq!((count(healthy), count(staging)), (1, 0));
}

#[test]
fn mistaken_recovery_is_undone_by_deleting_the_marker() {
    let mut machines = three();
    let id = member_at(&machines, 2).id;
    machines[2].kill();
    retry(TIMEOUT, || {
        pool(&machines[..2]).execute("INSERT OR IGNORE INTO t (rowid) VALUES (2)", ())
    });
    recover_alone(&machines[2], id).arg("--force").succeeds();
    machines[2].start();
    for machine in &mut machines[..2] {
        assert_contains!(machine.refusal(), "data/dq-ended: ", "delete this file");
    }
    machines[2].kill();
    for machine in &mut machines[..2] {
        fs::remove_file(machine.dir().join("dq-ended")).expect("it is there");
        machine.start();
    }
    assert_eq!(count(&machines[..2]), 2);
}

#[test]
fn excluded_id_can_be_reused_and_lead() {
    let mut machines = three();
    let [kept, left_out] = [0, 1].map(|node| member_at(&machines, node).id);
    machines.iter_mut().for_each(Machine::kill);
    recover_alone(&machines[0], kept).succeeds();
    let joining = |via: &Machine, more: &[&str]| {
        let address = free_address().expect("a port");
        let mut machine = Machine::new(&address, &[&["--join", &via.address], more].concat());
        machine.start();
        machine
    };
    machines.truncate(1);
    machines[0].arguments.clear();
    machines[0].start();
    for _ in 0..2 {
        machines.push(joining(&machines[0], &[]));
    }
    wait_for_voters(&machines);
    machines[0].kill();
    machines.push(joining(&machines[1], &["--id", &left_out.to_string()]));
    retry(TIMEOUT, || cluster(&machines[1..]).transfer(Some(left_out)));
    // The others forget the messages that they have kept for the first node.
    for node in 1..3 {
        machines[node].kill();
        machines[node].start();
        wait_for(TIMEOUT, "it follows again", || {
            cluster(&machines)
                .leader_at(&machines[node].address)
                .is_ok_and(|leader| leader.is_some())
        });
    }
    // The first node has not heard of the new member, and gets the log from it alone.
    machines[0].start();
    let (client, address) = (cluster(&machines), &machines[0].address);
    wait_for(TIMEOUT, "the first node catches up", || {
        let members = client.members_at(address).unwrap_or_default();
        members.iter().any(|member| member.id == left_out)
    });
}

#[test]
fn recovered_member_is_rejected_at_its_old_address() {
    let mut machines = three();
    let id = member_at(&machines, 2).id;
    machines[2].kill();
    let (healthy, staging) = machines.split_at_mut(2);
    let old = std::mem::replace(&mut staging[0].address, free_address().expect("a port"));
    recover_alone(&staging[0], id).succeeds();
    let new = std::mem::replace(&mut staging[0].address, old.clone());
    recover_alone(&staging[0], id).fails_with(&format!("member remove {id}"));
    // Only its directory names the other members.
    staging[0].arguments.clear();
    staging[0].start();
    assert_contains!(staging[0].refusal(), &new, &format!("member remove {id}"));
    // A new member of the recovered cluster may have that address.
    staging[0].address.clone_from(&new);
    staging[0].start();
    assert_eq!(count(staging), 1);
    staging[0].kill();
    let mut back = dq_server(["recover", "--member", &format!("{id}={old}")]);
    back.arg(staging[0].dir())
        .fails_with(&format!("member remove {id}"));
    staging[0].start();
    let _added = join_at(&old, staging);
    healthy[0].kill();
    healthy[0].start();
    wait_for(TIMEOUT, "both voters serve", || {
        pool(healthy)
            .execute("INSERT INTO t VALUES (2)", ())
            .is_ok()
    });
}

#[test]
fn recovery_is_allowed_when_live_voters_lost_their_logs() {
    let mut machines = three();
    let id = member_at(&machines, 0).id;
    let client = cluster(&machines);
    for machine in &machines {
        wait_for(TIMEOUT, "it has the members", || {
            client
                .members_at(&machine.address)
                .is_ok_and(|members| members.len() == 3)
        });
    }
    machines.iter_mut().for_each(Machine::kill);
    for machine in &mut machines[1..] {
        fs::write(machine.dir().join("dq-lost-log"), "0 0 0 0\n").expect("written");
        machine.start();
        retry(TIMEOUT, || client.members_at(&machine.address));
    }
    recover_alone(&machines[0], id).succeeds();
    machines[0].start();
    pool(&machines[..1]).run("INSERT INTO t VALUES (2)");
}

/// Starts a voter and a standby, and creates a table.
fn voter_and_standby() -> Vec<Machine> {
    let first = free_address().expect("a port");
    let standby = Machine::new(&free_address().expect("a port"), &["--join", &first]);
    let mut machines = vec![Machine::new(&first, &[]), standby];
    machines.iter_mut().for_each(Machine::start);
    let roles = || {
        members(&machines)
            .iter()
            .map(|m| m.role)
            .collect::<Vec<_>>()
    };
    wait_until(TIMEOUT, roles, |roles| {
        *roles == [Role::Voter, Role::Standby]
    });
    pool(&machines).run("CREATE TABLE t (a)");
    machines
}

#[test]
fn commands_that_reach_only_a_standby_say_what_to_do() {
    let machines = with_manual_roles(2);
    cluster(&machines)
        .assign(member_at(&machines, 1).id, Role::Standby)
        .expect("assigned");
    wait_for(TIMEOUT, "it has the log", || {
        cluster(&machines)
            .members_at(&machines[1].address)
            .is_ok_and(|known| known == members(&machines))
    });
    let target = ["--server", &machines[1].address, "--database", "demo"];
    let mut sql = dq_server(["sql", "-c", "SELECT 1"]);
    sql.args(target)
        .fails_with(&format!("pass --server {}", machines[0].address));
    let mut backup = dq_server(["backup"]);
    backup
        .args(target)
        .arg(machines[1].root.path().join("backup"))
        .fails_with("pass a voter");
}

/// Stops a machine, and returns one at another address with a copy of its directory.
fn stop_and_copy(original: &mut Machine) -> Machine {
    original.kill();
    let copy = Machine::new(&free_address().expect("a port"), &[]);
    fs::create_dir(copy.dir()).expect("it can be made");
    directory::restore(&copy.dir(), &directory::files(&original.dir()));
    copy
}

#[test]
fn sole_voter_stale_copy_catches_up_instead_of_leading() {
    let mut machines = voter_and_standby();
    let mut old = stop_and_copy(&mut machines[0]);
    old.address.clone_from(&machines[0].address);
    machines[0].start();
    machines.push(Machine::new(
        &free_address().expect("a port"),
        &["--join", &old.address],
    ));
    machines[2].start();
    wait_for_voters(&machines);
    pool(&machines).run("INSERT INTO t VALUES (1)");
    machines[0] = old;
    pool(&machines[1..]).run("INSERT INTO t VALUES (2)");
    machines[0].start();
    machines[0].waits_for("an old copy");
    machines[0].waits_for("log complete");
    assert!(!machines[0].log().contains("leader of term"));
    assert_eq!(count(&machines[..1]), 2);
}

#[test]
fn sole_voter_copy_waits_for_its_original() {
    let mut machines = voter_and_standby();
    let mut copy = stop_and_copy(&mut machines[0]);
    copy.start();
    copy.waits_for("has moved from");
    machines[0].start();
    assert_contains!(copy.refusal(), "is already running at", "a copy");
    machines[0].kill();
    let paused = TcpListener::bind(&machines[0].address).expect("it is free");
    copy.start();
    assert_contains!(copy.refusal(), "does not respond");
    assert!(!copy.log().contains("leader of term"));
    // Without an original, the node has moved.
    drop(paused);
    copy.start();
    assert_eq!(count(std::slice::from_ref(&copy)), 0);
}

#[test]
fn single_node_copy_asks_its_peers_for_the_original() {
    let mut machines = [Machine::new(&free_address().expect("a port"), &[])];
    machines[0].start();
    pool(&machines).run("CREATE TABLE t (a)");
    let mut copy = stop_and_copy(&mut machines[0]);
    let peers = format!("--peers={},{}", machines[0].address, copy.address);
    (machines[0].arguments, copy.arguments) = (vec![peers.clone()], vec![peers]);
    copy.start();
    copy.waits_for("waiting a few seconds for its peer");
    machines[0].start();
    assert_contains!(copy.refusal(), "is already running at", "a copy");
    assert!(!copy.log().contains("leader of term"));
    // With a new node in the original's place, the directory has moved.
    machines[0].kill();
    machines[0].lose_directory();
    machines[0].start();
    copy.start();
    assert_eq!(count(std::slice::from_ref(&copy)), 0);
}

#[test]
fn renamed_nodes_are_told_their_former_addresses() {
    let mut machines = three();
    let former = machines[0].address.clone();
    let rename = |machines: &mut [Machine], from, to| {
        machines.iter_mut().for_each(Machine::kill);
        for machine in machines {
            machine.address = machine.address.replace(from, to);
            machine.start();
        }
    };
    rename(&mut machines, "127.0.0.1", "localhost");
    machines[0].waits_for(&format!("from {former} to {}", machines[0].address));
    let is_up = |text: &String| text.matches("has moved to localhost").count() == 3;
    let text = wait_until(TIMEOUT, || status(&machines).outcome().1, is_up);
    assert_contains!(text, &format!("restart it with --address {former}"));
    assert!(!text.contains("recover"), "{text}");
    rename(&mut machines, "localhost", "127.0.0.1");
    assert_eq!(count(&machines), 1);
}

#[test]
fn moved_sole_voter_stops_on_sigterm_while_it_waits() {
    let mut machines = voter_and_standby();
    let mut moved = stop_and_copy(&mut machines[0]);
    moved.start();
    moved.waits_for("has moved from");
    moved.signal(Signal::SIGHUP);
    moved.signal(Signal::SIGTERM);
    let log = moved.exits_with(0);
    assert_contains!(log, "SIGTERM: stopping before the node has started");
    assert!(!log.contains("leader of term"), "{log}");
    // Its directory is still usable.
    machines[0].root = std::mem::replace(&mut moved.root, TempDir::new().expect("there is room"));
    machines[0].start();
    assert_eq!(count(&machines), 0);
}

#[test]
fn sole_voter_copy_is_rejected_before_it_leads() {
    let mut machines = voter_and_standby();
    let first = machines[0].address.clone();
    let mut copy = stop_and_copy(&mut machines[0]);
    machines[0].start();
    pool(&machines).run("INSERT INTO t VALUES (1)");
    copy.start();
    let log = copy.refusal();
    assert_contains!(log, &first, "a copy");
    assert!(!log.contains("leader of term"), "{log}");
    pool(&machines).run("INSERT INTO t VALUES (2)");
    // This also shows that a standby counts as following.
    status(&machines)
        .args(["--wait", "30"])
        .succeeds_with("follows node");
}

#[test]
fn status_names_recover_when_a_majority_has_lost_its_data() {
    let mut machines = three();
    machines.iter_mut().for_each(Machine::kill);
    machines[1..].iter_mut().for_each(Machine::lose_directory);
    machines.iter_mut().for_each(Machine::start);
    let is_up = |text: &String| text.matches("in an empty directory").count() == 2;
    let text = wait_until(TIMEOUT, || status(&machines).outcome().1, is_up);
    assert_contains!(text, "no majority", "`dq-server recover`");
}

#[test]
fn readyz_sync_waits_until_the_node_has_the_data() {
    let mut machines = three();
    let sql = "INSERT INTO t WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 5000) \
               SELECT randomblob(1000) FROM n";
    pool(&machines).run(sql);
    let address = free_address().expect("a port");
    machines[2].kill();
    machines[2].lose_directory();
    machines[2]
        .arguments
        .extend(["--http".to_owned(), address.clone()]);
    machines[2].start();
    retry(TIMEOUT, || TcpStream::connect(&address));
    let ready = || http::get(&address, "/readyz?sync&timeout=0");
    assert_contains!(
        wait_until(TIMEOUT, ready, |ready| ready.status == 200).body,
        "[+]sync ok"
    );
    let rows = http::get(
        &address,
        "/db/query?db=demo&level=none&q=SELECT+count(*)+FROM+t",
    );
    assert_contains!(rows.body, "[[5001]]");
}

#[test]
fn readyz_sync_fails_without_data_or_a_responsive_leader() {
    let [first, second, address] = [(); 3].map(|()| free_address().expect("a port"));
    let mut standby = Machine::new(&second, &["--join", &first, "--http", &address]);
    standby.start();
    retry(TIMEOUT, || TcpStream::connect(&address));
    let get = |query: &str| http::get(&address, &format!("/readyz?{query}"));
    assert_eq!(get("noleader").status, 200);
    assert_eq!(get("noleader&sync").status, 503);
    let mut leader = Machine::new(&first, &[]);
    leader.start();
    wait_for(TIMEOUT, "it has the data", || {
        get("noleader&sync").status == 200
    });
    leader.kill();
    let _paused = TcpListener::bind(&first).expect("it is free");
    let late = get("sync&timeout=300ms");
    assert_eq!(late.status, 503);
    assert_contains!(late.body, "timed out waiting for the leader");
}

#[test]
fn stream_for_another_node_or_cluster_is_closed() {
    let machines = three();
    let [sender, receiver] = [0, 1].map(|node| member_at(&machines, node));
    let identity = || {
        cluster(&machines)
            .identity_at(&receiver.address)
            .expect("it answers")
    };
    let ours = wait_until(TIMEOUT, identity, Option::is_some);
    let other = ours.map(|[high, low]| [high, !low]);
    for (cluster, to, is_closed) in [
        (ours, receiver.id, false),
        (ours, sender.id, true),
        (other, receiver.id, true),
    ] {
        let dialled = receiver.address.as_bytes();
        let mut hello = Vec::new();
        Greeting {
            cluster,
            to,
            dialled,
        }
        .encode_connect(&mut hello, sender.id, sender.address.as_bytes());
        let mut stream = TcpStream::connect(&receiver.address).expect("it listens");
        stream.write_all(&hello).expect("sent");
        let wait = if is_closed {
            TIMEOUT
        } else {
            Duration::from_millis(300)
        };
        stream.set_read_timeout(Some(wait)).expect("set");
        assert_eq!(
            stream.read(&mut [0]).is_ok(),
            is_closed,
            "{cluster:?} to {to}"
        );
    }
}

/// Returns a command that resolves names with this file in place of /etc/hosts.
fn with_hosts(hosts: &Path, command: &Command) -> Command {
    let mut wrapper = Command::new("unshare");
    wrapper.args([
        "--mount",
        "sh",
        "-c",
        r#"mount --bind "$0" /etc/hosts && exec "$@""#,
    ]);
    wrapper
        .arg(hosts)
        .arg(command.get_program())
        .args(command.get_args());
    wrapper
}

#[test]
#[ignore = "needs root"]
fn multi_address_name_works_except_in_peers() {
    let root = TempDir::new().expect("there is room");
    let hosts = root.path().join("hosts");
    fs::write(&hosts, "127.0.0.1 db\n127.0.0.2 db\n127.0.0.3 db\n").expect("written");
    if !with_hosts(&hosts, &Command::new("true"))
        .output()
        .is_ok_and(|ran| ran.status.success())
    {
        return dq_blackbox::servers::skip("a mount namespace needs root and unshare");
    }
    let first = free_address().expect("a port");
    let all = first.replace("127.0.0.1", "db");
    let machine = |host, arguments: &[&str]| {
        let mut machine = Machine::new(&first.replace("127.0.0.1", host), arguments);
        machine.hosts = Some(hosts.clone());
        machine.start();
        machine
    };
    assert_contains!(
        machine("127.0.0.1", &["--peers", &all]).refusal(),
        "several addresses",
        "--join"
    );
    // The first address is the joining node's own, and the second one leads to a node without a cluster.
    let _idle = machine("127.0.0.2", &["--id", "7"]);
    let founder = [machine("127.0.0.3", &[])];
    let _joining = machine("127.0.0.1", &["--join", &all]);
    wait_until(TIMEOUT, || members(&founder), |members| members.len() == 2);
    let sql = dq_server([
        "sql",
        "--server",
        &all,
        "--database",
        "demo",
        "-c",
        "SELECT 6 * 7",
    ]);
    with_hosts(&hosts, &sql).succeeds_with("42");
}

/// Restarts a first node that has lost its directory and knows of no other node. The others start after it.
fn first_node_gives_way(writes: bool) {
    let first = free_address().expect("a port");
    let mut machines = vec![Machine::new(&first, &[])];
    for _ in 0..2 {
        let address = free_address().expect("a port");
        machines.push(Machine::new(&address, &["--join", &first]));
    }
    machines.iter_mut().for_each(Machine::start);
    wait_for_voters(&machines);
    pool(&machines).run("CREATE TABLE t (a)");
    machines.iter_mut().for_each(Machine::kill);
    machines[0].lose_directory();
    machines[0].start();
    retry(TIMEOUT, || cluster(&machines[..1]).leader());
    if writes {
        pool(&machines[..1]).run("CREATE TABLE other (a)");
    }
    machines[1..].iter_mut().for_each(Machine::start);
    assert_contains!(machines[0].refusal(), &machines[1].address);
    if writes {
        machines[0].start();
        assert_contains!(machines[0].refusal(), "data/dq-ended: ");
        machines[0].lose_directory();
    }
    machines[0].start();
    wait_for(TIMEOUT, "the first node is a member again", || {
        members(&machines[1..]).len() == 3 && cluster(&machines[..1]).leader().is_ok()
    });
    wait_for_voters(&machines);
    assert_eq!(count(&machines[..1]), 0);
    let is_kept = |name: &String| name.starts_with("aside-") && name.ends_with("metadata1");
    assert_eq!(
        directory::names(&machines[0].dir()).iter().any(is_kept),
        !writes
    );
}

#[test]
fn empty_second_cluster_rejoins_on_restart() {
    first_node_gives_way(false);
}

#[test]
fn second_cluster_with_writes_exits_permanently() {
    first_node_gives_way(true);
}

#[test]
fn standalone_cluster_refuses_to_join_another() {
    let machines = three();
    let mut own = Machine::new(&free_address().expect("a port"), &[]);
    own.start();
    let alone = std::slice::from_ref(&own);
    pool(alone).run("CREATE TABLE mine (a)");
    own.kill();
    own.arguments = vec!["--join".to_owned(), machines[0].address.clone()];
    own.start();
    assert_contains!(own.refusal(), "a cluster of its own");
    assert_contains!(
        own.log(),
        "to keep its data, start this node without --peers and --join"
    );
    assert_eq!(members(&machines).len(), 3);
    // Without --join it continues.
    own.arguments.clear();
    own.start();
    assert_eq!(count_in("mine", std::slice::from_ref(&own)), 0);
}

#[test]
fn joining_node_ignores_another_cluster_that_lists_its_address() {
    let (mut wanted, mut other) = (voter_and_standby(), voter_and_standby());
    let before = members(&other);
    wait_for(TIMEOUT, "the standby has the log", || {
        let members = cluster(&wanted).members_at(&wanted[1].address);
        members.is_ok_and(|members| members.len() == 2)
    });
    // Only the other cluster has a leader that could add the node.
    wanted[0].kill();
    other[1].kill();
    let mut new = Machine::new(&other[1].address, &["--join", &wanted[1].address]);
    new.start();
    new.waits_for(&format!("at {}: it expects node", other[0].address));
    // Leave time for two rounds of probes, in which nothing must happen.
    thread::sleep(Duration::from_secs(7));
    assert_eq!(members(&other[..1]), before);
    wanted[0].start();
    wait_for(TIMEOUT, "it has joined", || {
        members(&wanted).iter().any(|m| m.address == new.address)
    });
    assert_eq!(members(&other[..1]), before);
}

#[test]
fn last_member_ignores_a_new_cluster_where_it_once_joined() {
    let mut machines = voter_and_standby();
    let (first, entrance) = (member_at(&machines, 0), member_at(&machines, 1));
    // With a third member, the leader would promote the standby, and lose its majority when that is killed.
    machines[0].kill();
    machines[0].arguments = vec!["--roles".to_owned(), "off".to_owned()];
    machines[0].start();
    let address = free_address().expect("a port");
    machines.push(Machine::new(&address, &["--join", &entrance.address]));
    machines[2].start();
    machines[2].waits_for("joined the cluster");
    // The new node would ask it again in a second, to confirm that it has joined.
    machines[1].kill();

    let last = member_at(&machines, 2);
    let cluster = cluster(&machines);
    for leaving in [entrance.id, first.id] {
        wait_for(TIMEOUT, "the member has left", || {
            // Each step fails while the leader changes a role itself.
            if leaving == first.id {
                let _ = cluster.assign(last.id, Role::Voter);
                let _ = cluster.transfer(Some(last.id));
            }
            let _ = cluster.remove(leaving);
            let members = cluster.members();
            members.is_ok_and(|members| members.iter().all(|member| member.id != leaving))
        });
    }
    machines[0].kill();

    let mut stranger = [Machine::new(&entrance.address, &[])];
    stranger[0].start();
    pool(&stranger).run("CREATE TABLE theirs (a)");
    // Leave time for two rounds of probes, in which nothing must happen.
    thread::sleep(Duration::from_secs(3));
    let log = machines[2].log();
    assert!(!log.contains("is stopping: "), "{log}");
    assert_eq!(count(&machines[2..]), 0);
}

#[test]
fn moved_member_is_found_at_its_new_address() {
    let mut machines = three();
    machines[2].kill();
    let former = machines[2].address.clone();
    machines[2].address = free_address().expect("a port");
    machines[2].start();
    wait_for(TIMEOUT, "its former address is forgotten", || {
        members(&machines).iter().all(|m| m.address != former)
    });
    wait_for_voters(&machines);
    machines[2].waits_for("log complete");
    machines[0].kill();
    assert_eq!(count(&machines[1..]), 1, "it votes at its new address");
}

#[test]
fn removed_node_does_not_rejoin_unasked() {
    let mut machines = three();
    let cluster = cluster(&machines[..2]);
    let member = member_at(&machines, 2);
    machines[2].kill();
    cluster.remove(member.id).expect("removed");
    machines[2].start();
    machines[2].waits_for("--rejoin");
    assert_eq!(members(&machines[..2]).len(), 2);
    machines[2].kill();
    machines[2].arguments.push("--rejoin".to_owned());
    machines[2].start();
    wait_for_voters(&machines);
    assert_eq!(count(&machines), 1);
}

/// Starts a cluster in which only an operator assigns roles.
fn with_manual_roles(count: usize) -> Vec<Machine> {
    let addresses = Vec::from_iter((0..count).map(|_| free_address().expect("a port")));
    let arguments = ["--roles", "off", "--peers", &addresses.join(",")];
    let mut machines = Vec::from_iter(addresses.iter().map(|it| Machine::new(it, &arguments)));
    // The first address bootstraps the cluster.
    machines.sort_by(|a, b| a.address.cmp(&b.address));
    machines.iter_mut().for_each(Machine::start);
    for machine in &machines[1..] {
        machine.waits_for("joined the cluster");
    }
    machines
}

#[test]
fn status_does_not_wait_for_a_removed_spare() {
    let machines = with_manual_roles(2);
    wait_for(TIMEOUT, "the spare has finished joining", || {
        matches!(
            cluster(&machines).identity_at(&machines[1].address),
            Ok(Some(_))
        )
    });
    cluster(&machines)
        .remove(member_at(&machines, 1).id)
        .expect("removed");
    let servers = format!("{},{}", machines[0].address, machines[1].address);
    dq_server(["status", "--wait", "60", "--server", &servers]).succeeds();
    assert_eq!(members(&machines).len(), 1);
}

#[test]
fn replacement_inherits_a_manual_role() {
    let mut machines = with_manual_roles(4);
    for (node, role) in [(1, Role::Voter), (2, Role::Voter), (3, Role::Standby)] {
        cluster(&machines)
            .assign(member_at(&machines, node).id, role)
            .expect("assigned");
    }
    for node in [2, 3] {
        let former = member_at(&machines, node);
        machines[node].kill();
        machines[node].lose_directory();
        machines[node].start();
        let succeeds = |it: &Member| {
            it.id != former.id && it.address == former.address && it.role == former.role
        };
        wait_until(
            TIMEOUT,
            || members(&machines),
            |all| all.iter().any(succeeds),
        );
    }
}

#[test]
fn membership_changes_are_serialised() {
    let machines = three();
    let added: Vec<u64> = (100..120).collect();
    thread::scope(|scope| {
        for &id in &added {
            let cluster = cluster(&machines);
            scope.spawn(move || {
                let address = format!("127.0.0.1:{id}");
                cluster.add(id, &address, Role::Spare).expect("it is added");
                cluster.remove(id).expect("it is removed");
            });
        }
    });
    assert_eq!(members(&machines).len(), 3);
}

#[test]
fn removed_spare_stays_out_after_a_restart() {
    let arguments = ["--roles", "off"];
    let mut machines = [(); 2].map(|()| Machine::new(&free_address().expect("a port"), &arguments));
    machines[1].arguments = vec!["--join".to_owned(), machines[0].address.clone()];
    machines.iter_mut().for_each(Machine::start);
    wait_for(TIMEOUT, "it joins", || {
        machines[1].dir().join("dq-cluster").exists()
    });
    let spare = member_at(&machines, 1).id;
    cluster(&machines[..1])
        .remove(spare)
        .expect("it is removed");
    machines[1].kill();
    machines[1].start();
    machines[1].waits_for("was removed from the cluster");
    assert_eq!(members(&machines[..1]).len(), 1);
}

#[derive(Debug)]
struct NoNetwork;

impl dq_server::internals::Dial for NoNetwork {
    fn dial(&self, _: &str, _: Duration) -> std::io::Result<std::os::fd::OwnedFd> {
        Err(std::io::ErrorKind::ConnectionRefused.into())
    }
}

#[test]
fn first_node_beyond_loopback_grows_only_with_peers() {
    let port = free_address().expect("a port");
    let port = port.rsplit_once(':').expect("a port").1;
    let (first, second) = (format!("192.0.2.1:{port}"), "192.0.2.2:9000");
    let bind = format!("127.0.0.1:{port}");
    let dir = TempDir::new().expect("there is room");
    let start = |peers: &[&str]| {
        let node = dq_server::Node::builder(dir.path()).address(&first);
        let node = match peers {
            [] => node,
            peers => node.peers(peers.iter().copied()),
        };
        let bind = dq_server::BindAddr::parse(&bind).expect("an address");
        node.bind(bind)
            .dialer(NoNetwork)
            .start()
            .expect("it starts")
    };
    let add = |node: &dq_server::Node, id| node.pool("db").cluster().add(id, second, Role::Spare);
    let refusal = add(&start(&[]), 2).expect_err("it has no peers");
    assert_contains!(refusal.to_string(), &format!("--peers {first},{second}"));
    add(&start(&[&first]), 2).expect("it lists itself");

    let node = start(&[]);
    node.pool("db").cluster().remove(2).expect("it is a member");
    add(&node, 3).expect("a pair replaces its second member");
}
