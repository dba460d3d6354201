//! What the clients of a process know about their cluster: its members, and how to tell it from other clusters.
//!
//! An address says little, since it can pass to another cluster once its member has been removed. So every new
//! connection begins with a [`Greeting`], which the roster has to [admit](Roster::admit).
//!
//! A node's clients never leave its cluster. For other clients, the cluster is the one that has served them, and they
//! follow it through a recovery. A recovered node may also be a test copy, so they first ask all known addresses whether
//! the original is still running. `proto-spec/identity.md` has the rules.

mod absence;
mod choice;

use std::any::Any;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, mpsc};
use std::time::{Duration, Instant};
use std::{fmt, io};

use dq_os::lock;
use dq_os::signals::spawn;
use dq_wire::header::{identity_succeeds, is_identity};
use dq_wire::{Request, Response, Role};

use self::absence::Absence;
use crate::cluster::protocol_error;
use crate::config::Config;
use crate::conn::Conn;
use crate::error::{Error, ErrorKind, Result};
use crate::leader::deadline;
use crate::names::OldAddresses;
use crate::obstacle::Obstacle;
use crate::store::{MemStore, Member, NodeStore};

/// The high and low 64 bits of a cluster's identity.
pub type Identity = [u64; 2];

/// What `recover` starts from if a cluster has no identity.
const NO_IDENTITY: Identity = [0x6471 << 48, 0];

/// The pause between two surveys. A search meets the same foreign node in each of its rounds.
const SURVEY_INTERVAL: Duration = Duration::from_millis(250);

/// How long a survey waits. After a recovery, the lost machines are silent, and every new child process has to ask them.
const SURVEY_TIMEOUT: Duration = Duration::from_millis(500);

/// How often the members are checked for lookups that are due.
const LOOK_AHEAD_INTERVAL: Duration = Duration::from_millis(250);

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
    /// Locked for as long as the given addresses are being asked, and before `state`.
    poll: Mutex<choice::Poll>,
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
    /// The addresses that the client was started with.
    seeds: Vec<Member>,
    /// When the cluster last served a new connection. Before the first time, the members are only places to search.
    served: Option<Instant>,
    /// The servers that may take the cluster's place, according to a survey since then.
    successors: Vec<Greeting>,
    /// Set while every survey finds the cluster gone, and another that could take its place.
    absence: Option<Absence>,
    /// When a server last listed the members.
    refreshed: Option<Instant>,
    /// When the members were last passed to [`Names::look_ahead`](crate::names::Names::look_ahead), unless they have changed since.
    looked_ahead: Option<Instant>,
    is_unsaved: bool,
    is_surveying: bool,
    surveyed: Option<Instant>,
    report: Option<fn(&str)>,
}

/// What a server says about its cluster.
#[derive(Debug, Clone)]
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
    /// The server will be asked for reads, but may be unable to serve any.
    Untried,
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

    /// Reads the cluster in a [`Roster::identity_text`].
    fn parse(text: &str) -> Option<Greeting> {
        let (identity, rest) = text.split_once(';').unwrap_or((text, ""));
        let member = |entry: &str| {
            let (id, address) = entry.split_once('=')?;
            Some(Member {
                id: id.parse().ok()?,
                address: address.to_owned(),
                role: Role::Voter,
            })
        };
        let number = u128::from_str_radix(identity, 16).ok()?;
        let high = (number >> 64) as u64;
        Some(Greeting {
            members: rest.split(';').filter_map(member).collect(),
            identity: is_identity(high).then_some([high, number as u64]),
            is_c: false,
        })
    }

    fn lists(&self, member: &Member) -> bool {
        (self.members.iter()).any(|it| it.id == member.id && it.address == member.address)
    }

    fn count_addresses(&self, of: &[Member]) -> usize {
        let is_among = |it: &&Member| of.iter().any(|other| other.address == it.address);
        self.members.iter().filter(is_among).count()
    }

    /// A new cluster gets its identity only with its first write or its second member.
    pub(crate) fn is_new(&self) -> bool {
        self.identity.is_none() && self.members.len() == 1 && !self.is_c
    }

    /// Returns whether the server can be part of the cluster with this identity and these members.
    fn may_belong_to(&self, identity: Option<Identity>, members: &[Member]) -> bool {
        let mut known = members.iter().filter(|it| it.id != 0).peekable();
        match (identity, self.identity) {
            (Some(ours), Some(theirs)) => ours == theirs,
            (Some(_), None) if self.is_new() => false,
            (None, Some(_)) if self.members.len() == 1 => known.all(|it| self.lists(it)),
            _ if self.members.is_empty() || known.peek().is_none() => true,
            _ => known.any(|it| self.lists(it)),
        }
    }

    fn is_recovery_of(&self, former: Option<Identity>) -> bool {
        (self.identity).is_some_and(|it| identity_succeeds(it, former.unwrap_or(NO_IDENTITY)))
    }
}

/// How well a server has shown that its cluster is the client's own in a later form.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Claim {
    Strong,
    /// All members may have been replaced while the client was idle. It may also be a stranger.
    Weak,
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
        let shared = (&store as &dyn Any).downcast_ref().cloned();
        shared.unwrap_or_else(|| Roster::from(Source::Saved(Box::new(store))))
    }

    /// Returns `store` if it is a roster, and otherwise one that only reads it.
    pub(crate) fn given_by(store: impl NodeStore + 'static) -> Roster {
        let shared = (&store as &dyn Any).downcast_ref().cloned();
        shared.unwrap_or_else(|| Roster::from(Source::Given(Box::new(store))))
    }

    fn from(source: Source) -> Roster {
        let (state, poll) = Default::default();
        Roster(Arc::new(Inner {
            source,
            state,
            poll,
        }))
    }

    /// Returns the addresses to start another process with: the given ones, followed by the other members.
    ///
    /// # Errors
    /// The node store cannot be read.
    pub fn addresses(&self) -> Result<Vec<String>> {
        let mut seen = BTreeSet::new();
        let all = self.get()?.into_iter().map(|it| it.address);
        Ok(all.filter(|it| seen.insert(it.clone())).collect())
    }

    /// Describes the cluster, if there is one yet, for [`Roster::inherit`], as `IDENTITY;ID=ADDRESS;…`.
    pub fn identity_text(&self) -> String {
        let ([high, low], state) = (self.identity().unwrap_or_default(), self.state());
        let entry = |it: &Member| format!(";{}={}", it.id, it.address);
        let members = String::from_iter(state.latest().iter().map(entry));
        let text = |_| format!("{high:016x}{low:016x}{members}");
        state.served.map(text).unwrap_or_default()
    }

    /// Continues with the cluster that another process has reached. Other text has no effect, and neither has a cluster
    /// whose members are not all among the given addresses: this process has then been pointed at another one.
    pub fn inherit(&self, text: &str) {
        let given = self.given().unwrap_or_default();
        let is_given = |it: &Member| given.iter().any(|other| other.address == it.address);
        if let Some(cluster) = Greeting::parse(text).filter(|it| it.members.iter().all(is_given)) {
            let mut state = self.state();
            state.identity = cluster.identity;
            (state.from_leader, state.served) = (cluster.members, Some(Instant::now()));
        }
    }

    /// Reports a recovery through this function, for a process that has no log.
    pub fn report_with(&self, report: fn(&str)) {
        self.state().report = Some(report);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0.state)
    }

    pub(crate) fn is_of_node(&self) -> bool {
        matches!(self.0.source, Source::Node(_))
    }

    pub(crate) fn identity(&self) -> Option<Identity> {
        match &self.0.source {
            Source::Node(node) => node.identity(),
            _ => self.state().identity,
        }
    }

    /// Returns whether the client has a cluster yet. Until then, it admits any server that its addresses do not outvote.
    pub(crate) fn has_cluster(&self) -> bool {
        self.identity().is_some() || self.state().served.is_some()
    }

    /// A client can use old addresses once it has a cluster to recognise.
    pub(crate) fn old_addresses(&self) -> OldAddresses {
        if self.has_cluster() {
            OldAddresses::Accept
        } else {
            OldAddresses::Refuse
        }
    }

    /// Connects to a server, if need be at its last known IP address.
    ///
    /// There it accepts only its own cluster, and not even a recovery, since no name server has led the client there.
    pub(crate) fn connect(
        &self,
        config: &Config,
        address: &str,
        dial_timeout: Duration,
        timeout: Option<Duration>,
    ) -> Result<Conn> {
        let old = self.old_addresses();
        let mut conn = Conn::connect_with(config, address, old, dial_timeout, timeout)?;
        if conn.is_at_old_address() && !self.recognises(&Greeting::ask(&mut conn)?) {
            let message = format!("{address}: its last known IP address {FOREIGN}");
            return Err(Error::new(ErrorKind::Io, message));
        }
        Ok(conn)
    }

    /// Returns whether a server shows that it belongs to the client's cluster.
    fn recognises(&self, server: &Greeting) -> bool {
        let members = match &self.0.source {
            Source::Node(node) => node.members().unwrap_or_default(),
            _ => self.state().members(),
        };
        match self.identity().zip(server.identity) {
            Some((ours, theirs)) => ours == theirs,
            None => {
                server.may_belong_to(self.identity(), &members)
                    && members.iter().any(|it| server.lists(it))
            }
        }
    }

    /// Has the members' names looked up now and then, so that a failover needs no name server.
    pub(crate) fn look_ahead(&self, config: &Config) {
        // A node does that for its clients, and a tunnel resolves names by itself.
        if self.is_of_node() || config.tunnel.is_some() {
            return;
        }
        let mut state = self.state();
        if (state.looked_ahead).is_some_and(|at| at.elapsed() < LOOK_AHEAD_INTERVAL) {
            return;
        }
        state.looked_ahead = Some(Instant::now());
        let members = state.latest().to_vec();
        drop(state);
        (config.names).look_ahead(members.iter().map(|it| it.address.as_str()));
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
        let refreshed = &mut self.state().refreshed;
        let due = refreshed.as_mut().filter(|at| at.elapsed() >= interval);
        due.map(|at| *at = Instant::now()).is_some()
    }

    /// Returns whether a server may be used, and if so, learns from it.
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
        if contact != Contact::Passing && self.is_outvoted(config, address, greeting) {
            return false;
        }
        let mut state = self.state();
        let is_admitted = state.admit(address, greeting, contact);
        if is_admitted || !state.is_survey_due() || state.claim_of(greeting).is_none() {
            drop(state);
            self.look_ahead(config);
            return is_admitted;
        }
        state.is_surveying = true;
        drop(state);
        // If the caller did not wait for this, it would go on to wait for the lost machines, one by one.
        self.survey(config, greeting.clone());
        self.state().admit(address, greeting, contact)
    }

    /// Returns what a server that was not admitted means for the client.
    pub(crate) fn obstacle(&self, server: &Greeting) -> Obstacle {
        let state = self.state();
        if state.served.is_some() && state.is_in_place(server) {
            Obstacle::ClusterReplaced
        } else {
            Obstacle::OtherCluster
        }
    }

    /// Returns the end of an error that says that only other clusters have responded.
    pub(crate) fn advice(&self) -> &'static str {
        match self.0.source {
            Source::Node(_) => "",
            _ if self.has_cluster() => {
                ". A client or proxy stays with the cluster that has served it. If that one has been replaced on purpose, as by \
                 a restore into a new cluster, restart the client or proxy"
            }
            _ => ". The given addresses lead to different clusters: list the members of only one",
        }
    }

    /// Asks all known addresses, and notes which servers may take the cluster's place.
    fn survey(&self, config: &Config, met: Greeting) {
        let timeout = config.probe_timeout().min(SURVEY_TIMEOUT);
        let (began, members) = (Instant::now(), self.state().members());
        let greet = |known| {
            self.greet_all(config, timeout, &[known, members].concat())
                .ok()
        };
        let servers = self.get().ok().and_then(greet);
        let mut state = self.state();
        (state.is_surveying, state.surveyed) = (false, Some(Instant::now()));
        if let Some(mut servers) = servers.filter(|_| state.served < Some(began)) {
            // A spare lists no members, and can neither serve nor bring its cluster back.
            servers.retain(|it| !it.members.is_empty());
            servers.push(met);
            state.choose_successors(&servers, began);
        }
    }

    /// Greets all servers at once, and returns those that respond. An error means that one could not be asked.
    fn greet_all(
        &self,
        config: &Config,
        timeout: Duration,
        servers: &[Member],
    ) -> io::Result<Vec<Greeting>> {
        let (sender, responses) = mpsc::channel();
        let addresses = BTreeSet::from_iter(servers.iter().map(|it| it.address.as_str()));
        // The lookups run side by side, and share one timeout.
        config.names.look_ahead(addresses.iter().copied());
        let (until, old) = (deadline(timeout), self.old_addresses());
        for address in addresses
            .into_iter()
            .flat_map(|it| config.names.endpoints(it, until, old))
        {
            let (roster, config, respond) = (self.clone(), config.clone(), sender.clone());
            spawn("dq-client-probe", move || {
                // The caller receives until every sender is gone, so this cannot fail while it needs the response.
                let _ = respond.send(roster.greet(&config, &address, timeout));
            })?;
        }
        drop(sender);
        Ok(responses.into_iter().flatten().collect())
    }

    fn greet(&self, config: &Config, address: &str, timeout: Duration) -> Result<Greeting> {
        Greeting::ask(&mut self.connect(config, address, timeout, Some(timeout))?)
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
        if state.seeds.is_empty() {
            state.seeds.clone_from(&all);
        }
        all.extend(match self.0.source {
            // Every member in the store may have left the cluster since its last update.
            Source::Saved(_) => state.seeds.clone(),
            _ => state.members(),
        });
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

    fn includes(&self, server: &Greeting) -> bool {
        self.served.is_none() || server.may_belong_to(self.identity, &self.members())
    }

    fn admit(&mut self, address: &str, server: &Greeting, contact: Contact) -> bool {
        if !self.includes(server) {
            let is_part_of = |it: &Greeting| server.may_belong_to(it.identity, &it.members);
            let is_successor =
                (self.successors.iter()).any(|it| is_part_of(it) && self.has_ended(it));
            if !is_successor || matches!(contact, Contact::Untried | Contact::Passing) {
                return is_successor;
            }
            let text = format!(
                "the cluster has been recovered or has new members: continuing at {address}"
            );
            self.report.unwrap_or(|text| log::warn!("{text}"))(&text);
            (self.identity, self.from_leader) = (None, Vec::new());
        }
        self.learn(server, contact);
        true
    }

    /// Returns whether a server's cluster is where the client's own should be: at a member's address, at a given one, or
    /// behind a name that never was a member's, such as that of a service. An outdated name leads to none of those.
    fn is_in_place(&self, server: &Greeting) -> bool {
        let is_seed = |it: &Member| self.seeds.iter().any(|seed| seed.address == it.address);
        server.count_addresses(self.latest()) > 0
            || server.members.iter().any(is_seed)
            || !self.latest().iter().any(is_seed)
    }

    /// Returns how a server's cluster may have come from the client's. Without a claim, it is never admitted.
    fn claim_of(&self, server: &Greeting) -> Option<Claim> {
        if server.is_recovery_of(self.identity) {
            return Some(Claim::Strong);
        } else if server.members.is_empty() || !self.is_in_place(server) {
            return None;
        }
        let (members, has_address) = (self.latest(), server.count_addresses(self.latest()) > 0);
        let has_id = |it: &Member| server.members.iter().any(|other| other.id == it.id);
        let count = |[lineage, rest]: Identity| (lineage, rest >> 48);
        match (self.identity, server.identity) {
            // The recovery has been repeated, from a saved copy or on another node.
            (Some(ours), Some(theirs)) if ours != theirs && count(ours) == count(theirs) => {
                Some(Claim::Strong)
            }
            (Some(_), _) => None,
            // The client's leaders ran C dqlite, and did not tell the identity.
            (None, Some(_)) if members.iter().any(|it| server.lists(it)) => Some(Claim::Strong),
            // The client has met its cluster before that had an identity.
            (None, Some(_)) => {
                let is_given = server.count_addresses(&self.seeds) > 0;
                (members.len() == 1 && is_given && !has_address).then_some(Claim::Weak)
            }
            // A node has started without its data.
            (None, None) if server.is_new() && !members.iter().any(has_id) => None,
            (None, None) if has_address => Some(Claim::Strong),
            (None, None) => Some(Claim::Weak),
        }
    }

    /// Notes which of the servers that have responded to a survey may take the cluster's place.
    fn choose_successors(&mut self, servers: &[Greeting], began: Instant) {
        let successors = servers.iter().filter(|it| self.yields_to(it, servers));
        self.successors = successors.cloned().collect();
        let absence = Absence::after_survey(self.absence, began, Instant::now());
        self.absence = (!self.successors.is_empty()).then_some(absence);
    }

    /// Returns whether the cluster has ended, given one of its successors. With a weak claim, only time can show it.
    fn has_ended(&self, successor: &Greeting) -> bool {
        self.claim_of(successor) == Some(Claim::Strong)
            || self.absence.is_some_and(|it| it.is_final(Instant::now()))
    }

    /// Returns whether the cluster of `other` may take this one's place, while these servers respond.
    fn yields_to(&self, other: &Greeting, servers: &[Greeting]) -> bool {
        // A node whose own member has gone on without it is left over.
        let is_apart = |server: &Greeting| !other.members.iter().any(|it| server.lists(it));
        self.claim_of(other).is_some()
            && !servers.iter().any(|it| self.includes(it) && is_apart(it))
    }

    fn learn(&mut self, greeting: &Greeting, contact: Contact) {
        if contact == Contact::Passing || greeting.members.is_empty() {
            return;
        }
        if contact != Contact::Untried {
            self.identity = self.identity.or(greeting.identity);
            (self.served, self.successors) = (Some(Instant::now()), Vec::new());
            self.absence = None;
        }
        self.refreshed = Some(Instant::now());
        if self.latest() != greeting.members {
            (self.is_unsaved, self.looked_ahead) = (true, None);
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
