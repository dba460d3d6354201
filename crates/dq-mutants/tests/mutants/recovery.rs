//! Mutants of the rules for identity and recovery, caught by the simulator's scenario with repeated recoveries.

use dq_sim::{Fault, run_with_operator_error};

use crate::{cases, is_found};

/// Some mutants need several recoveries with particular members.
const SEEDS: u64 = 5000;

fn search(mutant: &str) {
    is_found(mutant, SEEDS, |seed| {
        let is_verbose = std::env::var("DQ_SIM_VERBOSE") == Ok(seed.to_string());
        let report = run_with_operator_error(seed, Fault::RepeatedRecovery, is_verbose);
        report.failures.into_iter().next()
    });
}

cases! {
    repeat_shares_its_identity_with_other_logs: RepeatKeepsIdentity => search;
    correction_remains_a_fork: ForkIsPermanent => search;
    empty_node_passes_for_the_cluster: EmptyNodeIsTheCluster => search;
    empty_node_stops_a_member: EmptyNodeIsTheOriginal => search;
    member_rejoins_an_empty_node: RejoinEmptyNode => search;
    lost_node_moves_into_the_recovered_cluster: LostNodeMovesIn => search;
    recovered_node_joins_the_old_cluster: RecoveredJoinsOldCluster => search;
    single_attempt_needs_force: DoubtSingleAttempt => search;
    node_of_another_cluster_is_elected: VoteForStranger => search;
    new_cluster_shares_the_first_generation: BootstrapInFirstGeneration => search;
    stray_term_locks_a_member_out: RefuseGenerationOfOwnLog => search;
    first_node_cannot_catch_up: NoSecondEntry => search;
    term_reaches_another_cluster: AnswerEarlierGeneration => search;
    mistaken_recovery_looks_up_to_date: RecoveryOutranksData => search;
    node_of_another_generation_admitted: AdmitAnyGeneration => search;
    stray_term_splits_the_cluster: RefuseMembersTerm => search;
    lagging_node_refuses_a_new_member: RefuseUnknownMember => search;
    lost_node_joins_in_the_first_generation: LostNodeRejoinsFirstGeneration => search;
    member_cannot_move: RefuseOneSidedMove => search;
    member_cannot_rejoin: RefuseOneSidedRejoin => search;
    lost_node_with_a_reused_id_keeps_running: ListedLostNodeStays => search;
    objection_is_hidden: OnlyOneObjection => search;
    working_cluster_is_overlooked: OneClusterHidesAnother => search;
    updated_survivor_is_not_announced: KeepIdentityOfLastStart => search;
    repeat_forgets_the_old_members: ForgetFirstAttempt => search;
    correction_skips_the_old_members: AskOnlyCurrentMembers => search;
    correction_skips_the_first_attempt: ForgetAttempts => search;
    left_out_copies_do_not_know_the_survivor: GuessSurvivor => search;
    first_attempt_does_not_know_the_survivor: DoubtOnlyLastAttempt => search;
    repeat_blocks_the_return: RepeatBlocksReturn => search;
    move_takes_the_survivor_away: MoveTakesSurvivor => search;
    compaction_forgets_the_original: OriginalOnlyInLog => search;
    saved_copy_outranks_the_recovered_cluster: IgnoreOtherRecovery => search;
    recovered_node_yields_to_the_old_cluster: YieldToReplacedCluster => search;
    claimant_overrides_join: JoinClaimant => search;
    left_out_id_rejected_forever: LeftOutForEver => search;
    left_out_node_admitted: AdmitLeftOut => search;
    lost_node_admitted_at_its_old_address: AdmitAtOldAddress => search;
    lost_node_acknowledges_for_a_member: CountMisdirectedResponse => search;
    leftover_node_is_elected: CountUntestedVote => search;
    leftover_leader_is_followed: FollowUncheckedLeader => search;
    leftover_snapshot_is_installed: InstallForeignSnapshot => search;
    candidate_ignores_a_lagging_voter: TestVotesAfterStrayTerm => search;
    recovered_candidate_ignores_a_lagging_voter: TakeStrayTermForRecovery => search;
    half_a_log_stops_a_member: BelieveOldConfiguration => search;
    lost_node_elects_a_stale_member: CountLostVoter => search;
    lost_node_votes_after_an_earlier_release_recovered: TrustOnlyMarkedRecovery => search;
    new_member_joins_a_second_cluster: JoinAsIfStillEmpty => search;
    lost_node_passes_for_a_member: RecoverWithinGeneration => search;
}
