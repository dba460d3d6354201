//! Finds the current member list, and asks each member for its state.
//!
//! A leader has the newest list. Any other node's may be old, and a spare's need not even show that it is a spare. So
//! without a leader, every given address is asked, and then the members in the newest list, until none has a newer one.

use std::collections::BTreeSet;

use dq_client::internals::{NodeStatus, Obstacle};
use dq_client::{Cluster, Member};

use super::{MemberState, Report};
use crate::Result;

/// The message for a node that responds but knows no members.
const NO_CLUSTER: &str = "the node is running, but has no cluster yet: start all of its --peers, or the members at --join";

/// How often the members are asked again because the list has changed meanwhile.
const RETRIES: usize = 2;

/// What the responses show, apart from the state of each member.
#[derive(Debug, Default)]
pub(super) struct Findings {
    /// A leader that some node is following, although it does not respond at its own address.
    pub(super) distant_leader: Option<u64>,
    /// A node that is no longer a member, if only such nodes respond.
    pub(super) removed: Option<u64>,
    /// The members that are running with a different address, each with its new one.
    pub(super) moved: Vec<(Member, String)>,
    /// The leader's list is not known to be the same as before the members were asked.
    pub(super) is_changing: bool,
    /// The given addresses at which a new node is running that is not a member yet.
    pub(super) joining: Vec<String>,
}

/// The cluster, as one node sees it.
struct View {
    members: Vec<Member>,
    identity: Option<[u64; 2]>,
    /// The leader that it names to clients. Not every standby does.
    leader: Option<u64>,
    /// All defaults for C dqlite.
    status: NodeStatus,
}

impl View {
    fn ask(cluster: &Cluster<'_>, address: &str) -> dq_client::Result<View> {
        let status = cluster.status_at(address)?.unwrap_or_default();
        Ok(View {
            // Read after the status, so that the list is at least as new as the log that ranks it.
            members: cluster.members_at(address)?,
            identity: cluster.identity_at(address)?,
            leader: cluster.leader_at(address)?.map(|leader| leader.id),
            status,
        })
    }

    /// Returns false for a stranger at a member's address. Some members know no identity.
    fn may_be_in(&self, identity: Option<[u64; 2]>) -> bool {
        match (self.identity, identity) {
            (Some(own), Some(wanted)) => own == wanted && !self.members.is_empty(),
            _ => self.members.len() > 1,
        }
    }

    /// Returns the leader that it hears. A voter without its log names one to clients long after that has stopped.
    fn follows(&self) -> Option<u64> {
        let follows = self.status.report.follows.or(self.leader);
        follows.filter(|id| *id != 0)
    }

    fn recency(&self) -> impl Ord + use<> {
        let is_led = self.leader.and(self.follows()).is_some();
        (is_led, self.status.report.last_term, self.status.last_index)
    }
}

impl Report {
    /// Queries every member of the cluster that these servers belong to.
    ///
    /// # Errors
    /// No node responds, or the server is a proxy.
    pub(crate) fn of(cluster: &Cluster<'_>, servers: &[String]) -> Result<Report> {
        let (mut members, views) = match cluster.members() {
            Ok(members) if !members.is_empty() => (members, Vec::new()),
            _ => {
                let views = all_views(cluster, servers)?;
                (newest_list(&views).to_vec(), views)
            }
        };
        // A proxy lists itself as the only member, and would pass for a healthy node of C dqlite.
        if let [only] = &members[..]
            && let Err(refusal) = cluster.status_at(&only.address)
            && refusal.kind() == dq_client::ErrorKind::Sql
        {
            bail!("{}: {}", only.address, refusal.message());
        }
        let mut retries = 0..RETRIES;
        loop {
            let mut report = Report {
                members: ask_each(&members, |member| MemberState::ask(cluster, member.clone())),
                findings: Findings::default(),
            };
            let Some(leader) = report.leader().and_then(|id| report.member(id)) else {
                report.findings.distant_leader = report.distant_leader(&views);
                report.findings.removed = report.removed(&views);
                report.findings.moved = moved(&members, &views);
                return Ok(report);
            };
            match cluster.members_at(&leader.address) {
                Ok(current) if current == members => return Ok(report),
                Ok(current) if retries.next().is_some() => members = current,
                _ => {
                    report.findings.is_changing = true;
                    return Ok(report);
                }
            }
        }
    }

    /// Looks for nodes among these servers that have yet to join. A node that was removed differs in having a log or, if it
    /// was a spare, a cluster identity. With `awaits_silent`, an address that does not respond counts too.
    pub(crate) fn find_joining(
        &mut self,
        cluster: &Cluster<'_>,
        servers: &[String],
        awaits_silent: bool,
    ) {
        let mut others = ask_each(servers, |name| cluster.endpoints(name)).concat();
        others.retain(|address| self.members.iter().all(|it| it.member.address != *address));
        let if_joining = |address: &String| {
            let Ok(status) = cluster.status_at(address) else {
                return awaits_silent.then(|| address.clone());
            };
            let status = status?;
            let id = status.report.id.filter(|id| self.member(*id).is_none())?;
            let has_joined = || matches!(cluster.identity_at(address), Ok(Some(_)));
            // It may have joined since the report was made. Otherwise it was removed, or belongs to another cluster.
            let is_listed_now = || {
                cluster
                    .members()
                    .is_ok_and(|all| all.iter().any(|it| it.id == id))
            };
            (status.last_index == 0 && !has_joined() || self.leader().is_some() && is_listed_now())
                .then(|| address.clone())
        };
        self.findings.joining = ask_each(&others, if_joining)
            .into_iter()
            .flatten()
            .collect();
    }

    fn removed(&self, views: &[View]) -> Option<u64> {
        let is_removed = |view: &View| {
            view.status
                .report
                .id
                .is_some_and(|id| self.member(id).is_none())
        };
        let first = views.first()?.status.report.id;
        first.filter(|_| views.iter().all(is_removed))
    }

    fn distant_leader(&self, views: &[View]) -> Option<u64> {
        views
            .iter()
            .filter_map(View::follows)
            .find(|id| self.responding().all(|seen| seen.member.id != *id))
    }
}

/// Returns the views of the given servers, and of the members that they lead to.
fn all_views(cluster: &Cluster<'_>, servers: &[String]) -> Result<Vec<View>> {
    let ask = |addresses: &[String]| ask_each(addresses, |address| View::ask(cluster, address));
    let given = ask_each(servers, |name| cluster.endpoints(name)).concat();
    let (mut views, mut reasons, mut advice) = (Vec::new(), Vec::new(), "");
    for (address, response) in given.iter().zip(ask(&given)) {
        match response {
            Ok(view) if view.members.is_empty() => reasons.push(format!("{address}: {NO_CLUSTER}")),
            Ok(view) => views.push(view),
            Err(error) => {
                if error.obstacle() == Some(Obstacle::TlsRequired) {
                    advice = crate::connect::PASS_CREDENTIALS;
                }
                reasons.push(format!("{address}: {error}"));
            }
        }
    }
    if views.is_empty() {
        bail!("cannot list the members: {}{advice}", reasons.join("; "));
    }
    // The logs of different clusters cannot be compared, so the first server decides which one is meant.
    let identity = views[0].identity;
    let mut found = views.split_off(1);
    let mut asked = BTreeSet::from_iter(given);
    loop {
        views.extend(found.into_iter().filter(|view| view.may_be_in(identity)));
        let listed = newest_list(&views).iter().map(|it| it.address.clone());
        let next: Vec<String> = listed.filter(|it| asked.insert(it.clone())).collect();
        if next.is_empty() {
            return Ok(views);
        }
        found = ask(&next).into_iter().flatten().collect();
    }
}

fn newest_list(views: &[View]) -> &[Member] {
    let newest = views.iter().rev().max_by_key(|view| view.recency());
    newest.map_or(&[], |view| &view.members)
}

fn moved(members: &[Member], views: &[View]) -> Vec<(Member, String)> {
    let with_new_address = |member: &Member| {
        let mut reports = views.iter().map(|view| &view.status.report);
        let own = reports.find(|report| report.id == Some(member.id))?;
        let address = own.address.clone().filter(|it| *it != member.address)?;
        Some((member.clone(), address))
    };
    members.iter().filter_map(with_new_address).collect()
}

/// Asks concurrently, so that the timeouts of silent nodes do not add up.
pub(crate) fn ask_each<T: Sync, R: Send>(all: &[T], ask: impl Fn(&T) -> R + Sync) -> Vec<R> {
    std::thread::scope(|scope| {
        let asked: Vec<_> = all.iter().map(|one| scope.spawn(|| ask(one))).collect();
        asked.into_iter().flat_map(|one| one.join()).collect()
    })
}
