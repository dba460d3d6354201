//! Reads pages from another member, as a page client does. The caller has to check them against their hashes.

use std::io::{self, Write};
use std::time::Duration;

use dq_wire::pages::{
    Notification, PAGE_SESSION_ID, PageRequest, PageResponse, VFS_PAGES, message_type,
};
use dq_wire::{PAGE_SIZE, Request, Response};

use super::probe;
use crate::io::net::dial::{Connector, Link};
use crate::node::request::open::READ_ONLY;

/// The timeout for connecting, and for each response. Statements are waiting, and there may be other members to ask.
const TIMEOUT: Duration = Duration::from_secs(1);

/// A member that may have pages.
#[derive(Debug)]
pub(crate) struct PageSource {
    address: String,
    connector: Connector,
    /// The open connection, and its database.
    session: Option<(Link, Vec<u8>)>,
}

impl PageSource {
    pub(crate) fn new(connector: Connector, address: String) -> PageSource {
        PageSource {
            address,
            connector,
            session: None,
        }
    }

    /// Returns these pages of the member's own version of a database, or `None` for each that it does not supply.
    ///
    /// # Errors
    /// It does not respond, belongs to another cluster, or runs C dqlite.
    pub(crate) fn read(
        &mut self,
        database: &[u8],
        numbers: &[u32],
    ) -> io::Result<Vec<Option<[u8; PAGE_SIZE]>>> {
        let mut link = match self.session.take() {
            Some((link, open)) if open == database => link,
            _ => self.open(database)?,
        };
        let mut requests = Vec::new();
        // Any version will do, so there need not be a leader.
        let (cached, seen) = (None, Some(0));
        PageRequest::Pin { cached, seen }.encode(&mut requests);
        // One at a time, since the member may have damaged pages too.
        for &first in numbers {
            PageRequest::Read { first, count: 1 }.encode(&mut requests);
        }
        // This keeps it from waiting for a repair of its own, which may be waiting for this node.
        PageRequest::Notify(Notification::Release).encode(&mut requests);
        link.write_all(&requests)?;
        probe::receive(&mut link)?;
        let mut pages = Vec::with_capacity(numbers.len());
        for _ in numbers {
            let (header, body) = probe::receive(&mut link)?;
            let response = PageResponse::decode(&body)
                .ok()
                .filter(|_| header.kind == message_type::PAGES);
            pages.push(response.and_then(|it| Some(*it.pages.first()?.1)));
        }
        self.session = Some((link, database.to_vec()));
        Ok(pages)
    }

    fn open(&self, name: &[u8]) -> io::Result<Link> {
        let mut link = self.connector.open_as_client(&self.address, TIMEOUT)?;
        if let Some((ours, theirs)) = self.connector.cluster.zip(probe::cluster_of(&mut link)?)
            && ours != theirs
        {
            return Err(probe::foreign());
        }
        let (flags, vfs) = (READ_ONLY, VFS_PAGES);
        probe::exchange(
            &mut link,
            &[Request::Open { name, flags, vfs }],
            |response| match response {
                Response::Db {
                    id: PAGE_SESSION_ID,
                } => Ok(()),
                _ => Err(io::Error::other("it does not serve pages")),
            },
        )?;
        Ok(link)
    }

    pub(crate) fn close(&mut self) {
        self.session = None;
    }
}
