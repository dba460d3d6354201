//! Membership changes: `/remove` and `POST /leader`.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use dq_client::{Cluster, Config, ErrorKind};
use dq_server::internals::Readers;
use http_body_util::{BodyExt, Limited};
use hyper::StatusCode;
use hyper::body::Incoming;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::response::{Failure, HttpResponse, json};
use crate::membership;

/// Timeout for a change. A voter that takes over may have to catch up first.
const TIME: Duration = Duration::from_secs(30);

/// Maximum bytes of a body.
const BODY_MAX: usize = 4096;

const FORM: &str = "the body has to be {\"id\": \"ID\"}, with the id of a member";

/// Applies membership changes.
pub(super) struct Membership {
    /// For asking the members, of which some may hang.
    quick: Arc<Cluster<'static>>,
    patient: Arc<Cluster<'static>>,
}

impl Membership {
    pub(super) fn new(config: Config, readers: &Readers) -> Membership {
        let quick = Arc::new(Cluster::new(config.clone(), readers.members()));
        let patient = Arc::new(Cluster::new(config, readers.members()).timeout(Some(TIME)));
        Membership { quick, patient }
    }

    /// Removes the member that the body names.
    pub(super) async fn remove(&self, body: Incoming) -> Result<HttpResponse, Failure> {
        match named(body).await? {
            Some(id) => {
                let quick = self.quick.clone();
                self.run(move |cluster| {
                    membership::check_removal(&quick, id)?;
                    membership::remove(cluster, cluster, id)
                })
                .await
            }
            None => Err(Failure::bad(FORM)),
        }
    }

    /// Transfers leadership to the voter that the body names or, without a body, to any other voter.
    pub(super) async fn step_down(&self, body: Incoming) -> Result<HttpResponse, Failure> {
        let id = named(body).await?;
        self.run(move |cluster| Ok(cluster.transfer(id)?)).await
    }

    async fn run(
        &self,
        change: impl FnOnce(&Cluster<'_>) -> crate::Result<()> + Send + 'static,
    ) -> Result<HttpResponse, Failure> {
        let cluster = self.patient.clone();
        let change = move || {
            change(&cluster).map_err(|error| {
                match error.downcast_ref().map(dq_client::Error::kind) {
                    Some(ErrorKind::NoLeader) => Failure::unavailable(error),
                    _ => Failure::new(StatusCode::INTERNAL_SERVER_ERROR, error),
                }
            })
        };
        match spawn_blocking(change).await {
            Ok(result) => result.map(|()| json("{}")),
            Err(_) => Err(Failure::unavailable(
                "internal error in dq-server: see its log",
            )),
        }
    }
}

/// Returns the id in a body, unless the body is empty.
async fn named(body: Incoming) -> Result<Option<u64>, Failure> {
    let wrong = |why: &dyn Display| Failure::bad(format!("{FORM}: {why}"));
    let body = timeout(TIME, Limited::new(body, BODY_MAX).collect()).await;
    let body = body.map_err(|late| wrong(&late))?;
    let body = body.map_err(|error| wrong(&error))?.to_bytes();
    if body.is_empty() {
        return Ok(None);
    }
    let given: BTreeMap<String, String> =
        serde_json::from_slice(&body).map_err(|error| wrong(&error))?;
    match given.iter().next() {
        Some((name, id)) if name == "id" && given.len() == 1 => {
            let hint = "an id is a number, not an address; /nodes?nonvoters lists them";
            id.parse().map(Some).map_err(|_| wrong(&hint))
        }
        _ => Err(Failure::bad(FORM)),
    }
}
