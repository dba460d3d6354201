//! The network: links between nodes and from clients, each a pair of byte streams.
//!
//! A link delivers bytes in order and later, or breaks, as TCP does. Bytes that are sent into a cut
//! wait until the cut ends or the link breaks. Links do not wait for each other, so messages on
//! different links overtake each other.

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
        /// The life of the node.
        life: u64,
        /// The connection's id there; 0 before it has arrived.
        conn: u64,
    },
    /// A stream that a node has opened to send raft messages to a peer.
    Outbound {
        node: usize,
        /// The life of the node.
        life: u64,
        peer: u64,
    },
    /// The owner has died or closed its end.
    Gone,
}

/// A place in the network: nodes first, then clients.
pub(crate) type Site = usize;

/// An element on a link.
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
    /// Elements under way, with their earliest arrival.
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
    /// Their places.
    pub(crate) sites: [Site; 2],
    pub(crate) lanes: [Lane; 2],
}

/// Links by their ids, which begin with 1.
#[derive(Debug, Default)]
pub(crate) struct Links {
    all: Vec<Option<Box<Link>>>,
    /// Closed links, whose memory is used again.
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

/// All links, and the cuts between sites.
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

    /// Cuts these ways; returns the id of the cut.
    pub(crate) fn cut(&mut self, ways: BTreeSet<(Site, Site)>) -> u64 {
        self.next_cut += 1;
        self.cuts.insert(self.next_cut, ways);
        self.next_cut
    }

    pub(crate) fn mend(&mut self, cut: u64) {
        self.cuts.remove(&cut);
    }

    pub(crate) fn mend_all(&mut self) {
        self.cuts.clear();
    }
}
