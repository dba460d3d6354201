//! A random walk between one and five members, by an operator who does whatever `status` and refusals advise.
//!
//! Clients run throughout. Once the original member has gone, another cluster starts at its address, and must get no writes.
//!
//! `DQ_SEED` chooses the walk, and `DQ_WALK_STEPS` its length. Elections are not seeded, so the advice can differ between runs.

use std::collections::{BTreeSet, VecDeque};

use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::rng::Rng;
use dq_blackbox::servers::{Kind, Options, free_address};
use dq_blackbox::testutil::{self, Sql, TIMEOUT, patient, retry, setting};
use dq_client::{Cluster, MemStore};
use nix::sys::signal::Signal;
use serde_json::Value;

mod clients;
mod instance;

pub(crate) use clients::{Client, Observer};
use instance::{Instance, Result};

const MEMBERS_MAX: usize = 5;

const CREATE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, v DEFAULT '')";

#[derive(Debug, Clone, Copy)]
enum Step {
    Join,
    Stop,
    Restart,
    Remove,
    Replace,
    /// Follow the advice of `status` until the cluster is healthy.
    Repair,
}

pub(crate) struct Walk {
    /// The clients that write after each step.
    pub(crate) active: Vec<Client>,
    /// Those that write only before the first step and after the last.
    pub(crate) idle: Vec<Client>,
    pub(crate) observers: Vec<Observer>,
    /// The address of the original member, followed by those of all later ones.
    pub(crate) addresses: Vec<String>,
    unused_addresses: VecDeque<String>,
    seed: u64,
    rng: Rng,
    members: Vec<Instance>,
    /// It is stopped for as long as the original member has its address.
    foreign: Instance,
    has_identity: bool,
    last_token: i64,
    acknowledged: BTreeSet<i64>,
}

impl Walk {
    /// Starts with a new node of dq, or with two that have taken over from C dqlite and so have no identity.
    pub(crate) fn start(origin: Kind) -> Walk {
        // The default reaches five members within its few steps.
        let seed = setting("DQ_SEED").unwrap_or(3);
        let mut rng = Rng::new(seed);
        let addresses = Vec::from_iter((0..=MEMBERS_MAX).map(|_| free_address().expect("a port")));
        // It could not bootstrap later, because members go on dialling a removed one for a while.
        let mut foreign = Instance::new(true, addresses[0].clone(), None);
        retry(TIMEOUT, || foreign.check_ready());
        foreign.write(CREATE).expect("it is ready");
        foreign.stop(Signal::SIGTERM);
        let members = match origin {
            Kind::Dq => vec![Instance::new(rng.percent(50), addresses[0].clone(), None)],
            Kind::C => migrated(&addresses[..2], &mut rng),
        };
        let mut walk = Walk {
            active: Vec::new(),
            idle: Vec::new(),
            observers: Vec::new(),
            unused_addresses: addresses[members.len()..].iter().cloned().collect(),
            members,
            addresses,
            seed,
            rng,
            foreign,
            has_identity: origin == Kind::Dq,
            last_token: 0,
            acknowledged: BTreeSet::new(),
        };
        walk.wait_until_ready();
        if origin == Kind::Dq {
            walk.members[0].write(CREATE).expect("it is ready");
        }
        let identity = testutil::cluster([]).identity_at(&walk.addresses[0]);
        assert_eq!(identity.expect("it runs").is_none(), origin == Kind::C);
        walk
    }

    /// Takes the random steps, and then sees to it that the original member is gone and that all clients have to search.
    pub(crate) fn run(&mut self, default_steps: u64) {
        self.write_through(|walk| &mut walk.idle);
        self.write_through(|walk| &mut walk.active);
        for number in 1..=setting("DQ_WALK_STEPS").unwrap_or(default_steps) {
            let (step, seed) = (self.choose_step(), self.seed);
            let (running, all) = (self.running().count(), self.members.len());
            eprintln!("DQ_SEED={seed}, step {number}: {step:?}, with {running} of {all} running");
            self.take(step);
            self.check();
            self.write_through(|walk| &mut walk.active);
        }
        self.members.iter_mut().for_each(Instance::start);
        self.wait_until_ready();
        if !self.foreign.is_running() {
            let id = self.members[0].id;
            let command = match self.members.len() {
                MEMBERS_MAX => format!("member remove {id}"),
                _ => format!("member replace {id} {}", self.join()),
            };
            self.retire(id, &command);
            self.wait_until_ready();
        }
        let leader = self.status()["leader"].as_u64();
        for member in self.members.iter_mut().filter(|it| Some(it.id) == leader) {
            member.stop(Signal::SIGKILL);
            member.start();
        }
        if !self.has_identity {
            // All the members that an idle client knows may have been replaced.
            self.wait_for_clients(|walk| &mut walk.idle);
        }
        self.write_through(|walk| &mut walk.idle);
        self.write_through(|walk| &mut walk.active);
        self.let_clients_learn();
    }

    /// Checks that a row is in the cluster, and that the other cluster is untouched.
    #[cfg(target_os = "linux")]
    pub(crate) fn assert_stored(&mut self, token: i64) {
        self.acknowledged.insert(token);
        self.check();
    }

    /// Waits until each of these clients has written a row. Those that know none of the members take 30 s, so they take turns.
    fn wait_for_clients(&mut self, which: fn(&mut Walk) -> &mut Vec<Client>) {
        let mut clients = std::mem::take(which(self));
        let mut waiting = Vec::from_iter(clients.iter_mut().zip(self.last_token + 1..));
        self.last_token += waiting.len() as i64;
        retry(2 * TIMEOUT, || {
            waiting.retain_mut(|(client, token)| {
                (client.execute)(&format!("INSERT OR IGNORE INTO t (id) VALUES ({token});"));
                self.assert_foreign_is_untouched(client.name);
                let member = self.running().next().expect("one is running");
                let rows = member.read("SELECT id FROM t");
                let is_stored = rows.is_ok_and(|rows| rows.contains(token));
                self.acknowledged.extend(is_stored.then_some(*token));
                !is_stored
            });
            (waiting.first()).map_or(Ok(()), |(it, _)| Err(format!("{} cannot write", it.name)))
        });
        *which(self) = clients;
    }

    /// Has each of these clients write a row.
    fn write_through(&mut self, which: fn(&mut Walk) -> &mut Vec<Client>) {
        let mut clients = std::mem::take(which(self));
        for Client { name, execute } in &mut clients {
            self.last_token += 1;
            let token = self.last_token;
            let sql = format!("INSERT OR IGNORE INTO t (id) VALUES ({token});");
            let mut attempt = |walk: &Walk| {
                execute(&sql);
                let member = walk.running().next().expect("one is running");
                let rows = member.read("SELECT id FROM t");
                rows.is_ok_and(|rows| rows.contains(&token))
            };
            // The cluster may be electing a leader, or have promoted a member that had just stopped.
            let is_stored = attempt(self) || {
                self.wait_until_ready();
                attempt(self)
            };
            self.assert_foreign_is_untouched(name);
            assert!(is_stored, "{name} cannot write");
            self.acknowledged.insert(token);
        }
        *which(self) = clients;
    }

    fn assert_foreign_is_untouched(&self, who: &str) {
        let foreign = &self.foreign;
        if foreign.is_running() {
            let rows = foreign.read("SELECT id FROM t").expect("it works");
            assert!(rows.is_empty(), "{who} wrote {rows:?} to another cluster");
            let names = cluster_at(&foreign.address).database_names();
            assert_eq!(names.expect("it works"), [b"app"], "after {who}");
        }
    }

    /// Lets the clients hear of a change of members. The walk is faster than any operator.
    fn let_clients_learn(&mut self) {
        self.check();
        let (ids, token) = (
            Vec::from_iter(self.members.iter().map(|it| it.id)),
            self.last_token,
        );
        self.write_through(|walk| &mut walk.active);
        for observer in &mut self.observers {
            observer(&ids, token);
        }
    }

    fn choose_step(&mut self) -> Step {
        let mut steps = vec![Step::Stop, Step::Restart];
        if self.members.len() < MEMBERS_MAX {
            steps.extend([Step::Join, Step::Join, Step::Join, Step::Replace]);
        }
        if self.members.len() > 1 {
            steps.extend([Step::Remove; 2]);
        }
        if !self.members.iter().all(Instance::is_running) {
            steps.push(Step::Repair);
        }
        *self.rng.pick(&steps)
    }

    fn take(&mut self, step: Step) {
        let at = self.rng.below(self.members.len());
        let id = self.members[at].id;
        let signal = *self.rng.pick(&[Signal::SIGTERM, Signal::SIGKILL]);
        match step {
            Step::Join => _ = self.join(),
            Step::Stop => self.members[at].stop(signal),
            Step::Restart => {
                self.members[at].stop(signal);
                self.members[at].start();
            }
            Step::Remove => self.retire(id, &format!("member remove {id}")),
            Step::Replace => {
                let new = self.join();
                self.retire(id, &format!("member replace {id} {new}"));
            }
            Step::Repair => self.repair(),
        }
    }

    fn running(&self) -> impl Iterator<Item = &Instance> {
        self.members.iter().filter(|it| it.is_running())
    }

    fn any_running_address(&mut self) -> String {
        let addresses = Vec::from_iter(self.running().map(|it| it.address.clone()));
        self.rng.pick(&addresses).clone()
    }

    /// Adds a node through any member, and returns its id.
    fn join(&mut self) -> u64 {
        let address = self
            .unused_addresses
            .pop_front()
            .expect("one for each member");
        let new = Instance::new(
            self.rng.percent(50),
            address,
            Some(self.any_running_address()),
        );
        let id = new.id;
        self.members.push(new);
        self.let_clients_learn();
        id
    }

    /// Runs a command that removes a member, and then destroys that member.
    fn retire(&mut self, id: u64, command: &str) {
        let mut server = self.any_running_address();
        retry(TIMEOUT, || {
            let (succeeds, text) = dq_server(command.split(' '))
                .args(["--server", &server])
                .outcome();
            eprintln!("$ {command} --server {server}\n{text}");
            if succeeds {
                return Ok(());
            }
            if let Some((_, voter)) = text.split_once("pass --server ") {
                voter.trim().clone_into(&mut server);
            } else if !self.start_as_advised(&text) {
                // A node that has just started needs a moment, and a stalled one looks stopped.
                let passing = [
                    "wait for",
                    "has just started",
                    "is not following",
                    "start node",
                ];
                assert!(
                    passing.iter().any(|it| text.contains(it)),
                    "no advice: {text}"
                );
            }
            Err(text)
        });
        let at = self.members.iter().position(|it| it.id == id);
        let address = self.members.remove(at.expect("a member")).address.clone();
        if address != self.addresses[0] {
            return self.unused_addresses.push_back(address);
        }
        self.let_clients_learn();
        // A sole member refuses to start if its `--join` leads to another cluster.
        for member in &mut self.members {
            member.join.take_if(|it| *it == address);
        }
        self.foreign.start();
        retry(TIMEOUT, || self.foreign.check_ready());
    }

    fn repair(&mut self) {
        let are_lost = self.rng.percent(50);
        retry(TIMEOUT, || {
            let advice = advice(&self.status());
            eprintln!("{advice}");
            let command = advice
                .split('`')
                .find_map(|it| it.strip_prefix("dq-server "));
            let named = self.members.iter().find(|it| is_to_start(it, &advice));
            match (command, named.map(|it| it.id)) {
                (Some(command), Some(id)) if are_lost && command.starts_with("member") => {
                    self.retire(id, &command.replace("ID", &id.to_string()));
                }
                _ => _ = self.start_as_advised(&advice),
            }
            advice.starts_with("Healthy").then_some(()).ok_or(advice)
        });
        assert!(self.members.iter().all(Instance::is_running));
    }

    /// Starts the nodes that the advice names, and returns whether there are any.
    fn start_as_advised(&mut self, advice: &str) -> bool {
        let mut has_started = false;
        for member in self.members.iter_mut().filter(|it| is_to_start(it, advice)) {
            member.start();
            has_started = true;
        }
        has_started
    }

    fn status(&self) -> Value {
        let all = Vec::from_iter(self.members.iter().map(|it| it.address.as_str())).join(",");
        let (_, json, errors) = dq_server(["status", "--json", "--server", &all]).streams();
        let status = serde_json::from_str(&json).unwrap_or(Value::String(errors));
        if advice(&status).contains("dq-server recover") {
            let are_all_up = self.members.iter().all(Instance::is_running);
            assert!(status["leader"].is_null() && !are_all_up, "{status}");
        }
        status
    }

    /// Waits until the running instances are ready. Others are started only if the cluster cannot work without them.
    fn wait_until_ready(&mut self) {
        if self.running().next().is_none() {
            self.members[0].start();
        }
        retry(TIMEOUT, || {
            let status = self.status();
            if !has_majority(&status) && self.start_as_advised(&advice(&status)) {
                eprintln!("{}", advice(&status));
            }
            let listed = status["members"].as_array().into_iter().flatten();
            let listed = listed.filter_map(|it| it["id"].as_u64());
            if !has_majority(&status) || !listed.eq(self.members.iter().map(|it| it.id)) {
                return Err(status.to_string());
            }
            self.running().try_for_each(|it| {
                it.check_ready()
                    .map_err(|error| format!("node {}: {error}\n{status}", it.id))
            })
        });
    }

    fn write_and_read_everywhere(&mut self) -> Result<()> {
        for member in self.members.iter().filter(|it| it.is_running()) {
            let named = |error| format!("node {}: {error}", member.id);
            self.last_token += 1;
            member
                .write(&format!("INSERT INTO t (id) VALUES ({})", self.last_token))
                .map_err(named)?;
            self.acknowledged.insert(self.last_token);
            let rows = BTreeSet::from_iter(member.read("SELECT id FROM t").map_err(named)?);
            let missing = Vec::from_iter(self.acknowledged.difference(&rows));
            assert!(missing.is_empty(), "node {} lacks {missing:?}", member.id);
        }
        Ok(())
    }

    fn check(&mut self) {
        self.wait_until_ready();
        if let Err(error) = self.write_and_read_everywhere() {
            // The leader may have promoted a member that had just stopped.
            let status = self.status();
            assert!(!has_majority(&status), "{error}\n{status}");
            self.wait_until_ready();
            self.write_and_read_everywhere()
                .expect("it has a majority again");
        }
        self.assert_foreign_is_untouched("a node");
    }
}

/// Creates a cluster of C dqlite with the table, and switches its nodes to dq.
fn migrated(addresses: &[String], rng: &mut Rng) -> Vec<Instance> {
    let start = |(id, address): (u64, &String)| {
        let mut options = Options::default().id(id);
        options.address = Some(address.clone());
        testutil::start(Kind::C, options)
    };
    let servers = Vec::from_iter((1..).zip(addresses).map(start));
    testutil::add_voters(&testutil::cluster(&servers), &servers[1..]);
    testutil::pool(&servers, "app").run(CREATE);
    let migrate = |server| Instance::migrate(rng.percent(50), server);
    servers.into_iter().map(migrate).collect()
}

fn cluster_at(address: &str) -> Cluster<'static> {
    Cluster::new(patient(), MemStore::new([address]))
}

fn advice(status: &Value) -> String {
    status["advice"].as_str().unwrap_or_default().to_owned()
}

fn has_majority(status: &Value) -> bool {
    !status["leader"].is_null() && !status["voters_that_may_fail"].is_null()
}

fn is_to_start(member: &Instance, advice: &str) -> bool {
    let name = format!("node {} at {}", member.id, member.address);
    !member.is_running() && advice.contains("start ") && advice.contains(&name)
}

fn walk_from(origin: Kind, default_steps: u64) {
    let mut walk = Walk::start(origin);
    clients::add(&mut walk);
    walk.run(default_steps);
}

#[test]
fn advice_keeps_a_changing_cluster_working() {
    walk_from(Kind::Dq, 8);
}

#[test]
#[ignore = "needs C dqlite"]
fn advice_keeps_a_cluster_from_c_dqlite_working() {
    if Kind::C.available_or_skip() {
        walk_from(Kind::C, 4);
    }
}
