//! The actions of an operator who starts and stops every node by hand. Each runs the simulation until it is complete.

use std::cell::Cell;

use dq_wire::{Configuration, Server};

use crate::world::operator_errors::FOREVER;
use crate::world::split_brain::OWN;
use crate::world::*;

/// The number of machines, which is enough to leave those of several lost clusters untouched.
const MACHINES: usize = 24;

/// A violated expectation, or a failure of the simulator's other checks.
pub(super) type Outcome<T = ()> = Result<T, String>;

/// The data directory of a node that is not running.
#[derive(Clone)]
pub(super) struct Directory {
    pub(super) disk: SimDisk,
    pub(super) id: u64,
    /// The cluster's index in [`World::checks`]. Every recovery makes a new cluster.
    pub(super) cluster: usize,
}

impl Directory {
    pub(super) fn copy(&self) -> Directory {
        Directory {
            disk: self.disk.fork(),
            ..*self
        }
    }
}

pub(super) struct Operator<'a> {
    pub(super) world: &'a mut World,
    /// The cluster that the operator relies on. None of its nodes may exit.
    pub(super) production: usize,
    /// The suspended machines, each with the partition that hides it.
    pub(super) suspended: BTreeMap<usize, u64>,
    last_id: u64,
}

impl<'a> Operator<'a> {
    /// Waits for the admin client to form the first cluster, and takes over from it.
    pub(super) fn take_over(world: &'a mut World) -> Outcome<Self> {
        let mut operator = Operator {
            world,
            production: 0,
            suspended: BTreeMap::new(),
            last_id: 100,
        };
        operator.expect("the cluster is formed", |o| o.world.shared.borrow().formed)?;
        let world = &mut *operator.world;
        world.tasks[0].future = None;
        world.command(0, Command::Close);
        for number in world.plan.nodes + 1..=MACHINES {
            let address = format!("10.0.0.{number}:9000");
            let clock = Clock::new(world.rng.below(1000 * SECOND), 1_000_000);
            let slot = Slot::new(Identity { id: 0, address }, clock, &world.plan);
            world.nodes.push(slot);
        }
        world.plan.nodes = MACHINES;
        for slot in &mut world.nodes {
            slot.manual = Some(Manual::default());
        }
        operator.settle(0)?;
        Ok(operator)
    }

    pub(super) fn chance(&mut self, permille: u64) -> bool {
        self.world.rng.chance(permille)
    }

    pub(super) fn pick<T: Clone>(&mut self, of: &[T]) -> Option<T> {
        (!of.is_empty()).then(|| self.world.rng.pick(of).clone())
    }

    pub(super) fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub(super) fn new_cluster(&mut self) -> usize {
        self.world.checks.push(Checks::default());
        self.world.checks.len() - 1
    }

    pub(super) fn address(&self, machine: usize) -> &str {
        &self.world.nodes[machine].local_node.address
    }

    /// Returns the machines without a process, whether running or suspended.
    pub(super) fn idle(&self) -> Vec<usize> {
        let is_idle = |machine: &usize| !self.world.nodes[*machine].runs();
        (0..MACHINES).filter(is_idle).collect()
    }

    /// Returns a machine that no node has run on.
    pub(super) fn unused_machine(&self) -> Outcome<usize> {
        let is_unused = |machine: &usize| self.world.nodes[*machine].incarnation == 0;
        let machine = self.idle().into_iter().rfind(is_unused);
        machine.ok_or_else(|| "all machines have been used".to_owned())
    }

    /// Returns the machines with a process.
    pub(super) fn busy(&self) -> Vec<usize> {
        let is_busy = |machine: &usize| self.world.nodes[*machine].runs();
        (0..MACHINES).filter(is_busy).collect()
    }

    pub(super) fn idle_at(&self, address: &str) -> Option<usize> {
        let machine = self.world.node_at(address)?;
        (!self.world.nodes[machine].runs()).then_some(machine)
    }

    pub(super) fn responds(&self, machine: usize) -> bool {
        self.world.nodes[machine].runs() && !self.suspended.contains_key(&machine)
    }

    /// Returns the machines on which a node of this cluster responds.
    pub(super) fn running(&self, cluster: usize) -> Vec<usize> {
        let is_in = |machine: &usize| self.world.nodes[*machine].cluster == cluster;
        let machines = (0..MACHINES).filter(|machine| self.responds(*machine));
        machines.filter(is_in).collect()
    }

    /// Returns the members that the node on this machine knows.
    pub(super) fn members_at(&self, machine: usize) -> Configuration {
        let process = self.world.nodes[machine].process.as_ref();
        process.map_or_else(Configuration::default, |process| {
            process.machine.driver().configuration().clone()
        })
    }

    pub(super) fn leader(&self, cluster: usize) -> Option<usize> {
        self.running(cluster).into_iter().find(|machine| {
            let process = self.world.nodes[*machine].process.as_ref();
            process.is_some_and(|process| process.machine.is_serving())
        })
    }

    /// Starts a node. If its directory is empty, it joins through the given machine, or bootstraps a cluster.
    pub(super) fn start(&mut self, machine: usize, directory: Directory, join: Option<usize>) {
        let join = join.map(|other| self.address(other).to_owned());
        let slot = &mut self.world.nodes[machine];
        (slot.disk, slot.cluster) = (directory.disk, directory.cluster);
        slot.local_node.id = directory.id;
        slot.claims = Claims::default();
        slot.manual = Some(Manual { join, exit: None });
        slot.away_until = 0;
        self.world.boot(machine);
    }

    /// Stops a node if it still runs, and takes its directory off the machine.
    pub(super) fn stop(&mut self, machine: usize) -> Directory {
        self.world.nodes[machine].away_until = FOREVER;
        self.world.crash(machine, Crash::Kill);
        let slot = &mut self.world.nodes[machine];
        slot.manual = Some(Manual::default());
        Directory {
            disk: std::mem::take(&mut slot.disk),
            id: slot.local_node.id,
            cluster: slot.cluster,
        }
    }

    /// Freezes a machine, as a hypervisor does. Its node will resume without going through the startup checks.
    pub(super) fn suspend(&mut self, machine: usize) {
        self.world
            .trace(|| format!("n{} is suspended", machine + 1));
        self.world.nodes[machine].paused_until = FOREVER;
        let is_cut = |from: usize, to: usize| from == machine || to == machine;
        self.suspended.insert(machine, self.world.partition(is_cut));
    }

    pub(super) fn resume_all(&mut self) {
        self.world.trace(|| "all machines resume".to_owned());
        for (machine, cut) in std::mem::take(&mut self.suspended) {
            self.world.net.heal(cut);
            self.world.nodes[machine].paused_until = self.world.now;
            self.world.schedule_turn(machine);
        }
    }

    /// Adds a voter with an empty directory.
    pub(super) fn add(&mut self, cluster: usize, id: u64, machine: usize) -> Outcome {
        let disk = SimDisk::new();
        let join = self.settle(cluster)?;
        self.start(machine, Directory { disk, id, cluster }, Some(join));
        // Another cluster that lists the address has time to dial it.
        self.pause(3 * SECOND)?;
        let address = self.address(machine).to_owned();
        self.change(cluster, Change::Add(id, address))?;
        self.change(cluster, Change::Promote(id))?;
        self.settle(cluster).map(drop)
    }

    /// Removes a member, and stops it.
    pub(super) fn remove(&mut self, cluster: usize, machine: usize) -> Outcome {
        let id = self.world.nodes[machine].local_node.id;
        // A node that is still looking for its cluster would add itself again, since all of them have `--rejoin`.
        self.expect("the member has found its cluster", |operator| {
            let process = operator.world.nodes[machine].process.as_ref();
            process.is_none_or(|process| process.search.is_none())
        })?;
        self.change(cluster, Change::Remove(id))?;
        self.stop(machine);
        self.settle(cluster).map(drop)
    }

    /// Has the cluster's leader make a change, and retries until it has been made.
    pub(super) fn change(&mut self, cluster: usize, change: Change) -> Outcome {
        for _ in 0..5 {
            let result = self.request(cluster, change.clone())?;
            self.expect("a client finishes", |_| result.get().is_some())?;
            if result.get() == Some(true) {
                return Ok(());
            }
            self.pause(self.world.plan.election_ms * MS)?;
        }
        Err(format!("cluster {cluster} refuses {change:?}"))
    }

    /// Sends a change to the cluster's leader. The returned cell later says whether it was made.
    pub(super) fn request(
        &mut self,
        cluster: usize,
        change: Change,
    ) -> Outcome<Rc<Cell<Option<bool>>>> {
        let leader = self.wait_for_leader(cluster)?;
        let address = self.address(leader).to_owned();
        let result = Rc::new(Cell::new(None));
        let report = result.clone();
        self.world
            .spawn(OWN, self.timeout() / 2, |client| async move {
                let is_made = client.connect(&address).await && change.send(&client).await;
                report.set(Some(is_made));
            });
        Ok(result)
    }

    fn wait_for_leader(&mut self, cluster: usize) -> Outcome<usize> {
        self.wait(self.timeout(), |o| o.leader(cluster).is_some())?;
        let leader = self.leader(cluster);
        leader.ok_or_else(|| format!("cluster {cluster} has no leader"))
    }

    /// Waits until the cluster has acknowledged a write and all its running nodes have it. Returns the leader.
    pub(super) fn settle(&mut self, cluster: usize) -> Outcome<usize> {
        self.change(cluster, Change::Write)?;
        self.expect("all members catch up", |o| {
            let running = o.running(cluster).into_iter();
            let states: BTreeSet<_> = running.map(|m| o.world.nodes[m].settled_at()).collect();
            states.len() == 1 && !states.contains(&None)
        })?;
        self.wait_for_leader(cluster)
    }

    /// Returns a time that suffices for several elections, and for dials to time out and be repeated.
    pub(super) fn timeout(&self) -> u64 {
        20 * SECOND + 20 * self.world.plan.election_ms * MS
    }

    pub(super) fn pause(&mut self, micros: u64) -> Outcome {
        self.wait(micros, |_| false).map(drop)
    }

    pub(super) fn expect(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) -> Outcome {
        let is_done = self.wait(self.timeout(), is_done)?;
        is_done
            .then_some(())
            .ok_or_else(|| format!("timed out waiting until {what}"))
    }

    /// Runs the simulation until `is_done`, or for at most `micros`. Returns false in the latter case.
    fn wait(&mut self, micros: u64, is_done: impl Fn(&Self) -> bool) -> Outcome<bool> {
        let end = self.world.now + micros;
        while self.world.now < end {
            self.world.run_tick()?;
            self.check()?;
            if is_done(self) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Checks what must hold at all times.
    fn check(&self) -> Outcome {
        for slot in &self.world.nodes {
            let Identity { id, address } = &slot.local_node;
            let exit = slot.manual.as_ref().and_then(|manual| manual.exit.as_ref());
            if let Some(why) = exit.filter(|_| slot.cluster == self.production) {
                return Err(format!(
                    "node {id} at {address} of the real cluster exits: {why}"
                ));
            }
            if let Some(driver) = slot.process.as_ref().map(|p| p.machine.driver())
                && driver.leader_id() != 0
                && driver.leader_id() != *id
                && (self.world.checks[slot.cluster].leader(driver.term())).is_none()
            {
                return Err(format!(
                    "node {id} at {address} follows the leader of another cluster"
                ));
            }
        }
        Ok(())
    }
}

/// A request to a leader.
#[derive(Debug, Clone)]
pub(super) enum Change {
    Write,
    Add(u64, String),
    Promote(u64),
    Demote(u64),
    Remove(u64),
    Transfer(u64),
}

impl Change {
    async fn send(&self, client: &Client) -> bool {
        const WRITE: &str = "CREATE TABLE IF NOT EXISTS t (id INTEGER PRIMARY KEY, data); \
                             REPLACE INTO t VALUES (1, randomblob(9000))";
        let request = match *self {
            Change::Write => {
                return client.open().await.is_ok() && client.exec(WRITE, &[]).await.is_ok();
            }
            Change::Add(id, ref address) => Request::Add {
                id,
                address: address.as_bytes(),
            },
            Change::Promote(id) => Request::Assign { id, role: 0 },
            Change::Demote(id) => Request::Assign { id, role: 1 },
            Change::Remove(id) => Request::Remove { id },
            Change::Transfer(id) => Request::Transfer { id },
        };
        client.call(&request).await.is_ok()
    }
}

/// Returns whether a configuration has a member with this id at this address.
pub(super) fn knows(members: &Configuration, member: &Server) -> bool {
    let known = members.server(member.id);
    known.is_some_and(|known| known.address == member.address)
}
