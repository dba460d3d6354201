//! Keeps track of whether the cluster has a leader.
//!
//! One connection asks the leader for the members every second. Without it, an idle proxy would not learn of replaced
//! members, and a request that waits for a frozen leader could not tell that from a slow statement.

use std::sync::{Condvar, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use dq_client::internals::relay::Route;
use dq_client::internals::{Identity, Obstacle};
use dq_os::lock;

use crate::connect::with_connection_advice;

/// How often the leader is asked.
const INTERVAL: Duration = Duration::from_secs(1);

/// How long a search goes on before it is reported. An ordinary failover is over by then.
const REPORT_AFTER: Duration = Duration::from_secs(3);

/// The pause before the next search, which can fail at once if the certificate has been revoked.
const PAUSE: Duration = Duration::from_millis(50);

pub(super) struct Leadership {
    state: Mutex<State>,
    found: Condvar,
}

struct State {
    /// Since when no leader has responded.
    lost_at: Option<Instant>,
    identity: Option<Identity>,
    /// The error of the last search, if that found another cluster in the place of this one.
    replaced: Option<String>,
}

impl Leadership {
    pub(super) fn new() -> Leadership {
        Leadership {
            state: Mutex::new(State {
                lost_at: Some(Instant::now()),
                identity: None,
                replaced: None,
            }),
            found: Condvar::new(),
        }
    }

    /// Returns whether there is a leader, or one appears within `timeout`.
    pub(super) fn wait(&self, timeout: Duration) -> bool {
        let is_lost = |state: &mut State| state.lost_at.is_some();
        let waited = (self.found).wait_timeout_while(lock(&self.state), timeout, is_lost);
        let (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        state.lost_at.is_none()
    }

    /// Returns for how long there has been no leader.
    pub(super) fn lost_for(&self) -> Duration {
        let lost_at = lock(&self.state).lost_at;
        lost_at.map_or(Duration::ZERO, |at| at.elapsed())
    }

    /// Returns the cluster's identity, if any leader has given one.
    pub(super) fn identity(&self) -> Option<Identity> {
        lock(&self.state).identity
    }

    /// Returns why the proxy has to be restarted, if another cluster is in the place of its own.
    pub(super) fn replaced(&self) -> Option<String> {
        lock(&self.state).replaced.clone()
    }

    /// Follows the leader for as long as the process runs.
    pub(super) fn follow(&self, route: &Route) -> ! {
        // The leader or the obstacle that was logged last.
        let mut reported = None;
        loop {
            match route.connect(Instant::now() + REPORT_AFTER, &|| false) {
                Ok(mut relay) => {
                    let leader = Some(Ok(relay.session().address().to_owned()));
                    while let Ok(identity) = relay.confirm_leader() {
                        if reported != leader {
                            log::info!("forwarding to {}", relay.session().address());
                            reported.clone_from(&leader);
                        }
                        *lock(&self.state) = State {
                            lost_at: None,
                            identity,
                            replaced: None,
                        };
                        self.found.notify_all();
                        relay.idle_until(Instant::now() + INTERVAL);
                    }
                    lock(&self.state).lost_at.get_or_insert_with(Instant::now);
                }
                Err(error) => {
                    let is_replaced = error.obstacle() == Some(Obstacle::ClusterReplaced);
                    lock(&self.state).replaced = is_replaced.then(|| error.to_string());
                    let obstacle = Some(Err(error.obstacle()));
                    if std::mem::replace(&mut reported, obstacle) != reported {
                        log::warn!("{}", with_connection_advice(error.into()));
                    }
                }
            }
            thread::sleep(PAUSE);
        }
    }
}
