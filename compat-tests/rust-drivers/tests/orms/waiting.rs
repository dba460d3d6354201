//! How long these tests go on, and what they wait for.

use dq_server::dq_client::{Cluster, Config, MemStore, Role};

use crate::cluster::retry;

/// Returns how often to repeat the tests that depend on timing.
pub(crate) fn rounds() -> u32 {
    std::env::var("DQ_ROUNDS").map_or(2, |rounds| rounds.parse().expect("a number"))
}

#[track_caller]
pub(crate) fn wait_for(what: &str, mut holds: impl FnMut() -> bool) {
    retry(|| holds().then_some(()).ok_or(what));
}

/// Waits until all of these nodes are voters, so that any one of them may stop.
pub(crate) fn wait_for_voters(addresses: &[String]) {
    let cluster = Cluster::new(Config::new(), MemStore::new(addresses));
    wait_for("all nodes vote", || {
        let members = cluster.members().unwrap_or_default();
        let voters = members.iter().filter(|member| member.role == Role::Voter);
        voters.count() == addresses.len()
    });
}
