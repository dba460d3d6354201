//! Mutants that cause stale reads.
//!
//! Each breaks one rule of read confirmation. The driver simulation runs with the faults that target that rule, and
//! must observe a stale read.

use dq_raft::testing::cluster::{Plan, Rule};

use crate::{cases, is_found};

/// The maximum number of seeds to try. Most mutants need a few dozen.
const SEEDS: u64 = 2000;

/// Returns a seed's failure, and checks that it is the kind that this broken rule should cause.
fn failure(seed: u64, rule: Rule) -> Option<String> {
    let why = dq_sim::proofs::run(seed, |rng| Plan::targeted(rng, rule)).err()?;
    let is_stale = why.starts_with("stale");
    // Split brain: two quorums decide independently.
    let is_decided_twice = why.contains(" of term ");
    let seen = match rule {
        Rule::SecondChange | Rule::AnswerWithoutLog => is_decided_twice || is_stale,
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
    read_without_confirmation: NoProof;
    lease_forgotten_at_restart: ForgetPromise;
    restart_waits_for_new_lease_length: WaitNewPromise;
    lease_granted_before_bound_is_durable: PromiseUnstored;
    lease_bound_lowered_too_early: LowerBoundAtOnce;
    vote_despite_lease: VoteDespitePromise;
    disrupt_flag_overrides_lease: ObeyDisrupt;
    sole_voter_ignores_lease: SoleVoterAtOnce;
    lease_counted_from_acknowledgement: CoverFromAnswer;
    lease_used_after_release: LeaseAfterRelease;
    release_ends_with_transfer: ReleaseEnds;
    lease_without_drift_margin: NoMargin;
    acknowledgement_from_earlier_term: EchoOfAnyTerm;
    non_voting_leader_counts_itself: CountOneself;
    follower_of_later_term_confirms: FollowerOfAnyTerm;
    standby_confirms_its_read: StandbyConfirms;
    lease_cached_across_changes: StoredLease;
    in_flight_entry_confirms_read: OldEntryProves;
    removed_server_still_counts: KeepStrangers;
    read_confirmed_before_own_entry: ProofBeforeOwnEntry;
    overlapping_membership_changes: SecondChange;
    response_without_log: AnswerWithoutLog;
    suspicion_despite_a_lease: SuspectDespiteLease;
    fast_heartbeat_that_releases_a_lease: MarkReleasesLease;
}
