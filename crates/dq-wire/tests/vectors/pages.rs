//! The examples of page requests and their response.

use dq_wire::Header;
use dq_wire::pages::{LockMode, Notification, PageRequest, PageResponse, VersionId};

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
    for (name, request) in [
        ("pin", PageRequest::Pin { cached }),
        ("read", PageRequest::Read { first: 3, count: 8 }),
        ("lock", PageRequest::Lock { mode, wait_ms }),
        ("notify", PageRequest::Notify(Notification::Release)),
    ] {
        let (bytes, mut out) = (examples.take(name), Vec::new());
        request.encode(&mut out);
        assert_eq!(out, bytes, "{name}");
        let header = Header::decode(&bytes).unwrap();
        let decoded = PageRequest::from_message(&header, &bytes[Header::SIZE..]);
        assert_eq!(decoded, Some(Ok(request)));
    }
    let mut response = PageResponse::of(version);
    response.outdated = Some(vec![12]);
    let (bytes, mut out) = (examples.take("pages"), Vec::new());
    response.encode(&mut out);
    assert_eq!(out, bytes);
    assert_eq!(PageResponse::decode(&bytes[Header::SIZE..]), Ok(response));
    assert!(examples.0.is_empty());
}
