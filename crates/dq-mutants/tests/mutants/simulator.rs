//! Mutants that the simulator of whole clusters notices.
//!
//! Each case names a mutant, a mix of faults under which its rule matters, and the most seeds that it may take.
//!
//! Rules without a case, and the reasons:
//!
//! - *Second checks*, which matter only if the first one fails: the bounds on the indices in a follower's results, the
//!   conditions of a request to stand for election, the order of changes to the tracker of raft-rs, writes that are
//!   executed during a transfer, the fingerprint of the pages below a transaction, two closed segments with the same
//!   first index.
//! - *Performance*: when a promoted server counts as caught up, the order of the write queue, how long entries stay in
//!   memory.
//! - *Too rare for whole nodes*: a change before an entry of the leader's own term, a leader that sends nothing to a
//!   silent follower (tests of the driver have both), a confirmation that also serves the next transaction, entries
//!   before their term (`dq-raft`, `tests/disk/crash.rs`).
//! - *Replaced by the simulator*: the I/O layer (`compat-tests`, `tests/disk_full.rs`) and the file format (`dq-raft`,
//!   `tests/disk/`).

use dq_raft::ReadMode;
use dq_raft::c_node::Program;
use dq_sim::{Fault, Limits, Plan, seeded};

use crate::{cases, is_found};

const MS: u64 = 1000;

/// Sets a cluster in which much happens in little time.
fn busy(plan: &mut Plan) {
    plan.nodes = 3;
    plan.mode = ReadMode::Quorum;
    plan.election_ms = 300;
    plan.heartbeat_ms = 50;
    plan.busy_timeout_ms = 50;
    plan.delay = (20, 2 * MS);
    plan.disk = (30, 2 * MS);
    snapshots(plan, 100, 110);
    plan.segment_size = 32 << 10;
    plan.deferred = 50;
    plan.deferred_for = 20 * MS;
    plan.skew = 1000;
    plan.clients = 2;
    plan.loyal = 2;
    plan.think = 4 * MS;
    plan.bursts = (MS, MS);
    plan.churn = false;
    plan.alone = false;
    plan.standbys = false;
    plan.c_nodes = Vec::new();
    plan.early_nodes = Vec::new();
    plan.retuned = false;
    plan.at_leader = 600;
    plan.chaos = 5000 * MS;
    plan.fault_interval = 200 * MS;
    plan.slow_reading = 0;
    plan.limits = Limits::default();
    plan.spares_majority = false;
    plan.leaders_disks = false;
    plan.roles = false;
    plan.c_library = false;
    plan.peers = false;
    plan.interrupts = 0;
    plan.pipelines = 0;
    plan.program_reads = false;
    plan.overlaps = 0;
    plan.lost_questions = 0;
}

/// Leaves time for the steps of an operator. Busy clients would add nothing but work in so long a run.
fn slow_operators(plan: &mut Plan) {
    plan.fault_interval = 30_000 * MS;
    plan.chaos = 60_000 * MS;
    plan.think = 100 * MS;
}

/// Takes a snapshot after so many entries, and keeps so many before it.
fn snapshots(plan: &mut Plan, threshold: u64, trailing: u64) {
    plan.snapshot_threshold = threshold;
    plan.snapshot_trailing = trailing;
}

/// Adds a client that interrupts its requests all the time.
fn interrupted(plan: &mut Plan) {
    plan.interrupts = 3;
    plan.think = 2 * MS;
    plan.deferred = 300;
}

/// Cuts leaders off until they give up, so that they often lead again.
fn coming_back(plan: &mut Plan) {
    plan.election_ms = 150;
    plan.heartbeat_ms = 15;
    plan.clients = 1;
    plan.chaos = 12_000 * MS;
    plan.fault_interval = 800 * MS;
    plan.faults = vec![Fault::Shatter];
}

/// Damages disks, and kills nodes, so that it is noticed and the next disk can be damaged.
fn decaying(plan: &mut Plan) {
    plan.clients = 1;
    plan.loyal = 0;
    plan.at_leader = 900;
    plan.chaos = 20_000 * MS;
    plan.fault_interval = 300 * MS;
    plan.faults = vec![Fault::BitRot, Fault::Kill];
}

/// Programs read in the processes of their nodes, while leaders change.
fn reading(plan: &mut Plan) {
    plan.program_reads = true;
    plan.faults = vec![Fault::Isolate, Fault::Transfer, Fault::Pause];
}

/// Lets operators repeat a mistake, with few other faults.
fn mistaken(plan: &mut Plan, mistake: Fault) {
    plan.peers = true;
    plan.pipelines = 2;
    plan.loyal = 0;
    plan.chaos = 10_000 * MS;
    plan.faults = vec![mistake, mistake, Fault::Kill, Fault::Isolate];
}

/// Lets leaders reach one follower only, whose disk stands still.
fn confiding(plan: &mut Plan) {
    plan.nodes = 5;
    plan.election_ms = 150;
    plan.heartbeat_ms = 15;
    plan.loyal = 0;
    plan.overlaps = 900;
    plan.fault_interval = 300 * MS;
    plan.faults = vec![Fault::Confide];
}

/// Returns the failure of a seed.
fn failure(seed: u64, change: fn(&mut Plan)) -> Option<String> {
    let mut plan = Plan::new(&mut seeded(seed));
    busy(&mut plan);
    change(&mut plan);
    // DQ_SIM_VERBOSE=3 prints the events of that seed.
    let wanted = std::env::var("DQ_SIM_VERBOSE").is_ok_and(|wanted| wanted == seed.to_string());
    // A generator of its own: the plan may take as many numbers as it likes.
    let report = dq_sim::run_plan(seed, plan, seeded(!seed), wanted);
    report.failures.into_iter().next()
}

macro_rules! found {
    ($($name:ident: $mutant:ident within $seeds:literal, $change:expr;)*) => {
        cases! {
            $($name: $mutant => |mutant| is_found(mutant, $seeds, |seed| failure(seed, $change));)*
        }
    };
}

found! {
    a_message_of_a_term_that_is_not_durable: SendBeforeTerm within 10, |plan| {
        plan.standbys = true;
        plan.faults = vec![Fault::Kill, Fault::PowerCut];
    };
    a_vote_or_acknowledgement_that_is_not_durable: SayBeforeDurable within 10, |plan| {
        plan.faults = vec![Fault::Kill, Fault::PowerCut];
    };
    failed_writes_without_proof: NoProofForWrites within 120, |plan| {
        plan.clients = 4;
        plan.loyal = 0;
        plan.at_leader = 900;
        plan.faults = vec![Fault::Pause, Fault::Isolate];
    };
    a_gate_that_opens_at_the_election: GateOpensAtElection within 20, |plan| {
        plan.faults = vec![Fault::Isolate, Fault::Transfer, Fault::Pause];
    };
    an_answer_before_the_commit: AnswerBeforeCommit within 10, |plan| {
        plan.faults = vec![Fault::Kill, Fault::PowerCut, Fault::Isolate];
    };
    an_error_before_the_commit: ErrorsAtOnce within 30, |plan| {
        plan.clients = 4;
        plan.faults = vec![Fault::Kill, Fault::PowerCut, Fault::Isolate];
    };
    a_write_of_which_nobody_knows_called_not_done: CertainlyNotDone within 10, |plan| {
        plan.faults = vec![Fault::Isolate, Fault::Transfer, Fault::OneWay];
    };
    a_head_that_survives_its_epoch: HeadSurvives within 40, |plan| {
        coming_back(plan);
        plan.clients = 4;
    };
    an_append_that_stops_short: AppendStopsShort within 10, |plan| {
        plan.c_nodes = vec![2];
        plan.faults = vec![Fault::Isolate, Fault::Kill];
    };
    a_leader_that_stays_on_a_bad_disk: StayOnBadDisk within 10, |plan| {
        plan.spare_majority();
        plan.hit_disks_of_leaders();
    };
    a_piece_for_a_node_that_cannot_read_it: PiecesForAll within 20, |plan| {
        plan.c_nodes = vec![2];
        plan.early_nodes = vec![(2, Program::DqWithoutPieces)];
        plan.limits.pieces = 4 << 10;
        plan.faults = vec![Fault::Kill];
    };
    an_append_that_commits_beyond_its_end: CommitBeyondEnd within 10, |plan| {
        plan.c_nodes = vec![3];
        plan.clients = 8;
        // Entries that a follower lacks come from the disk, and not all in one message.
        plan.limits.log = 0;
        plan.faults = vec![Fault::Isolate, Fault::Kill];
    };
    a_heartbeat_anywhere: HeartbeatAnywhere within 10, |plan| {
        plan.c_nodes = vec![2, 3];
        plan.faults = vec![Fault::Isolate, Fault::Kill];
    };
    an_echoed_term_taken_for_a_real_one: AdoptEchoedTerm within 10, |plan| {
        plan.c_nodes = vec![2, 3];
        plan.faults = vec![Fault::Isolate, Fault::Kill];
    };
    a_configuration_that_was_cut_off: KeepCutConfiguration within 100, |plan| {
        plan.churn = true;
        plan.think = MS;
        plan.at_leader = 900;
        plan.fault_interval = 400 * MS;
        plan.faults = vec![Fault::Isolate, Fault::Shatter];
    };
    a_truncation_from_the_front: TruncateFromTheFront within 40, |plan| {
        snapshots(plan, 20, 20);
        plan.segment_size = 16 << 10;
        plan.fault_interval = 100 * MS;
        plan.chaos = 8_000 * MS;
        plan.faults = vec![Fault::PowerCutAtRemoval, Fault::Isolate];
    };
    an_early_answer_for_what_is_not_stored: AcknowledgeUnstored within 10, |plan| {
        plan.faults = vec![Fault::SlowDisk];
    };
    a_size_taken_from_the_highest_page: SizeFromHighestPage within 10, |plan| {
        plan.faults = vec![Fault::Kill];
    };
    what_was_read_and_not_made_durable: NoSyncAtStart within 40, |plan| {
        plan.faults = vec![Fault::DieInSyncThenPowerCut, Fault::Isolate];
        plan.fault_interval = 150 * MS;
    };
    what_a_failed_sync_has_left_in_memory: ForgiveFailedSync within 40, |plan| {
        plan.faults = vec![Fault::DieInSyncThenPowerCut, Fault::Isolate];
        plan.fault_interval = 150 * MS;
    };
    a_campaign_with_disk_work_outstanding: CampaignBeforeDurable within 40, |plan| {
        plan.alone = true;
        plan.think = MS;
        plan.disk = (2 * MS, 20 * MS);
        plan.faults = vec![Fault::SlowDisk, Fault::Kill];
    };
    a_shrinking_transaction_in_a_batch: ShrinkInBatch within 40, |plan| {
        plan.think = MS;
        plan.disk = (5 * MS, 20 * MS);
        plan.faults = vec![Fault::Pause];
    };
    a_session_that_outlives_its_leadership: KeepSessions within 40, coming_back;
    segments_that_a_start_forgets_and_leaves: KeepForgottenSegments within 40, |plan| {
        snapshots(plan, 20, 20);
        plan.segment_size = 16 << 10;
        plan.faults = vec![Fault::PowerCutAtRemoval, Fault::Isolate];
    };
    a_watch_that_misses_a_page: RingForFirstPage within 10, reading;
    a_read_that_does_not_see_its_own_clients_write: ForgetOwnWrites within 10, |plan| {
        plan.faults = vec![Fault::SlowDisk];
    };
    a_transaction_published_after_its_leadership: PublishUnchecked within 45, |plan| {
        coming_back(plan);
        plan.loyal = 8;
        plan.fault_interval = 1500 * MS;
        plan.chaos = 20_000 * MS;
        plan.faults = vec![Fault::LateJobs];
    };
    a_request_judged_by_its_last_write: LastWriteDecides within 40, |plan| {
        coming_back(plan);
        plan.clients = 4;
        plan.deferred = 400;
        plan.fault_interval = 500 * MS;
        plan.faults = vec![Fault::Isolate, Fault::Shatter];
    };
    a_start_without_the_logs_last_configuration: StartFromCommitted within 40, |plan| {
        plan.churn = true;
        plan.think = MS;
        plan.faults = vec![Fault::Kill, Fault::Isolate];
    };
    a_leadership_between_two_looks: MergeLeaderships within 40, coming_back;
    damage_taken_for_a_torn_write: DamageIsTorn within 40, |plan| {
        decaying(plan);
        // A segment that stays open until the next kill.
        plan.segment_size = 2 << 20;
        plan.snapshot_threshold = 1024;
    };
    entries_read_back_and_not_checked: ReadBackUnchecked within 100, |plan| {
        decaying(plan);
        snapshots(plan, 1024, 8192);
        plan.at_leader = 500;
        plan.faults = vec![Fault::BitRot, Fault::Kill, Fault::Isolate];
    };
    a_text_refused_in_its_middle: PartlyDoneRefused within 120, |plan| {
        // Texts of several statements that take so long that a transfer does not wait for them, and targets that do not
        // hear of it: the transfer takes as long as an election.
        plan.clients = 1;
        plan.loyal = 8;
        plan.deferred = 1000;
        plan.deferred_for = 800 * MS;
        plan.at_leader = 0;
        plan.delay = (10 * MS, 40 * MS);
        plan.fault_interval = 100 * MS;
        plan.chaos = 160_000 * MS;
        plan.faults = vec![Fault::Transfer, Fault::Transfer, Fault::Pause];
    };
    a_follower_that_takes_more_than_its_disk_does: TakeUnstored within 20, |plan| {
        plan.limits.unstored = 32 << 10;
        plan.faults = vec![Fault::SlowDisk];
    };
    a_log_that_stays_in_memory: KeepAllEntries within 10, |plan| {
        plan.faults = vec![Fault::Kill];
    };
    a_leader_that_runs_far_ahead: RunAhead within 20, |plan| {
        plan.limits.ahead = 16 << 10;
        plan.faults = vec![Fault::SlowDisk];
    };
    a_text_that_runs_far_ahead: TextRunsAhead within 40, |plan| {
        plan.limits.ahead = 16 << 10;
        plan.faults = vec![Fault::SlowDisk];
    };
    readers_that_keep_everything: KeepReaders within 20, |plan| {
        plan.limits.old_pages = 64 << 10;
        plan.slow_reading = 500;
        plan.faults = vec![Fault::Pause];
    };
    segments_that_nobody_needs: KeepOldSegments within 10, |plan| {
        snapshots(plan, 20, 20);
        plan.segment_size = 16 << 10;
        plan.faults = vec![Fault::Kill];
    };
    a_snapshot_that_nobody_wants: ForgetDiscarded within 80, |plan| {
        snapshots(plan, 8, 8);
        plan.faults = vec![Fault::Isolate, Fault::OneWay, Fault::SlowDisk];
    };
    writers_that_are_not_woken: ForgetCrowded within 20, |plan| {
        plan.limits.ahead = 16 << 10;
        plan.faults = vec![Fault::SlowDisk];
    };
    a_node_that_stands_once: StandOnce within 10, |plan| {
        plan.faults = vec![Fault::Shatter];
    };
    an_entry_that_was_replaced_while_it_was_written: PersistedThoughReplaced within 60, confiding;
    a_read_of_what_is_not_committed: ForgetPinned within 40, |plan| {
        interrupted(plan);
        plan.mode = ReadMode::Lease;
        plan.disk = (5 * MS, 20 * MS);
        plan.faults = vec![Fault::Kill, Fault::PowerCut, Fault::Isolate];
    };
    an_interrupt_that_ends_a_write: InterruptWrites within 40, |plan| {
        interrupted(plan);
        plan.faults = vec![Fault::SlowDisk, Fault::Pause];
    };
    an_interrupt_answered_before_what_it_interrupts: InterruptOvertakes within 10, |plan| {
        interrupted(plan);
        plan.faults = vec![Fault::SlowDisk];
    };
    rows_that_leave_before_they_may: StreamAtOnce within 60, |plan| {
        interrupted(plan);
        plan.interrupts = 8;
        plan.clients = 4;
        plan.mode = ReadMode::Lease;
        plan.disk = (5 * MS, 20 * MS);
        plan.at_leader = 900;
        plan.faults = vec![Fault::Kill, Fault::PowerCut, Fault::Isolate, Fault::Pause];
    };
    a_slot_that_its_owner_took_along: KeepSlot within 20, |plan| {
        plan.faults = vec![Fault::Reset];
    };
    a_snapshot_of_what_is_not_committed: SnapshotOfHead within 40, |plan| {
        snapshots(plan, 10, 10);
        plan.faults = vec![Fault::Kill, Fault::Isolate];
    };
    results_that_all_answer_heartbeats: HeartbeatPerResult within 60, |plan| {
        plan.faults = vec![Fault::Isolate, Fault::SlowDisk, Fault::Kill];
    };
    heartbeats_that_look_at_no_log: HeartbeatsAsSuch within 20, |plan| {
        plan.faults = vec![Fault::Isolate, Fault::Kill];
    };
    a_node_that_is_not_in_its_own_tracker: ForgetSelf within 40, |plan| {
        plan.churn = true;
        plan.think = MS;
        plan.faults = vec![Fault::Kill];
    };
    a_first_entry_whose_predecessor_is_not_known: FirstTermUnknown within 120, |plan| {
        snapshots(plan, 10, 20);
        plan.faults = vec![Fault::Kill, Fault::Isolate];
    };
    a_log_removed_before_its_snapshot_is_there: LogBeforeSnapshot within 120, |plan| {
        snapshots(plan, 10, 10);
        plan.segment_size = 16 << 10;
        plan.fault_interval = 100 * MS;
        plan.faults = vec![Fault::PowerCutAtRemoval, Fault::Isolate];
    };
    a_segment_closed_before_it_is_durable: CloseUnsynced within 40, |plan| {
        plan.segment_size = 16 << 10;
        plan.faults = vec![Fault::PowerCut];
    };
    executed_writes_refused_by_a_stop: StopRefusesExecuted within 10, |plan| {
        plan.disk = (MS, 20 * MS);
        plan.faults = vec![Fault::Stop];
    };
    a_snapshot_labelled_too_early: EarlySnapshot within 40, |plan| {
        plan.nodes = 1;
        plan.pipelines = 12;
        plan.disk = (2 * MS, 20 * MS);
        snapshots(plan, 8, 8);
        plan.faults = vec![Fault::Kill];
    };
    a_vote_without_a_log: VoteWithoutLog within 60, |plan| {
        mistaken(plan, Fault::LostDirectory);
    };
    a_vote_without_the_end_of_the_log: VoteWithoutEnd within 200, |plan| {
        decaying(plan);
        plan.c_library = true;
        plan.faults = vec![Fault::BitRot, Fault::Kill, Fault::Isolate];
    };
    a_copied_directory_that_votes: MovedVotes within 40, |plan| {
        mistaken(plan, Fault::SameIdTwice);
    };
    the_address_of_a_member_that_runs: TakeRunningAddress within 10, |plan| {
        plan.faults = vec![Fault::SameAddress];
    };
    members_that_return_after_a_recovery: LeftOutStay within 10, |plan| {
        slow_operators(plan);
        plan.faults = vec![Fault::LeftOut];
    };
    a_second_cluster_that_goes_on: AloneGoesOn within 10, |plan| {
        slow_operators(plan);
        plan.faults = vec![Fault::FirstAlone];
    };
    a_first_node_that_leads_half_a_log: StandOnHalfLog within 10, |plan| {
        plan.add_mistake(Fault::HalfLog);
    };
    a_former_member_that_ends_the_cluster: BelieveFormerMember within 20, |plan| {
        slow_operators(plan);
        plan.nodes = 5;
        plan.faults = vec![Fault::RecoverBeside];
    };
    a_recovery_beside_a_majority: RecoverBesideMajority within 10, |plan| {
        slow_operators(plan);
        plan.faults = vec![Fault::RecoverBeside];
    };
    a_copy_that_leads_beside_its_original: CopyLeads within 10, |plan| {
        plan.add_mistake(Fault::CopyOfSoleVoter);
    };
    a_copy_that_starts_before_its_original: CopyStartsAtOnce within 10, |plan| {
        plan.add_mistake(Fault::CopyOfSoleVoter);
    };
    an_old_copy_of_a_sole_voter_that_leads: OldSoleVoterLeads within 10, |plan| {
        plan.think = 50 * MS;
        plan.add_mistake(Fault::HalfLog);
    };
    a_recovered_member_at_its_old_address: RecoveredMovesBack within 10, |plan| {
        slow_operators(plan);
        plan.faults = vec![Fault::RecoverBeside];
    };
    a_new_id_that_is_taken_for_a_member: BelieveAnyId within 10, |plan| {
        slow_operators(plan);
        plan.faults = vec![Fault::RecoverBeside];
    };
    a_removal_that_only_a_leader_can_confirm: RemovalNeedsLeader within 40, |plan| {
        slow_operators(plan);
        plan.nodes = 5;
        plan.faults = vec![Fault::RecoverBeside];
    };
    a_majority_without_votes: CountVotersWithoutLog within 20, |plan| {
        slow_operators(plan);
        plan.faults = vec![Fault::LeftOut];
    };
    writes_that_are_set_aside_unasked: SetAsideWrites within 20, |plan| {
        slow_operators(plan);
        plan.faults = vec![Fault::FirstAlone];
    };
    a_stream_to_the_wrong_member: AnyAddressee within 10, |plan| {
        plan.fault_interval = 2000 * MS;
        plan.faults = vec![Fault::StaleNames];
    };
    a_stream_without_an_identity_check: UncheckedStream within 40, |plan| {
        slow_operators(plan);
        plan.lost_questions = 800;
        plan.faults = vec![Fault::LeftOut];
    };
    a_leader_that_yields_to_equally_slow_disks: YieldToSlowDisks within 10, |plan| {
        plan.think = 100 * MS;
        plan.add_mistake(Fault::AllDisksSlow);
    };
    a_leader_that_yields_to_disks_too_slow_to_elect: YieldToAnyFasterDisk within 10, |plan| {
        plan.think = 100 * MS;
        plan.add_mistake(Fault::AllDisksSlow);
    };
    a_leader_that_stays_after_a_common_stall: TimeDisksOnce within 10, |plan| {
        plan.think = 100 * MS;
        plan.add_mistake(Fault::AllDisksSlow);
    };
    stalled_followers_that_fall_silent: SilentWhileStalled within 20, |plan| {
        plan.think = 100 * MS;
        plan.limits.unstored = 1;
        plan.add_mistake(Fault::AllDisksSlow);
    };
    a_standby_that_is_promoted_for_ever: PromoteSameStandby within 10, |plan| {
        plan.think = 500 * MS;
        plan.add_mistake(Fault::StuckStandby);
    };
    an_entry_forgotten_before_it_is_applied: EvictAboveApplied within 20, |plan| {
        plan.think = MS;
        plan.disk = (5 * MS, 20 * MS);
        plan.faults = vec![Fault::SlowDisk];
    };
    a_program_that_reads_too_early: ReadUnapplied within 10, reading;
    a_session_that_reads_too_early: ReadOnlyAtOnce within 10, |plan| {
        plan.clients = 4;
        plan.think = MS;
        plan.delay = (20, 10 * MS);
    };
    a_program_that_joins_a_question: JoinQuestion within 10, |plan| {
        reading(plan);
        // Others' writes are acknowledged while an answer is on its way.
        plan.clients = 4;
        plan.think = MS;
        plan.delay = (20, 10 * MS);
    };
    a_leader_behind_its_followers: ReadBehindFollowers within 20, |plan| {
        reading(plan);
        plan.think = MS;
        // A leader's disk is often slower than those of two followers, and an answer from them.
        plan.delay = (20, 300);
        plan.disk = (30, 40 * MS);
    };
    a_non_member_that_is_heard: HearNonMembers within 10, |plan| {
        plan.fault_interval = 50 * MS;
        plan.spare_majority();
        plan.faults = vec![Fault::NonMember];
    };
    a_term_that_one_message_uses_up: FollowAnyTerm within 10, |plan| {
        plan.faults = vec![Fault::NonMember, Fault::PowerCutAll, Fault::Shatter];
    };
}
