//! Which cluster a new client belongs to, if its addresses lead to several.
//!
//! One of them may have passed to a stranger, as a pod's IP address does before DNS has caught up. So a server that does
//! not list most of the given addresses has to be confirmed by them. A name with several IP addresses, such as a headless
//! Service, counts once for each.

use std::collections::BTreeSet;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use dq_os::lock;
use dq_os::signals::spawn;

use super::{Greeting, Roster};
use crate::address::pin_each;
use crate::config::Config;
use crate::leader::deadline;
use crate::{Member, Role};

/// How long the other addresses get to respond, and how long their responses count.
const PATIENCE: Duration = Duration::from_secs(1);

/// How long they get once half of the addresses have confirmed the server, or while it is undisputed and at the address that its
/// cluster lists. The rest have usually been retired, and are silent.
const GRACE: Duration = Duration::from_millis(50);

/// What the given addresses have said.
#[derive(Default)]
pub(super) struct Poll {
    responses: Vec<(String, Greeting)>,
    ended: Option<Instant>,
}

impl Roster {
    /// Returns whether a client that has no cluster yet must pass over this server, because its addresses lead to
    /// another cluster as well, and most of them do not confirm this one.
    pub(super) fn is_outvoted(&self, config: &Config, address: &str, server: &Greeting) -> bool {
        if self.has_cluster() || server.members.is_empty() {
            return false;
        }
        let given = self.given().unwrap_or_default();
        let given = BTreeSet::from_iter(given.iter().map(|it| it.address.as_str()));
        let is_listed = |given: &&&str| server.members.iter().any(|it| it.address == **given);
        if 2 * given.iter().filter(is_listed).count() > given.len() {
            return false;
        }
        let expand = |name| pin_each(name, config.names.known(name));
        let given = BTreeSet::from_iter(given.into_iter().flat_map(expand));
        if given.len() < 2 {
            return false;
        }
        // Concurrent callers share one poll.
        let mut poll = lock(&self.0.poll);
        if !self.has_cluster() && poll.ended.is_none_or(|at| at.elapsed() >= PATIENCE) {
            poll.responses = self.ask_given(config, &given, address, server);
            poll.ended = Some(Instant::now());
        }
        !self.has_cluster() && is_disputed(&poll.responses, address, server)
    }

    /// Greets the given addresses, until most of them agree or the time is up.
    fn ask_given(
        &self,
        config: &Config,
        given: &BTreeSet<String>,
        met: &str,
        server: &Greeting,
    ) -> Vec<(String, Greeting)> {
        let timeout = PATIENCE
            .min(config.probe_timeout())
            .min(config.acquire_timeout / 2);
        let (until, (sender, arrivals)) = (deadline(timeout), mpsc::channel());
        let mut responses = Vec::new();
        for address in given.iter().cloned() {
            if address == met {
                responses.push((address, server.clone()));
                continue;
            }
            let (roster, config, sender) = (self.clone(), config.clone(), sender.clone());
            // Without a thread, the address counts as silent.
            let _ = spawn("dq-client-probe", move || {
                // A spare lists no members, so it names no cluster.
                let greeting = roster.greet(&config, &address, timeout).ok();
                if let Some(greeting) = greeting.filter(|it| !it.members.is_empty()) {
                    let _ = sender.send((address, greeting));
                }
            });
        }
        drop(sender);
        let is_listed = server.members.iter().any(|it| it.address == met);
        while (group(&responses).iter()).all(|(_, count)| 2 * count <= given.len()) {
            let left = until.saturating_duration_since(Instant::now());
            let confirming = responses
                .iter()
                .filter(|(_, it)| is_same(server, it))
                .count();
            let is_decided =
                2 * confirming >= given.len() || is_listed && confirming == responses.len();
            match arrivals.recv_timeout(if is_decided { left.min(GRACE) } else { left }) {
                Ok(response) => responses.push(response),
                Err(_) => break,
            }
        }
        responses
    }
}

/// Returns whether the responses speak against the cluster of `server`.
fn is_disputed(responses: &[(String, Greeting)], address: &str, server: &Greeting) -> bool {
    // The nodes that a recovery has left behind must not keep clients from it.
    let is_left_over = |it: &Greeting| {
        server.is_recovery_of(it.identity) && server.members.iter().any(|member| it.lists(member))
    };
    let clusters = group(responses.iter().filter(|(_, it)| !is_left_over(it)));
    let votes: usize = clusters.iter().map(|(_, count)| count).sum();
    let is_rival =
        |it: &Greeting| !is_same(server, it) && !is_abandoned(it, responses, address, server);
    match clusters.iter().find(|(_, count)| 2 * count > votes) {
        Some((most, _)) => is_rival(most),
        None => clusters.iter().any(|(it, _)| is_rival(it)),
    }
}

/// Returns whether `cluster` has been given up for that of `server`: too few of its voters have responded to elect a leader,
/// and the server's address was not taken from it, but is one that only the server's own cluster lists.
fn is_abandoned(
    cluster: &Greeting,
    responses: &[(String, Greeting)],
    address: &str,
    server: &Greeting,
) -> bool {
    let lists = |greeting: &Greeting| greeting.members.iter().any(|it| it.address == address);
    let has_responded = |voter: &&Member| {
        let mut own = responses.iter().filter(|(_, it)| is_same(cluster, it));
        own.any(|(address, _)| *address == voter.address)
    };
    let voters = cluster.members.iter().filter(|it| it.role == Role::Voter);
    let is_member = |(address, it): &(String, Greeting)| {
        !is_same(cluster, it)
            || cluster
                .members
                .iter()
                .any(|member| member.address == *address)
    };
    // Under other names, such as those of a service, a responding voter would not be recognised.
    responses.iter().all(is_member)
        && lists(server)
        && !lists(cluster)
        && 2 * voters.clone().filter(has_responded).count() <= voters.count()
}

fn is_same(server: &Greeting, other: &Greeting) -> bool {
    server.may_belong_to(other.identity, &other.members)
}

/// Returns one server of each cluster, with the number of addresses that name that cluster.
fn group<'a>(
    responses: impl IntoIterator<Item = &'a (String, Greeting)>,
) -> Vec<(&'a Greeting, usize)> {
    let mut clusters: Vec<(&Greeting, usize)> = Vec::new();
    for (_, server) in responses {
        match clusters
            .iter_mut()
            .find(|(first, _)| is_same(server, first))
        {
            Some((_, count)) => *count += 1,
            None => clusters.push((server, 1)),
        }
    }
    clusters
}
