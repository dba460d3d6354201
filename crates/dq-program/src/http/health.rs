//! The state of the node and of the cluster: `/metrics`, `/livez`, `/readyz`, `/status`, `/nodes` and `/leader`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use dq_client::{Cluster, Role};
use dq_server::{Meter, Metrics};
use hyper::StatusCode;
use tokio::task::spawn_blocking;

use super::answer::{Answer, Failure, METRICS, answer, indented, json, text};
use super::cached::Cached;
use super::history::Counters;
use super::parameters::Parameters;
use crate::json::{Maybe, Text, array};
use crate::status::{Json, Report, Seen};

/// Time for which the same metrics are sent: each time costs the node as much as a small request.
const METRICS_FRESH: Duration = Duration::from_millis(10);

/// Time for which the same state of the cluster is sent, for which all members are asked.
const REPORT_FRESH: Duration = Duration::from_millis(500);

/// Time that `/readyz?sync` waits for the node to catch up, unless `timeout` is given, and between two looks.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);
const SYNC_POLL: Duration = Duration::from_millis(20);

/// Time that the leader has to tell the length of its log, even if `timeout` is shorter.
const SYNC_TIMEOUT_MIN: Duration = Duration::from_millis(250);

/// Answers questions about the state.
pub(super) struct Health {
    meter: Meter,
    metrics: Cached<Option<Arc<Metrics>>>,
    cluster: Arc<Cluster<'static>>,
    /// The node's own address.
    address: String,
    report: Cached<Result<Arc<Report>, String>>,
    /// Whether the node has no part in the log, and others have a leader.
    is_spare: Cached<bool>,
}

impl Health {
    /// `cluster` is that of the node with this meter and address.
    pub(super) fn new(meter: Meter, cluster: Arc<Cluster<'static>>, address: String) -> Health {
        Health {
            meter,
            metrics: Cached::new(METRICS_FRESH),
            cluster,
            address,
            report: Cached::new(REPORT_FRESH),
            is_spare: Cached::new(REPORT_FRESH),
        }
    }

    /// Returns the node's metrics.
    pub(super) async fn read(&self) -> Result<Arc<Metrics>, Failure> {
        let meter = self.meter.clone();
        let read = self.metrics.get(move || meter.read().map(Arc::new)).await;
        read.flatten()
            .ok_or_else(|| Failure::unavailable("the node does not answer"))
    }

    /// Returns the counters of this node and of the leader, which carries out what clients send to others.
    pub(super) async fn counters(&self) -> Vec<Counters> {
        let Ok(metrics) = self.read().await else {
            return Vec::new();
        };
        let mut addresses = vec![(metrics.id, self.address.clone())];
        let leader = metrics.status.leader.clone();
        addresses.extend(leader.filter(|(id, _)| *id != metrics.id));
        let cluster = self.cluster.clone();
        let ask = move || {
            let asked = addresses.into_iter().filter_map(|(id, address)| {
                let status = cluster.status_at(&address).ok()??;
                Some((id, status.report.requests?))
            });
            asked.collect()
        };
        spawn_blocking(ask).await.unwrap_or_default()
    }

    async fn report(&self) -> Result<Arc<Report>, Failure> {
        let (cluster, own) = (self.cluster.clone(), self.address.clone());
        let ask = move || match Report::of(&cluster, &[own]) {
            Ok(report) => Ok(Arc::new(report)),
            Err(error) => Err(error.to_string()),
        };
        match self.report.get(ask).await {
            Some(report) => report.map_err(Failure::unavailable),
            None => Err(Failure::unavailable("the cluster cannot be asked")),
        }
    }

    pub(super) async fn metrics(&self) -> Result<Answer, Failure> {
        Ok(answer(METRICS, self.read().await?.to_string()))
    }

    /// Tells a supervisor whether to restart the node: only if its event loop hangs.
    pub(super) async fn livez(&self) -> Result<Answer, Failure> {
        self.read().await?;
        Ok(text(StatusCode::OK, "[+]node ok\n"))
    }

    /// Tells a load balancer whether the node can serve: it needs a leader, unless `noleader` is given. With `sync`
    /// it also needs the data, which a spare never has.
    pub(super) async fn readyz(&self, parameters: &Parameters) -> Result<Answer, Failure> {
        let timeout = if parameters.has("sync") {
            Some(parameters.duration("timeout")?.unwrap_or(SYNC_TIMEOUT))
        } else {
            None
        };
        let metrics = self.read().await?;
        let status = &metrics.status;
        let knows_leader = status.leading || status.leader.is_some();
        let ready = if parameters.has("noleader") {
            "[+]node ok\n"
        } else if knows_leader || timeout.is_none() && self.is_spare().await {
            "[+]node ok\n[+]leader ok\n"
        } else if timeout.is_some() && status.waits_because.is_none() {
            // Perhaps a spare. The search for its leader could outlast the timeout, and `sync` fails anyway.
            "[+]node ok\n"
        } else {
            let why = status.waits_because.as_deref().unwrap_or("not known yet");
            let lines = format!("[+]node ok\n[-]leader does not exist: {why}\n");
            return Ok(text(StatusCode::SERVICE_UNAVAILABLE, lines));
        };
        let Some(timeout) = timeout else {
            return Ok(text(StatusCode::OK, ready));
        };
        Ok(match self.catch_up(timeout).await {
            Ok(()) => text(StatusCode::OK, format!("{ready}[+]sync ok\n")),
            Err(why) => text(
                StatusCode::SERVICE_UNAVAILABLE,
                format!("{ready}[-]sync {why}\n"),
            ),
        })
    }

    /// Waits until the node has applied all that the leader has in its log now.
    async fn catch_up(&self, timeout: Duration) -> Result<(), String> {
        let began = Instant::now();
        let status = || async {
            let metrics = self.read().await.map_err(|_| "the node does not answer")?;
            Ok::<_, &str>(metrics.status.clone())
        };
        let own = status().await?;
        let (_, leader) = own.leader.ok_or(
            "the node gets no data: it is a spare, has not joined yet, or knows no leader",
        )?;
        let cluster = self.cluster.clone();
        let asked = spawn_blocking(move || {
            cluster
                .status_at(&leader)
                .map_err(|error| error.to_string())
        });
        let asked = tokio::time::timeout(timeout.max(SYNC_TIMEOUT_MIN), asked).await;
        let asked = asked.map_err(|_| "the leader does not answer in time")?;
        let goal = match asked.map_err(|error| error.to_string())?? {
            Some(leader) => leader.last_index,
            // C dqlite does not tell, but sends all that a follower lacks at once.
            None => own.last_index.max(1),
        };
        loop {
            let applied = status().await?.applied_index;
            if applied >= goal {
                return Ok(());
            }
            if began.elapsed() >= timeout {
                return Err(format!("the node has applied {applied} of {goal} entries"));
            }
            tokio::time::sleep(SYNC_POLL).await;
        }
    }

    /// Returns whether the node is a spare, which gets no messages of a leader, but finds it for its clients.
    async fn is_spare(&self) -> bool {
        let (cluster, own) = (self.cluster.clone(), self.address.clone());
        let ask = move || {
            let members = cluster.members_at(&own);
            members.is_ok_and(|members| members.is_empty()) && cluster.leader().is_ok()
        };
        self.is_spare.get(ask).await.unwrap_or(false)
    }

    /// The report of `dq-server status --json`, and the leader where rqlite's clients look for it.
    pub(super) async fn status(&self, parameters: &Parameters) -> Result<Answer, Failure> {
        let report = self.report().await?;
        let leader = report.leader().and_then(|id| report.member(id));
        let (id, address) = match leader {
            Some(leader) => (leader.id.to_string(), leader.address.as_str()),
            None => (String::new(), ""),
        };
        let out = format!(
            "{{\"cluster\":{},\"store\":{{\"leader\":{{\"node_id\":\"{id}\",\"addr\":{}}}}}}}",
            Json(&report),
            Text(address)
        );
        Ok(form(out, parameters))
    }

    /// The members as rqlite tells them: by id, or with `ver=2` as a list; voters, or with `nonvoters` all.
    pub(super) async fn nodes(&self, parameters: &Parameters) -> Result<Answer, Failure> {
        let report = self.report().await?;
        let leader = report.leader();
        let is_wanted =
            |seen: &&Seen| seen.member.role == Role::Voter || parameters.has("nonvoters");
        let wanted = report.seen().iter().filter(is_wanted);
        let out = if parameters.get("ver") == Some("2") {
            format!("{{\"nodes\":{}}}", array(wanted, |seen| node(seen, leader)))
        } else {
            let nodes = wanted.map(|seen| format!("\"{}\":{}", seen.member.id, node(seen, leader)));
            format!("{{{}}}", nodes.collect::<Vec<_>>().join(","))
        };
        Ok(form(out, parameters))
    }

    /// The leader, in the form of `/nodes`.
    pub(super) async fn leader(&self, parameters: &Parameters) -> Result<Answer, Failure> {
        let report = self.report().await?;
        let leader = report.leader();
        let leads = |seen: &&Seen| Some(seen.member.id) == leader;
        match report.seen().iter().find(leads) {
            Some(seen) => Ok(form(node(seen, leader), parameters)),
            None => Err(Failure::unavailable("there is no leader")),
        }
    }
}

/// Returns a member as JSON.
fn node(seen: &Seen, leader: Option<u64>) -> String {
    let member = &seen.member;
    let node = seen.node.as_ref();
    let url = node.and_then(|node| node.http_url.as_deref());
    format!(
        "{{\"id\":\"{}\",\"api_addr\":{},\"addr\":{},\"version\":{},\"voter\":{},\"reachable\":{},\"leader\":{},\
         \"error\":{}}}",
        member.id,
        Text(url.unwrap_or_default()),
        Text(&member.address),
        Maybe(node.map(|node| Text(&node.version))),
        member.role == Role::Voter,
        // Without a URL there is no way for clients to reach it.
        seen.silence().is_none() && url.is_some(),
        leader == Some(member.id),
        Maybe(seen.silence().map(Text)),
    )
}

fn form(out: String, parameters: &Parameters) -> Answer {
    if parameters.has("pretty") {
        json(indented(out.as_bytes()))
    } else {
        json(out)
    }
}
