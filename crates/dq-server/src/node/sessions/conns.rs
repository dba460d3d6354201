//! A slab of connections, indexed by id.
//!
//! Serving one request checks its connection out and back in four times. Each connection therefore keeps its slot, and
//! the last slot used is cached, so that the tree is searched only once.

use std::collections::BTreeMap;

use super::connection::{Conn, ConnId};

/// A slab of connections, indexed by id. Some may be checked out.
///
/// Serving one request checks its connection out and back in four times. Each connection therefore keeps its slot, and
/// the last slot used is cached, so that the tree is searched only once.
#[derive(Debug, Default)]
pub(crate) struct ConnTable {
    slot_of: BTreeMap<ConnId, usize>,
    /// `None` if the slot is free or its connection is checked out.
    slots: Vec<Option<Box<Conn>>>,
    free: Vec<usize>,
    /// The connection that was checked out last, and its slot.
    last: Option<(ConnId, usize)>,
}

impl ConnTable {
    pub(crate) fn insert(&mut self, conn: Conn) {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        self.slot_of.insert(conn.id, slot);
        self.slots[slot] = Some(Box::new(conn));
    }

    fn slot(&self, id: ConnId) -> Option<usize> {
        match self.last {
            Some((last, slot)) if last == id => Some(slot),
            _ => self.slot_of.get(&id).copied(),
        }
    }

    /// Checks a connection out. The caller must put it back or remove it.
    pub(crate) fn take(&mut self, id: ConnId) -> Option<Box<Conn>> {
        let slot = self.slot(id)?;
        self.last = Some((id, slot));
        let conn = self.slots[slot].take();
        debug_assert!(conn.is_some(), "connection {id} is already checked out");
        conn
    }

    pub(crate) fn put_back(&mut self, conn: Box<Conn>) {
        if let Some(slot) = self.slot(conn.id) {
            self.slots[slot] = Some(conn);
        }
    }

    /// Frees the slot of a checked-out connection.
    pub(crate) fn remove(&mut self, id: ConnId) {
        self.free.extend(self.slot_of.remove(&id));
        self.last = None;
    }

    pub(crate) fn get(&self, id: ConnId) -> Option<&Conn> {
        self.slots[self.slot(id)?].as_deref()
    }

    pub(crate) fn get_mut(&mut self, id: ConnId) -> Option<&mut Conn> {
        let slot = self.slot(id)?;
        self.slots[slot].as_deref_mut()
    }

    pub(crate) fn len(&self) -> usize {
        self.slot_of.len()
    }

    /// Iterates over the connections that are not checked out, in id order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Conn> {
        let slots = self.slot_of.values();
        slots.filter_map(|slot| self.slots[*slot].as_deref())
    }

    /// Like [`ConnTable::iter`], but in no particular order.
    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Conn> {
        self.slots.iter_mut().filter_map(Option::as_deref_mut)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_id_misses_reused_slot() {
        let conn = |id| Conn {
            id,
            ..Conn::default()
        };
        let mut conns = ConnTable::default();
        conns.insert(conn(1));
        conns.insert(conn(2));
        let (outer, inner) = (conns.take(2), conns.take(1));
        assert!(inner.is_some() && conns.get(2).is_none());
        conns.remove(1);
        conns.insert(conn(3));
        conns.put_back(outer.expect("it was there"));
        assert!(conns.get(1).is_none() && conns.take(1).is_none());
        let ids: Vec<ConnId> = conns.iter().map(|conn| conn.id).collect();
        assert_eq!((ids, conns.len(), conns.slots.len()), (vec![2, 3], 2, 2));
    }
}
