//! Diagnoses cluster trouble for operators: why a node has no leader, and which members are silent or lagging.
//!
//! A node that hears no leader, or whose log does not list it as a member, polls the members for their leader and
//! configuration. It logs the reason within two seconds, again whenever it changes, and once a minute. This is also how
//! it learns that it has become a spare, since a spare is not even sent its own demotion.
//!
//! Reasons that keep a node from joining in the first place are logged by [cluster discovery](crate::join).

use std::collections::BTreeMap;

use dq_wire::{Configuration, Role, Server};

use crate::config::Settings;
use crate::node::{Output, Polled, ProbeResponse, Raft, Replica};

/// How long a node is without a leader before it polls the members. The diagnosis is due within two seconds.
const FIRST_POLL_MS: u64 = 300;

/// The interval between polls.
const POLL_MS: u64 = 5_000;

/// How long to wait before logging the same reason again.
const REPEAT_MS: u64 = 60_000;

/// How long an election may take before a reachable majority without a leader is reported.
const ELECTION_MS: u64 = 30_000;

// The interval grows from `POLL_MS` to `REPEAT_MS`, and a slow election is only noticed at a poll.
const _: () = assert!(FIRST_POLL_MS < POLL_MS && POLL_MS < ELECTION_MS && POLL_MS < REPEAT_MS);

/// Tracks a period without a leader.
#[derive(Debug, Default)]
pub(crate) struct LeaderWait {
    /// When the period began, or `None` while a leader is known.
    since: Option<u64>,
    /// When a period begins unless the leader is heard. Without a vote, a node never forgets its leader.
    silent_at: Option<u64>,
    /// Members that have a leader list this node as a spare, or not at all.
    is_dropped: bool,
    /// There has been a leader since this node started.
    was_led: bool,
    next_poll: u64,
    polling: bool,
    /// The reason, once known.
    reason: Option<String>,
    /// The last reason logged, and when.
    logged: Option<(String, u64)>,
    /// When this node last received DESCRIBE, which leaders send when they poll members.
    described: Option<u64>,
}

/// Describes a voter that has lost its log or moved.
const CANNOT_VOTE: &str = "cannot vote until a leader has sent it the full log";

impl LeaderWait {
    pub(crate) fn deadline(&self) -> Option<u64> {
        match self.since {
            Some(_) => (!self.polling).then_some(self.next_poll),
            None => self.silent_at,
        }
    }

    pub(crate) fn hears_leader(&self) -> bool {
        self.since.is_none()
    }

    /// Returns since when the node has been without a leader, if it is.
    pub(crate) fn since(&self) -> Option<u64> {
        self.since
    }

    /// Returns whether the leader has stopped replicating to this node, whatever its own log says.
    pub(crate) fn is_dropped(&self) -> bool {
        self.is_dropped
    }

    pub(crate) fn reason(&self) -> Option<&str> {
        self.reason.as_deref()
    }

    pub(crate) fn was_described(&mut self, now: u64) {
        self.described = Some(now);
    }

    fn is_polled(&self, now: u64) -> bool {
        self.described.is_some_and(|at| now < at + REPEAT_MS)
    }

    fn begin(&mut self, now: u64) {
        if self.since.is_none() {
            self.since = Some(now);
            self.next_poll = now + FIRST_POLL_MS;
        }
    }

    /// Records that there is a leader. Returns true if its absence had been logged.
    fn end(&mut self) -> bool {
        self.since = None;
        self.was_led = true;
        self.is_dropped = false;
        self.polling = false;
        self.reason = None;
        self.logged.take().is_some()
    }

    /// Sets the reason, and returns it if it should be logged now.
    fn explain(&mut self, now: u64, reason: Option<String>) -> Option<&str> {
        self.reason = reason;
        let reason = self.reason.as_ref()?;
        let known = |(logged, at): &(String, u64)| logged == reason && now < at + REPEAT_MS;
        if self.logged.as_ref().is_some_and(known) {
            return None;
        }
        self.logged = Some((reason.clone(), now));
        Some(reason)
    }
}

impl Raft {
    /// Records whether there is a leader. Called after Raft's effects have been executed.
    pub(crate) fn watch_leader(&mut self, now: u64, id: u64) {
        let leader = self.driver.leader_id();
        // A removed node hears nothing more from its leader, and does not stand for election.
        let members = self.driver.configuration();
        let is_outside = !members.servers.is_empty() && members.server(id).is_none();
        let silence_ms = 2 * self.driver.election_timeout_ms();
        let silent_at = self.driver.leader_heard_at().map(|at| at + silence_ms);
        self.members.waiting.silent_at = silent_at;
        if leader == 0 || is_outside || silent_at.is_some_and(|at| at <= now) {
            self.members.waiting.begin(now);
        } else if self.members.waiting.end() && leader != id {
            log::info!("node {id}: {} leads", members.name(leader));
        }
    }

    /// Derives the reason from the members' responses.
    pub(crate) fn explain_waiting(&mut self, now: u64, settings: &Settings, responses: &[Polled]) {
        let id = settings.id;
        self.members.waiting.polling = false;
        let Some(since) = self.members.waiting.since else {
            return;
        };
        let seen = Evidence {
            id,
            votes: !self.driver.has_lost_log(),
            configuration: self.driver.configuration(),
            responses,
            waited_ms: now - since,
        };
        let is_dropped = seen.is_dropped().unwrap_or(self.members.waiting.is_dropped);
        self.members.waiting.is_dropped = is_dropped;
        let is_spare = self.members.waiting.is_polled(now);
        let is_searching = settings.searches && !self.members.waiting.was_led;
        let reason = match (seen.configuration.servers.is_empty(), seen.removed()) {
            (true, _) if is_spare || is_searching => None,
            (true, _) => Some(
                "no cluster yet: waiting to be added to one, with --join or by a client".to_owned(),
            ),
            (false, Some(_)) if is_searching => None,
            (false, Some(removed)) => Some(removed),
            (false, None) if self.driver.leader_id() != 0 => None,
            (false, None) => seen.reason(),
        };
        // Back off if nothing is wrong, since a spare never has a leader.
        let pause = match reason {
            Some(_) => POLL_MS,
            None if self.driver.leader_id() != 0 && !is_dropped => POLL_MS,
            None => (seen.waited_ms / 4).clamp(POLL_MS, REPEAT_MS),
        };
        self.members.waiting.next_poll = now + pause;
        if let Some(reason) = self.members.waiting.explain(now, reason) {
            // An application that assigns roles itself may never contact its spares, so this can last for good.
            if settings.roles.is_none() && self.driver.configuration().servers.is_empty() {
                log::info!("node {id}: {reason}");
            } else {
                log::warn!("node {id}: {reason}");
            }
        }
    }
}

impl Replica {
    /// Returns whether this node gets no data because it is a spare. A new spare has no log that would tell it so, but
    /// only members are polled.
    pub(crate) fn is_idle_spare(&self) -> bool {
        let waiting = &self.raft.members.waiting;
        let is_new = self.raft.driver.last_index() == 0 && waiting.is_polled(self.now);
        !waiting.hears_leader() && waiting.reason.is_none() && (is_new || waiting.is_dropped)
    }

    /// Polls the members to find out why there is no leader, if a poll is due.
    pub(crate) fn diagnose_missing_leader(&mut self) {
        self.raft.watch_leader(self.now, self.settings.id);
        let due = self.raft.members.waiting.deadline();
        if due.is_none_or(|at| at > self.now) {
            return;
        }
        let others = self.raft.other_members(self.settings.id);
        if others.is_empty() {
            return self.raft.explain_waiting(self.now, &self.settings, &[]);
        }
        self.raft.members.waiting.polling = true;
        self.out.push_back(Output::Poll(others));
    }
}

/// What a node without a leader knows.
struct Evidence<'a> {
    /// The node's id.
    id: u64,
    /// Whether the node may vote, which requires a complete log.
    votes: bool,
    /// The members in the node's log.
    configuration: &'a Configuration,
    responses: &'a [Polled],
    waited_ms: u64,
}

impl<'a> Evidence<'a> {
    /// Returns the reason if none of the responding members lists this node.
    fn removed(&self) -> Option<String> {
        let is_member = |response: &ProbeResponse| response.members.server(self.id).is_some();
        let informed: Vec<(&Server, &ProbeResponse)> = self.informed().collect();
        if informed.is_empty() || informed.iter().any(|(_, response)| is_member(response)) {
            return None;
        }
        let others: Vec<&Server> = informed.into_iter().map(|(server, _)| server).collect();
        let others = format_servers(&others, ["does not list", "do not list"]);
        // Members without a leader may have missed this node's addition, and erasing it would then lose a voter.
        Some(if self.is_dropped() == Some(true) {
            format!(
                "removed from its cluster: {others} it as a member; to join again, start it with --rejoin \
                 (NodeBuilder::rejoin) or in an empty directory"
            )
        } else {
            format!(
                "no leader: {others} this node as a member, but may be out of date; keep this directory, and \
                 read the other nodes' logs"
            )
        })
    }

    /// Returns whether the members that have a leader agree that this node gets no entries, if there are any.
    fn is_dropped(&self) -> Option<bool> {
        let led = self.informed().filter(|(_, response)| response.leader != 0);
        led.map(|(_, response)| response.members.server(self.id))
            .map(|own| own.is_none_or(|own| own.role == Role::Spare))
            .reduce(|all, one| all && one)
    }

    /// Returns why there is no leader, or `None` if nothing is wrong or it is too early to tell.
    fn reason(&self) -> Option<String> {
        match self.informed().find(|(_, response)| response.leader != 0) {
            Some((_, response)) => self.unreached(response),
            None => self.leaderless(),
        }
    }

    /// Returns the members that responded and have a log.
    fn informed(&self) -> impl Iterator<Item = (&'a Server, &'a ProbeResponse)> {
        let servers = self.configuration.servers.iter();
        servers
            .filter_map(|server| Some((server, self.response(server)?)))
            .filter(|(_, response)| !response.members.servers.is_empty())
    }

    /// Returns the reason when another member knows a leader that has not reached this node.
    fn unreached(&self, response: &ProbeResponse) -> Option<String> {
        let local = response.members.server(self.id)?;
        let leader = response.members.server(response.leader)?;
        // Give the leader time: it connects at the next heartbeat, or a second after its last attempt.
        if local.role == Role::Spare || self.waited_ms < POLL_MS {
            return None;
        }
        Some(format!(
            "{}, but does not reach this node, which the members know at {}",
            format_servers(&[leader], ["leads", "lead"]),
            local.address
        ))
    }

    /// Returns the reason when none of the responding members knows a leader.
    fn leaderless(&self) -> Option<String> {
        let is_voter = |server: &&Server| server.role == Role::Voter;
        let voters: Vec<&Server> = self.configuration.servers.iter().filter(is_voter).collect();
        let absent = |server: &&&Server| server.id != self.id && self.response(server).is_none();
        let empty = |server: &&&Server| {
            let response = self.response(server);
            response.is_some_and(|response| response.members.servers.is_empty())
        };
        let absent: Vec<&Server> = voters.iter().filter(absent).copied().collect();
        let empty: Vec<&Server> = voters.iter().filter(empty).copied().collect();
        let cannot_vote = |server: &&&Server| server.id == self.id && !self.votes;
        let cannot_vote: Vec<&Server> = voters.iter().filter(cannot_vote).copied().collect();
        let (all, needed) = (voters.len(), voters.len() / 2 + 1);
        let present = all - absent.len() - empty.len() - cannot_vote.len();
        if present >= needed {
            return (self.waited_ms >= ELECTION_MS).then(|| {
                format!(
                    "no leader, although {present} of {all} voters respond: check their logs for the cause"
                )
            });
        }
        let mut reason = format!("no leader: {needed} of {all} voters are needed");
        for (which, what) in [
            (absent, ["does not respond", "do not respond"]),
            (empty, ["has an empty log", "have empty logs"]),
            (cannot_vote, [CANNOT_VOTE, CANNOT_VOTE]),
        ] {
            if !which.is_empty() {
                reason = format!("{reason}; {}", format_servers(&which, what));
            }
        }
        Some(reason)
    }

    fn response(&self, server: &Server) -> Option<&'a ProbeResponse> {
        let mut responses = self.responses.iter();
        responses
            .find(|polled| polled.id == server.id)?
            .response
            .as_ref()
    }
}

/// Formats a list such as "node 1 at A, node 2 at B and node 3 at C", followed by a singular or plural predicate.
fn format_servers(servers: &[&Server], [of_one, of_many]: [&str; 2]) -> String {
    let name = |server: &&Server| format!("node {} at {}", server.id, server.address);
    let mut names: Vec<String> = servers.iter().map(name).collect();
    let last = names.pop().unwrap_or_default();
    if names.is_empty() {
        format!("{last} {of_one}")
    } else {
        format!("{} and {last} {of_many}", names.join(", "))
    }
}

/// The interval between liveness checks.
const CHECK_INTERVAL_MS: u64 = 1_000;

/// A member counts as silent after two election timeouts without a message, but no sooner than this.
const SILENCE_MS_MIN: u64 = 5_000;
const _: () = assert!(CHECK_INTERVAL_MS < SILENCE_MS_MIN);

/// A leader's record of which members are silent or lagging.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    /// The time of the first check.
    began: Option<u64>,
    next_check: u64,
    /// Silent members, each with the time it was last heard from.
    silent: BTreeMap<u64, u64>,
    goals: BTreeMap<u64, CatchUpTarget>,
}

/// A committed entry that a member should acknowledge by a deadline. Lag is measured this way because a count of
/// missing entries means nothing without knowing the load.
#[derive(Debug, Clone, Copy)]
struct CatchUpTarget {
    index: u64,
    due: u64,
    /// The member missed this deadline or the previous one.
    is_behind: bool,
    /// How many committed entries it lacked at the last check.
    lag: u64,
    /// It counts as catching up until this time.
    gains_until: u64,
}

/// A member went silent or came back.
#[derive(Debug, PartialEq, Eq)]
enum LivenessChange {
    Silent { seconds: u64 },
    Back { seconds: u64 },
}

impl Liveness {
    /// Returns the ids of silent members.
    pub(crate) fn silent(&self) -> impl Iterator<Item = u64> {
        self.silent.keys().copied()
    }

    /// Returns how long a member has been silent in milliseconds, or `None` if it is not silent.
    pub(crate) fn silent_ms(&self, id: u64, now: u64) -> Option<u64> {
        Some(now.saturating_sub(*self.silent.get(&id)?))
    }

    /// Returns whether a member is late with its acknowledgements.
    pub(crate) fn is_behind(&self, id: u64) -> bool {
        self.goals.get(&id).is_some_and(|goal| goal.is_behind)
    }

    /// Returns whether a member is behind, but has recently gained ground.
    pub(crate) fn is_catching_up(&self, id: u64, now: u64) -> bool {
        (self.goals.get(&id)).is_some_and(|goal| goal.is_behind && now < goal.gains_until)
    }

    /// Records that a member has come back, has received more of a snapshot, or has reduced its lag.
    pub(crate) fn gained(&mut self, id: u64, now: u64) {
        if let Some(goal) = self.goals.get_mut(&id) {
            goal.gains_until = now + SILENCE_MS_MIN;
        }
    }

    /// Records a member's last acknowledged index, along with the current commit index.
    fn acknowledged(&mut self, now: u64, limit_ms: u64, id: u64, (has, committed): (u64, u64)) {
        let next = CatchUpTarget {
            index: committed,
            due: now + limit_ms,
            is_behind: false,
            lag: committed.saturating_sub(has),
            gains_until: 0,
        };
        let goal = self.goals.entry(id).or_insert(next);
        let is_late = now >= goal.due && has < committed;
        let has_gained = std::mem::replace(&mut goal.lag, next.lag) > next.lag;
        if has >= goal.index {
            (goal.index, goal.due, goal.is_behind) = (next.index, next.due, false);
        }
        goal.is_behind |= is_late;
        if has_gained {
            self.gained(id, now);
        }
    }

    /// Records the time of a member's last message, if any. Returns the change to log.
    fn heard(
        &mut self,
        now: u64,
        silence_ms: u64,
        id: u64,
        last: Option<u64>,
    ) -> Option<LivenessChange> {
        let began = *self.began.get_or_insert(now);
        let last = last.unwrap_or(0).max(began);
        if now < last + silence_ms {
            let since = self.silent.remove(&id)?;
            self.gained(id, now);
            let seconds = last.saturating_sub(since) / 1000;
            return Some(LivenessChange::Back { seconds });
        }
        let seconds = (now - last) / 1000;
        let is_new = self.silent.insert(id, last).is_none();
        is_new.then_some(LivenessChange::Silent { seconds })
    }
}

impl Replica {
    /// On the leader, logs members that went silent or came back. Called at the end of every loop iteration.
    pub(crate) fn check_liveness(&mut self) {
        let now = self.now;
        if self.raft.driver.configuration().servers.len() >= self.raft.members.expected {
            self.raft.members.expected = 0;
        }
        let Some(leader) = &mut self.leadership.leader else {
            return;
        };
        if now < leader.liveness.next_check {
            return;
        }
        leader.liveness.next_check = now + CHECK_INTERVAL_MS;
        let driver = &self.raft.driver;
        let silence_ms = (2 * driver.election_timeout_ms()).max(SILENCE_MS_MIN);
        let members = driver.configuration();
        // Spares receive no messages, so they send none.
        let is_heard = |id: &u64| {
            *id != self.settings.id && members.server(*id).is_some_and(|s| s.role != Role::Spare)
        };
        leader.liveness.silent.retain(|id, _| is_heard(id));
        leader.liveness.goals.retain(|id, _| is_heard(id));
        for peer in driver.progress() {
            let Some(member) = members.server(peer.id).filter(|s| is_heard(&s.id)) else {
                continue;
            };
            let indexes = (peer.match_index, driver.commit_index());
            leader
                .liveness
                .acknowledged(now, silence_ms, peer.id, indexes);
            let news = leader
                .liveness
                .heard(now, silence_ms, peer.id, peer.last_contact_ms);
            let (local, id, address) = (self.settings.id, member.id, &member.address);
            match news {
                Some(LivenessChange::Silent { seconds }) => {
                    log::warn!(
                        "node {local}: node {id} at {address} has not responded for {seconds} s"
                    );
                }
                Some(LivenessChange::Back { seconds }) => {
                    log::info!(
                        "node {local}: node {id} at {address} is responding again after {seconds} s"
                    );
                }
                None => {}
            }
        }
        self.check_stalled_writes();
        self.check_space();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns nodes 1, 2 and so on with these roles, `v`, `b` or `s`; `-` for an id that is not a member.
    fn members(roles: &str) -> Configuration {
        let servers = roles.chars().zip(1..).filter(|(role, _)| *role != '-');
        Configuration::from(
            servers
                .map(|(role, id)| Server {
                    id,
                    address: format!("10.0.0.{id}:9000"),
                    role: match role {
                        'v' => Role::Voter,
                        'b' => Role::Standby,
                        _ => Role::Spare,
                    },
                })
                .collect::<Vec<_>>(),
        )
    }

    fn response(id: u64, leader: u64, roles: &str) -> Polled {
        let response = ProbeResponse {
            leader,
            members: members(roles),
            ..ProbeResponse::default()
        };
        Polled {
            id,
            response: Some(response),
        }
    }

    /// Returns the reason that node 1 gives after waiting for this long.
    fn reason(roles: &str, responses: &[Polled], waited_ms: u64) -> Option<String> {
        let seen = Evidence {
            id: 1,
            votes: true,
            configuration: &members(roles),
            responses,
            waited_ms,
        };
        seen.removed().or_else(|| seen.reason())
    }

    #[test]
    fn missing_voters_are_named() {
        let silent = |id| Polled { id, response: None };
        let text = reason("vvv", &[silent(2), silent(3)], 0);
        let want = "no leader: 2 of 3 voters are needed; node 2 at 10.0.0.2:9000 and node 3 at \
                    10.0.0.3:9000 do not respond";
        assert_eq!(text.as_deref(), Some(want));
        let text = reason("vvvbb", &[silent(2), response(3, 0, ""), silent(4)], 0);
        let want = "no leader: 2 of 3 voters are needed; node 2 at 10.0.0.2:9000 does not respond; node 3 \
                    at 10.0.0.3:9000 has an empty log";
        assert_eq!(text.as_deref(), Some(want));
    }

    #[test]
    fn node_that_cannot_vote_counts_as_missing() {
        let silent = Polled {
            id: 3,
            response: None,
        };
        let responses = [response(2, 0, "vvv"), silent];
        let configuration = members("vvv");
        let mut seen = Evidence {
            id: 1,
            votes: false,
            configuration: &configuration,
            responses: &responses,
            waited_ms: 0,
        };
        let text = seen.reason().expect("a reason");
        for part in [
            "2 of 3",
            "node 3 at 10.0.0.3:9000 does not respond",
            CANNOT_VOTE,
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }
        seen.votes = true;
        assert_eq!(seen.reason(), None);
    }

    #[test]
    fn election_with_quorum_gets_grace_period() {
        let responses = [
            response(2, 0, "vvv"),
            Polled {
                id: 3,
                response: None,
            },
        ];
        assert_eq!(reason("vvv", &responses, ELECTION_MS - 1), None);
        let text = reason("vvv", &responses, ELECTION_MS).expect("a reason");
        assert!(text.contains("although 2 of 3 voters respond"), "{text}");
    }

    #[test]
    fn removal_is_diagnosed() {
        let responses = [response(2, 2, "-vv"), response(3, 0, "-vv")];
        let text = reason("vvv", &responses, 0).expect("a reason");
        let want = "removed from its cluster: node 2 at 10.0.0.2:9000 and node 3 at 10.0.0.3:9000 do \
                    not list it";
        assert!(text.starts_with(want), "{text}");
        // A member that lags may not know of the addition yet.
        let responses = [response(2, 2, "vvv"), response(3, 0, "-vv")];
        assert_eq!(reason("vvv", &responses, 0), None);
    }

    #[test]
    fn members_without_a_leader_do_not_prove_a_removal() {
        let text = reason("vvv", &[response(3, 0, "-vv")], 0).expect("a reason");
        assert!(text.contains("keep this directory"), "{text}");
    }

    #[test]
    fn unreached_voter_names_leader_and_own_address() {
        let responses = [response(2, 3, "vvv"), response(3, 3, "vvv")];
        assert_eq!(reason("vvv", &responses, 300), None);
        let text = reason("vvv", &responses, POLL_MS).expect("a reason");
        for part in ["node 3 at 10.0.0.3:9000 leads", "at 10.0.0.1:9000"] {
            assert!(text.contains(part), "{part}: {text}");
        }
        // A spare gets no messages from its leader.
        assert_eq!(reason("vvv", &[response(2, 3, "svv")], POLL_MS), None);
    }

    #[test]
    fn reason_is_logged_on_change_and_every_minute() {
        let mut waiting = LeaderWait::default();
        let mut explain = |now, reason: &str| {
            let reason = waiting.explain(now, Some(reason.to_owned()));
            reason.is_some()
        };
        assert!(explain(0, "a"));
        assert!(!explain(REPEAT_MS - 1, "a"));
        assert!(explain(REPEAT_MS, "a"));
        assert!(explain(REPEAT_MS + 1, "b"));
        assert!(waiting.end());
        assert!(!waiting.end(), "its end is logged once");
    }

    #[test]
    fn member_lags_until_it_acknowledges_in_time() {
        let mut liveness = Liveness::default();
        let mut is_behind = |now, has, committed| {
            liveness.acknowledged(now, 5000, 3, (has, committed));
            liveness.is_behind(3)
        };
        assert!(!is_behind(0, 0, 9000));
        assert!(
            !is_behind(1000, 9000, 18_000),
            "it keeps up with a high load"
        );
        assert!(is_behind(6000, 17_999, 20_000));
        assert!(is_behind(7000, 18_000, 21_000), "it was late");
        assert!(is_behind(8000, 19_000, 22_000));
        assert!(!is_behind(9000, 21_000, 23_000));
        assert!(!is_behind(60_000, 23_000, 23_000), "it has all entries");
    }

    #[test]
    fn late_member_is_catching_up_while_it_gains_ground() {
        let mut liveness = Liveness::default();
        liveness.acknowledged(0, 5000, 3, (0, 9000));
        liveness.acknowledged(6000, 5000, 3, (0, 9100));
        assert!(!liveness.is_catching_up(3, 6000));
        liveness.gained(3, 7000);
        assert!(liveness.is_catching_up(3, 8000), "a snapshot is in flight");
        liveness.acknowledged(20_000, 5000, 3, (8000, 9200));
        assert!(liveness.is_catching_up(3, 20_000));
        liveness.acknowledged(30_000, 5000, 3, (8100, 9900));
        assert!(!liveness.is_catching_up(3, 30_000), "its lag grows");
    }

    #[test]
    fn silence_is_reported_at_start_and_end() {
        let mut liveness = Liveness::default();
        let mut heard = |now, last| liveness.heard(now, 5000, 3, last);
        // It has never responded to this leader.
        assert_eq!(heard(100_000, None), None);
        assert_eq!(heard(104_999, None), None);
        assert_eq!(
            heard(106_000, None),
            Some(LivenessChange::Silent { seconds: 6 })
        );
        assert_eq!(heard(107_000, None), None);
        assert_eq!(
            heard(125_100, Some(125_000)),
            Some(LivenessChange::Back { seconds: 25 })
        );
        assert_eq!(heard(126_000, Some(125_900)), None);
    }
}
