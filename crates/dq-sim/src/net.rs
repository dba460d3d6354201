//! The simulated network: links between nodes and from clients, each a pair of byte streams.
//!
//! Like TCP, a link delivers bytes in order after a delay, or breaks. Bytes sent across a partition wait until it heals
//! or the link breaks. Links are independent, so messages on different links can be reordered.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

/// Identifies a link; unique in a run.
pub(crate) type LinkId = u64;

/// The owner of an end of a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    Client(usize),
    /// A connection that a node has accepted, or is about to.
    Accepted {
        node: usize,
        /// The node's incarnation.
        incarnation: u64,
        /// The node's ID for the connection, or 0 before it has been accepted.
        conn: u64,
    },
    /// A stream that a node has opened to send Raft messages to a peer.
    Outbound {
        node: usize,
        /// The node's incarnation.
        incarnation: u64,
        peer: u64,
    },
    /// The owner has died or closed its end.
    Gone,
}

/// The index of a host in the network: nodes first, then clients.
pub(crate) type Site = usize;

/// Something in flight on a link.
#[derive(Debug, Clone)]
pub(crate) enum Item {
    /// The link is being opened.
    Open,
    Bytes(Bytes),
    /// This side sends no more.
    Eof,
}

#[derive(Debug, Default)]
pub(crate) struct Lane {
    /// Items in flight, with their earliest arrival times.
    pub(crate) items: VecDeque<(u64, Item)>,
    /// The receiver does not read.
    pub(crate) paused: bool,
    /// A delivery is scheduled.
    pub(crate) scheduled: bool,
}

/// Two lanes between two ends: lane 0 from the end that opened the link, lane 1 back.
#[derive(Debug)]
pub(crate) struct Link {
    /// The end that opened the link, and the one that accepted it.
    pub(crate) ends: [End; 2],
    /// The hosts of the two ends.
    pub(crate) sites: [Site; 2],
    pub(crate) lanes: [Lane; 2],
}

/// Links by their ids, which begin with 1.
#[derive(Debug, Default)]
pub(crate) struct Links {
    all: Vec<Option<Box<Link>>>,
    /// Closed links, kept to reuse their allocations.
    #[expect(clippy::vec_box, reason = "they move between the two")]
    spare: Vec<Box<Link>>,
}

impl Links {
    pub(crate) fn open(&mut self, ends: [End; 2], sites: [Site; 2]) -> LinkId {
        let link = match self.spare.pop() {
            Some(mut link) => {
                (link.ends, link.sites) = (ends, sites);
                link
            }
            None => Box::new(Link {
                ends,
                sites,
                lanes: Default::default(),
            }),
        };
        self.all.push(Some(link));
        self.all.len() as LinkId
    }

    pub(crate) fn get_mut(&mut self, id: LinkId) -> Option<&mut Link> {
        self.all.get_mut(id as usize - 1)?.as_deref_mut()
    }

    pub(crate) fn remove(&mut self, id: LinkId) {
        let link = self.all.get_mut(id as usize - 1).and_then(Option::take);
        if let Some(mut link) = link {
            for lane in &mut link.lanes {
                lane.items.clear();
                (lane.paused, lane.scheduled) = (false, false);
            }
            self.spare.push(link);
        }
    }

    /// Returns the ids of all open links, ascending.
    pub(crate) fn ids(&self) -> Vec<LinkId> {
        let ids = self.all.iter().zip(1..);
        ids.filter_map(|(link, id)| link.as_ref().map(|_| id))
            .collect()
    }
}

/// All links and network partitions.
#[derive(Debug, Default)]
pub(crate) struct Net {
    pub(crate) links: Links,
    cuts: BTreeMap<u64, BTreeSet<(Site, Site)>>,
    next_cut: u64,
}

impl Net {
    /// Returns whether bytes get from one site to another.
    pub(crate) fn reaches(&self, from: Site, to: Site) -> bool {
        !self.cuts.values().any(|cut| cut.contains(&(from, to)))
    }

    /// Blocks these directed routes, and returns an ID for healing the partition.
    pub(crate) fn cut(&mut self, ways: BTreeSet<(Site, Site)>) -> u64 {
        self.next_cut += 1;
        self.cuts.insert(self.next_cut, ways);
        self.next_cut
    }

    pub(crate) fn heal(&mut self, cut: u64) {
        self.cuts.remove(&cut);
    }

    pub(crate) fn heal_all(&mut self) {
        self.cuts.clear();
    }
}
