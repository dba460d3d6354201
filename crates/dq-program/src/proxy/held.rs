//! Keeps back the beginning of a large message until all of it has arrived.
//!
//! Once a client has part of a message, the loss of the leader can only be reported by closing the connection. go-dqlite would
//! then run the rest of its transaction on another one. Rows can be larger than the proxy's memory, so some wait in files.

use std::io;
use std::path::Path;
use std::sync::LazyLock;

use dq_client::memory;
use dq_client::spill::{Block, Spill};
use dq_wire::codes::wire::FULL;

use super::budget::{ROWS, Share};
use super::client::Client;
use super::exchange::Broken;
use super::failure::Failure;

/// How much memory the rows of all clients may take before they go to files.
static MEMORY_USUAL: LazyLock<usize> = LazyLock::new(memory::for_bulk_work);

/// How much they may take if no file has room. Beyond that, the kernel would soon end the proxy, with all its connections.
static MEMORY_MAX: LazyLock<usize> = LazyLock::new(|| {
    let bytes = memory::allowed(Path::new("/")).map(|all| all / 4 * 3);
    bytes.map_or(usize::MAX, |it| it.try_into().unwrap_or(usize::MAX))
});

/// How much stays free on a disk, which a node on the same machine may need for its log.
const FREE_MIN: u64 = 256 << 20;

/// The most bytes that are read back from a file at once.
const BLOCK_BYTES: usize = 64 << 10;

pub(super) struct Held {
    spill: Spill,
    /// The bytes that have been stored, in order.
    blocks: Vec<Block>,
    /// The bytes that follow them.
    rest: Vec<u8>,
    share: Share,
}

impl Held {
    pub(super) fn new() -> Held {
        Held {
            spill: Spill::with_reserve("dq-proxy", FREE_MIN),
            blocks: Vec::new(),
            rest: Vec::new(),
            share: ROWS.share(),
        }
    }

    /// Takes the client's output, which ends within a message.
    ///
    /// # Errors
    /// There is no room for it, neither in memory nor on a disk.
    pub(super) fn take(&mut self, client: &mut Client<'_>) -> Result<(), Broken> {
        self.rest.append(&mut client.output);
        if self.share.resize_within(self.rest.len(), *MEMORY_USUAL) {
            return Ok(());
        }
        let stored = self.store();
        let fits = self.share.resize_within(self.rest.len(), *MEMORY_MAX);
        if let (Err(error), false) = (stored, fits) {
            let why =
                format!("the proxy has no room for a row in its memory or in a file: {error}");
            log::warn!("{why}");
            return Err(Broken::Response(Failure::Refuse(FULL, why)));
        }
        Ok(())
    }

    /// Moves as much as possible from memory to a file.
    fn store(&mut self) -> io::Result<()> {
        let mut count = 0;
        let stored = self.rest.chunks(BLOCK_BYTES).try_for_each(|piece| {
            self.blocks.push(self.spill.append(piece)?);
            count += piece.len();
            Ok(())
        });
        if count > 0 {
            self.rest.drain(..count);
            self.rest.shrink_to_fit();
        }
        stored
    }

    /// Sends what has been taken, ahead of the client's output, which has the end of the message.
    ///
    /// # Errors
    /// The client has gone, or the disk has lost a block.
    pub(super) fn release(&mut self, client: &mut Client<'_>) -> Result<(), Broken> {
        // A loss can only be reported while nothing has been sent, so the file is read twice.
        if let Err(error) = self.read_blocks(|_| Ok(())) {
            client.output.clear();
            let why = format!("the proxy has lost a row: {error}");
            return Err(Broken::Response(Failure::start_over(&why)));
        }
        (self.read_blocks(|bytes| client.send(bytes)))
            .and_then(|()| client.send(&self.rest))
            .map_err(Failure::from)?;
        *self = Held::new();
        Ok(())
    }

    fn read_blocks(&self, mut visit: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        let mut buffer = Vec::new();
        for block in &self.blocks {
            buffer.resize(block.size(), 0);
            (block.read(&mut buffer)).inspect_err(|error| log::warn!("a row is lost: {error}"))?;
            visit(&buffer)?;
        }
        Ok(())
    }
}
