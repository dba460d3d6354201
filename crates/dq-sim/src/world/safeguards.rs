//! Scenarios in which a safeguard could harm a healthy cluster: a partly transferred log, stale DNS, disks that all
//! stall together, and a standby that cannot be promoted.

use dq_wire::Role;

use super::*;

/// Time within which a working standby has to replace a voter: one promotion may time out first.
const PROMOTION: u64 = 70 * SECOND;

/// Time within which an operator has to be able to add a member and remove it again.
const CHANGE: u64 = 10 * SECOND;

/// The active scenarios.
#[derive(Debug, Default)]
pub(crate) struct Scenarios {
    /// Partition the first node as soon as it has part of the log.
    cuts_first: bool,
    /// Until this time, each member's name resolves to the next member.
    stale_until: u64,
    stall: Option<Stall>,
    /// The deadline for having three running voters again.
    promotion_due: Option<u64>,
    /// By then, this leader has to have given way.
    failover_due: Option<(u64, usize)>,
}

/// All disks are slow.
#[derive(Debug, Clone, Copy)]
struct Stall {
    /// The time that is added to each piece of the leader's work, and to that of the others.
    each: u64,
    others: u64,
    until: u64,
    /// The leader, which must not step down.
    leader: usize,
}

impl Scenarios {
    /// Returns the time that a stall adds to disk work which begins now.
    pub(super) fn stall(&self, node: usize, now: u64) -> Option<u64> {
        self.stall.filter(|stall| now < stall.until).map(|stall| {
            if node == stall.leader {
                stall.each
            } else {
                stall.others
            }
        })
    }
}

impl World {
    /// Takes the first node's vote or its directory, or restores a copy from when it was the only voter.
    pub(crate) fn refill_first_node(&mut self) -> bool {
        if let Some(again) = self.nodes[0].copy.as_ref().map(SimDisk::fork) {
            let is_restored = self.restore_old_copy(0);
            self.nodes[0].copy = Some(again);
            return is_restored;
        }
        let Some(leader) = self.serving().filter(|_| self.is_intact()) else {
            return false;
        };
        let id = self.nodes[0].local_node.id;
        let (members, _) = leader.machine.driver().committed_configuration();
        let votes = members
            .server(id)
            .is_some_and(|first| first.role == Role::Voter);
        if votes && self.rng.chance(800) {
            self.spawn(workload::MAIN, SECOND, |client| async move {
                if client.find_leader().await {
                    // If it fails, the next fault tries again.
                    let _ = client.call(&Request::Assign { id, role: 1 }).await;
                }
                client.progress();
            });
            return false;
        }
        self.scenarios.cuts_first = self.lose_directory(0);
        self.scenarios.cuts_first
    }

    /// Partitions the first node for several election timeouts, if that is armed and it has part of the log.
    pub(super) fn cut_if_half_filled(&mut self, node: usize, last_index: u64) {
        if node == 0 && last_index > 0 && std::mem::take(&mut self.scenarios.cuts_first) {
            let count = self.plan.nodes;
            let cut = self.partition(|from, to| from.max(to) < count && from.min(to) == 0);
            let later = self.rng.between(3, 6) * self.plan.election_ms * MS;
            self.after(later, Event::FollowUp(FollowUp::HealPartition(cut)));
            // The admin client promotes it again.
            self.shared.borrow_mut().needs_reconfiguration = true;
        }
    }

    /// Copies the first node's directory while it is the only voter of several members, if the plan restores that copy.
    pub(super) fn copy_if_sole_voter(&mut self, node: usize, process: &Process) {
        // The copy relies on an answer when it starts.
        let is_wanted =
            self.plan.early_log && self.plan.lost_questions == 0 && self.seed.is_multiple_of(3);
        let (driver, slot) = (process.machine.driver(), &mut self.nodes[node]);
        if node == 0
            && is_wanted
            && slot.copy.is_none()
            && process.disk_queue.is_empty()
            && driver.is_sole_voter()
            && driver.configuration().servers.len() > 1
        {
            slot.copy = Some(slot.disk.fork());
        }
    }

    pub(crate) fn restart_with_stale_names(&mut self) {
        for node in 0..self.plan.nodes {
            if self.nodes[node].runs() {
                self.crash(node, Crash::Kill);
            }
        }
        self.scenarios.stale_until =
            self.now + self.rng.between(2, 10) * self.plan.election_ms * MS;
    }

    /// Returns the node that a stream or a poll to this address reaches.
    pub(super) fn resolve(&self, from: usize, address: &str) -> Option<usize> {
        let mut there = self.node_at(address)?;
        if self.now < self.scenarios.stale_until {
            there = (there + 1) % self.plan.nodes;
        }
        self.is_reachable(from, there).then_some(there)
    }

    pub(crate) fn stall_all_disks(&mut self) -> bool {
        let Some(leader) = self
            .leader()
            .filter(|_| self.scenarios.stall.is_none() && self.scenarios.failover_due.is_none())
        else {
            return false;
        };
        let timeout = (2 * self.plan.election_ms * MS).max(2 * SECOND);
        let each = self.rng.between(timeout + timeout / 8, 2 * timeout);
        let until = self.now + 3 * each;
        let election = self.plan.election_ms * MS;
        // The last slow write must complete before the fault phase ends.
        let end = until + 2 * each + 10 * election;
        if end > self.phase_since + self.plan.chaos {
            return false;
        }
        if self.seed % 3 == 1 {
            self.nodes[leader].hangs_until = end;
            self.scenarios.failover_due = Some((end, leader));
        }
        self.scenarios.stall = Some(Stall {
            each,
            others: if self.seed % 3 == 2 { election } else { each },
            until,
            leader,
        });
        true
    }

    pub(crate) fn strand_standby(&mut self) -> bool {
        // The operator's change restarts the promotion.
        let interruption = (self.seed % 3 == 2).then_some(20 * SECOND);
        let due = self.now + PROMOTION + interruption.unwrap_or(0);
        let all_run = self
            .members()
            .iter()
            .all(|slot| slot.runs() && slot.hangs_until < self.now);
        let Some(leader) = self
            .serving()
            .filter(|_| all_run && due < self.phase_since + self.plan.chaos)
        else {
            return false;
        };
        let driver = leader.machine.driver();
        let with_role = |role| -> Vec<usize> {
            let others = driver
                .configuration()
                .servers
                .iter()
                .filter(|s| s.role == role && s.id != driver.id());
            others
                .filter_map(|server| self.node_at(&server.address))
                .collect()
        };
        let (&[voter, _], &[standby, other]) =
            (&with_role(Role::Voter)[..], &with_role(Role::Standby)[..])
        else {
            return false;
        };
        self.crash(voter, Crash::Kill);
        self.nodes[voter].away_until = due + SECOND;
        self.nodes[standby].hangs_until = due + SECOND;
        self.scenarios.promotion_due = Some(due);
        if let Some(delay) = interruption {
            // With a working standby, the leader would be done before the operator comes.
            self.nodes[other].hangs_until = self.now + delay + CHANGE;
            self.add_spare_after(delay);
        }
        true
    }

    /// Has an operator add a spare and remove it again. Role management may hold that up only briefly.
    fn add_spare_after(&mut self, delay: u64) {
        self.spawn(workload::MAIN, SECOND, |client| async move {
            client.sleep(delay).await;
            let (id, address) = (77, b"10.0.0.77:9000");
            let deadline = client.now() + CHANGE;
            for request in [Request::Add { id, address }, Request::Remove { id }] {
                while !client.find_leader().await || client.call(&request).await.is_err() {
                    if client.now() > deadline {
                        return client.report_violation("the operator cannot change the members");
                    }
                    client.sleep(100 * MS).await;
                }
            }
        });
    }

    /// Checks the invariants of the active scenarios.
    pub(super) fn check_scenarios(&mut self) {
        let now = self.now;
        if let Some(Stall {
            each,
            until,
            leader,
            ..
        }) = self.scenarios.stall
        {
            if now < until && self.leader() != Some(leader) {
                self.fail_at(
                    leader,
                    "has given way although no other disk is fast enough",
                );
            } else if now > until + 2 * each {
                self.scenarios.stall = None;
            }
        }
        if let Some((_, leader)) = self.scenarios.failover_due.take_if(|(due, _)| *due <= now)
            && self.nodes[leader]
                .process
                .as_ref()
                .is_some_and(|process| process.machine.is_serving())
        {
            self.fail_at(
                leader,
                "stays on a hung disk although the others have recovered",
            );
        }
        if self
            .scenarios
            .promotion_due
            .take_if(|due| *due <= now)
            .is_some()
        {
            let voters = self.serving().map_or(0, |leader| {
                let servers = leader.machine.driver().configuration().servers.iter();
                let voters = servers.filter(|server| server.role == Role::Voter);
                voters
                    .filter_map(|voter| self.node_at(&voter.address))
                    .filter(|at| self.nodes[*at].runs())
                    .count()
            });
            if voters < 3 {
                self.fail(format!(
                    "{voters} voters run, although a standby could get a vote"
                ));
            }
        }
    }
}
