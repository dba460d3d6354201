//! Keeps back the beginning of a large message until all of it has arrived.
//!
//! Once a client has part of a message, the loss of the leader can only be reported by closing the connection. go-dqlite would
//! then run the rest of its transaction on another one. Rows can be larger than the proxy's memory, so some wait in files.

use std::io;
use std::path::Path;
use std::sync::LazyLock;

use dq_os::memory;
use dq_os::spill::{Block, Spill};
use dq_wire::codes::wire::FULL;

use super::budget::{ROWS, Share};
use super::client::Client;
use super::exchange::Broken;
use super::failure::Failure;

/// The bytes of memory that the proxy may use.
static MEMORY: LazyLock<usize> = LazyLock::new(|| {
    let bytes = memory::allowed(Path::new("/")).and_then(|it| it.try_into().ok());
    bytes.unwrap_or(usize::MAX)
});

/// How much stays free on a disk, which a node on the same machine may need for its log.
const FREE_MIN: u64 = 256 << 20;

pub(super) struct Held {
    spill: Spill,
    /// The bytes as they have arrived. With one growing buffer, the allocator would keep much more memory than is charged.
    pieces: Vec<Piece>,
    share: Share,
    /// No file had room, so the pieces have taken much memory.
    is_large: bool,
}

enum Piece {
    Memory(Box<[u8]>),
    File(Block),
}

impl Held {
    pub(super) fn new() -> Held {
        Held {
            spill: Spill::with_reserve("dq-proxy", FREE_MIN),
            pieces: Vec::new(),
            share: ROWS.share(),
            is_large: false,
        }
    }

    /// Takes the client's output, which ends within a message.
    ///
    /// # Errors
    /// There is no room for it, neither in memory nor on a disk.
    pub(super) fn take(&mut self, client: &mut Client<'_>) -> Result<(), Broken> {
        if client.output.is_empty() {
            return Ok(());
        }
        let piece = self.store(&client.output);
        client.output.clear();
        self.pieces.push(piece.map_err(|error| {
            let why =
                format!("the proxy has no room for a row in its memory or in a file: {error}");
            log::warn!("{why}");
            Broken::Response(Failure::Refuse(FULL, why))
        })?);
        Ok(())
    }

    fn store(&mut self, bytes: &[u8]) -> io::Result<Piece> {
        // This is small because the allocator may keep as much again for each thread that has held a row.
        if self.share.grow(bytes.len(), *MEMORY / 32) {
            return Ok(Piece::Memory(bytes.into()));
        }
        match self.spill.append(bytes) {
            // With more, the kernel would soon end the proxy, and all its connections.
            Err(_) if self.share.grow(bytes.len(), *MEMORY / 4 * 3) => {
                self.is_large = true;
                Ok(Piece::Memory(bytes.into()))
            }
            stored => stored.map(Piece::File),
        }
    }

    /// Sends what has been taken, ahead of the client's output, which has the end of the message.
    ///
    /// # Errors
    /// The client has gone, or the disk has lost a block.
    pub(super) fn release(&mut self, client: &mut Client<'_>) -> Result<(), Broken> {
        // A loss can only be reported while nothing has been sent, so the file is read twice.
        if let Err(error) = self.read(|_| Ok(())) {
            client.output.clear();
            let why = format!("the proxy has lost a row: {error}");
            return Err(Broken::Response(Failure::start_over(&why)));
        }
        self.read(|bytes| client.send(bytes))
            .map_err(Failure::from)?;
        *self = Held::new();
        Ok(())
    }

    fn read(&self, mut visit: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        let mut buffer = Vec::new();
        self.pieces.iter().try_for_each(|piece| match piece {
            Piece::Memory(bytes) => visit(bytes),
            Piece::File(block) => {
                buffer.resize(block.size(), 0);
                (block.read(&mut buffer))
                    .inspect_err(|error| log::warn!("a row is lost: {error}"))?;
                visit(&buffer)
            }
        })
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        // The allocator would keep the memory for this thread, while the budget gives it to another.
        if self.is_large {
            self.pieces.clear();
            dq_vfs::trim_heap();
        }
    }
}
