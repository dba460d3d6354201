//! What the clients of a process know about their cluster: its members, and how to tell it from other clusters.
//!
//! An address says little, since it can pass to another cluster once its member has been removed. So every new
//! connection begins with a [`Greeting`], which the roster has to [admit](Roster::admit).
//!
//! A node's clients never leave its cluster. For other clients, the cluster is the one that has served them. They cannot
//! tell a rebuilt or recovered cluster from a foreign one by looking at it, so they ask all known addresses, and admit it
//! only if their own has vanished. `proto-spec/identity.md` has the rules.

mod absence;
mod choice;

use std::any::Any;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, mpsc};
use std::time::{Duration, Instant};
use std::{fmt, fs, io};

use dq_wire::header::{identity_succeeds, is_identity};
use dq_wire::{Request, Response, Role};

use self::absence::Absence;
use crate::cluster::protocol_error;
use crate::config::Config;
use crate::conn::Conn;
use crate::error::{Error, ErrorKind, Result};
use crate::leader::deadline;
use crate::lock;
use crate::names::OldAddresses;
use crate::signals::spawn;
use crate::store::{MemStore, Member, NodeStore};

/// The high and low 64 bits of a cluster's identity.
pub type Identity = [u64; 2];

/// What `recover` starts from if a cluster has no identity.
const NO_IDENTITY: Identity = [0x6471 << 48, 0];

/// The pause between two surveys. A search meets the same foreign node in each of its rounds.
const SURVEY_INTERVAL: Duration = Duration::from_millis(250);

/// How long a survey waits after a recovery. The lost machines are silent, and every new child process has to ask them.
const RECOVERY_TIMEOUT: Duration = Duration::from_millis(500);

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
    /// The addresses that the client was started with, and the most of them that the cluster has ever listed.
    seeds: Vec<Member>,
    seeds_listed: usize,
    /// When the cluster last served a new connection. Before the first time, the members are only places to search.
    served: Option<Instant>,
    /// The servers that may take the cluster's place, according to a survey since then.
    successors: Vec<Greeting>,
    /// Set while every survey finds the cluster gone, and another that could take its place.
    absence: Option<Absence>,
    /// Set once another cluster has taken the first one's place.
    has_moved: bool,
    /// The file in which the parent process describes its cluster after such a move.
    parents_file: Option<PathBuf>,
    /// When a server last listed the members.
    refreshed: Option<Instant>,
    /// When the members were last passed to [`Names::look_ahead`](crate::Names::look_ahead), unless they have changed since.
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
    fn is_new(&self) -> bool {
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

    /// Returns whether its cluster may have come from `former`, by a recovery or, without identities, by changing members.
    fn succeeds(&self, former: Option<Identity>) -> bool {
        let is_later = |identity| identity_succeeds(identity, former.unwrap_or(NO_IDENTITY));
        self.identity.map_or(former.is_none(), is_later)
    }

    fn is_recovery_of(&self, former: Option<Identity>) -> bool {
        self.identity.is_some() && self.succeeds(former)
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

    /// Describes the cluster, if there is one yet, for [`Roster::inherit`], as `IDENTITY;SEEDS_LISTED;ID=ADDRESS;…`.
    pub fn identity_text(&self) -> String {
        let ([high, low], state) = (self.identity().unwrap_or_default(), self.state());
        let entry = |it: &Member| format!(";{}={}", it.id, it.address);
        let members = String::from_iter(state.latest().iter().map(entry));
        let text = |_| format!("{high:016x}{low:016x};{}{members}", state.seeds_listed);
        state.served.map(text).unwrap_or_default()
    }

    /// Continues with the cluster that another process has reached. Other text has no effect, and neither has a cluster
    /// whose members are not all among the given addresses: this process has then been pointed at another one.
    pub fn inherit(&self, text: &str) {
        let given = self.given().unwrap_or_default();
        let is_given = |it: &Member| given.iter().any(|other| other.address == it.address);
        if let Some(cluster) = Greeting::parse(text).filter(|it| it.members.iter().all(is_given)) {
            let mut state = self.state();
            let mut numbers = text.split(';').skip(1).flat_map(str::parse);
            (state.identity, state.seeds_listed) = (cluster.identity, numbers.next().unwrap_or(0));
            (state.from_leader, state.served) = (cluster.members, Some(Instant::now()));
        }
    }

    /// After [`Roster::inherit`], also admits the cluster whose [`Roster::identity_text`] the parent process writes to this
    /// file once it [has moved](Roster::has_moved). A short process cannot watch its cluster for long enough to give it up.
    pub fn follow_parent(&self, file: PathBuf) {
        let mut state = self.state();
        state.parents_file = state.served.map(|_| file);
    }

    /// Returns whether another cluster has taken the place of the first one.
    pub fn has_moved(&self) -> bool {
        self.state().has_moved
    }

    /// Reports a move to another cluster through this function, for a process that has no log.
    pub fn report_with(&self, report: fn(&str)) {
        self.state().report = Some(report);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0.state)
    }

    fn identity(&self) -> Option<Identity> {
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
    /// There it accepts only its own cluster. No name server has led the client to any other, so none may take that
    /// one's place, however long it is gone.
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
        if matches!(self.0.source, Source::Node(_)) || config.tunnel.is_some() {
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
        if contact != Contact::Passing && self.is_outvoted(config, address, greeting) {
            return false;
        }
        let mut state = self.state();
        let mut is_admitted = state.admit(address, greeting, contact);
        if !is_admitted && let Some(file) = state.parents_file.clone() {
            // Reading may block.
            drop(state);
            let text = fs::read_to_string(file).unwrap_or_default();
            state = self.state();
            is_admitted = state.follow_parent(&text, greeting, contact);
        }
        if is_admitted || !state.is_survey_due() || greeting.members.is_empty() {
            drop(state);
            self.look_ahead(config);
            return is_admitted;
        }
        let (timeout, met) = (config.probe_timeout(), greeting.clone());
        if greeting.succeeds(state.identity) {
            state.is_surveying = true;
            drop(state);
            // Otherwise the caller would go on to wait for the lost machines, one by one.
            self.survey(config, timeout.min(RECOVERY_TIMEOUT), met);
            return self.state().admit(address, greeting, contact);
        }
        let (roster, config) = (self.clone(), config.clone());
        let survey = move || roster.survey(&config, timeout, met);
        state.is_surveying = spawn("dq-client-probe", survey).is_ok();
        false
    }

    /// Asks all known addresses, and notes which servers may take the cluster's place.
    fn survey(&self, config: &Config, timeout: Duration, met: Greeting) {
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
            let how = if server.is_recovery_of(self.identity) {
                "has been recovered"
            } else {
                "no longer responds"
            };
            let text = format!("the cluster {how}: continuing with the new cluster at {address}");
            self.report.unwrap_or(|text| log::warn!("{text}"))(&text);
            self.leave_cluster();
        }
        self.learn(server, contact);
        true
    }

    /// Admits a foreign server if it belongs to the cluster that the parent process has moved to, which `text` describes.
    fn follow_parent(&mut self, text: &str, server: &Greeting, contact: Contact) -> bool {
        let cluster = Greeting::parse(text).filter(|it| !it.members.is_empty());
        let belongs = cluster.is_some_and(|it| server.may_belong_to(it.identity, &it.members));
        if belongs && matches!(contact, Contact::Leader | Contact::Follower) {
            self.leave_cluster();
            self.learn(server, contact);
        }
        belongs
    }

    fn leave_cluster(&mut self) {
        (self.identity, self.from_leader, self.seeds_listed) = (None, Vec::new(), 0);
        self.has_moved = true;
    }

    /// Notes which of the servers that have responded to a survey may take the cluster's place.
    fn choose_successors(&mut self, servers: &[Greeting], began: Instant) {
        let successors = servers.iter().filter(|it| self.yields_to(it, servers));
        self.successors = successors.cloned().collect();
        let absence = Absence::after_survey(self.absence, began, Instant::now());
        self.absence = (!self.successors.is_empty()).then_some(absence);
    }

    /// Returns whether the cluster has ended, given one of its successors. Unless that is a recovery or has a member's
    /// address, only time can show it.
    fn has_ended(&self, successor: &Greeting) -> bool {
        successor.is_recovery_of(self.identity)
            || successor.count_addresses(self.latest()) > 0
            || self.absence.is_some_and(|it| it.is_final(Instant::now()))
    }

    /// Returns whether the cluster of `other` may take this one's place, while these servers respond.
    fn yields_to(&self, other: &Greeting, servers: &[Greeting]) -> bool {
        let is_apart = |server: &Greeting| !other.members.iter().any(|it| server.lists(it));
        if other.succeeds(self.identity) {
            // A node whose own member has gone on without it is left over.
            return !servers.iter().any(|it| self.includes(it) && is_apart(it));
        }
        let remains = |it| self.includes(it) || it.succeeds(self.identity) && is_apart(it);
        // Of two clusters at different addresses, the client was meant for the one that has more of its seeds. If the
        // other has none, it was reached by another name, such as that of a service.
        let is_elsewhere = other.count_addresses(self.latest()) == 0
            && (1..=self.seeds_listed).contains(&other.count_addresses(&self.seeds));
        !is_elsewhere && !servers.iter().any(remains)
    }

    fn learn(&mut self, greeting: &Greeting, contact: Contact) {
        if contact == Contact::Passing || greeting.members.is_empty() {
            return;
        }
        if contact != Contact::Untried {
            self.identity = self.identity.or(greeting.identity);
            (self.served, self.successors) = (Some(Instant::now()), Vec::new());
            self.absence = None;
            // A new cluster may be unrecognisable by the next time, with an identity and another member.
            if !greeting.is_new() {
                self.seeds_listed = self.seeds_listed.max(greeting.count_addresses(&self.seeds));
            }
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
