//! Mutants caught by the whole-cluster simulator.
//!
//! Each case names a mutant, the maximum number of seeds, and a mix of faults under which its rule matters.
//!
//! These rules have no case here:
//!
//! - *Redundant checks*, which only matter if another one fails: the bounds on indexes in a follower's responses, the
//!   preconditions of TimeoutNow, the order of changes to raft-rs's tracker, writes executed during a transfer, the
//!   fingerprint of the pages beneath a transaction, and two closed segments with the same first index.
//! - *Performance*: when a promoted server counts as caught up, the order of the write queue, and how long entries stay
//!   in memory.
//! - *Too rare for whole nodes*: a change before an entry of the leader's own term, and a leader that sends nothing to
//!   a silent follower (the driver's tests cover both); a confirmation that also serves the next transaction; and
//!   entries written before their term (`dq-raft`, `tests/disk/crash.rs`).
//! - *Code that the simulator replaces*: the I/O layer (`dq-program`, `tests/program/disk_full.rs`) and the file format
//!   (`dq-raft`, `tests/disk/`).

use dq_raft::ReadMode;
use dq_sim::{Fault, Limits, Plan, seeded};

use crate::{cases, is_found};

const MS: u64 = 1000;

/// Sets up a cluster in which a lot happens in a short time.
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
    plan.retuned = false;
    plan.page_deltas = 0;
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

/// Leaves time for an operator's steps. Busy clients would only slow down such a long run.
fn slow_operators(plan: &mut Plan) {
    plan.fault_interval = 30_000 * MS;
    plan.chaos = 60_000 * MS;
    plan.think = 100 * MS;
}

/// Takes a snapshot every `threshold` entries, and keeps `trailing` entries behind it.
fn snapshots(plan: &mut Plan, threshold: u64, trailing: u64) {
    plan.snapshot_threshold = threshold;
    plan.snapshot_trailing = trailing;
}

/// Adds clients that constantly interrupt their requests.
fn interrupted(plan: &mut Plan) {
    plan.interrupts = 3;
    plan.think = 2 * MS;
    plan.deferred = 300;
}

/// Partitions leaders until they step down, so that they are often re-elected.
fn frequent_reelections(plan: &mut Plan) {
    plan.election_ms = 150;
    plan.heartbeat_ms = 15;
    plan.clients = 1;
    plan.chaos = 12_000 * MS;
    plan.fault_interval = 800 * MS;
    plan.faults = vec![Fault::Shatter];
}

/// Corrupts disks, and kills nodes so that the corruption is detected and the next disk can be corrupted.
fn bit_rot(plan: &mut Plan) {
    plan.clients = 1;
    plan.loyal = 0;
    plan.at_leader = 900;
    plan.chaos = 20_000 * MS;
    plan.fault_interval = 300 * MS;
    plan.faults = vec![Fault::BitRot, Fault::Kill];
}

/// Corrupts the logs of servers, which then rebuild themselves while other members lag or are cut off.
fn rebuilds(plan: &mut Plan) {
    bit_rot(plan);
    snapshots(plan, 1024, 8192);
    plan.at_leader = 500;
    plan.fault_interval = 150 * MS;
    plan.faults = vec![Fault::BitRot, Fault::Kill, Fault::Isolate];
}

/// Adds in-process reads by host applications, while leaders change.
fn local_reads(plan: &mut Plan) {
    plan.program_reads = true;
    plan.faults = vec![Fault::Isolate, Fault::Transfer, Fault::Pause];
}

/// Lets followers serve reads from entries that a power cut then takes from them.
fn reads_ahead_of_disks(plan: &mut Plan) {
    plan.program_reads = true;
    plan.think = MS;
    plan.disk = (30, 40 * MS);
    plan.faults = vec![Fault::SlowDisk, Fault::PowerCut, Fault::PowerCut];
    plan.at_leader = 0;
}

/// Makes operators repeat a mistake, with few other faults.
fn operator_error(plan: &mut Plan, mistake: Fault) {
    plan.peers = true;
    plan.pipelines = 2;
    plan.loyal = 0;
    plan.chaos = 10_000 * MS;
    plan.faults = vec![mistake, mistake, Fault::Kill, Fault::Isolate];
}

/// Lets leaders reach only one follower, whose disk is stalled.
fn one_stalled_follower(plan: &mut Plan) {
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
    // Use a separate generator, so that the run does not depend on how many numbers the plan drew.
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
    send_before_term_is_durable: SendBeforeTerm within 10, |plan| {
        plan.standbys = true;
        plan.faults = vec![Fault::Kill, Fault::PowerCut];
    };
    respond_before_write_is_durable: SayBeforeDurable within 10, |plan| {
        plan.faults = vec![Fault::Kill, Fault::PowerCut];
    };
    write_without_leader_confirmation: NoProofForWrites within 120, |plan| {
        plan.clients = 4;
        plan.loyal = 0;
        plan.at_leader = 900;
        plan.faults = vec![Fault::Pause, Fault::Isolate];
    };
    serve_before_first_entry_is_applied: GateOpensAtElection within 20, |plan| {
        plan.faults = vec![Fault::Isolate, Fault::Transfer, Fault::Pause];
    };
    respond_before_commit: AnswerBeforeCommit within 10, |plan| {
        plan.faults = vec![Fault::Kill, Fault::PowerCut, Fault::Isolate];
    };
    error_before_commit: ErrorsAtOnce within 30, |plan| {
        plan.clients = 4;
        plan.faults = vec![Fault::Kill, Fault::PowerCut, Fault::Isolate];
    };
    unknown_outcome_reported_as_not_done: CertainlyNotDone within 10, |plan| {
        plan.faults = vec![Fault::Isolate, Fault::Transfer, Fault::OneWay];
    };
    head_survives_leadership: HeadSurvives within 40, |plan| {
        frequent_reelections(plan);
        plan.clients = 4;
    };
    append_stops_before_term_start: AppendStopsShort within 10, |plan| {
        plan.c_nodes = vec![2];
        plan.faults = vec![Fault::Isolate, Fault::Kill];
    };
    leader_stays_on_bad_disk: StayOnBadDisk within 10, |plan| {
        plan.spare_majority();
        plan.hit_disks_of_leaders();
    };
    append_commits_beyond_its_end: CommitBeyondEnd within 10, |plan| {
        plan.c_nodes = vec![3];
        plan.clients = 8;
        // Entries that a follower lacks are read from disk, and take several messages.
        plan.limits.log = 0;
        plan.faults = vec![Fault::Isolate, Fault::Kill];
    };
    heartbeat_before_term_start: HeartbeatAnywhere within 10, |plan| {
        plan.c_nodes = vec![2, 3];
        plan.faults = vec![Fault::Isolate, Fault::Kill];
    };
    echoed_term_adopted: AdoptEchoedTerm within 10, |plan| {
        plan.c_nodes = vec![2, 3];
        plan.faults = vec![Fault::Isolate, Fault::Kill];
    };
    truncated_configuration_kept: KeepCutConfiguration within 100, |plan| {
        plan.churn = true;
        plan.think = MS;
        plan.at_leader = 900;
        plan.fault_interval = 400 * MS;
        plan.faults = vec![Fault::Isolate, Fault::Shatter];
    };
    truncation_from_the_front: TruncateFromTheFront within 40, |plan| {
        snapshots(plan, 20, 20);
        plan.segment_size = 16 << 10;
        plan.fault_interval = 100 * MS;
        plan.chaos = 8_000 * MS;
        plan.faults = vec![Fault::PowerCutAtRemoval, Fault::Isolate];
    };
    zeroed_end_passes_for_a_torn_write: IgnoreMark within 20, bit_rot;
    mark_leads_the_log: MarkBeforeSync within 200, |plan| {
        plan.faults = vec![Fault::PowerCutAt, Fault::PowerCutInWrite];
    };
    unstored_entries_acknowledged: AcknowledgeUnstored within 10, |plan| {
        plan.faults = vec![Fault::SlowDisk];
    };
    size_taken_from_highest_page: SizeFromHighestPage within 10, |plan| {
        plan.faults = vec![Fault::Kill];
    };
    recovery_without_sync: NoSyncAtStart within 40, |plan| {
        plan.faults = vec![Fault::DieInSyncThenPowerCut, Fault::Isolate];
        plan.fault_interval = 150 * MS;
    };
    failed_sync_ignored: ForgiveFailedSync within 40, |plan| {
        plan.faults = vec![Fault::DieInSyncThenPowerCut, Fault::Isolate];
        plan.fault_interval = 150 * MS;
    };
    campaign_with_writes_in_flight: CampaignBeforeDurable within 40, |plan| {
        plan.alone = true;
        plan.think = MS;
        plan.disk = (2 * MS, 20 * MS);
        plan.faults = vec![Fault::SlowDisk, Fault::Kill];
    };
    shrinking_transaction_batched: ShrinkInBatch within 40, |plan| {
        plan.think = MS;
        plan.disk = (5 * MS, 20 * MS);
        plan.faults = vec![Fault::Pause];
    };
    session_outlives_leadership: KeepSessions within 40, frequent_reelections;
    excluded_segments_kept: KeepForgottenSegments within 40, |plan| {
        snapshots(plan, 20, 20);
        plan.segment_size = 16 << 10;
        plan.faults = vec![Fault::PowerCutAtRemoval, Fault::Isolate];
    };
    watch_misses_page: RingForFirstPage within 10, local_reads;
    read_misses_own_write: ForgetOwnWrites within 10, |plan| {
        plan.faults = vec![Fault::SlowDisk];
    };
    transaction_published_after_leadership: PublishUnchecked within 45, |plan| {
        frequent_reelections(plan);
        plan.loyal = 8;
        plan.fault_interval = 1500 * MS;
        plan.chaos = 20_000 * MS;
        plan.faults = vec![Fault::LateJobs];
    };
    restart_with_committed_configuration: StartFromCommitted within 40, |plan| {
        plan.churn = true;
        plan.think = MS;
        plan.faults = vec![Fault::Kill, Fault::Isolate];
    };
    leadership_change_missed: MergeLeaderships within 40, frequent_reelections;
    corruption_treated_as_torn_write: DamageIsTorn within 40, |plan| {
        bit_rot(plan);
        // A segment that stays open until the next kill.
        plan.segment_size = 2 << 20;
        plan.snapshot_threshold = 1024;
    };
    read_back_without_checksum: ReadBackUnchecked within 100, |plan| {
        bit_rot(plan);
        snapshots(plan, 1024, 8192);
        plan.at_leader = 500;
        plan.faults = vec![Fault::BitRot, Fault::Kill, Fault::Isolate];
    };
    partial_script_reported_as_not_done: PartlyDoneRefused within 600, |plan| {
        // Multi-statement scripts that take too long for a transfer to wait for them, and targets that never hear of
        // the transfer, so that it takes as long as an election.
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
    follower_without_backpressure: TakeUnstored within 20, |plan| {
        plan.limits.unstored = 32 << 10;
        plan.faults = vec![Fault::SlowDisk];
    };
    log_never_evicted: KeepAllEntries within 10, |plan| {
        plan.faults = vec![Fault::Kill];
    };
    leader_without_backpressure: RunAhead within 20, |plan| {
        plan.limits.ahead = 16 << 10;
        plan.faults = vec![Fault::SlowDisk];
    };
    script_without_backpressure: TextRunsAhead within 40, |plan| {
        plan.limits.ahead = 16 << 10;
        plan.faults = vec![Fault::SlowDisk];
    };
    readers_pin_unlimited_pages: KeepReaders within 20, |plan| {
        plan.limits.old_pages = 64 << 10;
        plan.slow_reading = 500;
        plan.faults = vec![Fault::Pause];
    };
    obsolete_segments_kept: KeepOldSegments within 10, |plan| {
        snapshots(plan, 20, 20);
        plan.segment_size = 16 << 10;
        plan.faults = vec![Fault::Kill];
    };
    discarded_snapshot_kept: ForgetDiscarded within 80, |plan| {
        snapshots(plan, 8, 8);
        plan.faults = vec![Fault::Isolate, Fault::OneWay, Fault::SlowDisk];
    };
    blocked_writers_not_woken: ForgetCrowded within 200, |plan| {
        plan.limits.ahead = 16 << 10;
        plan.faults = vec![Fault::SlowDisk];
    };
    node_campaigns_only_once: StandOnce within 10, |plan| {
        plan.faults = vec![Fault::Shatter];
    };
    overwritten_entry_reported_durable: PersistedThoughReplaced within 60, one_stalled_follower;
    read_of_uncommitted_data: ForgetPinned within 40, |plan| {
        interrupted(plan);
        plan.mode = ReadMode::Lease;
        plan.disk = (5 * MS, 20 * MS);
        plan.faults = vec![Fault::Kill, Fault::PowerCut, Fault::Isolate];
    };
    interrupt_cancels_write: InterruptWrites within 40, |plan| {
        interrupted(plan);
        plan.faults = vec![Fault::SlowDisk, Fault::Pause];
    };
    interrupt_answered_out_of_order: InterruptOvertakes within 10, |plan| {
        interrupted(plan);
        plan.faults = vec![Fault::SlowDisk];
    };
    rows_streamed_too_early: StreamAtOnce within 60, |plan| {
        interrupted(plan);
        plan.interrupts = 8;
        plan.clients = 4;
        plan.mode = ReadMode::Lease;
        plan.disk = (5 * MS, 20 * MS);
        plan.at_leader = 900;
        plan.faults = vec![Fault::Kill, Fault::PowerCut, Fault::Isolate, Fault::Pause];
    };
    write_lock_leaked_on_disconnect: KeepSlot within 20, |plan| {
        plan.faults = vec![Fault::Reset];
    };
    snapshot_of_uncommitted_data: SnapshotOfHead within 40, |plan| {
        snapshots(plan, 10, 10);
        plan.faults = vec![Fault::Kill, Fault::Isolate];
    };
    heartbeat_response_per_result: HeartbeatPerResult within 60, |plan| {
        plan.faults = vec![Fault::Isolate, Fault::SlowDisk, Fault::Kill];
    };
    heartbeat_skips_log_check: HeartbeatsAsSuch within 20, |plan| {
        plan.faults = vec![Fault::Isolate, Fault::Kill];
    };
    node_missing_from_own_tracker: ForgetSelf within 40, |plan| {
        plan.churn = true;
        plan.think = MS;
        plan.faults = vec![Fault::Kill];
    };
    first_entry_without_previous_term: FirstTermUnknown within 120, |plan| {
        snapshots(plan, 10, 20);
        plan.faults = vec![Fault::Kill, Fault::Isolate];
    };
    log_removed_before_snapshot: LogBeforeSnapshot within 120, |plan| {
        snapshots(plan, 10, 10);
        plan.segment_size = 16 << 10;
        plan.fault_interval = 100 * MS;
        plan.faults = vec![Fault::PowerCutAtRemoval, Fault::Isolate];
    };
    segment_closed_before_sync: CloseUnsynced within 40, |plan| {
        plan.segment_size = 16 << 10;
        plan.faults = vec![Fault::PowerCut];
    };
    shutdown_rejects_executed_writes: StopRefusesExecuted within 10, |plan| {
        plan.disk = (MS, 20 * MS);
        plan.faults = vec![Fault::Stop];
    };
    snapshot_labelled_too_early: EarlySnapshot within 40, |plan| {
        plan.nodes = 1;
        plan.pipelines = 12;
        plan.disk = (2 * MS, 20 * MS);
        snapshots(plan, 8, 8);
        plan.faults = vec![Fault::Kill];
    };
    vote_without_log: VoteWithoutLog within 60, |plan| {
        operator_error(plan, Fault::LostDirectory);
    };
    rebuild_without_confirmation: RebuildUnconfirmed within 40, rebuilds;
    vote_during_rebuild: RebuiltVotes within 100, rebuilds;
    vote_without_log_tail: VoteWithoutEnd within 600, |plan| {
        bit_rot(plan);
        plan.c_library = true;
        plan.faults = vec![Fault::BitRot, Fault::Kill, Fault::Isolate];
    };
    copied_directory_votes: MovedVotes within 40, |plan| {
        operator_error(plan, Fault::SameIdTwice);
    };
    running_members_address_taken: TakeRunningAddress within 10, |plan| {
        plan.faults = vec![Fault::SameAddress];
    };
    left_out_members_keep_running: LeftOutStay within 10, |plan| {
        slow_operators(plan);
        plan.faults = vec![Fault::LeftOut];
    };
    left_out_members_start_after_replacement: StartBesideSuccessor within 10, |plan| {
        slow_operators(plan);
        plan.new_id_after_recovery = true;
        plan.faults = vec![Fault::LeftOut];
    };
    second_cluster_keeps_running: AloneGoesOn within 10, |plan| {
        slow_operators(plan);
        plan.faults = vec![Fault::FirstAlone];
    };
    campaign_on_partial_log: StandOnHalfLog within 10, |plan| {
        plan.add_mistake(Fault::HalfLog);
    };
    former_member_shuts_down_cluster: BelieveFormerMember within 20, |plan| {
        slow_operators(plan);
        plan.nodes = 5;
        plan.faults = vec![Fault::RecoverBeside];
    };
    recovery_despite_live_quorum: RecoverBesideMajority within 10, |plan| {
        slow_operators(plan);
        plan.faults = vec![Fault::RecoverBeside];
    };
    copy_leads_alongside_original: CopyLeads within 10, |plan| {
        plan.add_mistake(Fault::CopyOfSoleVoter);
    };
    copy_starts_before_original: CopyStartsAtOnce within 10, |plan| {
        plan.add_mistake(Fault::CopyOfSoleVoter);
    };
    stale_copy_of_sole_voter_leads: OldSoleVoterLeads within 10, |plan| {
        plan.think = 50 * MS;
        plan.add_mistake(Fault::HalfLog);
    };
    recovered_member_at_old_address: RecoveredMovesBack within 10, |plan| {
        slow_operators(plan);
        plan.faults = vec![Fault::RecoverBeside];
    };
    new_id_mistaken_for_member: BelieveAnyId within 10, |plan| {
        slow_operators(plan);
        plan.faults = vec![Fault::RecoverBeside];
    };
    removal_confirmed_only_by_leader: RemovalNeedsLeader within 40, |plan| {
        slow_operators(plan);
        plan.nodes = 5;
        plan.faults = vec![Fault::RecoverBeside];
    };
    quorum_of_voters_without_logs: CountVotersWithoutLog within 20, |plan| {
        slow_operators(plan);
        plan.faults = vec![Fault::LeftOut];
    };
    acknowledged_writes_set_aside: SetAsideWrites within 20, |plan| {
        slow_operators(plan);
        plan.faults = vec![Fault::FirstAlone];
    };
    connection_to_wrong_member: AnyAddressee within 10, |plan| {
        plan.fault_interval = 2000 * MS;
        plan.faults = vec![Fault::StaleNames];
    };
    connection_without_identity_check: UncheckedStream within 40, |plan| {
        slow_operators(plan);
        plan.lost_questions = 800;
        plan.faults = vec![Fault::LeftOut];
    };
    leader_yields_to_equally_slow_disks: YieldToSlowDisks within 10, |plan| {
        plan.think = 100 * MS;
        plan.add_mistake(Fault::AllDisksSlow);
    };
    leader_yields_to_disks_too_slow_to_elect: YieldToAnyFasterDisk within 10, |plan| {
        plan.think = 100 * MS;
        plan.add_mistake(Fault::AllDisksSlow);
    };
    leader_stays_after_common_stall: TimeDisksOnce within 10, |plan| {
        plan.think = 100 * MS;
        plan.add_mistake(Fault::AllDisksSlow);
    };
    stalled_followers_fall_silent: SilentWhileStalled within 20, |plan| {
        plan.think = 100 * MS;
        plan.limits.unstored = 1;
        plan.add_mistake(Fault::AllDisksSlow);
    };
    stuck_standby_promoted_forever: PromoteSameStandby within 10, |plan| {
        plan.think = 500 * MS;
        plan.add_mistake(Fault::StuckStandby);
    };
    stuck_promotion_blocks_operator: PromotionLocksOut within 10, |plan| {
        // A standby reports its hung disk after two election timeouts, and from then on no promotion begins.
        plan.election_ms = 2500;
        plan.think = 500 * MS;
        plan.add_mistake(Fault::StuckStandby);
    };
    entry_evicted_before_apply: EvictAboveApplied within 20, |plan| {
        plan.think = MS;
        plan.disk = (5 * MS, 20 * MS);
        plan.faults = vec![Fault::SlowDisk];
    };
    local_read_before_apply: ReadUnapplied within 10, local_reads;
    latest_read_unconfirmed: LatestAtOnce within 10, local_reads;
    bounded_read_of_any_age: AnyAgeIsRecent within 20, local_reads;
    local_read_behind_its_client: SeenIndexIgnored within 10, local_reads;
    local_read_before_the_replay: ReplayNotAwaited within 10, |plan| {
        local_reads(plan);
        plan.faults = vec![Fault::Kill];
    };
    local_read_on_a_former_standby: LeftBehindServes within 40, |plan| {
        local_reads(plan);
        (plan.nodes, plan.churn, plan.standbys) = (4, true, true);
        (plan.faults, plan.at_leader) = (vec![Fault::Kill], 0);
    };
    local_read_behind_a_crashed_reader: RestartUnconfirmed within 40, reads_ahead_of_disks;
    uncommitted_entry_applied_for_a_read: ApplyAheadOfCommit within 10, reads_ahead_of_disks;
    snapshot_ahead_of_the_log: SnapshotBeforeItsLog within 40, |plan| {
        reads_ahead_of_disks(plan);
        snapshots(plan, 4, 8);
    };
    read_only_session_reads_too_early: ReadOnlyAtOnce within 10, |plan| {
        plan.clients = 4;
        plan.think = MS;
        plan.delay = (20, 10 * MS);
    };
    read_joins_earlier_read_index: JoinQuestion within 10, |plan| {
        local_reads(plan);
        // Other clients' writes are acknowledged while a response is in flight.
        plan.clients = 4;
        plan.think = MS;
        plan.delay = (20, 10 * MS);
    };
    leader_reads_behind_followers: ReadBehindFollowers within 20, |plan| {
        local_reads(plan);
        plan.think = MS;
        // A leader's disk is often slower than two followers' disks plus their responses.
        plan.delay = (20, 300);
        plan.disk = (30, 40 * MS);
    };
    repair_asks_one_member: AskOnlyFirstMember within 10, |plan| {
        plan.checkpoints = true;
        snapshots(plan, 8, 18);
    };
    non_member_admitted: HearNonMembers within 10, |plan| {
        plan.fault_interval = 50 * MS;
        plan.spare_majority();
        plan.faults = vec![Fault::NonMember];
    };
    term_exhausted_by_one_message: FollowAnyTerm within 10, |plan| {
        // Other nodes refuse such a term for its generation.
        plan.c_library = true;
        plan.faults = vec![Fault::NonMember, Fault::PowerCutAll, Fault::Shatter];
    };
}
