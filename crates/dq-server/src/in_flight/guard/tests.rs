use bytes::Bytes;
use dq_raft::EntryKind;
use dq_vfs::PAGE_SIZE;
use dq_wire::command::encode_frames_header;

use super::*;
use crate::node::databases::base_id;

fn page(fill: u8) -> dq_vfs::Page {
    let mut bytes = [fill; PAGE_SIZE];
    bytes[28..32].copy_from_slice(&5_u32.to_be_bytes());
    dq_vfs::Page::copy_from(&bytes)
}

/// Returns the head after entries 1, 2 and so on, each of which fills these pages of five with its index, and their fates.
fn head(entries: &[&[u32]]) -> (Option<Head>, Vec<Arc<Fate>>) {
    let base = Version::from_pages(1, (0..5).map(|_| page(0)));
    let (mut version, mut list) = (base.clone(), Vec::new());
    for (fill, numbers) in (1..).zip(entries) {
        let pages = Vec::from_iter(numbers.iter().map(|no| (PageNo(*no), page(fill))));
        let mut bytes = encode_frames_header(b"db", base_id(&version), numbers.iter().copied());
        bytes.extend(pages.iter().flat_map(|(_, page)| page.bytes()));
        version = version.successor(2, &pages, 5);
        let entry = LogEntry {
            index: fill.into(),
            term: 1,
            kind: EntryKind::Command,
            payload: Bytes::from(bytes).into(),
        };
        list.push((entry, Arc::default()));
    }
    let fates = list.iter().map(|(_, fate)| Arc::clone(fate)).collect();
    (Head::build(&base, &list), fates)
}

/// Returns what a read finds in pages 2 to 5: the entry that has filled each, or `w` and the one that it waits for.
fn found(head: &Head, guard: &Guard) -> String {
    let one = |number| match guard.page(PageNo(number)) {
        Page::OfHead => {
            let page = head.version().page(PageNo(number)).expect("it exists");
            page.bytes()[0].to_string()
        }
        Page::Earlier(page) => page.bytes()[0].to_string(),
        Page::After(index) => format!("w{index}"),
    };
    [2, 3, 4, 5].map(one).join(" ")
}

fn three() -> (Head, Guard, Vec<Arc<Fate>>) {
    let (head, fates) = head(&[&[2, 3], &[3, 4], &[4]]);
    let head = head.expect("page 1 is unchanged");
    let guard = head.guard();
    (head, guard, fates)
}

#[test]
fn page_waits_for_the_last_entry_that_changes_it() {
    let (head, mut guard, fates) = three();
    assert_eq!(found(&head, &guard), "w1 w2 w3 0");
    for (index, expected) in [(1, "1 w2 w3 0"), (2, "1 2 w3 0"), (3, "1 2 3 0")] {
        assert_eq!(guard.undecided(), Some(3));
        fates[index - 1].get_or_init(|| Some(true));
        assert_eq!(guard.waited(index as u64), Ok(()));
        assert_eq!(found(&head, &guard), expected);
    }
    assert_eq!((guard.undecided(), guard.has_fallen_back()), (None, false));
}

#[test]
fn read_falls_back_if_an_entry_is_lost() {
    let (head, mut guard, fates) = three();
    fates[0].get_or_init(|| Some(true));
    fates[1].get_or_init(|| Some(false));
    assert_eq!(guard.waited(2), Ok(()));
    assert_eq!(found(&head, &guard), "1 1 0 0");
    assert_eq!((guard.undecided(), guard.has_fallen_back()), (None, true));
}

#[test]
fn read_that_is_confirmed_first_keeps_its_version_when_the_entries_commit() {
    let (head, mut guard, fates) = three();
    assert_eq!(guard.waited(1), Ok(()));
    for fate in fates {
        fate.get_or_init(|| Some(true));
    }
    assert_eq!(found(&head, &guard), "0 0 0 0");
}

#[test]
fn read_fails_if_a_snapshot_hides_the_fate() {
    let (_, mut guard, fates) = three();
    fates[0].get_or_init(|| None);
    assert_eq!(guard.waited(2), Err(UnknownFate));
}

#[test]
fn change_to_the_first_page_leaves_no_head() {
    assert!(head(&[&[2], &[1, 3]]).0.is_none());
}
