//! In-memory connections for the host application's clients.

use std::sync::Arc;
use std::task::{Wake, Waker};

use dq_client::pipe::{self, ClientEnd, Entrance};

use crate::io::mailbox::{Mail, Mailbox};
use crate::node::sessions::connection::ConnId;

/// Connects the host application's clients to the event loop through in-memory pipes. See [`dq_client::pipe`].
#[derive(Debug)]
pub(crate) struct Pipes {
    /// The address that the node advertises.
    pub address: String,
    pub mailbox: Mailbox,
}

impl Entrance for Pipes {
    fn enter(&self, address: &str) -> Option<ClientEnd> {
        if address != self.address {
            return None;
        }
        let (client, node) = pipe::pair();
        let mail = Mail::Piped(node, self.mailbox.clone());
        // Once this node has stopped, another node may be using the address.
        self.mailbox.deliver(mail).then_some(client)
    }
}

/// Returns the waker through which a pipe notifies the event loop.
pub(crate) fn pipe_waker(conn: ConnId, mailbox: Mailbox) -> Waker {
    Arc::new(PipeWaker { conn, mailbox }).into()
}

struct PipeWaker {
    conn: ConnId,
    mailbox: Mailbox,
}

impl Wake for PipeWaker {
    fn wake(self: Arc<Self>) {
        self.mailbox.send(Mail::PipeReady(self.conn));
    }
}
