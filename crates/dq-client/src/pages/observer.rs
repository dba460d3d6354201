//! Reads all databases of one leader, for a client that keeps a copy of them.
//!
//! Unlike a [`PageSession`](super::PageSession), it pipelines its requests and never reconnects, so all responses come
//! from one process. After an error it has to be dropped.

use std::collections::BTreeMap;

use dq_wire::pages::{Notification, PageRequest, READ_PAGES_MAX, VersionId};
use dq_wire::{PAGE_SIZE, Request, Response};

use super::{PageClient, Update, lost_connection};
use crate::cluster::{list_databases, protocol_error};
use crate::conn::Conn;
use crate::error::Result;
use crate::leader::deadline;
use crate::roster::{Contact, Greeting};
use crate::store::Member;

/// The connections to a leader: one for the cluster's state, and one for each database.
#[derive(Debug)]
pub struct Observer {
    client: PageClient,
    leader: Conn,
    sessions: BTreeMap<Vec<u8>, Conn>,
}

impl Observer {
    /// Connects to the leader.
    ///
    /// # Errors
    /// There is none within the acquire timeout, or it runs C dqlite.
    pub fn connect(client: &PageClient) -> Result<Observer> {
        let config = client.config();
        let mut leader = client.connect_to_leader(deadline(config.acquire_timeout))?;
        leader.set_timeout(config.request_timeout)?;
        // Of all requests that C dqlite lacks, this one fails with the clearest message.
        list_databases(&mut leader, |_, _| ())?;
        Ok(Observer {
            client: client.clone(),
            leader,
            sessions: BTreeMap::new(),
        })
    }

    /// Returns the leader's address.
    pub fn address(&self) -> &str {
        self.leader.address()
    }

    /// Returns the cluster's identity, if it has one.
    ///
    /// # Errors
    /// The connection is lost.
    pub fn identity(&mut self) -> Result<Option<[u64; 2]>> {
        Ok(self.greet()?.identity)
    }

    /// Returns the members, among which the client will look for the next leader.
    ///
    /// # Errors
    /// The connection is lost.
    pub fn members(&mut self) -> Result<Vec<Member>> {
        Ok(self.greet()?.members)
    }

    fn greet(&mut self) -> Result<Greeting> {
        let (greeting, client) = (Greeting::ask(&mut self.leader)?, &self.client);
        let address = self.leader.address();
        if !(client.roster()).admit(client.config(), address, &greeting, Contact::Leader) {
            return Err(client.foreign(address));
        }
        Ok(greeting)
    }

    /// Returns an applied log index that includes every write acknowledged before the call.
    ///
    /// # Errors
    /// The node no longer leads, or the connection is lost.
    pub fn read_index(&mut self) -> Result<u64> {
        match self.leader.call(&Request::ReadIndex)?.response {
            Response::Metadata {
                failure_domain: index,
                ..
            } => Ok(index),
            _ => Err(protocol_error()),
        }
    }

    /// Lists the databases.
    ///
    /// # Errors
    /// The connection is lost.
    pub fn databases(&mut self) -> Result<Vec<Vec<u8>>> {
        list_databases(&mut self.leader, |name, _| name.to_vec())
    }

    /// Pins these databases, given with their cached versions, and closes the sessions of all others. The versions
    /// include the log up to `index`. They are pinned at nearly the same moment, but not atomically.
    ///
    /// # Errors
    /// The node refuses a session, or a connection is lost.
    pub fn pin(
        &mut self,
        index: u64,
        databases: &BTreeMap<&[u8], Option<VersionId>>,
    ) -> Result<Vec<Update>> {
        let (config, address) = (self.client.config(), self.leader.address());
        let sessions = &mut self.sessions;
        sessions.retain(|name, _| databases.contains_key(&name[..]));
        for &name in databases.keys() {
            if !sessions.contains_key(name) {
                let conn = self.client.roster().connect(
                    &config.with_patient_lookups(),
                    address,
                    config.dial_timeout,
                    config.request_timeout,
                )?;
                sessions.insert(name.to_vec(), self.client.open_on(conn, name, 0, false)?);
            }
        }
        let seen = Some(index);
        for (conn, &cached) in sessions.values_mut().zip(databases.values()) {
            conn.send_pages(&PageRequest::Pin { cached, seen })?;
        }
        let receive = |conn: &mut Conn| conn.receive_pages().map(Update::new);
        sessions.values_mut().map(receive).collect()
    }

    /// Reads pages of a pinned database in one round trip. All requests are sent before any response is read, so a
    /// call should ask for no more than a few hundred pages.
    ///
    /// # Errors
    /// The node has taken the pin away, or the connection is lost.
    pub fn read(
        &mut self,
        database: &[u8],
        numbers: &[u32],
        mut take: impl FnMut(u32, &[u8; PAGE_SIZE]),
    ) -> Result<()> {
        let requests: Vec<_> = numbers
            .chunk_by(|one, next| one.checked_add(1) == Some(*next))
            .flat_map(|range| range.chunks(READ_PAGES_MAX as usize))
            .map(|range| PageRequest::Read {
                first: range[0],
                count: range.len() as u32,
            })
            .collect();
        let conn = self.session(database)?;
        conn.send_pipelined(&requests)?;
        for _ in &requests {
            for (number, page) in conn.receive_pages()?.pages {
                take(number, page);
            }
        }
        Ok(())
    }

    /// Gives up a pin, so that the node need not keep old pages.
    pub fn release(&mut self, database: &[u8]) {
        if let Ok(conn) = self.session(database) {
            // A broken connection has no pin, and fails its next request.
            let _ = conn.interrupt().notify(Notification::Release);
        }
    }

    fn session(&mut self, database: &[u8]) -> Result<&mut Conn> {
        self.sessions.get_mut(database).ok_or_else(lost_connection)
    }
}
