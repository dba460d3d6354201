//! What the clients of a process know about their cluster: its members, and how to tell it from other clusters.
//!
//! An address says little, since it can pass to another cluster once its member has been removed. So every new
//! connection begins with a [`Greeting`], which the roster has to [admit](Roster::admit).
//!
//! A node's clients never leave its cluster. Other clients cannot tell a rebuilt or recovered cluster from a foreign one
//! by looking at it, so they ask all known addresses, and move only if their own cluster has vanished. That happens in the
//! background, while the caller goes on searching as it would during an election. `proto-spec/identity.md` has the rules.

use std::any::Any;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, mpsc};
use std::time::{Duration, Instant};
use std::{fmt, io};

use dq_wire::header::{identity_succeeds, is_identity};
use dq_wire::{Request, Response, Role};

use crate::address::endpoints;
use crate::cluster::protocol_error;
use crate::config::Config;
use crate::conn::Conn;
use crate::error::Result;
use crate::lock;
use crate::store::{MemStore, Member, NodeStore};

/// The high and low 64 bits of a cluster's identity.
pub type Identity = [u64; 2];

/// The pause between two surveys. A search meets the same foreign node in each of its rounds.
const SURVEY_INTERVAL: Duration = Duration::from_millis(250);

/// What an error says about a node that is not admitted, after its address.
pub(crate) const FOREIGN: &str = "belongs to another cluster";

/// The members and the identity of one cluster. Clients that are given clones of it as their node store share what any of
/// them learns.
#[derive(Clone)]
pub struct Roster(Arc<Inner>);

/// A node in this process.
pub trait LocalNode: Send + Sync {
    /// Returns the addresses to ask. Those that the node knows to be members have their ids.
    ///
    /// # Errors
    /// The node has stopped.
    fn members(&self) -> Result<Vec<Member>>;

    /// Returns the identity of the node's cluster, if it has one.
    fn identity(&self) -> Option<Identity>;
}

struct Inner {
    source: Source,
    state: Mutex<State>,
}

enum Source {
    /// Addresses that stay as they are, and come before the members.
    Given(Box<dyn NodeStore>),
    /// An application's store, which decides where to search, and in which the members are saved.
    Saved(Box<dyn NodeStore>),
    Node(Box<dyn LocalNode>),
}

#[derive(Default)]
struct State {
    identity: Option<Identity>,
    /// The members according to the last leader.
    from_leader: Vec<Member>,
    /// The members according to another node, since then. It may have been removed, so it cannot overrule the leader.
    from_follower: Vec<Member>,
    /// What a [`Source::Saved`] held when it was first read.
    seeds: Vec<Member>,
    /// When a server last listed the members.
    refreshed: Option<Instant>,
    is_unsaved: bool,
    is_surveying: bool,
    surveyed: Option<Instant>,
    report: Option<fn(&str)>,
}

/// What a server says about its cluster.
#[derive(Clone)]
pub(crate) struct Greeting {
    /// Empty if it has not joined one.
    pub(crate) members: Vec<Member>,
    pub(crate) identity: Option<Identity>,
    /// The server is known to run C dqlite.
    pub(crate) is_c: bool,
}

/// How a connection that is admitted will be used.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Contact {
    Leader,
    /// A member that serves reads.
    Follower,
    /// The server is only asked for the way to the leader.
    Passing,
}

impl Greeting {
    /// Any server answers these immediately, so they can be pipelined with another request at no cost.
    const REQUESTS: [Request<'static>; 2] = [Request::Cluster { format: 1 }, Request::Identity];

    pub(crate) fn ask(conn: &mut Conn) -> Result<Greeting> {
        conn.send_all(&Greeting::REQUESTS)?;
        Greeting::receive(conn)
    }

    /// Also sends LEADER, whose response the caller has to receive. It comes last, because a node that is stopping may
    /// answer nothing after it.
    pub(crate) fn ask_with_leader(conn: &mut Conn) -> Result<Greeting> {
        let [members, identity] = Greeting::REQUESTS;
        conn.send_all(&[members, identity, Request::Leader])?;
        Greeting::receive(conn)
    }

    fn receive(conn: &mut Conn) -> Result<Greeting> {
        let Response::Servers { list } = conn.receive()?.response else {
            return Err(protocol_error());
        };
        // A member that cannot be dialled must not cut the client off from the others.
        let members = list.iter().flat_map(crate::cluster::member).collect();
        let identity = match conn.receive_unless_refused()? {
            Some(Response::Metadata {
                failure_domain: high,
                weight: low,
            }) => is_identity(high).then_some([high, low]),
            _ => None,
        };
        Ok(Greeting {
            members,
            identity,
            is_c: false,
        })
    }

    fn lists_any(&self, members: &[Member]) -> bool {
        let is_listed = |member: &Member| {
            (self.members.iter()).any(|it| it.id == member.id && it.address == member.address)
        };
        members.iter().any(is_listed)
    }

    fn has_any_address_of(&self, members: &[Member]) -> bool {
        let is_listed =
            |member: &Member| self.members.iter().any(|it| it.address == member.address);
        members.iter().any(is_listed)
    }

    /// Returns whether the server can be part of the cluster with this identity and these members.
    fn may_belong_to(&self, identity: Option<Identity>, members: &[Member]) -> bool {
        match (identity, self.identity) {
            (Some(ours), Some(theirs)) => ours == theirs,
            // A new cluster gets its identity only with its first write or its second member.
            (Some(_), None) if self.members.len() == 1 && !self.is_c => false,
            _ => {
                let is_unknown = members.iter().all(|it| it.id == 0);
                is_unknown || self.members.is_empty() || self.lists_any(members)
            }
        }
    }

    fn succeeds(&self, former: Identity) -> bool {
        (self.identity).is_some_and(|identity| identity_succeeds(identity, former))
    }
}

impl Roster {
    /// Returns a roster that starts from these addresses.
    pub fn new<A: Into<String>>(addresses: impl IntoIterator<Item = A>) -> Roster {
        Roster::from(Source::Given(Box::new(MemStore::new(addresses))))
    }

    /// Returns a roster for the clients of a node.
    pub fn of_node(node: impl LocalNode + 'static) -> Roster {
        Roster::from(Source::Node(Box::new(node)))
    }

    /// Returns `store` if it is a roster, and otherwise one that saves the members in it.
    pub(crate) fn saved_in(store: impl NodeStore + 'static) -> Roster {
        Roster::shared_or(store, Source::Saved)
    }

    /// Returns `store` if it is a roster, and otherwise one that only reads it.
    pub(crate) fn given_by(store: impl NodeStore + 'static) -> Roster {
        Roster::shared_or(store, Source::Given)
    }

    fn shared_or(
        store: impl NodeStore + 'static,
        source: fn(Box<dyn NodeStore>) -> Source,
    ) -> Roster {
        match (&store as &dyn Any).downcast_ref::<Roster>() {
            Some(roster) => roster.clone(),
            None => Roster::from(source(Box::new(store))),
        }
    }

    fn from(source: Source) -> Roster {
        let state = Mutex::default();
        Roster(Arc::new(Inner { source, state }))
    }

    /// Returns the addresses to start another process with: the given ones, followed by the other members.
    ///
    /// # Errors
    /// The node store cannot be read.
    pub fn addresses(&self) -> Result<Vec<String>> {
        let mut addresses = Vec::new();
        for Member { address, .. } in self.get()? {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        Ok(addresses)
    }

    /// Returns the cluster's identity and members for [`Roster::inherit`] in another process, as `IDENTITY;ID=ADDRESS;…`.
    /// It is empty if no identity is known.
    pub fn identity_text(&self) -> String {
        let entry = |it: &Member| format!(";{}={}", it.id, it.address);
        let members = String::from_iter(self.state().latest().iter().map(entry));
        let text = |[high, low]: Identity| format!("{high:016x}{low:016x}{members}");
        self.identity().map(text).unwrap_or_default()
    }

    /// Continues with the cluster that another process has reached. Other text has no effect, and neither has a cluster
    /// whose members are not all among the given addresses: this process has then been pointed at another one.
    pub fn inherit(&self, text: &str) {
        let (identity, members) = text.split_once(';').unwrap_or((text, ""));
        let member = |entry: &str| {
            let (id, address) = entry.split_once('=')?;
            Some(Member {
                id: id.parse().ok()?,
                address: address.to_owned(),
                role: Role::Voter,
            })
        };
        let members = Vec::from_iter(members.split(';').filter_map(member));
        let given = self.given().unwrap_or_default();
        let is_given = |it: &Member| given.iter().any(|other| other.address == it.address);
        if let Ok(number) = u128::from_str_radix(identity, 16)
            && members.iter().all(is_given)
            && is_identity((number >> 64) as u64)
        {
            let mut state = self.state();
            state.identity = Some([(number >> 64) as u64, number as u64]);
            state.from_leader = members;
        }
    }

    /// Reports a move to another cluster through this function, for a process that has no log.
    pub fn report_with(&self, report: fn(&str)) {
        self.state().report = Some(report);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0.state)
    }

    pub(crate) fn identity(&self) -> Option<Identity> {
        match &self.0.source {
            Source::Node(node) => node.identity(),
            _ => self.state().identity,
        }
    }

    /// Returns the addresses that come first, whatever the members are.
    pub(crate) fn given(&self) -> Result<Vec<Member>> {
        match &self.0.source {
            Source::Given(store) | Source::Saved(store) => store.get(),
            Source::Node(node) => node.members(),
        }
    }

    /// Returns the number of members in the latest list, or 0 before the first one.
    pub(crate) fn member_count(&self) -> usize {
        self.state().latest().len()
    }

    /// Returns whether the members are due to be asked for again, which the caller then has to do.
    pub(crate) fn take_refresh(&self, interval: Duration) -> bool {
        let mut state = self.state();
        let due = state
            .refreshed
            .as_mut()
            .filter(|at| at.elapsed() >= interval);
        due.map(|at| *at = Instant::now()).is_some()
    }

    /// Returns whether a server may be used, and if so, learns from it. Otherwise it starts to find out whether the
    /// server's cluster has replaced this one, so that a later attempt may succeed.
    pub(crate) fn admit(
        &self,
        config: &Config,
        address: &str,
        greeting: &Greeting,
        contact: Contact,
    ) -> bool {
        if let Source::Node(node) = &self.0.source {
            // The callers find out soon enough that the node has stopped.
            let members = node.members().unwrap_or_default();
            let belongs = greeting.may_belong_to(node.identity(), &members);
            if belongs {
                self.state().learn(greeting, contact);
            }
            return belongs;
        }
        let mut state = self.state();
        let ours = state.identity;
        match ours.filter(|_| !greeting.may_belong_to(ours, &state.members())) {
            None => {
                state.learn(greeting, contact);
                return true;
            }
            Some(ours) if state.is_survey_due() && !greeting.members.is_empty() => {
                let (roster, config) = (self.clone(), config.clone());
                let (address, greeting) = (address.to_owned(), greeting.clone());
                let survey = move || roster.move_if_vanished(&config, ours, &address, &greeting);
                state.is_surveying = spawn(survey).is_ok();
            }
            Some(_) => {}
        }
        false
    }

    /// Moves to the cluster of the server at `address`, if that has taken the place of `ours`.
    fn move_if_vanished(&self, config: &Config, ours: Identity, address: &str, other: &Greeting) {
        let is_replaced = self.is_replaced(config, ours, other);
        let mut state = self.state();
        (state.is_surveying, state.surveyed) = (false, Some(Instant::now()));
        if !is_replaced {
            return;
        }
        (state.identity, state.from_leader) = (None, Vec::new());
        state.learn(other, Contact::Follower);
        let how = if other.succeeds(ours) {
            "has been recovered"
        } else {
            "no longer responds"
        };
        let message = format!("the cluster {how}: continuing with the new cluster at {address}");
        match state.report {
            Some(report) => report(&message),
            None => log::warn!("{message}"),
        }
    }

    fn is_replaced(&self, config: &Config, ours: Identity, other: &Greeting) -> bool {
        let Ok(known) = self.get() else {
            return false;
        };
        let (members, latest, seeds) = {
            let state = self.state();
            (
                state.members(),
                state.latest().to_vec(),
                state.seeds.clone(),
            )
        };
        let given = match self.0.source {
            Source::Saved(_) => &seeds,
            _ => &known,
        };
        let is_recovery = other.succeeds(ours);
        // A cluster at an address that ours has given up was not rebuilt from it, however long ours is down. An address
        // that neither of them lists, such as the name of a service, says nothing.
        let is_elsewhere = !latest.is_empty()
            && !other.has_any_address_of(&latest)
            && other.has_any_address_of(given);
        if is_elsewhere && !is_recovery {
            return false;
        }
        let addresses = known.iter().chain(&members).map(|it| it.address.clone());
        let remains = |server: Greeting| {
            let has_joined = server.identity.is_some() || !server.members.is_empty();
            // A node whose own member has been recovered is left over, and stops once it notices.
            let is_left_over = is_recovery && server.lists_any(&other.members);
            has_joined && server.may_belong_to(Some(ours), &members) && !is_left_over
        };
        !survey(config, addresses.collect()).any(|asked| asked.is_err() || asked.is_ok_and(remains))
    }

    /// Saves the members in the application's store if they have changed. With `always`, it does so in any case.
    pub(crate) fn save(&self, always: bool) -> Result<()> {
        let Source::Saved(store) = &self.0.source else {
            return Ok(());
        };
        let mut state = self.state();
        if !std::mem::take(&mut state.is_unsaved) && !always {
            return Ok(());
        }
        let members = state.latest().to_vec();
        // The store may block.
        drop(state);
        store.set(&members)
    }
}

impl NodeStore for Roster {
    fn get(&self) -> Result<Vec<Member>> {
        let mut all = self.given()?;
        let mut state = self.state();
        if let Source::Saved(_) = self.0.source {
            // Every member in the store may have left the cluster since its last update.
            if state.seeds.is_empty() {
                state.seeds.clone_from(&all);
            }
            all.extend(state.seeds.iter().cloned());
        } else {
            all.extend(state.members());
        }
        Ok(all)
    }

    fn set(&self, members: &[Member]) -> Result<()> {
        let mut state = self.state();
        (state.from_leader, state.from_follower) = (members.to_vec(), Vec::new());
        drop(state);
        self.save(true)
    }
}

impl fmt::Debug for Roster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Roster").finish_non_exhaustive()
    }
}

impl State {
    fn members(&self) -> Vec<Member> {
        [&self.from_leader[..], &self.from_follower].concat()
    }

    fn latest(&self) -> &[Member] {
        if self.from_follower.is_empty() {
            &self.from_leader
        } else {
            &self.from_follower
        }
    }

    fn learn(&mut self, greeting: &Greeting, contact: Contact) {
        if contact == Contact::Passing || greeting.members.is_empty() {
            return;
        }
        self.identity = self.identity.or(greeting.identity);
        self.refreshed = Some(Instant::now());
        if self.latest() != greeting.members {
            self.is_unsaved = true;
            let ids = Vec::from_iter(greeting.members.iter().map(|it| it.id));
            log::debug!("the members are {ids:?}");
        }
        if contact == Contact::Leader {
            self.from_leader.clone_from(&greeting.members);
            self.from_follower.clear();
        } else {
            self.from_follower.clone_from(&greeting.members);
        }
    }

    fn is_survey_due(&self) -> bool {
        !self.is_surveying && (self.surveyed).is_none_or(|at| at.elapsed() >= SURVEY_INTERVAL)
    }
}

/// Greets all servers at once, and yields those that respond. An error means that one could not be asked.
fn survey(
    config: &Config,
    addresses: BTreeSet<String>,
) -> impl Iterator<Item = io::Result<Greeting>> + use<> {
    let (sender, responses) = mpsc::channel();
    // Sending fails once the caller has heard enough.
    for address in addresses.iter().flat_map(|it| endpoints(it)) {
        let (config, respond) = (config.clone(), sender.clone());
        let ask = move || {
            let timeout = config.probe_timeout();
            let conn = Conn::connect(&config, &address, timeout, Some(timeout));
            if let Ok(greeting) = conn.and_then(|mut conn| Greeting::ask(&mut conn)) {
                let _ = respond.send(Ok(greeting));
            }
        };
        if let Err(error) = spawn(ask) {
            let _ = sender.send(Err(error));
        }
    }
    responses.into_iter()
}

fn spawn(work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    crate::signals::spawn("dq-client-probe", work)
}
