//! The page table of a version: a persistent radix tree with path copying.
//!
//! Each node has sixteen children. Leaves hold pages and their hashes. An update copies the nodes on the paths to the
//! changed pages and shares the rest. Each node stores the sum of the hashes below it, so the root's sum is the
//! fingerprint of the database. Off-the-shelf persistent vectors take twice as long per update.
//!
//! ```text
//! root ──┬─ [0] ──┬─ leaf: pages 1..=16
//!        │        └─ leaf: pages 17..=32
//!        └─ [1] ──── leaf: pages 257..=272
//! ```
//!
//! Positions start at 0 (page number − 1). A missing page counts as all zeros, with hash 0. In practice only the
//! lock-byte page is missing.
//!
//! Invariant: a node's `sum` is the wrapping sum of the hashes of all pages below it.
//!
//! Dropping a tree frees the nodes that no other tree shares: a few after a small transaction, all of them for the last
//! version of a database. Beyond a threshold this is [deferred to a background thread](reclaim).

use std::sync::Arc;

use crate::Page;
use crate::pages::reclaim;

const BITS: u32 = 4;
const WIDTH: usize = 1 << BITS;

/// Maximum number of leaves that a drop frees inline (4 MiB of pages).
const INLINE_FREE_MAX: usize = 64;

/// A page and its hash.
pub(crate) type Entry = (Page, u64);

/// Decides whether two entries at the same position count as one.
type IsShared = fn(&Entry, &Entry) -> bool;

#[derive(Clone, Default)]
pub(crate) struct Tree {
    root: Option<Arc<Node>>,
    /// Number of levels of inner nodes above the leaves; 0 if the root is a leaf.
    height: u32,
}

#[derive(Clone)]
struct Node {
    sum: u64,
    children: Children,
}

#[derive(Clone)]
enum Children {
    Inner([Option<Arc<Node>>; WIDTH]),
    Leaf([Option<Entry>; WIDTH]),
}

impl Tree {
    /// Returns the sum of the hashes of all pages, modulo 2^64.
    pub(crate) fn sum(&self) -> u64 {
        self.root.as_ref().map_or(0, |root| root.sum)
    }

    pub(crate) fn is_same(&self, other: &Tree) -> bool {
        self.root.as_ref().map(Arc::as_ptr) == other.root.as_ref().map(Arc::as_ptr)
    }

    pub(crate) fn with_hash(&self, position: u32) -> Option<&Entry> {
        if !fits(position, self.height) {
            return None;
        }
        let mut node = self.root.as_deref()?;
        let mut level = self.height;
        loop {
            match &node.children {
                Children::Leaf(pages) => {
                    return pages[digit(position, 0)].as_ref();
                }
                Children::Inner(nodes) => {
                    node = nodes[digit(position, level)].as_deref()?;
                    level -= 1;
                }
            }
        }
    }

    /// Stores `page` and its `hash` at `position`. Returns whether it replaced another page.
    pub(crate) fn set(&mut self, position: u32, page: Page, hash: u64) -> bool {
        while !fits(position, self.height) {
            self.height += 1;
            if let Some(root) = self.root.take() {
                let sum = root.sum;
                let mut nodes = [const { None }; WIDTH];
                nodes[0] = Some(root);
                self.root = Some(Arc::new(Node {
                    sum,
                    children: Children::Inner(nodes),
                }));
            }
        }
        set_below(&mut self.root, self.height, position, page, hash).1
    }

    /// Calls `found`, in order, with the position of each page that `other` does not share. Shared subtrees are
    /// skipped, so the cost is proportional to the difference.
    pub(crate) fn difference(&self, other: &Tree, is_shared: IsShared, found: &mut dyn FnMut(u32)) {
        let mut height = self.height;
        let (mut here, mut there) = (self.root.as_ref(), other.root.as_ref());
        let mut rest = Vec::new();
        // The root of the shorter tree corresponds to the leftmost node at that level of the taller one.
        while height > other.height
            && let Some(Children::Inner(nodes)) = here.map(|node| &node.children)
        {
            rest.push((height, nodes));
            here = nodes[0].as_ref();
            height -= 1;
        }
        for _ in height..other.height {
            let Some(Children::Inner(nodes)) = there.map(|node| &node.children) else {
                break;
            };
            there = nodes[0].as_ref();
        }
        difference_below(here, there, height, 0, is_shared, found);
        for (height, nodes) in rest.into_iter().rev() {
            for (i, node) in (0..).zip(nodes).skip(1) {
                difference_below(
                    node.as_ref(),
                    None,
                    height - 1,
                    i << (BITS * height),
                    is_shared,
                    found,
                );
            }
        }
    }

    /// Replaces each page that is shared with `from` by the one in `to`, which has the same shape and content.
    pub(crate) fn relocate(&mut self, from: &Tree, to: &Tree) {
        // This tree is lower only if it is unrelated.
        let Some(growth) = self.height.checked_sub(from.height) else {
            return;
        };
        let mut slot = &mut self.root;
        for _ in 0..growth {
            let children = slot.as_mut().map(|node| &mut Arc::make_mut(node).children);
            let Some(Children::Inner(nodes)) = children else {
                return;
            };
            slot = &mut nodes[0];
        }
        relocate_below(slot, from.root.as_ref(), to.root.as_ref());
    }

    /// Removes all pages from position `end` on.
    pub(crate) fn truncate(&mut self, end: u32) {
        if end == 0 {
            *self = Tree::default();
        } else {
            truncate_below(&mut self.root, self.height, 0, u64::from(end));
        }
    }
}

impl Drop for Tree {
    fn drop(&mut self) {
        let Some(root) = self.root.take() else { return };
        let (mut leaves, mut rest) = (INLINE_FREE_MAX, Vec::new());
        free_below(root, &mut leaves, &mut rest);
        if !rest.is_empty() {
            reclaim::free(rest);
        }
    }
}

/// Frees a node and its unshared descendants, up to `leaves` leaves. Pushes the remaining subtrees onto `rest`.
fn free_below(node: Arc<Node>, leaves: &mut usize, rest: &mut Vec<Arc<Node>>) {
    if *leaves == 0 {
        return rest.push(node);
    }
    // Of several threads that drop the last references, exactly one gets the node.
    let Some(node) = Arc::into_inner(node) else {
        return;
    };
    match node.children {
        Children::Leaf(_) => *leaves -= 1,
        Children::Inner(nodes) => {
            for node in nodes.into_iter().flatten() {
                free_below(node, leaves, rest);
            }
        }
    }
}

/// Returns whether a tree of this height can hold `position`.
fn fits(position: u32, height: u32) -> bool {
    u64::from(position) >> (BITS * (height + 1)) == 0
}

fn digit(position: u32, level: u32) -> usize {
    (position >> (BITS * level)) as usize & (WIDTH - 1)
}

/// Calls `found` for the pages below `here` that `there`, the corresponding node of the other tree, does not share.
/// `start` is the first position that both cover.
fn difference_below(
    here: Option<&Arc<Node>>,
    there: Option<&Arc<Node>>,
    level: u32,
    start: u32,
    is_shared: IsShared,
    found: &mut dyn FnMut(u32),
) {
    let Some(here) = here else { return };
    if there.is_some_and(|there| Arc::ptr_eq(here, there)) {
        return;
    }
    let there = there.map(|there| &there.children);
    match &here.children {
        Children::Inner(nodes) => {
            let others = match there {
                Some(Children::Inner(others)) => Some(others),
                _ => None,
            };
            for (i, node) in nodes.iter().enumerate() {
                let other = others.and_then(|others| others[i].as_ref());
                let start = start + ((i as u32) << (BITS * level));
                difference_below(node.as_ref(), other, level - 1, start, is_shared, found);
            }
        }
        Children::Leaf(pages) => {
            let others = match there {
                Some(Children::Leaf(others)) => Some(others),
                _ => None,
            };
            for (i, entry) in (0..)
                .zip(pages)
                .filter_map(|(i, page)| Some((i, page.as_ref()?)))
            {
                let other = others.and_then(|others| others[i as usize].as_ref());
                if other.is_none_or(|other| !is_shared(entry, other)) {
                    found(start + i);
                }
            }
        }
    }
}

fn relocate_below(slot: &mut Option<Arc<Node>>, from: Option<&Arc<Node>>, to: Option<&Arc<Node>>) {
    let (Some(node), Some(from), Some(to)) = (slot, from, to) else {
        return;
    };
    if Arc::ptr_eq(from, to) {
        return;
    }
    if Arc::ptr_eq(node, from) {
        return *node = Arc::clone(to);
    }
    match (
        &mut Arc::make_mut(node).children,
        &from.children,
        &to.children,
    ) {
        (Children::Inner(nodes), Children::Inner(from), Children::Inner(to)) => {
            for ((slot, from), to) in nodes.iter_mut().zip(from).zip(to) {
                relocate_below(slot, from.as_ref(), to.as_ref());
            }
        }
        (Children::Leaf(entries), Children::Leaf(from), Children::Leaf(to)) => {
            for ((entry, from), to) in entries.iter_mut().zip(from).zip(to) {
                if let (Some(entry), Some(from), Some(to)) = (entry, from, to)
                    && entry.0.is_same(&from.0)
                {
                    entry.0 = to.0.clone();
                }
            }
        }
        _ => unreachable!("the nodes are on one level"),
    }
}

/// Returns the change of the slot's sum, modulo 2^64, and whether a page was replaced.
fn set_below(
    slot: &mut Option<Arc<Node>>,
    level: u32,
    position: u32,
    page: Page,
    hash: u64,
) -> (u64, bool) {
    let node = slot.get_or_insert_with(|| Arc::new(Node::empty(level)));
    let node = Arc::make_mut(node);
    let (delta, replaced) = match &mut node.children {
        Children::Leaf(pages) => {
            let entry = &mut pages[digit(position, 0)];
            let old = entry.as_ref().map_or(0, |(_, hash)| *hash);
            let replaced = entry.replace((page, hash)).is_some();
            (hash.wrapping_sub(old), replaced)
        }
        Children::Inner(nodes) => set_below(
            &mut nodes[digit(position, level)],
            level - 1,
            position,
            page,
            hash,
        ),
    };
    node.sum = node.sum.wrapping_add(delta);
    (delta, replaced)
}

/// Removes all pages from position `end` on; `start` is the first position below `slot`.
fn truncate_below(slot: &mut Option<Arc<Node>>, level: u32, start: u64, end: u64) {
    let Some(node) = slot else { return };
    let child_span = 1u64 << (BITS * level);
    if end >= start + child_span * WIDTH as u64 {
        return;
    }
    if end <= start {
        *slot = None;
        return;
    }
    let node = Arc::make_mut(node);
    node.sum = match &mut node.children {
        Children::Leaf(pages) => {
            let keep = (end - start) as usize;
            pages[keep..].fill_with(|| None);
            pages
                .iter()
                .flatten()
                .fold(0, |sum, (_, hash)| sum.wrapping_add(*hash))
        }
        Children::Inner(nodes) => {
            for (i, child) in nodes.iter_mut().enumerate() {
                truncate_below(child, level - 1, start + i as u64 * child_span, end);
            }
            nodes
                .iter()
                .flatten()
                .fold(0, |sum, node| sum.wrapping_add(node.sum))
        }
    };
}

impl Node {
    fn empty(level: u32) -> Node {
        let children = if level == 0 {
            Children::Leaf([const { None }; WIDTH])
        } else {
            Children::Inner([const { None }; WIDTH])
        };
        Node { sum: 0, children }
    }
}
