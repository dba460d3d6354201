//! The examples of page requests and their response.

use dq_wire::Header;
use dq_wire::command::{commit_id, encode_eviction, evicted_id, set_commit_id};
use dq_wire::lease::Fence;
use dq_wire::pages::{
    CommitId, LockMode, LockStatus, LogPosition, Notification, PageRequest, PageResponse, VersionId,
};

use super::Examples;

#[test]
fn page_messages_match_the_spec() {
    let mut examples = Examples::load(include_str!("../../../../proto-spec/pages.md"));
    let version = VersionId {
        fingerprint: 0x0123_4567,
        page_count: 9,
    };
    let (cached, wait_ms) = (Some(version), 25);
    let mode = LockMode::Pin(cached);
    let (id, granted) = (
        CommitId::new(0x6655_4433_2211),
        LogPosition { term: 2, index: 7 },
    );
    let lock = |mode, id| PageRequest::Lock {
        mode,
        wait_ms,
        id,
        seen: None,
        follower: None,
    };
    for (name, request) in [
        ("pin", PageRequest::Pin { cached, seen: None }),
        (
            "local-pin",
            PageRequest::Pin {
                cached,
                seen: Some(7),
            },
        ),
        (
            "local-lock",
            PageRequest::Lock {
                mode: LockMode::Plain,
                wait_ms,
                id,
                seen: Some(7),
                follower: None,
            },
        ),
        (
            "follower-lock",
            PageRequest::Lock {
                mode,
                wait_ms,
                id,
                seen: Some(u64::MAX),
                follower: Some(dq_wire::request::FollowerState {
                    id: 3,
                    term: 2,
                    commit_index: 7,
                }),
            },
        ),
        ("read", PageRequest::Read { first: 3, count: 8 }),
        ("lock", lock(mode, None)),
        ("resume", lock(LockMode::Resume(version, granted), id)),
        (
            "fenced-commit",
            PageRequest::Commit {
                base: version,
                pins: false,
                page_count: 9,
                total: 2,
                pages: Vec::new(),
                next: None,
                fences: vec![Fence {
                    lease: b"app".into(),
                    holder: b"me".into(),
                }],
            },
        ),
        ("complete-lock", lock(LockMode::Complete(version), id)),
        (
            "keeping-commit",
            PageRequest::Commit {
                base: version,
                pins: false,
                page_count: 9,
                total: 2,
                pages: Vec::new(),
                next: id,
                fences: Vec::new(),
            },
        ),
        ("notify", PageRequest::Notify(Notification::Release)),
    ] {
        let (bytes, mut out) = (examples.take(name), Vec::new());
        request.encode(&mut out);
        assert_eq!(out, bytes, "{name}");
        let header = Header::decode(&bytes).unwrap();
        let decoded = PageRequest::from_message(&header, &bytes[Header::SIZE..]);
        assert_eq!(decoded, Some(Ok(request)));
    }
    for (name, outdated, status, applied) in [
        ("pages", Some(vec![12]), None, None),
        ("granted", None, Some(LockStatus::Granted(granted)), None),
        ("applied", None, None, Some(8)),
    ] {
        let response = PageResponse {
            outdated,
            status,
            applied,
            ..PageResponse::of(version)
        };
        let (bytes, mut out) = (examples.take(name), Vec::new());
        response.encode(&mut out);
        assert_eq!(out, bytes);
        assert_eq!(PageResponse::decode(&bytes[Header::SIZE..]), Ok(response));
    }
    let mut header = dq_wire::encode_frames_header(b"db", 0, [1]);
    assert_eq!(commit_id(header.clone()), None);
    set_commit_id(&mut header, id.unwrap());
    assert_eq!(header[..8], examples.take("command-with-id"));
    assert_eq!(commit_id(header), id);
    let eviction = examples.take("eviction");
    assert_eq!(eviction, encode_eviction(id.unwrap()));
    assert_eq!((evicted_id(&eviction), evicted_id(&[0xff; 8])), (id, None));
    assert!(examples.0.is_empty());
}
