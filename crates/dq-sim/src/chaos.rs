//! Fault injection: choosing faults, their targets and their durations.

use std::collections::BTreeSet;

use dq_raft::RaftRole;
use dq_raft::disk::Operation;
use dq_raft::testing::sim_disk::{Aim, Fault as DiskFault, Loss};
use dq_server::internals::node::Input;

use crate::client::Phase;
use crate::net::Site;
use crate::node::Mail;
use crate::plan::{Fault, MS, SECOND};
use crate::world::{Crash, Event, FollowUp, World};

const EIO: i32 = 5;

const REMOVAL: Aim = |operation, name| operation == Operation::Remove && name.starts_with('0');

/// Disk operations that are rare but leave interesting intermediate states when interrupted.
const AIMS: [Aim; 8] = [
    |operation, name| operation == Operation::Sync && name.starts_with("metadata"),
    |operation, name| operation == Operation::Write && name.starts_with("metadata"),
    REMOVAL,
    |operation, name| operation == Operation::Remove && name.starts_with("snapshot"),
    |operation, name| operation == Operation::Rename && name.starts_with("tmp-snapshot"),
    |operation, name| operation == Operation::Rename && name.starts_with("open"),
    |operation, name| operation == Operation::Truncate && name.starts_with("open"),
    |operation, name| operation == Operation::Sync && name.is_empty(),
];

impl World {
    /// Injects the next fault, and schedules the one after it.
    pub(crate) fn fault(&mut self) {
        if self.shared.borrow().phase != Phase::Chaos {
            return;
        }
        let next = self.rng.below(2 * self.plan.fault_interval) + MS;
        self.after(next, Event::Fault);
        let fault = *self.rng.pick(&self.plan.faults);
        let node = self.rng.below(self.plan.nodes);
        let spares = self.plan.spares_majority;
        let node = match self.leader() {
            Some(leader) if self.plan.leaders_disks && !self.has_unhealthy_disk() => leader,
            // The other nodes must be able to continue without this disk.
            _ if self.plan.leaders_disks => return,
            _ if spares => self.minority().start + node % self.minority().len(),
            Some(leader) if self.rng.chance(self.plan.at_leader) => leader,
            _ => node,
        };
        let role = self.role(node);
        if self.inject(fault, node) {
            *self.faults.entry(fault).or_default() += 1;
            let hits_one = !matches!(
                fault,
                Fault::PowerCutAll
                    | Fault::Partition
                    | Fault::Shatter
                    | Fault::Reset
                    | Fault::HalfOpen
                    | Fault::Transfer
            );
            if hits_one {
                *self.sites.entry(format!("{fault:?}-{role}")).or_default() += 1;
            }
            self.trace(|| format!("fault {fault:?} at n{}", node + 1));
        }
    }

    /// Returns whether any member's disk is full, hung or missing data.
    fn has_unhealthy_disk(&self) -> bool {
        let now = self.now;
        let mut members = self.members().iter();
        members.any(|slot| slot.unhealthy_until > now || slot.disk_problem.is_some())
    }

    /// Picks the duration of a disk fault, and marks the disk unhealthy for that long.
    fn disk_fault_duration(&mut self, node: usize) -> u64 {
        let duration = if self.plan.leaders_disks {
            self.plan.chaos / 2
        } else {
            self.fault_duration()
        };
        self.nodes[node].unhealthy_until = self.now + duration;
        duration
    }

    /// Picks the duration of a fault.
    fn fault_duration(&mut self) -> u64 {
        self.rng.between(1, 4 * self.plan.election_ms) * MS
    }

    /// Returns the nodes that faults may target when the plan spares a majority.
    fn minority(&self) -> std::ops::Range<usize> {
        let count = self.plan.nodes;
        count - (count - 1) / 2..count
    }

    /// Returns a node's current role, for the coverage report.
    fn role(&self, node: usize) -> &'static str {
        let slot = &self.nodes[node];
        match (&slot.c, &slot.process) {
            (Some(_), _) => "C",
            (None, None) => "down",
            (None, Some(process)) => match process.machine.driver().role() {
                RaftRole::Leader => "leader",
                RaftRole::Candidate | RaftRole::PreCandidate => "candidate",
                RaftRole::Follower => "follower",
            },
        }
    }

    /// Adds the disk operations hit by faults to the coverage counters.
    pub(crate) fn count_hits(&mut self) {
        for slot in &self.nodes {
            for (fault, operation, name) in slot.disk.take_hits() {
                let what = match fault {
                    DiskFault::Error(_) => "error",
                    DiskFault::PowerCut | DiskFault::PowerCutAfter(_) => "power-cut",
                    DiskFault::Misdirected(_) => "misdirected",
                };
                let site = format!("{what}-{operation:?}-{}", kind_of_file(&name));
                *self.sites.entry(site).or_default() += 1;
            }
        }
    }

    pub(crate) fn leader(&self) -> Option<usize> {
        self.members().iter().position(|slot| {
            let c = slot.c.as_ref().map(|c| c.node.role == RaftRole::Leader);
            let ours = slot.process.as_ref();
            let ours = ours.map(|process| process.machine.driver().leadership().is_some());
            c.or(ours) == Some(true)
        })
    }

    /// Injects the equivalent of a disk fault into a C dqlite node. Returns `None` for other faults.
    fn inject_into_c(&mut self, fault: Fault, node: usize) -> Option<bool> {
        let cut_in = self.rng.below(4);
        let disk = &mut self.nodes[node].c_disk;
        match fault {
            Fault::PowerCutInWrite
            | Fault::PowerCutAt
            | Fault::PowerCutAtRemoval
            | Fault::DieInSyncThenPowerCut => disk.cut_in = Some(cut_in),
            Fault::DiskError | Fault::DieInWriteThenPowerCut => disk.fails = true,
            Fault::DiskFull => {
                disk.full = true;
                let later = self.fault_duration();
                self.after(later, Event::FollowUp(FollowUp::Space(node)));
            }
            _ => return None,
        }
        Some(true)
    }

    /// Restricts multi-node faults to the minority, or skips them. Returns `None` for other faults.
    fn inject_sparing_a_majority(&mut self, fault: Fault) -> Option<bool> {
        let (minority, count) = (self.minority(), self.plan.nodes);
        match fault {
            Fault::Partition | Fault::Isolate | Fault::Shatter => {
                let hit = |site| minority.contains(&site);
                self.cut(|from, to| from.max(to) < count && (hit(from) || hit(to)));
                Some(true)
            }
            Fault::PowerCutAll | Fault::Reset | Fault::HalfOpen | Fault::Transfer => Some(false),
            _ => None,
        }
    }

    /// Makes a node's disk fail or slow down. Returns false for other faults, or if the fault needs a running node.
    fn inject_into_disk(&mut self, fault: Fault, node: usize) -> bool {
        let runs = self.nodes[node].runs();
        match fault {
            Fault::PowerCutInWrite if runs => self.fail_soon(node, DiskFault::PowerCut),
            Fault::PowerCutAt if runs => {
                let aim = *self.rng.pick(&AIMS);
                let after = DiskFault::PowerCutAfter(self.rng.below(12));
                self.nodes[node].disk.fail_when(aim, after);
            }
            Fault::PowerCutAtRemoval if runs => {
                let after = DiskFault::PowerCutAfter(self.rng.below(6));
                self.nodes[node].disk.fail_when(REMOVAL, after);
            }
            Fault::DieInSyncThenPowerCut if runs => {
                let aim: Aim = if self.rng.chance(700) {
                    AIMS[0]
                } else {
                    |operation, _| operation == Operation::Sync
                };
                self.nodes[node].disk.fail_when(aim, DiskFault::Error(EIO));
                self.nodes[node].restarts_quickly = true;
            }
            Fault::DieInWriteThenPowerCut if runs => {
                self.fail_soon(node, DiskFault::Error(EIO));
                let later = self.fault_duration();
                self.after(later, Event::FollowUp(FollowUp::Power(node)));
            }
            Fault::DiskError if runs => self.fail_soon(node, DiskFault::Error(EIO)),
            Fault::DiskFull => {
                // Cover both kinds of full disk: preallocated space stays writable and the node continues, or it does
                // not and the node exits.
                if self.seed.is_multiple_of(2) {
                    self.nodes[node].disk.fill();
                } else {
                    self.nodes[node].disk.set_space(Some(0));
                }
                let later = self.disk_fault_duration(node);
                self.after(later, Event::FollowUp(FollowUp::Space(node)));
            }
            Fault::HungDisk => {
                let later = self.disk_fault_duration(node);
                self.nodes[node].hangs_until = self.now + later;
            }
            Fault::SlowDisk => self.nodes[node].slow_until = self.now + self.fault_duration(),
            _ => return false,
        }
        true
    }

    /// Makes one of a disk's next operations fail.
    fn fail_soon(&mut self, node: usize, fault: DiskFault) {
        let at = self.nodes[node].disk.operations() + self.rng.below(12);
        self.nodes[node].disk.fail(at, fault);
    }

    fn inject(&mut self, fault: Fault, node: usize) -> bool {
        if self.nodes[node].is_c
            && let Some(done) = self.inject_into_c(fault, node)
        {
            return done;
        }
        if self.plan.spares_majority
            && let Some(done) = self.inject_sparing_a_majority(fault)
        {
            return done;
        }
        if self.inject_into_disk(fault, node) {
            return true;
        }
        let (runs, count) = (self.nodes[node].runs(), self.plan.nodes);
        let leader = self.leader();
        match fault {
            Fault::Kill if runs => self.crash(node, Crash::Kill),
            Fault::KillBetweenOutputs if runs => {
                self.nodes[node].crashes_in = Some(self.rng.below(60));
            }
            Fault::PowerCut if runs => self.crash(node, Crash::Power),
            Fault::PowerCut => self.nodes[node].disk.power_cut(Loss::Random(self.seed)),
            Fault::PowerCutAll => {
                for node in 0..self.plan.nodes {
                    if self.nodes[node].runs() {
                        self.crash(node, Crash::Power);
                    }
                }
            }
            Fault::LateJobs => {
                let later = self.rng.between(1, 10 * self.plan.election_ms) * MS;
                self.nodes[node].jobs_late_until = self.now + later;
                if self.rng.chance(600) {
                    return self.inject(Fault::Shatter, node);
                }
            }
            Fault::Partition => {
                let sides: Vec<bool> = (0..self.sites()).map(|_| self.rng.chance(500)).collect();
                self.cut(|from, to| sides[from] != sides[to]);
            }
            Fault::OneWay if count > 1 => {
                let other = self.rng.below(count);
                self.cut(|from, to| (from, to) == (node, other));
            }
            Fault::Isolate if count > 1 => {
                let node = leader.filter(|_| node.is_multiple_of(2)).unwrap_or(node);
                self.cut(|from, to| from.max(to) < count && (from == node || to == node));
            }
            Fault::Shatter if count > 1 => self.cut(|from, to| from.max(to) < count),
            Fault::Reset => return self.reset(false),
            Fault::HalfOpen => return self.reset(true),
            Fault::Pause if runs => {
                self.nodes[node].paused_until = self.now + self.fault_duration()
            }
            Fault::ClockJump => {
                let by = self.fault_duration();
                self.nodes[node].clock.jump(self.now, by);
                self.schedule_turn(node);
            }
            Fault::Transfer => return self.ask_for_transfer(leader),
            Fault::Stop if self.nodes[node].process.is_some() => {
                let transfers = self.rng.chance(700);
                let input = if transfers {
                    Input::Transfer
                } else {
                    Input::Stop
                };
                self.post(node, Mail::Input(input));
            }
            Fault::BitRot => return self.rot(node),
            Fault::Misdirected => return self.misdirect(node),
            Fault::Confide => return self.begin_single_follower(node, leader),
            Fault::NonMember => return self.ask_as_non_member(node),
            Fault::LostDirectory => return self.lose_directory(node),
            Fault::OldDirectory => return self.restore_old_copy(node),
            Fault::ExchangedDirectories => return self.exchange_directories(node),
            Fault::SameIdTwice => return self.start_twice(node),
            Fault::OtherCluster => return self.join_from_another_cluster(),
            Fault::OtherOptions if runs => self.restart_with_other_options(node),
            Fault::LongAbsence if runs => return self.take_offline(node),
            Fault::SameAddress => return self.start_at_address_of(node),
            Fault::FirstAlone => return self.start_first_alone(),
            Fault::LeftOut => return self.recover_alone(),
            Fault::HalfLog => return self.refill_first_node(),
            Fault::RecoverBeside => return self.stop_for_recovery(node),
            Fault::CopyOfSoleVoter => return self.start_copy(0),
            Fault::StaleNames => self.restart_with_stale_names(),
            Fault::AllDisksSlow => return self.stall_all_disks(),
            Fault::StuckStandby => return self.strand_standby(),
            Fault::ResetLeader
            | Fault::RejectFollower
            | Fault::RestartProxy
            | Fault::RejectAll
            | Fault::FlapAll
            | Fault::BriefPause
            | Fault::Overload => return self.raise_false_alarm(fault, node),
            _ => return false,
        }
        true
    }

    fn cut(&mut self, is_cut: impl Fn(Site, Site) -> bool) {
        let cut = self.partition(is_cut);
        let later = self.fault_duration();
        self.after(later, Event::FollowUp(FollowUp::HealPartition(cut)));
    }

    pub(crate) fn partition(&mut self, is_cut: impl Fn(Site, Site) -> bool) -> u64 {
        let mut ways = BTreeSet::new();
        for from in 0..self.sites() {
            for to in 0..self.sites() {
                if from != to && is_cut(from, to) {
                    ways.insert((from, to));
                }
            }
        }
        self.net.cut(ways)
    }

    fn reset(&mut self, half: bool) -> bool {
        let ids = self.net.links.ids();
        if ids.is_empty() {
            return false;
        }
        let id = *self.rng.pick(&ids);
        let first = self.rng.below(2) as usize;
        self.broken(id, first);
        if half {
            // The other end finds out when it next sends, or at this time at the latest.
            let later = self.fault_duration();
            self.after(later, Event::Broken(id, 1 - first));
        } else {
            self.broken(id, 1 - first);
        }
        true
    }

    fn ask_for_transfer(&mut self, leader: Option<usize>) -> bool {
        let Some(leader) = leader else { return false };
        let address = self.nodes[leader].local_node.address.clone();
        let id = self.rng.below(self.plan.nodes as u64 + 1);
        self.spawn("", SECOND, |client| async move {
            if client.connect(&address).await {
                // The response does not matter.
                let _ = client.call(&dq_wire::Request::Transfer { id }).await;
            }
            client.progress();
        });
        true
    }

    /// Ends all faults, and starts everything that is down.
    pub(crate) fn heal(&mut self) {
        self.net.heal_all();
        self.single_follower = None;
        self.disturbance = Default::default();
        // Statements that take longer than elections would starve writers that wait for the lock.
        self.plan.deferred_for = self.plan.deferred_for.min(20 * MS);
        // A slow reader would be disconnected every time when memory is tight, and never make progress.
        self.plan.slow_reading = 0;
        self.end_guest();
        self.end_concurrent_recovery();
        self.scenarios = Default::default();
        for node in 0..self.plan.nodes {
            let slot = &mut self.nodes[node];
            if std::mem::take(&mut slot.away_until) > self.now {
                slot.booting = false;
            }
            slot.paused_until = self.now;
            slot.slow_until = 0;
            slot.hangs_until = 0;
            slot.unhealthy_until = 0;
            slot.jobs_late_until = 0;
            slot.crashes_in = None;
            slot.restarts_quickly = false;
            slot.disk.set_space(None);
            slot.disk.clear_faults();
            (slot.c_disk.full, slot.c_disk.fails, slot.c_disk.cut_in) = (false, false, None);
            self.restart_corrupt(node);
            if !self.nodes[node].runs() {
                self.boot_in(node, MS);
            }
            self.schedule_turn(node);
        }
    }
}

fn kind_of_file(name: &str) -> &'static str {
    match name {
        "" => "directory",
        _ if name.starts_with("tmp-snapshot") => "unfinished-snapshot",
        _ if name.starts_with("tmp-") => "unfinished",
        _ if name.starts_with("snapshot") && name.ends_with(".meta") => "snapshot-meta",
        _ if name.starts_with("snapshot") => "snapshot",
        _ if name.starts_with("metadata") => "metadata",
        _ if name.starts_with("open") => "open-segment",
        _ if name.starts_with('0') => "closed-segment",
        _ => "other",
    }
}
