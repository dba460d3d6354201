//! A leaderless node diagnoses and reports the reason.

use dq_fuzz::shell::{Setup, Shell, voters};
use dq_raft::{AppendEntries, LogEntry, Message, Stamp, kit};
use dq_server::internals::node::Answer;

/// Returns the probe response of a member that knows this leader and these voters.
fn answer(leader: u64, ids: &[u64]) -> Answer {
    Answer {
        leader,
        members: voters(ids),
        ..Answer::default()
    }
}

/// Sends these entries from node 2 as leader of this term.
fn leader_says(shell: &mut Shell, term: u64, entries: Vec<LogEntry>) {
    let prev_index = entries.first().map_or(2, |first| first.index - 1);
    let message = AppendEntries {
        term,
        prev_index,
        prev_term: prev_index.min(1),
        leader_commit: 2,
        entries,
        stamp: Stamp::default(),
    };
    shell.say(2, &Message::AppendEntries(message));
    shell.turn();
}

/// Returns node 1 of three, following node 2.
fn follower() -> Shell {
    let mut shell = Shell::start(Setup::of(0, false));
    leader_says(&mut shell, 1, vec![change(1, &[2, 3])]);
    leader_says(&mut shell, 1, vec![change(2, &[1, 2, 3])]);
    assert_eq!(shell.machine.status().last_index, 2);
    shell
}

fn change(index: u64, ids: &[u64]) -> LogEntry {
    kit::change(index, 1, &voters(ids))
}

fn reason(shell: &Shell) -> String {
    shell.machine.status().waits_because.unwrap_or_default()
}

#[test]
fn a_node_that_was_never_added_waits_for_that() {
    let mut shell = Shell::start(Setup::of(0, false));
    assert_eq!(reason(&shell), "");
    shell.pass(2_000);
    let text = reason(&shell);
    assert!(text.contains("waiting to be added"), "{text}");
}

#[test]
fn a_follower_names_the_voters_that_are_missing() {
    let mut shell = follower();
    assert!(!shell.answer_poll(|_| None), "it has a leader");
    // Two election timeouts, plus the delay before it probes.
    shell.pass(2_500);
    assert!(shell.answer_poll(|_| None), "it asks the others");
    let want = "no leader: 2 of 3 voters are needed; node 2 at 2 and node 3 at 3 do not answer";
    assert_eq!(reason(&shell), want);
    shell.pass(10_000);
    let waits = |id| (id == 3).then(|| answer(0, &[1, 2, 3]));
    assert!(shell.answer_poll(waits), "it asks again");
    assert_eq!(reason(&shell), "", "there can be an election");
    leader_says(&mut shell, 9, Vec::new());
    assert_eq!(shell.machine.status().leader.map(|(id, _)| id), Some(2));
    assert_eq!(reason(&shell), "");
}

#[test]
fn a_node_that_was_removed_meanwhile_learns_it() {
    let mut shell = follower();
    shell.pass(2_500);
    assert!(shell.answer_poll(|_| Some(answer(2, &[2, 3]))));
    let text = reason(&shell);
    assert!(
        text.starts_with("removed from its cluster: node 2 at 2"),
        "{text}"
    );
}

#[test]
fn a_node_that_has_the_entry_of_its_removal_says_so() {
    let mut shell = follower();
    leader_says(&mut shell, 1, vec![change(3, &[2, 3])]);
    shell.pass(2_500);
    // A leader may have added it meanwhile.
    assert!(shell.answer_poll(|_| Some(answer(2, &[1, 2, 3]))));
    assert_eq!(reason(&shell), "");
    shell.pass(10_000);
    assert!(shell.answer_poll(|_| Some(answer(2, &[2, 3]))));
    let text = reason(&shell);
    assert!(text.starts_with("removed from its cluster"), "{text}");
}
