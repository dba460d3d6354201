//! Tests of the join plan.

use dq_raft::log::generation::TERMS;
use dq_wire::{Role, Server};

use super::*;

const A: &str = "10.0.0.1:9000";
const B: &str = "10.0.0.2:9000";
const C: &str = "10.0.0.3:9000";

/// The end of the log of the node under test.
const END: (u64, u64) = (2, 10);

fn local_node(id: u64, address: &str, members: &[(u64, &str)]) -> LocalNode {
    let servers = members.iter().map(|(id, address)| Server {
        id: *id,
        address: (*address).to_owned(),
        role: Role::Voter,
    });
    LocalNode {
        id,
        address: address.to_owned(),
        members: Configuration::from(servers.collect::<Vec<_>>()),
        cluster: None,
        generation: Generation::FIRST,
        rejoin: false,
        is_catching_up: false,
    }
}

fn found(members: &[(u64, &str)]) -> Found {
    let members = members.iter().map(|(id, address)| Member {
        id: *id,
        address: (*address).to_owned(),
        role: Role::Voter,
    });
    Found {
        members: members.collect(),
        cluster: None,
        generation: None,
        has_data: true,
    }
}

fn view_at(
    address: &str,
    members: &[(u64, &str)],
    cluster: Option<ClusterId>,
    leader: u64,
) -> NodeView {
    NodeView {
        address: address.to_owned(),
        members: found(members).members,
        cluster,
        leader,
        ..NodeView::default()
    }
}

fn refusal(step: Step) -> String {
    match step {
        Step::Refuse(why) | Step::Wait(why) => why,
        other => panic!("{other:?}"),
    }
}

/// Returns the step for a node that responds at its own address while other nodes run at `others`.
fn step(local_node: &LocalNode, found: &Found, others: &[&str]) -> Step {
    next_step(local_node, found, false, |address| match address {
        _ if others.contains(&address) => Responder::AnotherNode,
        _ if address == local_node.address => Responder::ThisNode,
        _ => Responder::Unreachable,
    })
}

#[test]
fn new_node_is_added_and_member_resumes() {
    let cluster = found(&[(1, A), (2, B)]);
    assert_eq!(step(&local_node(3, C, &[]), &cluster, &[A, B]), Step::Add);
    assert_eq!(step(&local_node(2, B, &[]), &cluster, &[A]), Step::Done);
    let member = local_node(2, B, &[(1, A), (2, B)]);
    assert_eq!(step(&member, &cluster, &[A]), Step::Done);
}

#[test]
fn new_id_at_member_address_replaces_it() {
    let cluster = found(&[(1, A), (2, B)]);
    let new = local_node(77, B, &[]);
    assert_eq!(step(&new, &cluster, &[A]), Step::Replace { former: 2 });
    // Behind some routers a node cannot reach its own address. The member may be running, so it gets time to show that.
    let step = |has_waited| next_step(&new, &cluster, has_waited, |_| Responder::Unreachable);
    assert!(matches!(step(false), Step::Wait(_)));
    assert_eq!(step(true), Step::Replace { former: 2 });
}

#[test]
fn occupied_address_is_refused_after_grace_period() {
    let cluster = found(&[(1, A), (2, B)]);
    let copies = [
        local_node(77, B, &[]),
        local_node(2, B, &[]),
        local_node(2, B, &[(1, A), (2, B)]),
    ];
    for local_node in &copies {
        let step =
            |has_waited| next_step(local_node, &cluster, has_waited, |_| Responder::AnotherNode);
        assert!(matches!(step(false), Step::Wait(_)));
        let Step::Refuse(why) = step(true) else {
            panic!("{local_node:?} is not refused");
        };
        for part in [B, "member 2", "--address", "stop it first"] {
            assert!(why.contains(part), "{part}: {why}");
        }
    }
    let why = refusal(step(&local_node(3, C, &[]), &cluster, &[C]));
    assert!(why.contains(C) && why.contains("--address"), "{why}");
}

#[test]
fn duplicate_id_is_refused_with_its_address() {
    let cluster = found(&[(1, A), (2, B)]);
    for others in [&[B][..], &[]] {
        let why = refusal(step(&local_node(2, C, &[]), &cluster, others));
        assert!(why.contains(B) && why.contains("--id"), "{why}");
    }
}

#[test]
fn moved_member_is_distinguished_from_copy() {
    let cluster = found(&[(1, A), (2, B)]);
    let moved = local_node(2, C, &[(1, A), (2, B)]);
    assert_eq!(step(&moved, &cluster, &[A]), Step::Move);
    // Both names resolve to this node.
    let both = next_step(&moved, &cluster, false, |_| Responder::ThisNode);
    assert_eq!(both, Step::Move);
    let why = refusal(step(&moved, &cluster, &[A, B]));
    assert!(why.contains("copy"), "{why}");
}

#[test]
fn recovery_is_detected_by_excluded_members() {
    let all = [(1, A), (2, B), (3, C)];
    let former = ClusterId::new([7 << 16, 9]);
    let views = |members: &[(u64, &str)], cluster, leader| [view_at(A, members, cluster, leader)];
    let mut node = local_node(2, B, &all);
    for (ours, unrelated) in [(Some(former), ClusterId::new([5 << 16, 9])), (None, former)] {
        node.cluster = ours;
        let recovered = Some(ClusterId::after_recovery(ours, 5));
        let why = left_behind(&node, END, &views(&[(1, A)], recovered, 1)).expect("a reason");
        assert!(
            why.contains("node 1 at 10.0.0.1:9000") && why.contains("empty"),
            "{why}"
        );
        for same in [ours, None, Some(unrelated)] {
            assert_eq!(left_behind(&node, END, &views(&all, same, 1)), None);
        }
        assert_eq!(
            left_behind(&local_node(2, B, &[]), END, &views(&[(1, A)], recovered, 1)),
            None
        );
    }
    for former in [None, Some(former)] {
        // A node without an identity was either excluded before it learnt it, or added after the recovery.
        let recovered = Some(ClusterId::after_recovery(former, 5));
        assert_eq!(meet(None, recovered), Meeting::Doubtful);
        assert!(left_behind(&node, END, &views(&[(1, A)], recovered, 1)).is_some());
        assert_eq!(left_behind(&node, END, &views(&all, recovered, 1)), None);
    }
    let removed = views(&[(1, A)], Some(former), 1);
    assert_eq!(left_behind(&node, END, &removed), None);
}

#[test]
fn recovery_is_believed_only_from_current_member() {
    const D: &str = "10.0.0.4:9000";
    let ours = Some(ClusterId::new([7 << 16, 9]));
    let later = Some(ClusterId::after_recovery(ours, 5));
    let mut node = local_node(1, A, &[(1, A), (2, B), (3, C)]);
    node.cluster = ours;
    let recovered = view_at(C, &[(3, C)], later, 3);
    assert!(left_behind(&node, END, std::slice::from_ref(&recovered)).is_some());
    let former_peer = view_at(D, &[(4, D)], later, 4);
    assert_eq!(
        left_behind(&node, END, std::slice::from_ref(&former_peer)),
        None
    );
    let stale_name = view_at(C, &[(3, D)], later, 3);
    assert_eq!(left_behind(&node, END, &[stale_name]), None);
    let knows_removal = view_at(B, &[(1, A), (2, B)], ours, 2);
    assert_eq!(
        left_behind(&node, END, &[recovered.clone(), knows_removal.clone()]),
        None
    );
    let new_id = [view_at(C, &[(3, D), (77, C)], later, 3)];
    assert_eq!(left_behind(&node, END, &new_id), None);
    let decide = |views: &[NodeView]| verdict(&node, END, views, &[], false);
    assert!(matches!(decide(&new_id), Verdict::Refuse(_)));
    let rejoined = view_at(C, &[(77, C), (78, A)], later, 77);
    assert!(matches!(decide(&[rejoined]), Verdict::Refuse(_)));
    let running = view_at(B, &[(1, A), (2, B), (3, C)], ours, 0);
    assert_eq!(decide(&[new_id[0].clone(), running]), Verdict::Start);
    for (last_term, last_index, ends) in
        [(2, 11, false), (3, 5, false), (2, 9, true), (1, 99, true)]
    {
        let leaderless = NodeView {
            leader: 0,
            last_index,
            last_term: Some(last_term),
            ..knows_removal.clone()
        };
        assert_eq!(
            left_behind(&node, END, &[recovered.clone(), leaderless]).is_some(),
            ends
        );
    }
    assert_eq!(
        members_to_ask(&node, &[former_peer, knows_removal.clone()]),
        knows_removal.members
    );
    node.is_catching_up = true;
    assert_eq!(left_behind(&node, END, &[recovered]), None);
}

#[test]
fn stale_name_does_not_stop_member() {
    let member = local_node(2, B, &[(1, A), (2, B)]);
    let cluster = found(&[(1, A), (2, B)]);
    let step = |local_node| next_step(local_node, &cluster, true, |_| Responder::AnotherId);
    assert!(matches!(step(&member), Step::Wait(_)));
    assert!(matches!(step(&local_node(77, B, &[])), Step::Refuse(_)));
}

#[test]
fn sole_voter_checks_for_its_original() {
    let mut copy = local_node(1, C, &[(1, A), (2, B)]);
    assert!(
        addresses_of_original(&copy, &[]).is_empty(),
        "it needs a vote"
    );
    copy.members.servers[1].role = Role::Standby;
    assert!(addresses_of_original(&copy, &[]).iter().eq([A, C]));
    let decide = |there, has_waited| verdict(&copy, END, &[], &[(A.to_owned(), there)], has_waited);
    assert!(matches!(
        decide(Responder::AnotherNode, false),
        Verdict::Refuse(_)
    ));
    for there in [
        Responder::Unreachable,
        Responder::AnotherId,
        Responder::Stalled,
    ] {
        assert!(matches!(decide(there, false), Verdict::Wait(_)));
    }
    assert!(matches!(
        decide(Responder::Stalled, true),
        Verdict::Refuse(_)
    ));
    assert_eq!(decide(Responder::Unreachable, true), Verdict::Start);
    assert_eq!(decide(Responder::AnotherId, true), Verdict::Start);
    assert!(
        addresses_of_original(&local_node(1, C, &[(1, A)]), &[]).is_empty(),
        "it can harm nobody"
    );
}

#[test]
fn sole_voter_catches_up_if_later_log_has_other_voters() {
    let ours = Some(ClusterId([1, 1]));
    let mut node = local_node(1, A, &[(1, A), (2, B)]);
    (node.cluster, node.members.servers[1].role) = (ours, Role::Standby);
    let member = |last_term, last_index| NodeView {
        last_term,
        last_index,
        ..view_at(B, &[(1, A), (2, B), (3, C)], ours, 0)
    };
    let decide = |view| verdict(&node, END, &[view], &[], false);
    assert_eq!(decide(member(Some(2), 11)), Verdict::CatchUp);
    let of_earlier_release = NodeView {
        leader: 3,
        ..member(None, 11)
    };
    assert_eq!(decide(of_earlier_release), Verdict::CatchUp);
    // A deposed leader, from before the cluster shrank.
    assert_eq!(decide(member(None, 99)), Verdict::Start);
    assert_eq!(decide(member(Some(1), 99)), Verdict::Start);
    let mut foreign = member(Some(2), 11);
    foreign.cluster = Some(ClusterId([2, 2]));
    assert_eq!(decide(foreign), Verdict::Start);
    // A standby has entries that a crash has taken from their leader.
    let mut standby = member(Some(2), 11);
    standby.members[1..]
        .iter_mut()
        .for_each(|member| member.role = Role::Standby);
    assert_eq!(decide(standby), Verdict::Start);
}

#[test]
fn recovered_node_cannot_take_address_in_working_cluster() {
    let all = [(1, A), (2, B), (3, C)];
    let earlier = [A, B, C].map(str::to_owned);
    for former in [Some(ClusterId::new([7 << 16, 9])), None] {
        let mut node = local_node(3, C, &[(3, "10.0.0.5:9000")]);
        node.cluster = Some(ClusterId::after_recovery(former, 5));
        assert!(addresses_to_hear(&node, earlier.iter()).iter().eq([A, B]));
        let decide = |view| verdict(&node, END, &[view], &[], false);
        assert!(matches!(
            decide(view_at(A, &all, former, 1)),
            Verdict::Refuse(_)
        ));
        assert_eq!(decide(view_at(A, &all, former, 0)), Verdict::Start);
        assert_eq!(decide(view_at(A, &all[..2], former, 1)), Verdict::Start);
        node.members.servers[0].address = C.to_owned();
        assert!(addresses_to_hear(&node, earlier.iter()).is_empty());
    }
}

#[test]
fn lone_node_yields_to_cluster_that_lists_it() {
    let mut alone = local_node(9, A, &[(9, A)]);
    let mut cluster = found(&[(1, A), (2, B), (3, C)]);
    cluster.cluster = Some(ClusterId([2, 2]));
    let why = claimed(&alone, true, &cluster).expect("it gives up an empty cluster");
    assert!(why.contains(B) && why.contains(C), "{why}");
    alone.cluster = Some(ClusterId([1, 1]));
    let why = claimed(&alone, false, &cluster).expect("both would take writes");
    assert!(why.contains("member 1") && why.contains("export"), "{why}");
    let mut early_log = local_node(1, A, &[(1, A)]);
    early_log.is_catching_up = true;
    assert_eq!(claimed(&early_log, false, &cluster), None);
    // A client has added it by mistake.
    cluster.members[0].role = Role::Spare;
    assert_eq!(claimed(&alone, false, &cluster), None);
    let same_id = found(&[(9, B), (3, C)]);
    assert_eq!(claimed(&alone, true, &same_id), None);
    let member = local_node(1, A, &[(1, A), (4, C)]);
    assert_eq!(claimed(&member, true, &cluster), None);
    let own = found(&[(1, A)]);
    assert_eq!(claimed(&alone, false, &own), None);
}

#[test]
fn recovered_node_does_not_yield_to_a_cluster_without_identity() {
    let mut alone = local_node(9, A, &[(9, A)]);
    let former = found(&[(1, A), (2, B), (3, C)]);
    alone.cluster = Some(ClusterId::after_recovery(None, 5));
    assert_eq!(claimed(&alone, false, &former), None);
    // Nor if only the lost nodes knew the identity.
    let mut identified = Found {
        cluster: Some(ClusterId([2, 2])),
        ..former.clone()
    };
    let unrelated = claimed(&alone, false, &identified);
    assert!(unrelated.is_some(), "its lost nodes would list it");
    identified.members[0].id = 9;
    assert_eq!(claimed(&alone, false, &identified), None);
    alone.cluster = Some(ClusterId([1, 1]));
    assert!(claimed(&alone, false, &former).is_some());
}

#[test]
fn member_waits_beside_a_reinstalled_machine() {
    for ours in [Some(ClusterId([1, 1])), None] {
        let mut member = local_node(1, A, &[(1, A), (2, B), (3, C)]);
        (member.cluster, member.rejoin) = (ours, true);
        for id in [1, 3] {
            let mut empty = found(&[(id, C)]);
            empty.has_data = false;
            let mut used = found(&[(id, C)]);
            used.cluster = Some(ClusterId([2, 2]));
            for other in [empty, used] {
                let next = step(&member, &other, &[C]);
                assert!(matches!(&next, Step::Wait(why) if why.contains("different cluster")));
            }
        }
        let next = step(&member, &found(&[(1, C)]), &[C]);
        assert!(matches!(&next, Step::Wait(why) if why.contains("different cluster")));
        assert_eq!(step(&member, &found(&[(1, A)]), &[]), Step::Done);
    }
}

#[test]
fn removed_node_rejoins_the_last_member_of_a_cluster_without_identity() {
    let mut removed = local_node(2, B, &[(1, A), (2, B)]);
    removed.rejoin = true;
    assert_eq!(step(&removed, &found(&[(1, A)]), &[A]), Step::Add);
    assert_eq!(step(&removed, &found(&[(4, C)]), &[C]), Step::Add);
}

#[test]
fn one_identity_requires_the_member_that_the_log_knows() {
    const D: &str = "10.0.0.4:9000";
    for id in [ClusterId([1, 1]), ClusterId::after_recovery(None, 5)] {
        for (ours, theirs) in [(Some(id), None), (None, Some(id))] {
            let step = |address, members: &[(u64, &str)]| {
                let mut node = local_node(2, address, &[(1, A), (2, B), (3, C)]);
                (node.cluster, node.rejoin) = (ours, true);
                let mut cluster = found(members);
                cluster.cluster = theirs;
                step(&node, &cluster, &[C])
            };
            assert_eq!(step(B, &[(2, B), (3, C)]), Step::Done);
            assert_eq!(step(D, &[(2, B), (3, C)]), Step::Move);
            for members in [[(2, D), (3, C)], [(4, D), (3, C)], [(4, B), (3, C)]] {
                let next = step(B, &members);
                assert!(matches!(&next, Step::Wait(why) if why.contains("different cluster")));
            }
        }
    }
}

#[test]
fn lost_node_without_identity_stops_although_its_id_is_reused() {
    let recovered = Some(ClusterId::after_recovery(None, 5));
    let mut node = local_node(2, B, &[(1, A), (2, B), (3, C)]);
    for address in [B, "10.0.0.4:9000"] {
        let views = [NodeView {
            last_term: Some(7 * TERMS + 2),
            ..view_at(C, &[(3, C), (2, address)], recovered, 3)
        }];
        node.generation = Generation::FIRST;
        assert!(left_behind(&node, END, &views).is_some());
        node.generation = Generation::of(7 * TERMS);
        assert_eq!(left_behind(&node, END, &views), None, "it is that member");
    }
}

#[test]
fn test_cluster_node_with_an_old_configuration_does_not_speak_for_a_member() {
    let (members, ours) = ([(1, A), (2, B), (3, C)], ClusterId([1, 1]));
    let mut node = local_node(2, B, &members);
    node.cluster = Some(ours);
    let copy = Some(ClusterId::after_recovery(Some(ours), 5));
    for (id, ends) in [(3, true), (9, false)] {
        let views = [NodeView {
            id: Some(id),
            ..view_at(C, &members, copy, 3)
        }];
        assert_eq!(left_behind(&node, END, &views).is_some(), ends);
    }
}

#[test]
fn generations_decide_without_two_identities() {
    const D: &str = "10.0.0.4:9000";
    let id = Some(ClusterId([1, 1]));
    for (ours, theirs) in [(id, None), (None, id), (None, None)] {
        let step = |address, members: &[(u64, &str)], term| {
            let mut node = local_node(2, address, &[(1, A), (2, B), (3, C)]);
            (node.cluster, node.rejoin) = (ours, true);
            node.generation = Generation::of(7 * TERMS);
            let mut cluster = found(members);
            (cluster.cluster, cluster.generation) = (theirs, Some(Generation::of(term)));
            step(&node, &cluster, &[C])
        };
        let (listed, removed) = ([(2, B), (3, C)], [(1, A), (3, C)]);
        let has_moved_before = [(2, "10.0.0.5:9000"), (3, C)];
        assert_eq!(step(D, &listed, 7 * TERMS), Step::Move);
        assert_eq!(step(D, &has_moved_before, 7 * TERMS), Step::Move);
        assert_eq!(step(B, &removed, 7 * TERMS), Step::Add);
        for term in [5, 8 * TERMS] {
            for next in [step(D, &listed, term), step(B, &removed, term)] {
                assert!(matches!(&next, Step::Wait(why) if why.contains("different cluster")));
            }
            // A node must not take on the identity of a cluster whose log it does not have.
            assert_eq!(step(B, &listed, term) == Step::Done, theirs.is_none());
        }
    }
}

#[test]
fn lone_node_does_not_move_a_member_of_another_cluster() {
    let mut node = local_node(3, "10.0.0.4:9000", &[(3, C)]);
    let cluster = found(&[(1, A), (2, B), (3, C)]);
    assert!(matches!(step(&node, &cluster, &[A, B]), Step::Refuse(_)));
    node.cluster = Some(ClusterId::after_recovery(None, 5));
    let next = step(&node, &cluster, &[A, B]);
    assert!(matches!(&next, Step::Wait(why) if why.contains("before the recovery")));
}

#[test]
fn recovery_objects_to_every_working_cluster() {
    const D: &str = "10.0.0.4:9000";
    let former = Some(ClusterId::new([7 << 16, 9]));
    let attempt = Some(ClusterId::after_recovery(former, 5));
    let views = [
        view_at(A, &[(1, A), (3, C)], former, 1),
        view_at(B, &[(4, B), (5, D)], attempt, 4),
        view_at(D, &[(4, B), (5, D)], attempt, 4),
    ];
    let wanted = local_node(3, C, &[(3, C), (4, B)]).members;
    assert_eq!(objections_to_recovery(attempt, &wanted, &views).len(), 2);

    let attempt = Some(ClusterId::after_recovery(None, 5));
    let views = views.map(|view| NodeView {
        cluster: attempt.filter(|_| view.cluster != former),
        ..view
    });
    assert_eq!(objections_to_recovery(attempt, &wanted, &views).len(), 2);
}

#[test]
fn removed_node_needs_rejoin() {
    let cluster = found(&[(1, A), (2, B)]);
    // Its log may end before or with its removal entry, and members may have been replaced since.
    for members in [&[(1, A), (2, B), (3, C)][..], &[(1, A), (2, B)], &[(9, A)]] {
        let mut removed = local_node(3, C, members);
        let why = refusal(step(&removed, &cluster, &[A, B]));
        assert!(why.contains("--rejoin"), "{why}");
        removed.rejoin = true;
        assert_eq!(step(&removed, &cluster, &[A, B]), Step::Add);
    }
}

#[test]
fn directory_with_own_cluster_joins_no_other() {
    let cluster = found(&[(1, A), (2, B)]);
    let own = step(&local_node(3, C, &[(3, C)]), &cluster, &[A, B]);
    assert!(matches!(own, Step::Refuse(_)));
    let why = refusal(own);
    assert!(why.contains("node 3 at 10.0.0.3:9000"), "{why}");
    // With the same id at another address, only the identities tell the clusters apart.
    let mut other = local_node(1, C, &[(1, C), (2, B)]);
    other.cluster = Some(ClusterId([1, 1]));
    let mut cluster = cluster;
    cluster.cluster = Some(ClusterId([2, 2]));
    // Its own cluster needs it, even if only the other one responds.
    let stays = step(&other, &cluster, &[]);
    assert!(matches!(stays, Step::Wait(_)), "{stays:?}");
    cluster.cluster = other.cluster;
    assert_eq!(step(&other, &cluster, &[]), Step::Move);
}

#[test]
fn loopback_address_is_refused_for_remote_cluster() {
    let local = local_node(3, "127.0.0.1:9003", &[]);
    let why = refusal(step(&local, &found(&[(1, A)]), &[A]));
    assert!(why.contains("--address"), "{why}");
    let same_host = found(&[(1, "127.0.0.1:9001")]);
    assert_eq!(step(&local, &same_host, &[]), Step::Add);
    assert_eq!(is_loopback("[::1]:9000"), Some(true));
    assert_eq!(is_loopback("db1.example:9000"), None);
}

#[test]
fn lowest_address_bootstraps() {
    let all = [B, A, C].map(str::to_owned);
    let first: Vec<bool> = all
        .iter()
        .map(|local_node| begins(local_node, &all))
        .collect();
    assert_eq!(first, [false, true, false]);
    assert!(begins(A, &[]));
}

#[test]
fn recovery_ignores_an_empty_node_at_a_members_address() {
    for ours in [Some(ClusterId([1, 1])), None] {
        let empty = view_at(A, &[(1, A)], None, 1);
        let views = [empty, view_at(B, &[(2, B), (3, C)], ours, 2)];
        let wanted = local_node(3, C, &[(3, C)]).members;
        assert_eq!(objections_to_recovery(ours, &wanted, &views).len(), 1);
    }
}

#[test]
fn recovery_keeps_no_address_of_a_single_node_without_identity() {
    let views = [view_at(A, &[(1, A)], None, 1)];
    let wanted = local_node(3, C, &[(1, A), (3, C)]).members;
    let why = objections_to_recovery(None, &wanted, &views)
        .pop_first()
        .unwrap();
    assert!(why.contains("stop it first"), "{why}");
    // A node with half a log may know only the cluster's first member.
    let joining = [view_at(B, &[(1, A)], None, 0)];
    assert!(objections_to_recovery(None, &wanted, &joining).is_empty());
}

#[test]
fn recovery_keeps_no_address_of_another_recovery() {
    let former = Some(ClusterId([1, 1]));
    let [live, sibling] =
        [1 << 16, 2 << 16].map(|random| Some(ClusterId::after_recovery(former, random)));
    // The old cluster has removed that member, and must not hide the one that has it.
    let views = [
        view_at(A, &[(1, A)], former, 1),
        view_at(B, &[(5, B), (3, C)], live, 5),
    ];
    let wanted = local_node(3, C, &[(3, C)]).members;
    for ours in [former, sibling, live] {
        assert_eq!(objections_to_recovery(ours, &wanted, &views).len(), 1);
    }
    let mut moved = local_node(3, C, &[(3, "10.0.0.9:9000")]);
    moved.cluster = sibling;
    assert!(objection_to_move(&moved, &views).is_some());
    moved.cluster = live;
    assert_eq!(objection_to_move(&moved, &views), None, "its own cluster");
}

#[test]
fn recovery_keeps_no_address_of_a_cluster_with_a_majority() {
    let all = [(1, A), (2, B), (3, C)];
    let ours = Some(ClusterId([1, 1]));
    let wanted = local_node(3, C, &[(3, C)]).members;
    let refuses = |views: &[NodeView]| !objections_to_recovery(ours, &wanted, views).is_empty();
    assert!(refuses(&[view_at(A, &all, ours, 2)]));
    assert!(
        refuses(&[view_at(A, &all, ours, 0), view_at(B, &all, ours, 0)]),
        "an election is under way"
    );
    assert!(!refuses(&[
        view_at(A, &all, ours, 0),
        view_at(B, &[], None, 0)
    ]));
    assert!(
        !refuses(&[view_at(A, &all, ours, 2), view_at(B, &all[..2], ours, 2)]),
        "it was removed"
    );
    assert!(!refuses(&[view_at(A, &all, Some(ClusterId([2, 2])), 1)]));
    for leader in [0, 3] {
        let without_vote = |address| NodeView {
            is_catching_up: true,
            ..view_at(address, &all, ours, leader)
        };
        assert!(!refuses(&[without_vote(A), without_vote(B)]));
    }
}
