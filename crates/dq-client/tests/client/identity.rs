//! Which cluster a client talks to, when scripted servers change sides.

use std::net::TcpListener;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use dq_client::internals::pages::PageClient;
use dq_client::internals::{Identity, LocalNode, Roster};
use dq_client::{Cluster, Config, ErrorKind, MemStore, Member, Pool, Result, Role};
use dq_wire::response::ServerEntry;
use dq_wire::{Request, Response};

use crate::fake::{Action, FakeServer, config, refuse, response};

const OURS: Identity = [0x6471_0000_0000_0001, 7];
const RECOVERED: Identity = [OURS[0], 1 << 48 | 9];
/// A cluster that had no identity before its recovery.
const RECOVERED_FROM_C: Identity = [0x6471 << 48, 1 << 48 | 9];
const OTHER: Identity = [0x6471_0000_0000_0002, 7];

const RESTART: &str = "restart the client or proxy";

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Dq(Identity),
    /// A dq node whose cluster has no identity yet.
    Blank,
    /// C dqlite 1.18, which refuses to tell an identity.
    C,
}

struct Script {
    kind: Kind,
    leader: String,
    members: Vec<(u64, String)>,
}

/// A server that closes its connections while it has no script.
struct Node {
    id: u64,
    server: FakeServer,
    script: Arc<Mutex<Option<Script>>>,
}

fn nodes<const N: usize>() -> [Node; N] {
    std::array::from_fn(|index| {
        let script = Arc::<Mutex<Option<Script>>>::default();
        let current = Arc::clone(&script);
        let server =
            FakeServer::start(
                move |request| match &*current.lock().expect("not poisoned") {
                    Some(script) => script.respond(request),
                    None => Some(Action::Close),
                },
            );
        let id = index as u64 + 1;
        Node { id, server, script }
    })
}

impl Script {
    fn respond(&self, request: &Request<'_>) -> Option<Action> {
        let metadata = |[failure_domain, weight]: Identity| Response::Metadata {
            failure_domain,
            weight,
        };
        let members = self.members.iter().map(|(id, address)| ServerEntry {
            id: *id,
            address: address.as_bytes(),
            role: Role::Voter,
        });
        let address = self.leader.as_bytes();
        Some(Action::Send(response(&match (request, self.kind) {
            (Request::Leader, _) => Response::Server { id: 1, address },
            (Request::Cluster { .. }, _) => Response::Servers {
                list: members.collect(),
            },
            (Request::Identity, Kind::Dq(identity)) => metadata(identity),
            (Request::Identity, Kind::Blank) => metadata([0, 0]),
            (Request::Identity, Kind::C) => {
                return Some(refuse(1005, "unrecognized schema version"));
            }
            (&Request::Client { id }, Kind::Dq(_) | Kind::Blank) => {
                Response::Welcome { heartbeat_ms: id }
            }
            _ => return None,
        })))
    }
}

impl Node {
    fn run(&self, kind: Kind, leader: Option<&Node>, members: &[&Node]) {
        *self.script.lock().expect("not poisoned") = Some(Script {
            kind,
            leader: leader.map(Node::address).unwrap_or_default(),
            members: members.iter().map(|it| (it.id, it.address())).collect(),
        });
    }

    fn lead(&self, kind: Kind, members: &[&Node]) {
        self.run(kind, Some(self), members);
    }

    fn stop(&self) {
        *self.script.lock().expect("not poisoned") = None;
    }

    fn address(&self) -> String {
        self.server.address.clone()
    }
}

/// Returns a pool that has reached the current leader, and opens a new connection for each call.
fn pool(config: Config, given: &[&Node]) -> Pool {
    let store = MemStore::new(given.iter().map(|it| it.address()));
    let pool = config
        .idle_timeout(Duration::ZERO)
        .connect_lazy(store, "db");
    eventually(|| pool.get().is_ok());
    pool
}

/// Returns a roster that has reached the current leader.
fn served(given: &[&Node]) -> Roster {
    let roster = Roster::new(given.iter().map(|it| it.address()));
    let cluster = Cluster::new(config(), roster.clone());
    cluster.leader().expect("found");
    roster
}

fn child_of(parent: &Roster) -> Roster {
    let child = Roster::new(parent.addresses().expect("listed"));
    child.inherit(&parent.identity_text());
    child
}

/// Repeats an attempt whose short timeout a busy machine can exceed.
#[track_caller]
fn eventually(mut succeeds: impl FnMut() -> bool) {
    assert!((0..200).any(|_| succeeds()));
}

/// The timeout leaves room for several surveys.
fn hasty() -> Config {
    config().acquire_timeout(Duration::from_millis(600))
}

#[track_caller]
fn assert_fails_with(pool: &Pool, text: &str) {
    eventually(|| {
        let error = pool.execute("INSERT", ()).expect_err("it has no leader");
        assert_eq!(error.kind(), ErrorKind::NoLeader);
        error.message().contains(text)
    });
}

#[track_caller]
fn assert_refuses(pool: &Pool, foreign: &Node) {
    let want = format!("{}: belongs to another cluster", foreign.address());
    assert_fails_with(pool, &want);
    assert_eq!(foreign.server.opened(), 0);
}

#[track_caller]
fn assert_writes_to(pool: &Pool, leader: &Node) {
    eventually(|| pool.execute("INSERT", ()).is_ok());
    assert_eq!(leader.server.count("INSERT"), 1);
}

#[test]
fn new_client_takes_the_cluster_that_most_of_its_addresses_name() {
    for (ours, theirs) in [(Kind::Dq(OURS), Kind::Dq(OTHER)), (Kind::C, Kind::C)] {
        let [stale, b, c, stranger] = nodes();
        stranger.lead(theirs, &[&stranger]);
        stale.run(theirs, Some(&stranger), &[&stranger]);
        // During an election, the stranger is certain to be the first leader.
        for member in [&b, &c] {
            member.run(ours, None, &[&stale, &b, &c]);
        }
        let roster = Roster::new([&stale, &b, &c].map(Node::address));
        let brief = config().acquire_timeout(Duration::from_secs(2));
        assert_refuses(&brief.connect_lazy(roster.clone(), "db"), &stranger);
        b.lead(ours, &[&stale, &b, &c]);
        assert_writes_to(&config().connect_lazy(roster, "db"), &b);
    }
}

#[test]
fn survivors_without_a_majority_do_not_keep_a_new_client_from_a_new_cluster() {
    let [lost, also_lost, third, a, b, new] = nodes();
    new.lead(Kind::Dq(OTHER), &[&new]);
    for survivor in [&a, &b] {
        survivor.run(Kind::Dq(OURS), None, &[&lost, &also_lost, &third, &a, &b]);
    }
    let roster = Roster::new([&a, &b, &new].map(Node::address));
    assert_writes_to(&config().connect_lazy(roster, "db"), &new);
}

#[test]
fn new_client_fails_if_no_cluster_has_most_of_its_addresses() {
    let [a, b, c] = nodes();
    a.lead(Kind::Dq(OURS), &[&a]);
    b.lead(Kind::Dq(OTHER), &[&b]);
    c.lead(Kind::C, &[&c]);
    let opened = || [&a, &b, &c].map(|it| it.server.opened());
    // On a busy machine, the others can respond so late that a client takes them for retired. The next client starts afresh.
    let refused = (0..20).find_map(|_| {
        let (roster, before) = (Roster::new([&a, &b, &c].map(Node::address)), opened());
        let brief = config().acquire_timeout(Duration::from_secs(2));
        let error = brief
            .connect_lazy(roster.clone(), "db")
            .execute("INSERT", ())
            .err()?;
        assert_eq!((error.kind(), opened()), (ErrorKind::NoLeader, before));
        error
            .message()
            .contains("list the members of only one")
            .then_some(roster)
    });
    let roster = refused.expect("a client is refused");
    b.stop();
    c.stop();
    assert_writes_to(&config().connect_lazy(roster, "db"), &a);
}

#[test]
fn new_client_finds_a_recovery_among_left_over_members() {
    let [a, b, c] = nodes();
    a.lead(Kind::Dq(RECOVERED), &[&a]);
    for left_over in [&b, &c] {
        left_over.run(Kind::Dq(OURS), None, &[&a, &b, &c]);
    }
    assert_writes_to(&pool(config(), &[&a, &b, &c]), &a);
}

#[test]
fn restart_does_not_send_a_client_to_a_cluster_at_other_addresses() {
    let kinds = [(Kind::Dq(OURS), Kind::Dq(OTHER)), (Kind::C, Kind::C)];
    for ((ours, theirs), is_alias) in kinds.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let [a, alias, b, c] = nodes();
        let given = if is_alias { &alias } else { &a };
        alias.run(ours, Some(&a), &[&a]);
        a.lead(ours, &[&a]);
        let pool = pool(hasty(), &[given, &b, &c]);
        a.stop();
        alias.stop();
        b.lead(theirs, &[&b, &c]);
        for _ in 0..2 {
            assert_refuses(&pool, &b);
        }
        alias.run(ours, Some(&a), &[&a]);
        a.lead(ours, &[&a]);
        assert_writes_to(&pool, &a);
    }
}

#[test]
fn unknown_members_without_an_identity_are_followed_after_30_s_of_one_absence() {
    let [a, b, c] = nodes();
    a.lead(Kind::C, &[&a]);
    let roster = served(&[&a, &b, &c]);
    b.lead(Kind::C, &[&b, &c]);
    let pool = (hasty().idle_timeout(Duration::ZERO)).connect_lazy(roster.clone(), "db");
    a.stop();
    assert_refuses(&pool, &b);
    std::thread::sleep(Duration::from_secs(2));
    let returned = Instant::now();
    a.lead(Kind::C, &[&a]);
    assert_writes_to(&pool, &a);
    a.stop();
    assert_writes_to(&config().connect_lazy(roster, "db"), &b);
    assert!(returned.elapsed() >= Duration::from_secs(30));
}

/// Each client waits for longer than it takes to give up the members of a cluster without an identity.
#[test]
fn stranger_is_refused_however_long_the_cluster_is_gone() {
    let check = |ours, theirs, is_name_outdated| {
        let [a, b, c] = nodes();
        a.lead(ours, &[&a]);
        let given = [&a, &b, &c];
        let roster = served(&given[..if is_name_outdated { 1 } else { 3 }]);
        a.stop();
        if is_name_outdated {
            a.run(theirs, Some(&b), &[&b, &c]);
        }
        b.lead(theirs, &[&b, &c]);
        let patient = config().acquire_timeout(Duration::from_secs(35));
        let pool = patient.connect_lazy(roster, "db");
        pool.get().expect_err("its cluster is gone");
        assert_eq!(b.server.opened(), 0);
        a.lead(ours, &[&a]);
        assert_writes_to(&pool, &a);
    };
    std::thread::scope(|scope| {
        scope.spawn(|| check(Kind::Dq(OURS), Kind::Dq(OTHER), false));
        scope.spawn(|| check(Kind::Dq(OURS), Kind::Dq(OTHER), true));
        scope.spawn(|| check(Kind::Dq(OURS), Kind::C, false));
        scope.spawn(|| check(Kind::C, Kind::Dq(OTHER), true));
        check(Kind::C, Kind::C, true);
    });
}

#[test]
fn new_cluster_at_the_same_address_needs_a_new_client() {
    for ours in [Kind::Dq(OURS), Kind::Blank, Kind::C] {
        for theirs in [Kind::Dq(OTHER), Kind::Blank] {
            let [mut a] = nodes();
            a.lead(ours, &[&a]);
            let pool = pool(hasty(), &[&a]);
            a.id = 9;
            a.lead(theirs, &[&a]);
            assert_fails_with(&pool, RESTART);
            assert_writes_to(&self::pool(config(), &[&a]), &a);
        }
    }
}

#[test]
fn error_advises_no_restart_while_a_member_responds() {
    let [a, b] = nodes();
    a.lead(Kind::Dq(OURS), &[&a, &b]);
    let pool = pool(hasty(), &[&a]);
    a.run(Kind::Dq(OURS), None, &[&a, &b]);
    b.lead(Kind::Dq(OTHER), &[&b]);
    eventually(|| {
        let error = pool.get().expect_err("it has no leader").to_string();
        let is_complete = error.contains("knows no leader") && error.contains("another cluster");
        assert!(!(is_complete && error.contains(RESTART)), "{error}");
        is_complete
    });
}

#[test]
fn recovery_is_followed_if_the_client_has_only_met_leaders_of_c_dqlite() {
    let [a, b, c] = nodes();
    a.lead(Kind::C, &[&a, &b, &c]);
    let pool = pool(config(), &[&a]);
    a.stop();
    b.lead(Kind::Dq(RECOVERED), &[&b]);
    assert_writes_to(&pool, &b);
}

#[test]
fn recovery_at_a_new_address_is_followed_at_once() {
    let [a, b] = nodes();
    a.lead(Kind::Dq(OURS), &[&a]);
    let roster = served(&[&a, &b]);
    a.stop();
    b.lead(Kind::Dq(RECOVERED), &[&b]);
    // Each attempt is a new client, which has not waited at all.
    eventually(|| hasty().connect_lazy(child_of(&roster), "db").get().is_ok());
}

#[test]
fn foreign_leader_is_refused_while_a_member_responds() {
    for kind in [Kind::Dq(OTHER), Kind::Blank] {
        let [a, b, c] = nodes();
        a.lead(Kind::Dq(OURS), &[&a, &b, &c]);
        let pool = pool(hasty(), &[&a]);
        a.stop();
        b.run(Kind::Dq(OURS), None, &[&a, &b, &c]);
        c.lead(kind, &[&c]);
        assert_refuses(&pool, &c);
        b.lead(Kind::Dq(OURS), &[&a, &b, &c]);
        assert_writes_to(&pool, &b);
    }
}

#[test]
fn cluster_at_a_removed_address_is_refused_while_all_members_are_down() {
    let [a, removed] = nodes();
    a.lead(Kind::Dq(OURS), &[&a]);
    let pool = pool(hasty(), &[&removed, &a]);
    a.stop();
    removed.lead(Kind::Dq(OTHER), &[&removed]);
    assert_refuses(&pool, &removed);
}

#[test]
fn removal_counts_if_a_follower_or_a_parent_process_has_reported_it() {
    let [a, removed] = nodes();
    let given = [removed.address(), a.address()];
    a.lead(Kind::Dq(OURS), &[&a, &removed]);
    let roster = Roster::new(&given);
    Cluster::new(config(), roster.clone())
        .leader()
        .expect("found");
    let reader = config().read_only().connect_lazy(roster.clone(), "db");
    a.run(Kind::Dq(OURS), Some(&removed), &[&a]);
    eventually(|| reader.get().is_ok());
    let child = Roster::new(&given);
    child.inherit(&roster.identity_text());
    a.stop();
    removed.lead(Kind::Dq(OTHER), &[&removed]);
    for roster in [roster, child] {
        assert_refuses(&hasty().connect_lazy(roster, "db"), &removed);
    }
}

#[test]
fn child_process_with_other_addresses_inherits_nothing() {
    let [first, second] = nodes();
    first.lead(Kind::Dq(OURS), &[&first]);
    second.lead(Kind::Dq(OTHER), &[&second]);
    let (parent, child) = (
        Roster::new([first.address()]),
        Roster::new([second.address()]),
    );
    Cluster::new(config(), parent.clone())
        .leader()
        .expect("found");
    child.inherit(&parent.identity_text());
    assert_writes_to(&config().connect_lazy(child, "db"), &second);
}

#[test]
fn connection_that_is_kept_learns_new_members() {
    let [a, b] = nodes();
    a.lead(Kind::Dq(OURS), &[&a]);
    let roster = Roster::new([a.address()]);
    let pool = (config().refresh_interval(Duration::ZERO)).connect_lazy(roster.clone(), "db");
    let mut connection = pool.get().expect("connected");
    a.lead(Kind::Dq(OURS), &[&a, &b]);
    connection.refresh_members();
    assert_eq!(
        roster.addresses().expect("listed"),
        [a.address(), b.address()]
    );
}

#[test]
fn recovered_copy_of_a_removed_member_is_refused() {
    let [a, b, removed] = nodes();
    a.lead(Kind::Dq(OURS), &[&a, &b, &removed]);
    let pool = pool(hasty(), &[&a]);
    a.run(Kind::Dq(OURS), None, &[&a, &b]);
    removed.lead(Kind::Dq(RECOVERED), &[&removed]);
    assert_refuses(&pool, &removed);
}

#[test]
fn recovery_is_followed_although_a_left_over_member_responds() {
    let [a, b, c] = nodes();
    a.lead(Kind::Dq(OURS), &[&a, &b, &c]);
    let pool = pool(config(), &[&a]);
    a.stop();
    b.run(Kind::Dq(OURS), None, &[&a, &b, &c]);
    c.lead(Kind::Dq(RECOVERED), &[&c]);
    assert_writes_to(&pool, &c);
}

#[test]
fn each_recovery_is_followed_and_reported_once() {
    static REPORTS: Mutex<Vec<String>> = Mutex::new(Vec::new());
    for (ours, [lineage, first]) in [(Kind::Dq(OURS), RECOVERED), (Kind::C, RECOVERED_FROM_C)] {
        let [a, b, c] = nodes();
        a.lead(ours, &[&a, &b, &c]);
        let roster = served(&[&a, &b, &c]);
        roster.report_with(|it| REPORTS.lock().expect("not poisoned").push(it.to_owned()));
        let leader = |config| Cluster::new(config, roster.clone()).leader();
        // The second one is made from the original again, and the third from the second.
        let mut last = &a;
        for (node, rest) in [(&b, first), (&c, first + 1), (&b, first + (1 << 48))] {
            last.stop();
            node.lead(Kind::Dq([lineage, rest]), &[node]);
            for _ in 0..3 {
                assert_eq!(leader(config()).expect("found").address, node.address());
            }
            let reports = std::mem::take(&mut *REPORTS.lock().expect("not poisoned"));
            assert!(
                matches!(&reports[..], [one] if one.contains(&node.address())),
                "{reports:?}"
            );
            last = node;
        }
        // The lost machines come back while the recovered node restarts.
        last.stop();
        a.lead(ours, &[&a, &c]);
        assert_refuses(&hasty().connect_lazy(roster, "db"), &a);
    }
}

#[test]
fn member_without_an_identity_may_lead() {
    for (kind, is_alone) in [(Kind::C, false), (Kind::C, true), (Kind::Blank, false)] {
        let [a, b] = nodes();
        a.lead(Kind::Dq(OURS), &[&a, &b]);
        let pool = pool(config(), &[&a]);
        a.run(Kind::Dq(OURS), Some(&b), &[&a, &b]);
        b.lead(kind, &[&a, &b][usize::from(is_alone)..]);
        assert_writes_to(&pool, &b);
    }
}

#[test]
fn client_of_c_dqlite_takes_any_leader_once_its_members_are_gone() {
    let [a, b] = nodes();
    a.lead(Kind::C, &[&a]);
    let roster = served(&[&a, &b]);
    a.run(Kind::C, None, &[&a]);
    b.lead(Kind::C, &[&b]);
    assert_refuses(&hasty().connect_lazy(roster.clone(), "db"), &b);
    a.stop();
    assert_writes_to(&config().connect_lazy(roster, "db"), &b);
}

/// The client has missed the removal, and the other cluster's node even has the removed member's id.
#[test]
fn cluster_without_an_identity_is_recognised_by_its_members() {
    for foreign in [OTHER, RECOVERED_FROM_C] {
        let [a, b, removed] = nodes();
        a.lead(Kind::Blank, &[&a, &b, &removed]);
        let parent = served(&[&a]);
        let pools = [child_of(&parent), parent].map(|it| hasty().connect_lazy(it, "db"));
        a.run(Kind::Blank, None, &[&a, &b]);
        removed.lead(Kind::Dq(foreign), &[&removed]);
        for pool in &pools {
            assert_refuses(pool, &removed);
        }
        b.lead(Kind::Blank, &[&a, &b]);
        assert_writes_to(&pools[0], &b);
    }
}

#[test]
fn cluster_without_an_identity_is_found_after_all_members_were_replaced() {
    let [a, b, c, d] = nodes();
    a.lead(Kind::C, &[&a, &b]);
    let pool = pool(config(), &[&a, &b, &c]);
    a.lead(Kind::Dq(OTHER), &[&a]);
    b.run(Kind::C, None, &[&b, &c]);
    c.lead(Kind::Blank, &[&c, &d]);
    assert_writes_to(&pool, &c);
}

#[test]
fn new_cluster_is_found_after_its_only_member_was_replaced() {
    let [a, b] = nodes();
    a.lead(Kind::Blank, &[&a]);
    let pool = pool(config(), &[&a, &b]);
    a.stop();
    b.lead(Kind::Dq(OURS), &[&b]);
    assert_writes_to(&pool, &b);
}

#[test]
fn cluster_that_has_shrunk_does_not_yield_to_one_at_its_former_addresses() {
    let [a, b, c] = nodes();
    a.lead(Kind::Dq(OURS), &[&a, &b, &c]);
    let parent = served(&[&a, &b, &c]);
    a.lead(Kind::Dq(OURS), &[&a]);
    assert_writes_to(&config().connect_lazy(parent.clone(), "db"), &a);
    a.stop();
    b.lead(Kind::Dq(OTHER), &[&b, &c]);
    for roster in [child_of(&parent), parent] {
        assert_refuses(&hasty().connect_lazy(roster, "db"), &b);
    }
}

#[test]
fn leaderless_stranger_does_not_capture_a_client_during_an_outage() {
    let [a, left_over] = nodes();
    a.lead(Kind::Dq(OURS), &[&a]);
    let pool = pool(hasty(), &[&left_over, &a]);
    a.stop();
    left_over.run(Kind::Dq(OTHER), None, &[&a, &left_over]);
    assert_refuses(&pool, &left_over);
    a.lead(Kind::Dq(OURS), &[&a]);
    assert_writes_to(&pool, &a);
}

#[test]
fn recovery_waits_for_neither_a_spare_nor_a_silent_machine() {
    for (before, after) in [(Kind::Dq(OURS), RECOVERED), (Kind::C, RECOVERED_FROM_C)] {
        let [a, spare] = nodes();
        let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
        a.lead(before, &[&a, &spare]);
        let address = silent.local_addr().expect("bound").to_string();
        let roster = Roster::new([a.address(), spare.address(), address]);
        roster.inherit(&served(&[&a]).identity_text());
        spare.run(before, None, &[]);
        a.lead(Kind::Dq(after), &[&a]);
        let hour = Duration::from_secs(3600);
        let config = hasty().dial_timeout(hour).attempt_timeout(hour);
        assert_writes_to(&config.connect_lazy(roster, "db"), &a);
    }
}

/// A node in this process that knows these members and addresses.
struct Local(Option<Identity>, Vec<Member>);

impl LocalNode for Local {
    fn members(&self) -> Result<Vec<Member>> {
        Ok(self.1.clone())
    }

    fn identity(&self) -> Option<Identity> {
        self.0
    }
}

#[test]
fn client_of_a_node_never_moves() {
    for (identity, kind) in [(Some(OURS), Kind::Dq(OURS)), (None, Kind::C)] {
        let [own, b] = nodes();
        let members = [(own.id, &own), (0, &b)].map(|(id, node)| Member {
            id,
            address: node.address(),
            role: Role::Voter,
        });
        let pool = hasty().connect_lazy(Roster::of_node(Local(identity, members.into())), "db");
        for foreign in [Kind::Dq(RECOVERED), Kind::Blank] {
            b.lead(foreign, &[&b]);
            assert_refuses(&pool, &b);
        }
        b.lead(kind, &[&own, &b]);
        assert_writes_to(&pool, &b);
    }
}

#[test]
fn member_that_names_no_leader_leads_to_the_others() {
    let [a, b] = nodes();
    a.lead(Kind::Dq(OURS), &[&a]);
    let pool = pool(config(), &[&a]);
    a.run(Kind::Dq(OURS), None, &[&a, &b]);
    b.lead(Kind::Dq(OURS), &[&a, &b]);
    assert_writes_to(&pool, &b);
}

#[test]
fn unused_clients_share_what_another_has_learned() {
    let [a, b] = nodes();
    a.lead(Kind::Dq(OURS), &[&a, &b]);
    let roster = Roster::new([a.address()]);
    let unused = config().connect_lazy(roster.clone(), "db");
    let pages = PageClient::new(hasty(), roster.clone());
    Cluster::new(config(), roster).leader().expect("found");
    a.lead(Kind::Dq(OTHER), &[&a]);
    b.lead(Kind::Dq(OURS), &[&b]);
    assert_writes_to(&unused, &b);

    b.stop();
    let want = format!("{} belongs to another cluster", a.address());
    eventually(|| {
        let error = pages.local_database_names().expect_err("no member is up");
        error.message().starts_with(&want) && error.message().ends_with(RESTART)
    });
    assert_eq!(a.server.opened(), 0);
}

#[test]
fn greeting_takes_no_round_trip_of_its_own() {
    // This server answers nothing until it has been asked for the leader.
    let (address, mut held) = (Arc::new(Mutex::new(String::new())), Vec::new());
    let own = Arc::clone(&address);
    let server = FakeServer::start(move |request| {
        let leader = own.lock().expect("not poisoned").clone();
        let (kind, members) = (Kind::Dq(OURS), vec![(1, leader.clone())]);
        let action = Script {
            kind,
            leader,
            members,
        }
        .respond(request);
        if let Some(Action::Send(bytes)) = action {
            held.extend(bytes);
        }
        Some(Action::Send(match request {
            Request::Leader | Request::Client { .. } => std::mem::take(&mut held),
            _ => Vec::new(),
        }))
    });
    address
        .lock()
        .expect("not poisoned")
        .clone_from(&server.address);
    let leader = Cluster::new(config(), server.store()).leader();
    assert_eq!(leader.expect("found").address, server.address);
}
