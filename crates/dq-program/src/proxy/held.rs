//! Keeps back the beginning of a large message until all of it has arrived.
//!
//! Once a client has part of a message, the loss of the leader can only be reported by closing the connection. go-dqlite would
//! then run the rest of its transaction on another one. A row can be larger than the proxy's memory, so it waits in a file.

use std::io;

use dq_client::spill::{Block, Spill};

use super::client::Client;

/// How much of a message stays in memory, so that most rows need no file.
const MEMORY_BYTES: usize = 256 << 10;

pub(super) struct Held {
    spill: Spill,
    /// The bytes that have been stored, in order.
    blocks: Vec<Block>,
    /// The bytes that follow them.
    rest: Vec<u8>,
}

impl Held {
    pub(super) fn new() -> Held {
        Held {
            spill: Spill::new("dq-proxy", None),
            blocks: Vec::new(),
            rest: Vec::new(),
        }
    }

    /// Takes the client's output, which ends within a message.
    pub(super) fn take(&mut self, client: &mut Client<'_>) {
        self.rest.append(&mut client.output);
        // Without a directory that has room, the message stays in memory.
        if self.rest.len() >= MEMORY_BYTES
            && let Ok(block) = self.spill.append(&self.rest)
        {
            self.blocks.push(block);
            self.rest.clear();
        }
    }

    /// Sends what has been taken, ahead of the client's output, which has the end of the message.
    ///
    /// # Errors
    /// The client has gone, or the disk has lost a block. The connection has to be closed.
    pub(super) fn release(&mut self, client: &mut Client<'_>) -> io::Result<()> {
        let mut buffer = Vec::new();
        for block in self.blocks.drain(..) {
            buffer.resize(block.size(), 0);
            (block.read(&mut buffer)).inspect_err(|error| log::warn!("a row is lost: {error}"))?;
            client.send(&buffer)?;
        }
        self.spill.release();
        client.send(&std::mem::take(&mut self.rest))
    }
}
