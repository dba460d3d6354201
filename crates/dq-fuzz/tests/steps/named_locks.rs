//! The locks of `dq-sqlite` have one holder, for which they stay reserved until it unlocks them.

use dq_fuzz::harness::{Harness, PeerResponse, Setup};
use dq_vfs::Version;
use dq_wire::header::response_type::FAILURE;
use dq_wire::pages::message_type::PAGES;
use dq_wire::pages::{LockMode, LogPosition, Notification, PageRequest, VersionId};

use crate::page_transactions::{call, lock, open_database};

const NAME: &[u8] = b".dq-lock-a.db";

const HOLDER: u64 = 1;
const RIVAL: u64 = 2;

/// Lets time pass, in which any follower responds at once.
fn pass(harness: &mut Harness, ms: u64) {
    for _ in 0..ms / 10 {
        while harness.respond_to_oldest(PeerResponse::Yes) {}
        harness.pass(10);
    }
}

/// Sends a request, and returns whether the connection is granted the lock within 100 ms.
fn is_granted(harness: &mut Harness, id: u64, request: &PageRequest<'_>) -> bool {
    let mut bytes = Vec::new();
    request.encode(&mut bytes);
    harness.send(id, &bytes);
    pass(harness, 100);
    harness.responses(id).contains(&PAGES)
}

/// Takes the lock. Returns the connection, and the request that renews the lock.
fn hold(harness: &mut Harness) -> (u64, PageRequest<'static>) {
    let id = open_database(harness, NAME);
    assert!(is_granted(harness, id, &lock(LockMode::Plain, HOLDER)));
    let (status, empty) = (harness.machine.status(), Version::empty(0));
    let base = VersionId {
        fingerprint: empty.fingerprint(),
        page_count: empty.page_count(),
    };
    let position = LogPosition {
        term: status.term,
        index: status.applied_index,
    };
    (id, lock(LockMode::Resume(base, position), HOLDER))
}

/// Checks that a rival has to wait for most of 3 s, and that it only gets the lock if the holder has not come back by then.
fn assert_reserved(harness: &mut Harness, renewal: Option<&PageRequest<'_>>) {
    let rival = open_database(harness, NAME);
    let request = lock(LockMode::Plain, RIVAL);
    assert!(!is_granted(harness, rival, &request));
    pass(harness, 2300);
    assert!(!harness.responses(rival).contains(&PAGES));
    if let Some(renewal) = renewal {
        let holder = open_database(harness, NAME);
        assert!(is_granted(harness, holder, renewal));
    }
    pass(harness, 1000);
    assert_eq!(is_granted(harness, rival, &request), renewal.is_none());
}

#[test]
fn lock_is_reserved_after_its_connection_has_broken() {
    for returns in [true, false] {
        let harness = &mut Harness::start(Setup::with_workers());
        let (holder, renewal) = hold(harness);
        harness.close(holder);
        assert_reserved(harness, returns.then_some(&renewal));
    }
}

#[test]
fn lock_moves_to_the_holders_new_connection_at_once() {
    let harness = &mut Harness::start(Setup::with_workers());
    let (_, renewal) = hold(harness);
    let [rival, holder] = [(); 2].map(|()| open_database(harness, NAME));
    let request = lock(LockMode::Plain, RIVAL);
    assert!(!is_granted(harness, rival, &request));
    assert!(is_granted(harness, holder, &renewal));
    assert!(!is_granted(harness, rival, &request));
}

#[test]
fn lock_is_reserved_for_a_holder_that_was_silent() {
    for returns in [true, false] {
        let harness = &mut Harness::start(Setup::with_workers());
        let (holder, renewal) = hold(harness);
        let waiter = open_database(harness, NAME);
        while harness.connections().contains(&holder) {
            assert!(!is_granted(harness, waiter, &lock(LockMode::Plain, 3)));
        }
        harness.close(waiter);
        assert_reserved(harness, returns.then_some(&renewal));
    }
}

#[test]
fn lock_is_reserved_after_a_transfer_that_fails() {
    for returns in [true, false] {
        let (mut harness, [_]) = crate::pipelining::start();
        let harness = &mut harness;
        // The head start of this term ends.
        pass(harness, 3000);
        let (holder, renewal) = hold(harness);
        harness.transfer_leadership();
        assert_eq!(call(harness, holder, &renewal), [FAILURE]);
        harness.close(holder);
        pass(harness, 10);
        assert!(harness.machine.driver().transferring());
        while harness.machine.driver().transferring() {
            pass(harness, 10);
        }
        assert_reserved(harness, returns.then_some(&renewal));
    }
}

#[test]
fn lock_is_passed_on_at_once_when_it_is_unlocked_even_if_the_disk_is_full() {
    for is_full in [false, true] {
        let harness = &mut Harness::start(Setup::with_workers());
        let (holder, renewal) = hold(harness);
        let (rival, request) = (open_database(harness, NAME), lock(LockMode::Plain, RIVAL));
        let writer = open_database(harness, b"ordinary");
        harness.disk_full(is_full);
        assert!(!is_granted(harness, rival, &request));
        assert!(is_granted(harness, holder, &renewal));
        let unlock = PageRequest::Notify(Notification::Unlock);
        assert!(!is_granted(harness, holder, &unlock));
        assert!(is_granted(harness, rival, &request));
        assert_eq!(is_granted(harness, writer, &request), !is_full);
    }
}

#[test]
fn abandoned_lock_leaves_no_database_behind() {
    let harness = &mut Harness::start(Setup::with_workers());
    let (holder, _) = hold(harness);
    let before = harness.machine.databases().count();
    harness.close(holder);
    pass(harness, 3100);
    assert_eq!((before, harness.machine.databases().count()), (1, 0));
}
