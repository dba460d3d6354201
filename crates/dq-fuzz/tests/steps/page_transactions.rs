//! How long a node waits for the transactions of page clients, before it stops and after it has started to lead.

use dq_fuzz::harness::{Harness, Setup, request};
use dq_wire::Request;
use dq_wire::header::{PROTOCOL_V1, response_type};
use dq_wire::pages::message_type::PAGES;
use dq_wire::pages::{
    CommitId, LockMode, LogPosition, Notification, PageRequest, VFS_PAGES, VersionId,
};

fn node() -> Harness {
    let mut harness = Harness::start(Setup::with_workers());
    let id = harness.client("d");
    harness.write(id, "CREATE TABLE t (n)");
    harness
}

fn open(harness: &mut Harness) -> u64 {
    open_database(harness, b"d")
}

pub(crate) fn open_database(harness: &mut Harness, name: &[u8]) -> u64 {
    let id = harness.connect();
    let (flags, vfs) = (0, VFS_PAGES);
    harness.send(id, &PROTOCOL_V1.to_le_bytes());
    harness.send(id, &request(&Request::Open { name, flags, vfs }));
    harness.settle();
    assert_eq!(harness.responses(id), [response_type::DB]);
    id
}

pub(crate) fn call(harness: &mut Harness, id: u64, request: &PageRequest<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    request.encode(&mut bytes);
    harness.send(id, &bytes);
    harness.settle();
    harness.responses(id)
}

pub(crate) fn lock(mode: LockMode, id: u64) -> PageRequest<'static> {
    let (wait_ms, id) = (0, CommitId::new(id));
    PageRequest::Lock {
        mode,
        wait_ms,
        id,
        seen: None,
        follower: None,
    }
}

#[test]
fn stop_waits_briefly_for_an_open_read() {
    for finishes in [true, false] {
        let harness = &mut node();
        let (reader, late) = (open(harness), open(harness));
        let pin = PageRequest::Pin {
            cached: None,
            seen: None,
        };
        assert_eq!(call(harness, reader, &pin), [PAGES]);
        harness.stop();
        harness.pass(1500);
        assert_eq!(call(harness, late, &pin), [response_type::FAILURE]);
        let read = PageRequest::Read { first: 2, count: 1 };
        assert_eq!(call(harness, reader, &read), [PAGES]);
        if finishes {
            call(harness, reader, &PageRequest::Notify(Notification::Release));
        }
        harness.pass(100);
        assert_eq!(harness.stopped, finishes);
        if !finishes {
            harness.pass(500);
            assert!(harness.stopped);
        }
    }
}

#[test]
fn former_holder_has_a_head_start_that_causes_no_busy_error() {
    for returns in [true, false] {
        let harness = &mut node();
        let status = harness.machine.status();
        let granted = LogPosition {
            term: status.term,
            index: status.applied_index,
        };
        let (_, version) = harness.machine.databases().next().expect("there is one");
        let base = VersionId {
            fingerprint: version.fingerprint(),
            page_count: version.page_count(),
        };
        harness.restart();
        let (rival, holder) = (open(harness), open(harness));
        assert!(call(harness, rival, &lock(LockMode::Upgrade(base), 1)).is_empty());
        harness.pass(400);
        if returns {
            assert_eq!(
                call(harness, holder, &lock(LockMode::Resume(base, granted), 2)),
                [PAGES]
            );
        }
        assert!(harness.responses(rival).is_empty());
        harness.pass(200);
        harness.settle();
        let expected = if returns {
            (response_type::FAILURE, 5)
        } else {
            (PAGES, 0)
        };
        assert_eq!(harness.results(rival), [expected]);
    }
}
