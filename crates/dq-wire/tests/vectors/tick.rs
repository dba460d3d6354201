//! The example of `proto-spec/backup.md`.

use dq_wire::pages::VersionId;
use dq_wire::tick::{
    ABSENT, ChangeHead, Parts, Tick, TickHead, encode_end_of_change, encode_hashes, encode_page,
};

use crate::Examples;

#[test]
fn tick_example_round_trips() {
    let mut examples = Examples::load(include_str!("../../../../proto-spec/backup.md"));
    let bytes = examples.take("tick");
    let start = examples.take("hashes");
    examples.finish();
    let whole = [&start[..], &bytes[..]].concat();
    let (parts, mut out) = (Parts::decode(&whole).unwrap(), Vec::new());
    encode_hashes(&mut out, parts.hashes);
    assert_eq!((out, parts.pages), (start, &bytes[..]));
    assert_eq!(
        Tick::decode(parts.hashes).unwrap().changes[0].pages[0].1,
        0x20u64.to_le_bytes()
    );
    assert_eq!(Parts::decode(&bytes).unwrap().pages, bytes);
    let id = |fingerprint, page_count| VersionId {
        fingerprint,
        page_count,
    };
    let head = TickHead {
        stream: 0x0123_4567_89ab_cdef,
        number: 42,
        time: 1_798_552_987_000,
    };
    let changed = ChangeHead {
        database: b"app",
        before: id(0x11, 2),
        after: id(0x22, 2),
    };
    let deleted = ChangeHead {
        database: b"old",
        before: id(0x33, 5),
        after: ABSENT,
    };
    let tick = Tick::decode(&bytes).unwrap();
    let heads: Vec<_> = tick.changes.iter().map(|change| change.head).collect();
    assert_eq!((tick.head, heads), (head, vec![changed, deleted]));

    let with_pages = |numbers: &[u32]| {
        let mut out = Vec::new();
        head.encode(&mut out);
        changed.encode(&mut out);
        for number in numbers {
            encode_page(&mut out, *number, tick.changes[0].pages[0].1);
        }
        encode_end_of_change(&mut out);
        deleted.encode(&mut out);
        encode_end_of_change(&mut out);
        out
    };
    assert_eq!(with_pages(&[2]), bytes);
    for numbers in [&[3][..], &[2, 2], &[2, 1]] {
        assert!(Tick::decode(&with_pages(numbers)).is_err(), "{numbers:?}");
    }
}
