//! What each library has to pass.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use crate::bank::{Bank, Begin, Failure, Ledger, Result};
use crate::cluster::Cluster;
use crate::waiting::wait_for;

/// Repeats `attempt` while the database is locked, as a program without a busy timeout has to.
#[track_caller]
fn unless_busy(mut attempt: impl FnMut() -> Result<()>) -> Result<()> {
    let mut result = Ok(());
    wait_for("the lock is free", || {
        result = attempt();
        result != Err(Failure::Busy)
    });
    result
}

fn start_migrated<B: Bank>() -> (Cluster, Vec<B>) {
    let (cluster, banks) = start::<B>();
    banks[0].migrate().expect("the migrations apply");
    (cluster, banks)
}

/// Checks, without waiting, that every node sees exactly these transfers.
#[track_caller]
fn assert_stored(banks: &[impl Bank], transfers: &[i64]) {
    for bank in banks {
        assert_eq!(bank.ledger(), Ok(Ledger::after(transfers.iter().copied())));
    }
}

pub(crate) fn migrations<B: Bank>() {
    let (_cluster, banks) = start::<B>();
    thread::scope(|scope| {
        for bank in &banks {
            scope.spawn(|| assert_eq!(unless_busy(|| bank.migrate()), Ok(())));
        }
    });
    assert_stored(&banks, &[]);

    // Pooled connections, with their prepared statements, notice another node's schema change.
    assert_eq!(unless_busy(|| banks[1].revert()), Ok(()));
    for bank in &banks {
        let ledger = format!("{:?}", bank.ledger());
        assert!(ledger.contains("no such table: transfer"), "{ledger}");
    }
    assert_eq!(unless_busy(|| banks[2].migrate()), Ok(()));
    assert_stored(&banks, &[]);
}

pub(crate) fn transactions<B: Bank>() {
    let (_cluster, banks) = start_migrated::<B>();
    let mut stored = Vec::new();
    for bank in &banks {
        for begin in [Begin::Deferred, Begin::Immediate] {
            let id = stored.len() as i64;
            let cancelled = unless_busy(|| bank.transfer(id, begin, || Err(Failure::Cancelled)));
            assert_eq!(cancelled, Err(Failure::Cancelled));

            let is_isolated = || {
                assert_stored(&banks, &stored);
                Ok(())
            };
            assert_eq!(
                unless_busy(|| bank.transfer(id, begin, is_isolated)),
                Ok(())
            );
            stored.push(id);
            assert_stored(&banks, &stored);

            // The last statement fails, after both balances have changed.
            let again = format!("{:?}", unless_busy(|| bank.transfer(id, begin, || Ok(()))));
            assert!(again.contains("UNIQUE constraint failed"), "{again}");
            assert_stored(&banks, &stored);
        }
    }
}

pub(crate) fn failed_commit<B: Bank>() {
    let (cluster, banks) = start_migrated::<B>();
    let mut stored = Vec::new();
    // First on the leader, then on a follower.
    for id in [0, 1] {
        let bank = &banks[(cluster.leader() + id as usize) % 3];
        let lose_the_lock = || {
            cluster.hand_over();
            // A write under the new leader proves that the lock is gone.
            let other = &banks[cluster.leader()];
            assert_eq!(
                unless_busy(|| other.transfer(id + 10, Begin::Immediate, || Ok(()))),
                Ok(())
            );
            Ok(())
        };
        let failed = unless_busy(|| bank.transfer(id, Begin::Immediate, lose_the_lock));
        // A follower cannot always tell whether the former leader received its commit.
        let is_reported = matches!(failed, Err(Failure::NotCommitted | Failure::OutcomeUnknown));
        assert!(is_reported, "{failed:?}");
        stored.push(id + 10);
        assert_stored(&banks, &stored);

        assert_eq!(
            unless_busy(|| bank.transfer(id, Begin::Immediate, || Ok(()))),
            Ok(())
        );
        stored.push(id);
        assert_stored(&banks, &stored);
    }
}

/// Ends the writers, also when an assertion fails.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

pub(crate) fn concurrent_writers<B: Bank>() {
    let (cluster, banks) = start_migrated::<B>();
    let next_id = AtomicI64::new(0);
    let commits = [(); 3].map(|()| AtomicUsize::new(0));
    let is_stopped = [(); 3].map(|()| AtomicBool::new(false));
    let is_done = AtomicBool::new(false);

    let write = |node: usize, begin: Begin| {
        let mut results = Vec::new();
        while !is_done.load(Relaxed) {
            let id = next_id.fetch_add(1, Relaxed);
            let result = banks[node].transfer(id, begin, || Ok(()));
            commits[node].fetch_add(usize::from(result.is_ok()), Relaxed);
            if let Err(Failure::Other(error)) = &result {
                assert!(is_stopped[node].load(Relaxed), "{error}");
                results.push((id, result));
                break;
            }
            results.push((id, result));
            // Writers without a busy timeout do not queue, and need a gap to get the lock.
            thread::sleep(Duration::from_millis(5 + id as u64 % 20));
        }
        results
    };
    let wait_for_commits = || {
        let before = commits.each_ref().map(|count| count.load(Relaxed));
        for node in (0..3).filter(|node| !is_stopped[*node].load(Relaxed)) {
            wait_for("each node commits", || {
                commits[node].load(Relaxed) >= before[node] + 10
            });
            let ledger = banks[node].ledger().expect("the ledger is readable");
            assert_eq!(ledger, Ledger::after(ledger.transfers.clone()));
        }
    };
    let results: Vec<(i64, Result<()>)> = thread::scope(|scope| {
        let done = SetOnDrop(&is_done);
        let mut writers = Vec::new();
        for node in 0..3 {
            for begin in [Begin::Deferred, Begin::Immediate] {
                writers.push(scope.spawn(move || write(node, begin)));
            }
        }
        wait_for_commits();
        cluster.hand_over();
        wait_for_commits();
        let leader = cluster.leader();
        is_stopped[leader].store(true, Relaxed);
        cluster.stop(leader);
        wait_for_commits();
        drop(done);
        let results = writers.into_iter().map(|writer| writer.join());
        results
            .flat_map(|all| all.expect("no writer fails"))
            .collect()
    });

    for node in (0..3).filter(|node| !is_stopped[*node].load(Relaxed)) {
        let ledger = banks[node].ledger().expect("the ledger is readable");
        assert_eq!(ledger, Ledger::after(ledger.transfers.clone()));
        for (id, result) in &results {
            if *result != Err(Failure::OutcomeUnknown) {
                assert_eq!(
                    ledger.transfers.contains(id),
                    result.is_ok(),
                    "{id}: {result:?}"
                );
            }
        }
    }
}

/// Starts three nodes, and returns them with a pool on each.
fn start<B: Bank>() -> (Cluster, Vec<B>) {
    let cluster = Cluster::start(3, |node| node);
    let names = cluster.register(dq_sqlite::Options::new().group_commit(B::HAS_GROUP_COMMIT));
    (cluster, names.iter().map(|vfs| B::connect(vfs)).collect())
}
