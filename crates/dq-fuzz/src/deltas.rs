//! The fuzz target for page deltas: a damaged entry is either refused, or has the effect of the intact one.

use std::sync::LazyLock;

use bytes::Bytes;
use dq_server::internals::node::apply::{Change, change};
use dq_vfs::{PAGE_SIZE, Page, PageNo, Version};
use dq_wire::command::encode_deltas;
use dq_wire::page_delta::{self, ZEROS};

/// A valid DELTAS command for the database `d`.
#[derive(Debug)]
pub struct Example {
    /// The version that it applies to.
    pub before: Version,
    /// The version that it produces.
    pub after: Version,
    /// Its bytes.
    pub command: Vec<u8>,
}

/// A transaction that changes two pages and appends a third.
pub static EXAMPLE: LazyLock<Example> = LazyLock::new(|| {
    let version = |count: u32| {
        let page = |number| {
            let mut bytes: [u8; PAGE_SIZE] =
                std::array::from_fn(|at| (at as u32 % 61 * number) as u8);
            bytes[28..32].copy_from_slice(&count.to_be_bytes());
            Page::copy_from(&bytes)
        };
        Version::from_pages(count.into(), (1..=count).map(page))
    };
    let (before, after) = (version(2), version(3));
    let pages = (1..4).map(|no| (no, page(&before, no), page(&after, no)));
    let command = encode_deltas(b"d", (before.fingerprint(), after.fingerprint()), pages);
    Example {
        before,
        after,
        command,
    }
});

fn page(version: &Version, number: u32) -> &[u8; PAGE_SIZE] {
    version.page(PageNo(number)).map_or(ZEROS, Page::bytes)
}

/// Tries the input as one delta, and as a list of changes to the [`EXAMPLE`], since a fuzzer would never find valid
/// fingerprints. Each change is a 16-bit position and a byte.
pub fn check(input: &[u8]) {
    let Example {
        before,
        after,
        command,
    } = &*EXAMPLE;
    let decode = |mut new: [u8; PAGE_SIZE]| {
        page_delta::decode(page(before, 1), input, &mut new).map(|()| new)
    };
    assert_eq!(
        decode([0; PAGE_SIZE]),
        decode([1; PAGE_SIZE]),
        "the buffer's old bytes show"
    );

    let mut damaged = command.clone();
    for edit in input.as_chunks::<3>().0.iter().take(4) {
        let at = usize::from(u16::from_le_bytes([edit[0], edit[1]]));
        // The version and the type stay.
        damaged[2 + at % (command.len() - 2)] = edit[2];
        if let Ok(Change::Frames(frames)) = change(&Bytes::from(damaged.clone()).into())
            && let Ok(version) = frames.apply_to(before, 4)
        {
            assert!(version.pages().eq(after.pages()), "wrong data is accepted");
        }
    }
}
