//! Machines that leave a cluster with the default settings: by dying inside a transaction, or by stopping gracefully.
//!
//! Each scenario takes the place of the random faults. The usual phases follow, so the cluster also has to recover, and
//! the clients' histories are checked.

use std::cell::Cell;

use dq_wire::Role;

use super::operator_errors::FOREVER;
use super::*;
use crate::client::Failure;

type Outcome = Result<(), String>;

/// How machines leave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Departure {
    /// A follower's machine dies while its clients hold the write lock and wait for it.
    DeadHolder,
    /// The same with an idle transaction timeout of 0.
    DeadHolderWithoutTimeout,
    /// A client is idle in its transaction, and a follower's process exits.
    IdleBesideExit,
    /// A client is idle in a transaction that it began after a follower's machine had died.
    IdleAfterDeath,
    /// Every node is stopped and started in turn.
    RollingRestart,
    /// Two voters stop for good, at once or shortly after each other.
    TwoVoters,
    /// Any node crashes while a voter hands over.
    CrashInHandover,
    /// All nodes stop at about the same time.
    AllAtOnce,
    /// The only voter of two nodes is restarted.
    Pair,
    /// The leader is restarted, and the only standby runs C dqlite.
    CStandby,
    /// The dq nodes are restarted in turn, and one of two standbys runs C dqlite.
    MixedStandbys,
    /// The leader of three voters is restarted, and one of the others runs C dqlite.
    CVoter,
    /// This many nodes with various weights are restarted and lost, beside one or two that are capped at standby.
    BesideCapped(usize),
}

impl Departure {
    /// Returns the number of nodes, and the 1-based numbers of those that run C dqlite.
    pub(crate) fn nodes(self) -> (usize, Vec<usize>) {
        match self {
            Departure::BesideCapped(uncapped) => (uncapped, Vec::new()),
            Departure::Pair => (2, Vec::new()),
            Departure::CVoter => (3, vec![3]),
            Departure::CStandby => (4, vec![4]),
            Departure::MixedStandbys => (5, vec![4]),
            _ => (5, Vec::new()),
        }
    }
}

impl World {
    /// Forms the cluster, and runs the scenario.
    pub(super) fn run_departure(&mut self, departure: Departure) -> Outcome {
        self.expect(60 * SECOND, "the cluster forms", |it| {
            it.shared.borrow().formed && it.has_roles()
        })?;
        self.enter(Phase::Chaos);
        self.spawn_workloads();
        self.workers = self.tasks.len();
        let later = self.rng.between(SECOND, 2 * SECOND);
        self.pass(later)?;
        match departure {
            Departure::RollingRestart | Departure::MixedStandbys => self.restart_in_turn(),
            Departure::Pair | Departure::CStandby | Departure::CVoter => self.restart_leaders(),
            Departure::BesideCapped(_) => self.come_and_go(),
            Departure::TwoVoters => self.stop_two_voters(),
            Departure::CrashInHandover => self.crash_in_handover(),
            Departure::AllAtOnce => self.stop_all_at_once(),
            _ => self.abandon_transaction(departure),
        }?;
        self.heal();
        self.expect(30 * SECOND, "the roles are restored", World::has_roles)
    }

    fn abandon_transaction(&mut self, departure: Departure) -> Outcome {
        let leader = self.leader().ok_or("there is no leader")?;
        let follower = (leader + 1 + self.rng.below(self.plan.nodes - 1)) % self.plan.nodes;
        if departure == Departure::IdleAfterDeath {
            self.take_away(follower, Crash::Power);
            self.pass(SECOND)?;
        }
        let is_ended = departure == Departure::DeadHolder;
        let (begun, finished) = (Rc::new(Cell::new(0)), Rc::new(Cell::new(0)));
        let holders = if is_ended { self.rng.between(1, 2) } else { 1 };
        for _ in 0..holders {
            let (begun, finished) = (begun.clone(), finished.clone());
            self.spawn("lock", 60 * SECOND, |client| async move {
                hold_silently(&client, &begun, is_ended).await;
                finished.set(finished.get() + 1);
            });
        }
        self.expect(10 * SECOND, "the transactions begin", |_| {
            begun.get() == holders
        })?;
        self.pass(50 * MS)?;
        match departure {
            Departure::IdleAfterDeath => {}
            Departure::IdleBesideExit => self.take_away(follower, Crash::Kill),
            _ => self.take_away(follower, Crash::Power),
        }
        let has_written = Rc::new(Cell::new(false));
        let result = has_written.clone();
        self.spawn("lock", 60 * SECOND, |client| async move {
            while client.ready().await && client.exec("CREATE TABLE other (a)", &[]).await.is_err()
            {
                client.sleep(50 * MS).await;
            }
            result.set(true);
        });
        self.pass(5 * SECOND)?;
        if has_written.get() != is_ended {
            return Err(format!(
                "another writer has had the lock after 5 s: {}",
                has_written.get()
            ));
        }
        self.expect(20 * SECOND, "all finish", |_| {
            finished.get() == holders && has_written.get()
        })
    }

    fn restart_in_turn(&mut self) -> Outcome {
        for node in 0..self.plan.nodes {
            if self.nodes[node].is_c {
                continue;
            }
            self.stop_after(0, node);
            self.expect_handover(&[node])?;
            let voters = self.with_role(Role::Voter);
            if voters.iter().any(|voter| self.nodes[*voter].is_c) {
                return Err("C dqlite has been given a vote".to_owned());
            }
            self.heal();
            self.expect(5 * SECOND, "it returns", World::has_roles)?;
        }
        Ok(())
    }

    /// Restarts the leader a few times, in a cluster where no standby should get its vote.
    fn restart_leaders(&mut self) -> Outcome {
        let voters = self.with_role(Role::Voter);
        for _ in 0..3 {
            let leader = self.leader().ok_or("there is no leader")?;
            self.stop_after(0, leader);
            self.expect(SECOND, "the leader stops", |it| !it.nodes[leader].runs())?;
            if self.leader().is_some_and(|next| self.nodes[next].is_c) {
                return Err("C dqlite has been made the leader".to_owned());
            }
            self.heal();
            self.expect(10 * SECOND, "it returns", World::has_roles)?;
            let later = self.rng.between(SECOND, 2 * SECOND);
            self.pass(later)?;
            let now = self.with_role(Role::Voter);
            if now != voters {
                return Err(format!("the votes have moved from {voters:?} to {now:?}"));
            }
        }
        Ok(())
    }

    fn come_and_go(&mut self) -> Outcome {
        for _ in 0..5 {
            // Two or three at once can be a majority.
            for _ in 0..*self.rng.pick(&[1, 1, 2, 3]) {
                let node = self.rng.below(self.plan.nodes);
                match *self
                    .rng
                    .pick(&[None, Some(Crash::Kill), Some(Crash::Power)])
                {
                    _ if !self.nodes[node].runs() => {}
                    Some(kind) => self.take_away(node, kind),
                    None => self.stop_after(0, node),
                }
            }
            let away = self.rng.between(6 * SECOND, 15 * SECOND);
            self.pass(away)?;
            self.heal();
            self.expect(
                90 * SECOND,
                "the lightest members vote",
                World::has_lightest_voters,
            )?;
        }
        self.pass(5 * SECOND)?;
        self.expect(
            90 * SECOND,
            "the lightest members vote",
            World::has_lightest_voters,
        )?;
        let (voters, end) = (self.with_role(Role::Voter), self.now + 15 * SECOND);
        self.expect(16 * SECOND, "time passes", |it| {
            it.now >= end || it.with_role(Role::Voter) != voters
        })?;
        (self.now >= end)
            .then_some(())
            .ok_or_else(|| format!("the votes of {voters:?} have moved again"))
    }

    fn has_lightest_voters(&self) -> bool {
        let mut weights = self.plan.weights.clone();
        weights.sort_unstable();
        let of_voters = self
            .with_role(Role::Voter)
            .into_iter()
            .map(|it| self.plan.weights[it]);
        self.has_roles()
            && of_voters.sum::<u64>() == weights[..self.voters_wanted()].iter().sum::<u64>()
    }

    fn stop_two_voters(&mut self) -> Outcome {
        let mut voters = self.with_role(Role::Voter);
        voters.remove(self.rng.below(voters.len()));
        for node in &voters {
            let later = self.rng.below(10 * MS);
            self.stop_after(later, *node);
        }
        self.expect_handover(&voters)
    }

    fn crash_in_handover(&mut self) -> Outcome {
        let voters = self.with_role(Role::Voter);
        let stopping = *self.rng.pick(&voters);
        let leader = self.leader();
        self.stop_after(0, stopping);
        // A random time seldom falls between the two changes, so half of the runs wait for the first.
        let is_aimed = self.rng.chance(500);
        let steps = if is_aimed { 1000 } else { self.rng.below(120) };
        for _ in 0..steps {
            self.pass(MS / 10)?;
            if is_aimed && self.with_role(Role::Voter).len() > voters.len() {
                self.sites
                    .insert("crash-between-promotion-and-demotion".to_owned(), 1);
                break;
            }
        }
        let crashing = self.rng.below(self.plan.nodes);
        let kind = *self.rng.pick(&[Crash::Kill, Crash::Power]);
        self.take_away(crashing, kind);
        self.expect(10 * SECOND, "the node stops", |it| {
            !it.nodes[stopping].runs()
        })?;
        // An election can outlast the stop. Two voters are then missing, as without a handover, and one has to return.
        let may_have_led = leader == Some(crashing) || leader == Some(stopping);
        let mut gone = vec![stopping];
        if may_have_led && crashing != stopping && self.serving().is_none() {
            self.nodes[crashing].away_until = 0;
            self.at(self.now, Event::Boot(crashing));
        } else {
            gone.push(crashing);
        }
        self.expect(30 * SECOND, "the others take all votes", |it| {
            it.has_voters_without(&gone)
        })
    }

    fn stop_all_at_once(&mut self) -> Outcome {
        let spread = *self.rng.pick(&[MS, 10 * MS, 100 * MS]);
        for node in 0..self.plan.nodes {
            let later = self.rng.below(spread);
            self.stop_after(later, node);
        }
        self.expect(5 * SECOND, "all stop", |it| {
            !it.members().iter().any(Slot::runs)
        })
    }

    /// Checks that these nodes stop promptly, and have no vote by then.
    fn expect_handover(&mut self, nodes: &[usize]) -> Outcome {
        self.expect(SECOND, "the nodes stop", |it| {
            nodes.iter().all(|node| !it.nodes[*node].runs())
        })?;
        self.expect(100 * MS, "their votes have moved", |it| {
            it.has_voters_without(nodes)
        })
    }

    fn stop_after(&mut self, micros: u64, node: usize) {
        self.nodes[node].away_until = FOREVER;
        self.mail_after(micros, node, Mail::Input(Input::Depart));
        // `Node::stop` does not wait any longer.
        self.mail_after(micros + 5 * SECOND, node, Mail::Input(Input::Stop));
    }

    fn take_away(&mut self, node: usize, kind: Crash) {
        self.nodes[node].away_until = FOREVER;
        self.crash(node, kind);
    }

    /// Returns the nodes that have this role according to the leader.
    fn with_role(&self, role: Role) -> Vec<usize> {
        let leader = self.serving().into_iter();
        let servers = leader.flat_map(|it| &it.machine.driver().configuration().servers);
        servers
            .filter(|it| it.role == role)
            .filter_map(|it| self.node_at(&it.address))
            .collect()
    }

    fn voters_wanted(&self) -> usize {
        if self.plan.nodes - self.plan.capped < 3 {
            1
        } else {
            self.plan.voters
        }
    }

    fn has_voters_without(&self, nodes: &[usize]) -> bool {
        let voters = self.with_role(Role::Voter);
        voters.len() == self.voters_wanted() && !nodes.iter().any(|node| voters.contains(node))
    }

    /// Returns whether enough nodes vote, the others are standbys, and all dq nodes know the leader.
    fn has_roles(&self) -> bool {
        let led = self
            .processes()
            .filter(|it| it.machine.driver().leader_id() != 0);
        self.has_voters_without(&[])
            && self.with_role(Role::Standby).len() == self.plan.nodes - self.voters_wanted()
            && led.count() == self.plan.nodes - self.plan.c_nodes.len()
    }

    fn pass(&mut self, micros: u64) -> Outcome {
        let end = self.now + micros;
        self.expect(micros + SECOND, "time passes", |it| it.now >= end)
    }

    /// Handles events, without leaving the phase, until something holds.
    fn expect(&mut self, micros: u64, what: &str, holds: impl Fn(&World) -> bool) -> Outcome {
        let end = self.now + micros;
        while !holds(self) {
            let next = self
                .events
                .pop()
                .filter(|(time, _)| *time <= end && self.failures.is_empty());
            let (time, event) =
                next.ok_or_else(|| format!("not within {} ms: {what}", micros / MS))?;
            self.now = time;
            crate::trace::set_time(time);
            match event {
                Event::Phase => self.after(10 * MS, Event::Phase),
                event => self.handle(event),
            }
            let first_capped = self.plan.nodes - self.plan.capped;
            if self.plan.capped > 0
                && self
                    .with_role(Role::Voter)
                    .iter()
                    .any(|it| *it >= first_capped)
            {
                return Err("a capped node has been given a vote".to_owned());
            }
            let answers = std::mem::take(&mut self.shared.borrow_mut().handovers);
            for (node, incarnation, answer) in answers {
                self.after(
                    0,
                    Event::Mail(node, incarnation, Box::new(Mail::Input(answer))),
                );
            }
        }
        Ok(())
    }

    /// Delivers a node's HANDOVER. A client stands in for its thread.
    pub(super) fn ask_handover(&mut self, node: usize, address: String, term: u64) {
        let (id, incarnation) = (self.nodes[node].local_node.id, self.nodes[node].incarnation);
        self.spawn("", 4 * SECOND, |client| async move {
            let is_final = client.connect(&address).await
                && client.call(&Request::Handover { id, term }).await.is_ok();
            let answer = Input::HandoverAnswered(term, is_final);
            client
                .shared
                .borrow_mut()
                .handovers
                .push((node, incarnation, answer));
        });
        self.poll(self.tasks.len() - 1);
    }
}

/// Takes the write lock, says nothing for 10 s, and then tries to finish its transaction.
async fn hold_silently(client: &Client, begun: &Cell<u64>, is_ended: bool) {
    client.ready().await;
    begun.set(begun.get() + 1);
    let mut results = vec![
        client
            .exec("BEGIN IMMEDIATE; CREATE TABLE early (a)", &[])
            .await,
    ];
    client.sleep(10 * SECOND).await;
    for sql in ["CREATE TABLE late (a)", "CREATE TABLE later (a)", "COMMIT"] {
        results.push(client.exec(sql, &[]).await);
    }
    let stored = client
        .query("SELECT name FROM sqlite_schema WHERE name != 'other'", &[])
        .await;
    let is_right = match (&results[..], stored.as_deref()) {
        ([Ok(_), Ok(_), Ok(_), Ok(_)], Ok([_, _, _])) => !is_ended,
        ([Ok(_), Err(Failure::Refused(516, why)), Err(_), Err(_)], Ok([])) => {
            is_ended && why.contains("machine")
        }
        _ => false,
    };
    if !is_right {
        client.report_violation(format!(
            "a silent holder got {results:?}, and stored {stored:?}"
        ));
    }
}
