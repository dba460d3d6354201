//! Delivering bytes over links, with delays, partitions and disconnects.

use super::*;
use crate::c_node::CMail;

impl World {
    pub(super) fn node_at(&self, address: &str) -> Option<usize> {
        self.nodes
            .iter()
            .position(|slot| slot.local_node.address == address)
    }

    pub(super) fn is_reachable(&self, from: Site, to: usize) -> bool {
        self.nodes[to].runs() && self.net.reaches(from, to) && self.net.reaches(to, from)
    }

    /// Returns the node at an address, if it can be reached from this one.
    pub(super) fn reachable_at(&self, from: usize, address: &str) -> Option<usize> {
        let there = self.node_at(address)?;
        self.is_reachable(from, there).then_some(there)
    }

    pub(super) fn delay(&mut self) -> u64 {
        let (shortest, longest) = self.plan.delay;
        // Some messages are much later than the others, unless the delay is constant.
        let is_late = self.rng.chance(10) && shortest != longest;
        let factor = if is_late { 10 } else { 1 };
        self.rng.between(shortest, longest.max(shortest)) * factor
    }

    pub(super) fn open_link(&mut self, ours: End, site: Site, there: usize) -> LinkId {
        let theirs = End::Accepted {
            node: there,
            incarnation: self.nodes[there].incarnation,
            conn: 0,
        };
        let link = self.net.links.open([ours, theirs], [site, there]);
        self.send(link, 0, Item::Open);
        link
    }

    pub(super) fn send(&mut self, id: LinkId, lane: usize, item: Item) {
        let delay = self.delay();
        let Some(link) = self.net.links.get_mut(id) else {
            return;
        };
        let lane_state = &mut link.lanes[lane];
        let before = lane_state.items.back().map_or(0, |(at, _)| *at);
        let at = before.max(self.now + delay);
        lane_state.items.push_back((at, item));
        if !lane_state.scheduled {
            lane_state.scheduled = true;
            self.at(at, Event::Deliver(id, lane));
        }
    }

    /// Closes one end of a link. The other end receives the data in flight, then EOF.
    pub(super) fn hang_up(&mut self, id: LinkId, end: usize) {
        self.send(id, end, Item::Eof);
        if let Some(link) = self.net.links.get_mut(id) {
            link.ends[end] = End::Gone;
        }
    }

    pub(super) fn pause(&mut self, id: Option<LinkId>, paused: bool) {
        let Some(id) = id else { return };
        let Some(link) = self.net.links.get_mut(id) else {
            return;
        };
        link.lanes[0].paused = paused;
        if !paused && !link.lanes[0].scheduled && !link.lanes[0].items.is_empty() {
            link.lanes[0].scheduled = true;
            self.after(1, Event::Deliver(id, 0));
        }
    }

    pub(super) fn deliver(&mut self, id: LinkId, lane: usize) {
        let Some(link) = self.net.links.get_mut(id) else {
            return;
        };
        let (from, to) = (link.sites[lane], link.sites[1 - lane]);
        let is_cut = !self.net.reaches(from, to);
        let state = &mut self.net.links.get_mut(id).expect("it is open").lanes[lane];
        state.scheduled = !state.paused && !state.items.is_empty();
        if !state.scheduled {
            return;
        }
        if is_cut {
            // Model TCP retransmission.
            let later = self.rng.between(20, 300) * MS;
            return self.after(later, Event::Deliver(id, lane));
        }
        let ready = state.items[0].0;
        if ready > self.now {
            return self.at(ready, Event::Deliver(id, lane));
        }
        let (_, item) = state.items.pop_front().expect("there is one");
        match state.items.front() {
            Some(&(next, _)) => self.at(next, Event::Deliver(id, lane)),
            None => state.scheduled = false,
        }
        self.arrive(id, 1 - lane, item);
    }

    /// Handles an item that arrives at one end of a link.
    pub(super) fn arrive(&mut self, id: LinkId, end: usize, item: Item) {
        let Some(link) = self.net.links.get_mut(id) else {
            return;
        };
        match link.ends[end] {
            End::Accepted {
                node,
                incarnation,
                conn,
            } => {
                if self.nodes[node].incarnation != incarnation || !self.nodes[node].runs() {
                    return self.after(0, Event::Broken(id, 1 - end));
                }
                if self.nodes[node].is_c {
                    return self.c_arrive(node, id, end, conn, item);
                }
                let mail = match item {
                    Item::Open => {
                        let Some(process) = &mut self.nodes[node].process else {
                            return;
                        };
                        let conn = process.next_conn;
                        process.next_conn += 1;
                        process.accepted.insert(conn, id);
                        if let Some(link) = self.net.links.get_mut(id) {
                            link.ends[end] = End::Accepted {
                                node,
                                incarnation,
                                conn,
                            };
                        }
                        Mail::Accepted(conn)
                    }
                    Item::Bytes(bytes) => {
                        self.hash = xxh3_64_with_seed(&bytes, self.hash);
                        if bytes.len() > 1 && self.rng.chance(30) {
                            // Simulate a short read.
                            let cut = self.rng.between(1, bytes.len() as u64 - 1) as usize;
                            self.post(node, Mail::Bytes(conn, bytes.slice(..cut)));
                            let rest = bytes.slice(cut..);
                            return self.post(node, Mail::Bytes(conn, rest));
                        }
                        Mail::Bytes(conn, bytes)
                    }
                    Item::Eof => Mail::Input(Input::Eof(conn)),
                };
                self.post(node, mail);
            }
            End::Client(client) => {
                let incoming = match item {
                    Item::Bytes(bytes) => {
                        self.hash = xxh3_64_with_seed(&bytes, self.hash);
                        Incoming::Bytes(bytes)
                    }
                    Item::Open => return,
                    Item::Eof => {
                        self.net.links.remove(id);
                        Incoming::Broken
                    }
                };
                self.tell(client, id, incoming);
            }
            // Nothing but EOF is sent in this direction.
            End::Outbound { .. } => self.broken(id, end),
            End::Gone => self.after(0, Event::Broken(id, 1 - end)),
        }
    }

    /// Reports to an end that its link broke.
    pub(crate) fn broken(&mut self, id: LinkId, end: usize) {
        let Some(link) = self.net.links.get_mut(id) else {
            return;
        };
        let there = std::mem::replace(&mut link.ends[end], End::Gone);
        if link.ends == [End::Gone, End::Gone] {
            self.net.links.remove(id);
        }
        match there {
            End::Accepted {
                node,
                incarnation,
                conn,
            } => {
                if self.nodes[node].incarnation == incarnation && conn != 0 {
                    self.post(node, Mail::Closed(conn));
                    self.c_post(node, CMail::Closed(conn));
                }
            }
            End::Outbound {
                node,
                incarnation,
                peer,
            } => {
                let local = self.nodes[node].clock.millis(self.now);
                let slot = &mut self.nodes[node];
                if slot.incarnation == incarnation
                    && let Some(process) = &mut slot.process
                    && process.outbound.stream(peer).copied() == Some(id)
                {
                    process.outbound.ended(local, peer);
                    self.post(node, Mail::Input(Input::PeerLost(peer)));
                    self.after(0, Event::Redial(node, incarnation));
                } else if slot.incarnation == incarnation {
                    self.c_broken(node, peer, id);
                }
            }
            End::Client(client) => self.tell(client, id, Incoming::Broken),
            End::Gone => {}
        }
    }
}
