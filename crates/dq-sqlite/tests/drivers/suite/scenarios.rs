//! What each driver has to pass, on embedded nodes.
//!
//! | Scenario | What happens |
//! |---|---|
//! | `lost_lock` | A follower, and then the leader, is cut off while another instance commits. `COMMIT` fails with code 10250. |
//! | `unknown_outcome` | The partition outlasts the timeout. `COMMIT` fails with code 10506, and statements fail inside a transaction. |
//! | `full_disk` | A real file system fills up. Code 13 ends commits, earlier statements, and nested transactions. |
//! | `strict_returning` | `RETURNING` outside a transaction is refused, and the connection stays usable. |
//! | `partitions_under_load` | Nine callers on three instances keep writing while nodes are cut off in turn. |
//!
//! After each fault, the same pool goes on with commits and ordinary rollbacks, because that is when a confused driver loses
//! writes. In the end, every acknowledged row must be stored, no row of a failed request may be unless its outcome was unknown,
//! and no lock may be left.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{RwLock, mpsc};
use std::thread;
use std::time::Duration;

use dq_server::Node;
use dq_sqlite::{NOT_DONE, OUTCOME_UNKNOWN, Options, Reads};

use super::cluster::Cluster;
use super::network::Networked;
use super::service::Request::{self, *};
use super::service::{Connect, Service, create_database, register};
use super::small_disk::SmallDisk;
use super::{TIMEOUT, retry};

const FULL: i32 = 13;
/// `SQLITE_PERM`.
const REFUSED: i32 = 3;

/// Every option that the manual recommends for a service.
fn tuned() -> Options {
    let options = Options::new().group_commit(true).immediate(true);
    options.reads(Reads::Local)
}

fn each<T: Sync>(items: &[T], work: impl Fn(&T) + Sync) {
    thread::scope(|scope| {
        for item in items {
            scope.spawn(|| work(item));
        }
    });
}

/// Returns the leader or a follower, and another node.
fn pick(nodes: &[Node], leads: bool) -> (&Node, &Node) {
    for node in nodes {
        node.wait_ready(TIMEOUT).unwrap();
    }
    let fits = |node: &Node| node.status().is_some_and(|it| it.leading == leads);
    let index = retry(|| nodes.iter().position(fits).ok_or("no such node"));
    (&nodes[index], &nodes[(index + 1) % nodes.len()])
}

/// A fault on one node, and what it does to the requests that are under way there.
struct Fault<'a> {
    is_on_leader: bool,
    /// Gets the node, another node, and the services whose requests are waiting.
    begin: &'a dyn Fn(&Node, &Node, &[Service]),
    /// Runs when all requests have returned.
    end: &'a dyn Fn(),
    /// The requests, which all fail, and their codes. `None` stands for any error.
    fails: &'a [(Request, Option<i32>)],
}

impl Fault<'_> {
    /// Each request has a database of its own, so that all can meet the same fault. Its pool has one connection, so that
    /// the later requests get the one that has failed.
    fn run(&self, nodes: &[Node], connect: Connect) {
        let both =
            |&(request, code)| [Options::new(), tuned()].map(|options| (request, code, options));
        let mut cases: Vec<_> = self.fails.iter().flat_map(both).collect();
        // On a busy machine, a request can meet an election or a timeout instead. Its result has to be true all the
        // same, and it runs again until it has met the intended error.
        retry(|| {
            let (node, other) = pick(nodes, self.is_on_leader);
            let open = |&(_, _, options): &_| {
                let database = create_database(node);
                let driver = connect(&register(node, &database, options), 1);
                let service = Service::new(database, driver);
                retry(|| service.serve(Commit));
                service
            };
            let services: Vec<Service> = cases.iter().map(open).collect();
            let requests = services.iter().zip(cases.iter().map(|case| case.0));
            let results = interrupt(requests, || (self.begin)(node, other, &services));
            (self.end)();
            each(&services, |service| service.verify(other));

            let mut missed = Vec::new();
            for (case @ (_, code, _), result) in std::mem::take(&mut cases).into_iter().zip(results)
            {
                let expected = code.map(|code| services[0].driver.reports(code));
                if result.is_ok() || expected.is_some_and(|error| result != Err(error)) {
                    eprintln!("{case:?} returned {result:?}");
                    missed.push(result);
                    cases.push(case);
                }
            }
            missed.is_empty().then_some(()).ok_or(missed)
        });
    }
}

/// Runs the requests up to their points for a fault, calls `fault`, and lets them finish.
fn interrupt<'a>(
    requests: impl Iterator<Item = (&'a Service, Request)>,
    fault: impl FnOnce(),
) -> Vec<super::Result> {
    let gate = &RwLock::new(());
    thread::scope(|scope| {
        let closed = gate.write().unwrap();
        // Unlike a barrier, a dropped sender also counts a request that fails on its way.
        let (running, all_waiting) = mpsc::channel::<()>();
        let mut callers = Vec::new();
        for (service, request) in requests {
            let mut running = Some(running.clone());
            let mut wait = move || {
                running.take();
                drop(gate.read());
            };
            callers.push(scope.spawn(move || service.serve_with(request, &mut wait)));
        }
        drop(running);
        all_waiting.recv().unwrap_err();
        fault();
        drop(closed);
        callers.into_iter().map(|it| it.join().unwrap()).collect()
    })
}

/// Another instance commits while this one is cut off in the middle of a transaction.
pub(crate) fn lost_lock(connect: Connect) {
    let network = Networked::start();
    for is_on_leader in [false, true] {
        let fault = Fault {
            is_on_leader,
            begin: &|node, other, services| {
                network.cut_off(node);
                each(services, |service| service.write_through(other));
                network.heal();
            },
            end: &|| (),
            fails: &[
                (Commit, Some(NOT_DONE)),
                (Immediate, Some(NOT_DONE)),
                (NestedRollback, Some(NOT_DONE)),
                (Upgrade, None),
            ],
        };
        fault.run(network.cluster.nodes(), connect);
    }
}

/// The instance stays cut off until its requests have timed out.
pub(crate) fn unknown_outcome(connect: Connect) {
    let network = Networked::start();
    for is_on_leader in [false, true] {
        let fault = Fault {
            is_on_leader,
            begin: &|node, _, _| network.cut_off(node),
            end: &|| network.heal(),
            fails: &[
                (Commit, Some(OUTCOME_UNKNOWN)),
                (Immediate, Some(OUTCOME_UNKNOWN)),
                (Diagnosed, None),
                (Upgrade, None),
                (Nested, None),
                (Autocommit, None),
            ],
        };
        fault.run(network.cluster.nodes(), connect);
    }
}

/// Unlike a partition, this also makes SQLite roll back by itself before `COMMIT`.
pub(crate) fn full_disk(connect: Connect) {
    let disk = SmallDisk::start();
    let requests = [
        Commit,
        Immediate,
        FirstWrite,
        Upgrade,
        Diagnosed,
        Nested,
        NestedRollback,
        Autocommit,
    ];
    let fault = Fault {
        is_on_leader: true,
        begin: &|_, _, _| disk.fill(),
        end: &|| disk.free(),
        fails: &requests.map(|request| (request, Some(FULL))),
    };
    fault.run(&disk.nodes, connect);
}

/// `RETURNING` outside a transaction is refused, unless the option is turned off.
pub(crate) fn strict_returning(connect: Connect) {
    let cluster = Cluster::start(1, |node| node);
    let node = cluster.node(0);
    for is_strict in [false, true] {
        let database = create_database(node);
        let path = register(node, &database, tuned().strict_returning(is_strict));
        let service = Service::new(database, connect(&path, 1));
        // The second time, the driver has the statement in its cache, and has run it in a transaction.
        for _ in 0..2 {
            if is_strict && service.driver.uses_returning() {
                assert_eq!(service.serve(Fetch), Err(service.driver.reports(REFUSED)));
            } else {
                retry(|| service.serve(Fetch));
            }
            service.write_through(node);
            service.verify(node);
        }
    }
}

/// Three instances share a database, each with several callers, and are cut off in turn, beginning with the leader.
pub(crate) fn partitions_under_load(connect: Connect) {
    const CALLERS: u32 = 3;
    const MIX: [Request; 7] = [
        Commit,
        Duplicate,
        Immediate,
        Fetch,
        Upgrade,
        NestedRollback,
        Autocommit,
    ];
    let cuts = std::env::var("DQ_PARTITIONS").map_or(3, |count| count.parse().unwrap());
    let network = Networked::start();
    let nodes = network.cluster.nodes();
    let database = create_database(&nodes[0]);
    // Without group commit, the writers of a process pass the lock on in another way.
    let options = [tuned(), Options::new(), tuned()];
    let open = |(node, options)| {
        let driver = connect(&register(node, &database, options), CALLERS);
        (
            node,
            Service::new(database.clone(), driver),
            AtomicUsize::new(0),
        )
    };
    let instances: Vec<_> = nodes.iter().zip(options).map(open).collect();
    let await_commits = |except: Option<u64>| {
        for (node, _, commits) in instances.iter().filter(|it| Some(it.0.id()) != except) {
            let goal = commits.load(Relaxed) + 10;
            let stalled = format!("node {} commits nothing", node.id());
            retry(|| {
                (commits.load(Relaxed) >= goal)
                    .then_some(())
                    .ok_or(&stalled)
            });
        }
    };
    thread::scope(|scope| {
        // Dropping these ends the callers, also when an assertion fails.
        let mut running = Vec::new();
        for (_, service, commits) in &instances {
            for caller in 0..CALLERS as usize {
                let (sender, stopped) = mpsc::channel::<()>();
                running.push(sender);
                scope.spawn(move || {
                    for request in MIX.into_iter().cycle().skip(2 * caller) {
                        commits.fetch_add(usize::from(service.serve(request).is_ok()), Relaxed);
                        let paused = stopped.recv_timeout(Duration::from_millis(10));
                        if paused == Err(mpsc::RecvTimeoutError::Disconnected) {
                            break;
                        }
                    }
                });
            }
        }
        await_commits(None);
        for node in nodes.iter().cycle().take(cuts) {
            network.cut_off(node);
            await_commits(Some(node.id()));
            network.heal();
            await_commits(None);
        }
    });
    for (node, service, _) in &instances {
        service.verify(node);
    }
}
