//! Mutants that make reads stale.
//!
//! The rules for confirming leaders are broken one at a time, each under the faults that matter for it, and the
//! simulation of drivers has to see a stale read.

use dq_raft::cluster::{Plan, Rule};

use crate::{cases, is_found};

/// Most seeds until a broken rule is noticed: most take some tens.
const SEEDS: u64 = 2000;

/// Returns the failure of a seed, and checks that it is the one that a broken rule leads to.
fn failure(seed: u64, rule: Rule) -> Option<String> {
    let why = dq_sim::proofs::run(seed, |rng| Plan::aimed(rng, rule)).err()?;
    let is_stale = why.starts_with("stale");
    // Two majorities decide, each for itself.
    let is_decided_twice = why.contains(" of term ");
    let seen = match rule {
        Rule::SecondChange => is_decided_twice,
        Rule::AnswerWithoutLog => is_decided_twice || is_stale,
        _ => is_stale,
    };
    assert!(seen, "{why}");
    Some(why)
}

macro_rules! found {
    ($($name:ident: $rule:ident;)*) => {
        cases! {
            $($name: $rule => |mutant| is_found(mutant, SEEDS, |seed| failure(seed, Rule::$rule));)*
        }
    };
}

found! {
    no_proof_at_all: NoProof;
    a_promise_forgotten_at_a_restart: ForgetPromise;
    a_promise_kept_for_as_long_as_the_next_one_would_last: WaitNewPromise;
    a_promise_before_its_length_is_durable: PromiseUnstored;
    a_bound_lowered_while_a_longer_promise_may_be_running: LowerBoundAtOnce;
    a_vote_despite_a_promise: VoteDespitePromise;
    a_vote_because_a_request_claims_to_be_the_leaders_wish: ObeyDisrupt;
    a_sole_voter_that_elects_itself_despite_a_promise: SoleVoterAtOnce;
    a_promise_counted_from_its_answer: CoverFromAnswer;
    a_lease_after_its_release: LeaseAfterRelease;
    a_release_that_ends_with_the_transfer: ReleaseEnds;
    a_promise_believed_to_the_last_millisecond: NoMargin;
    an_echo_of_an_earlier_term: EchoOfAnyTerm;
    a_leader_without_a_vote_that_counts_itself: CountOneself;
    the_end_of_a_lease_kept_over_changes: StoredLease;
    an_entry_that_was_under_way: OldEntryProves;
    what_a_server_said_before_it_was_removed: KeepStrangers;
    a_proof_before_the_first_entry_of_its_own: ProofBeforeOwnEntry;
    a_change_before_the_last_one_is_committed: SecondChange;
    an_answer_without_a_log: AnswerWithoutLog;
    suspicion_despite_a_lease: SuspectDespiteLease;
    fast_heartbeat_that_releases_a_lease: MarkReleasesLease;
}
