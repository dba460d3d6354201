//! Tests of the checks on peers that name no cluster identity.

use dq_wire::Role;

use super::bench::*;
use crate::driver::{Driver, Effect, RaftRole};
use crate::log::generation::TERMS;
use crate::log::identity::ClusterId;
use crate::message::*;
use crate::testutil::*;
use crate::types::Recovered;

/// The first term of the recovered cluster.
const T: u64 = 7 * TERMS + 1;

fn recovered_id() -> ClusterId {
    ClusterId::after_recovery(None, 5)
}

/// Returns node 1 of three, whose log has entries 1 to 3 of the first generation, a recovery's entry at 4, and entry 5.
fn recovered() -> Bench {
    let mut state = log(&voters(3), &[2, 2]);
    state.entries.push(change(4, T, &voters(3)));
    state.entries.extend(commands(5, &[T + 1]));
    state.term = T + 1;
    Bench::new(state)
}

/// Returns that node after a snapshot has replaced its log up to entry 50.
fn compacted() -> Bench {
    Bench::new(Recovered {
        term: T + 1,
        snapshot: Some(snapshot(50, T + 1, &voters(3))),
        ..Recovered::default()
    })
}

impl Bench {
    fn receive_unidentified(&mut self, from: &PeerId, message: Message) {
        let result = self.input(|driver, now| {
            driver.receive_unidentified(now, from, message, Some(recovered_id()))
        });
        assert_eq!(result, Ok(()));
        self.durable();
    }

    /// Delivers an append from node 2, and returns `rejected` and `last_index` of the responses.
    fn responses_to(&mut self, append: Message) -> Vec<(u64, u64)> {
        self.receive_unidentified(&peer(2), append);
        let results = self.results().into_iter();
        results.map(|r| (r.rejected, r.last_index)).collect()
    }

    /// Lets node 2 grant a pre-vote, and returns the test that it gets.
    fn test_of_voter(&mut self) -> RequestVote {
        self.until_pre_candidate();
        self.sent();
        self.receive_unidentified(&peer(2), vote(T + 2, true, true));
        match self.sent()[..] {
            [(2, Message::RequestVote(test))] => test,
            ref other => panic!("{other:?}"),
        }
    }
}

#[test]
fn leader_with_a_different_log_is_not_followed() {
    for last in [3, 4, 9] {
        let mut bench = recovered();
        let heartbeat = append(T + 5, (last + 1, T + 5), 0, &[]);
        let expected = Vec::from_iter((last > 3).then_some((last + 1, 5)));
        assert_eq!(bench.responses_to(heartbeat), expected);
        let mut terms = vec![2; last as usize - 3];
        terms.push(T + 5);
        assert_eq!(bench.responses_to(append(T + 5, (3, 2), 0, &terms)), []);
        bench.receive_unidentified(&peer(2), install(T + 5, &snapshot(20, 2, &voters(3))));
        assert!(matches!(bench.others[..], [Effect::Discard(_)]));
        assert_eq!(
            (bench.driver.leader_id(), bench.driver.log_end()),
            (0, (T + 1, 5))
        );
    }
    let mut bench = compacted();
    assert_eq!(bench.responses_to(append(T + 5, (9, 2), 0, &[T + 5])), []);
    assert_eq!(bench.driver.leader_id(), 0);
}

#[test]
fn leader_is_led_to_a_position_that_shows_its_log() {
    let cases = [
        (recovered(), (9, T + 2), (9, 5), (5, T + 1)),
        (recovered(), (9, 1), (9, 5), (5, T + 1)),
        (recovered(), (2, 2), (0, 2), (4, T)),
        (compacted(), (9, T + 1), (0, 50), (50, T + 1)),
    ];
    for (mut bench, first, response, second) in cases {
        assert_eq!(bench.responses_to(append(T + 2, first, 0, &[])), [response]);
        assert_eq!(bench.driver.leader_id(), 0);
        bench.responses_to(append(T + 2, second, 0, &[]));
        assert_eq!((bench.driver.leader_id(), bench.driver.term()), (2, T + 2));
    }
}

#[test]
fn uncommitted_entry_with_a_stray_term_is_replaced() {
    let mut bench = recovered();
    let stray = 9 * TERMS;
    bench.receive(3, append(stray, (5, T + 1), 0, &[stray]));
    bench.responses_to(append(stray + 1, (5, T + 1), 0, &[stray + 1]));
    assert_eq!(bench.driver.term_at(6), Some(stray + 1));
}

#[test]
fn pre_vote_counts_once_the_voter_rejects_an_earlier_generation() {
    let mut bench = recovered();
    let test = bench.test_of_voter();
    assert_eq!((test.pre_vote, test.last_term), (true, 7 * TERMS - 1));
    assert_eq!(bench.driver.role(), RaftRole::PreCandidate);
    // The voter may have had several requests waiting for it.
    bench.receive_unidentified(&peer(2), vote(T + 2, true, true));
    bench.receive_unidentified(&peer(2), vote(T + 2, false, true));
    assert_eq!(bench.driver.role(), RaftRole::Candidate);
}

#[test]
fn voter_that_fails_the_test_is_not_counted_after_a_later_rejection() {
    let mut bench = recovered();
    bench.test_of_voter();
    bench.receive_unidentified(&peer(2), vote(T + 2, true, true));
    bench.pass(1000);
    bench.receive_unidentified(&peer(2), vote(T + 2, false, true));
    assert_eq!(bench.driver.term(), T + 1);
}

#[test]
fn first_generation_has_no_checks() {
    let mut bench = Bench::of_three(&[2]);
    bench.until_pre_candidate();
    bench.receive_unidentified(&peer(2), vote(3, true, true));
    assert_eq!(bench.driver.role(), RaftRole::Candidate);
    bench.responses_to(append(4, (9, 3), 0, &[]));
    assert_eq!(bench.driver.leader_id(), 2);
}

#[test]
fn test_outlasts_a_repeated_request() {
    let mut bench = recovered();
    bench.test_of_voter();
    bench.input(|driver, _| driver.campaign());
    bench.pass(50);
    bench.receive_unidentified(&peer(2), vote(T + 2, false, true));
    assert_eq!(bench.driver.role(), RaftRole::Candidate);
}

#[test]
fn test_excludes_the_generations_before_any_possible_recovery() {
    let (new, recovered) = (Some(ClusterId::new([1 << 40, 2])), Some(recovered_id()));
    let (earlier, stray) = (3 * TERMS + 1, 9 * TERMS + 2);
    // The terms from index 2 on, the index of the latest configuration, the identity, and the generation to be reached.
    let cases = [
        (&[2, T + 1][..], 1, new, Some(1)),
        (&[2, T, 1, T + 1], 4, new, Some(1)),
        (&[2, T + 1, stray], 4, new, Some(1)),
        (&[2, 2, T + 1], 1, new, None),
        (&[2, 2, T + 1], 4, new, None),
        (&[2, T + 1], 1, None, None),
        (&[T], 2, recovered, Some(7)),
        (&[2, 2, T, T + 1], 4, recovered, Some(7)),
        (&[2, earlier, earlier + 1, T], 5, recovered, Some(7)),
        (&[2, 2, T, T + 1, stray], 4, recovered, Some(7)),
        // C dqlite has recovered these once more.
        (&[2, T, 1, T + 1], 4, recovered, Some(7)),
        (&[2, T, 1], 4, recovered, None),
        // An earlier release may have recovered these.
        (&[2, 2, 3], 4, recovered, None),
        (&[2, 2, T + 1], 1, recovered, Some(1)),
        (&[2, 2, 3, stray], 3, recovered, Some(1)),
        (&[2, T, stray, stray], 5, recovered, Some(9)),
    ];
    for (terms, configuration, ours, generation) in cases {
        let mut state = log(&voters(3), terms);
        let (term, entry) = (state.term, &mut state.entries[configuration - 1]);
        *entry = change(entry.index, entry.term, &voters(3));
        let mut bench = Bench::new(state);
        // A node that has had a leader may have been suspended since.
        bench.receive(3, append(term, (1, 1), 0, &[]));
        bench.until_pre_candidate();
        bench.sent();
        let grant = vote(term + 1, true, true);
        let result = bench.input(|d, now| d.receive_unidentified(now, &peer(2), grant, ours));
        assert_eq!(result, Ok(()));
        let test = bench.sent().into_iter().find_map(|(_, sent)| match sent {
            Message::RequestVote(test) if test.pre_vote => Some(test.last_term + 1),
            _ => None,
        });
        assert_eq!(test, generation.map(|n| n * TERMS), "{terms:?}");
        assert_eq!(bench.driver.role() == RaftRole::Candidate, test.is_none());
    }
}

#[test]
fn oldest_entry_stands_in_for_a_compacted_recovery() {
    assert_eq!(compacted().test_of_voter().last_term, 7 * TERMS - 1);
    // Compaction has ended at the entry of a recovery by C dqlite.
    let mut bench = Bench::new(Recovered {
        term: T + 1,
        snapshot: Some(snapshot(50, 1, &voters(3))),
        entries: commands(51, &[T + 1]),
        ..Recovered::default()
    });
    assert_eq!(bench.test_of_voter().last_term, 7 * TERMS - 1);
}

#[test]
fn snapshot_is_refused_after_an_append_has_shown_a_different_log() {
    let (mut bench, meta) = (recovered(), snapshot(20, T + 5, &voters(3)));
    assert_eq!(bench.responses_to(append(T + 5, (9, 2), 0, &[])), []);
    bench.input(|driver, now| driver.stream_closed(now, 2));
    bench.receive_unidentified(&peer(2), install(T + 5, &meta));
    assert_eq!(bench.driver.last_index(), 5);
    bench.receive_unidentified(&peer(2), install(T + 6, &meta));
    assert_eq!(bench.driver.last_index(), 20, "this may be the real node 2");
}

#[test]
fn node_that_has_just_joined_responds_to_the_test() {
    let driver = Driver::new(options(1), Recovered::default()).expect("valid");
    let mut bench = Bench::of(driver.with_inquiry());
    bench.receive(2, append(T, (9, T), 0, &[]));
    assert_eq!(bench.driver.inquiry(), Some(peer(2)));
    let members = configuration(&[(1, Role::Spare), (2, Role::Voter)]);
    bench.input(|driver, now| driver.answered(now, 2, Some(&members)));
    bench.durable();
    bench.sent();
    bench.receive(
        2,
        Message::RequestVote(RequestVote {
            candidate: 2,
            ..recovered().test_of_voter()
        }),
    );
    assert_eq!(bench.sent(), [(2, refusal(T, true))]);
}
