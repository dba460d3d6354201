//! Clusters go from the previous release to today's code and back, node by node and under load, as the manual describes.
//! After each restart, every node must have every acknowledged row, the roles must be right, and backups must go on.
//!
//! Clusters of one, two, three and five nodes run with SIGTERM and with SIGKILL, in three forms:
//!
//! | Nodes | TLS | Backups |
//! |---|---|---|
//! | `dq-server run` | In half of the runs | By the nodes. In a pair, only the voter has `--backup-to`. |
//! | The example `notes` | In half of the runs | By today's `backup --follow` |
//! | The C library, with role management | No | By today's `backup --follow` |
//!
//! In a cluster of up to three, no vote may move.
//!
//! `scripts/test upgrade` builds the previous release from the Git history, once, into `target/previous`, and names its
//! directory in `DQ_PREVIOUS_RELEASE`. `DQ_UPGRADE_MIB` adds that much data. The nodes inherit the environment, so a variable
//! such as `DQ_MEMORY` sets an option on those that know it.

mod checks;
mod closing;
mod deployment;
mod indexes;
mod load;

use std::thread;

use dq_blackbox::servers::Server;
use dq_blackbox::testutil::repeat_during;

use deployment::{Deployment, Host, Release, SNAPSHOT_ENTRIES, Transport};
use load::Load;

/// The signal that ends each node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Signal {
    Term,
    Kill,
}

const WRITERS: usize = 3;

fn upgrade_and_go_back(host: Host, size: usize, signal: Signal, transport: Transport) {
    go_there_and_back(Deployment::start(host, size, transport, None), signal);
}

fn go_there_and_back(mut deployment: Deployment, signal: Signal) {
    let size = deployment.nodes.len();
    let load = Load::new(&deployment);
    repeat_during([|| load.write(); WRITERS], || {
        check(&deployment, &load, None);
        for release in [Release::Current, Release::Previous] {
            for node in 0..size {
                println!("node {node} goes to {release:?}");
                choose_leader(&deployment, node);
                let voters = restart(&mut deployment, &load, node, release, signal);
                check(&deployment, &load, voters.as_deref());
            }
        }
    });
    checks::backup_is_one_stream(&deployment);
}

/// Lets the two releases take turns as the leader, so that each sees the other one stop and return. The nodes before
/// `next` have been restarted already.
fn choose_leader(deployment: &Deployment, next: usize) {
    let candidates = if next.is_multiple_of(2) {
        next..deployment.nodes.len()
    } else {
        0..next
    };
    let voters = deployment.wait_for_roles();
    if let Some(&node) = voters.iter().find(|node| candidates.contains(node)) {
        deployment.make_leader(node);
    }
}

/// Restarts a node on `release`. Returns the voters, unless the restart may have changed them.
fn restart(
    deployment: &mut Deployment,
    load: &Load,
    node: usize,
    release: Release,
    signal: Signal,
) -> Option<Vec<usize>> {
    let voters = deployment.wait_for_roles();
    load.wait_for_every_route();
    let end = match signal {
        Signal::Term => Server::stop,
        Signal::Kill => Server::kill,
    };
    if deployment.checkpoint_above.is_some() {
        deployment.wait_for_checkpoint(node);
    }
    end(&mut deployment.nodes[node]).unwrap_or_else(|error| panic!("{error}"));
    let is_only_voter = voters == [node];
    if !is_only_voter {
        // Enough for the node to need a snapshot, even if the writers share entries.
        load.wait_for_writes(2 * SNAPSHOT_ENTRIES * WRITERS);
    }
    deployment.start_again(node, release);

    // Among more than three nodes, a standby takes the place of a voter that is away.
    (deployment.nodes.len() <= 3).then_some(voters)
}

/// Runs the checks side by side, so that one failure does not hide another.
fn check(deployment: &Deployment, load: &Load, voters: Option<&[usize]>) {
    load.wait_for_every_route();
    let outcomes = load.outcomes();
    thread::scope(|scope| {
        scope.spawn(|| checks::nodes_have_the_rows(deployment, &outcomes));
        scope.spawn(|| checks::roles_are_right(deployment, voters));
        scope.spawn(|| checks::backup_has_the_rows(deployment, &outcomes));
    });
}

macro_rules! scenarios {
    ($($name:ident: $host:ident, $size:literal, $signal:ident, $transport:ident;)*) => {$(
        #[test]
        #[ignore = "needs the previous release: run scripts/test upgrade"]
        fn $name() {
            upgrade_and_go_back(Host::$host, $size, Signal::$signal, Transport::$transport);
        }
    )*};
}

/// Each release opens the other's checkpoints, and they exchange snapshots.
#[test]
#[ignore = "needs the previous release: run scripts/test upgrade"]
fn data_above_the_threshold_for_checkpoints() {
    for (host, size, signal) in [
        (Host::Server, 1, Signal::Term),
        (Host::Server, 3, Signal::Kill),
        (Host::Library, 3, Signal::Term),
    ] {
        let deployment = Deployment::start(host, size, Transport::Plain, Some("4K"));
        go_there_and_back(deployment, signal);
    }
}

// The C library has no TLS of its own.
scenarios! {
    servers_1_stopped: Server, 1, Term, Plain;
    servers_1_killed_with_tls: Server, 1, Kill, Tls;
    servers_2_stopped: Server, 2, Term, Plain;
    servers_2_killed_with_tls: Server, 2, Kill, Tls;
    servers_3_stopped_with_tls: Server, 3, Term, Tls;
    servers_3_killed: Server, 3, Kill, Plain;
    servers_5_stopped_with_tls: Server, 5, Term, Tls;
    servers_5_killed: Server, 5, Kill, Plain;

    embedded_1_stopped_with_tls: Embedded, 1, Term, Tls;
    embedded_1_killed: Embedded, 1, Kill, Plain;
    embedded_2_stopped_with_tls: Embedded, 2, Term, Tls;
    embedded_2_killed: Embedded, 2, Kill, Plain;
    embedded_3_stopped: Embedded, 3, Term, Plain;
    embedded_3_killed_with_tls: Embedded, 3, Kill, Tls;
    embedded_5_stopped: Embedded, 5, Term, Plain;
    embedded_5_killed_with_tls: Embedded, 5, Kill, Tls;

    library_1_stopped: Library, 1, Term, Plain;
    library_1_killed: Library, 1, Kill, Plain;
    library_2_stopped: Library, 2, Term, Plain;
    library_2_killed: Library, 2, Kill, Plain;
    library_3_stopped: Library, 3, Term, Plain;
    library_3_killed: Library, 3, Kill, Plain;
    library_5_stopped: Library, 5, Term, Plain;
    library_5_killed: Library, 5, Kill, Plain;
}
