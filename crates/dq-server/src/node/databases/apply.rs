//! Decodes log entries into database changes.

use bytes::Bytes;
use dq_raft::Payload;
use dq_vfs::{Page, PageNo, Version};
use dq_wire::command::Command;
use dq_wire::disk::fsm_snapshot::NAME_SIZE_MAX;

use super::database::FINGERPRINT_TAG;

/// The effect of a command.
#[derive(Debug)]
pub enum Change {
    /// No effect. Only very old leaders wrote such commands.
    Nothing,
    /// New contents for pages of a database.
    Frames(Frames),
    /// Discards the chunked transaction that is partly applied.
    Undo,
}

/// The pages of a command.
#[derive(Debug)]
pub struct Frames {
    /// Name of the database.
    pub database: Bytes,
    /// The fingerprint of the version they apply to, if known.
    pub tx_id: u64,
    /// For a chunk of a large transaction: its zero-based number, and whether it is the last.
    pub piece: Option<(u32, bool)>,
    /// The pages.
    pub pages: Vec<(PageNo, Page)>,
}

/// Decodes a command, copying its pages out of the log.
pub fn change(payload: &Payload) -> Result<Change, String> {
    let bytes = payload.to_bytes();
    let command = Command::decode(&bytes).map_err(|error| format!("bad command: {error}"))?;
    let (frames, piece) = match command {
        Command::Frames(frames) => (frames, None),
        Command::Piece(piece) => (piece.frames, Some((piece.number, piece.last))),
        Command::Undo { .. } => return Ok(Change::Undo),
        Command::Open { .. } | Command::Checkpoint { .. } => return Ok(Change::Nothing),
    };
    // A snapshot containing such a name could be written but never read back.
    if frames.name.len() > NAME_SIZE_MAX {
        return Err("bad command: the database name is too long".to_owned());
    }
    let mut pages = Vec::with_capacity(frames.len());
    for (number, page) in frames.pages() {
        pages.push((PageNo(number), Page::copy_from(page)));
    }
    Ok(Change::Frames(Frames {
        database: bytes.slice_ref(frames.name),
        tx_id: frames.tx_id,
        piece,
        pages,
    }))
}

impl Frames {
    /// Checks `base` against the fingerprint that a dq leader includes in the entry. A mismatch means that the replicas
    /// have diverged, and no local data can be trusted.
    pub fn check_base(&self, base: &Version) -> Result<(), String> {
        let stated = self.tx_id;
        if stated & FINGERPRINT_TAG != 0 && stated != FINGERPRINT_TAG | base.fingerprint() {
            Err("the database differs from the leader's".to_owned())
        } else {
            Ok(())
        }
    }

    /// Returns the version that results from applying the pages to `base`.
    pub fn apply_to(self, base: &Version, number: u64) -> Result<Version, String> {
        self.check_base(base)?;
        base.apply(number, &self.pages)
            .map_err(|error| format!("cannot be applied: {error:?}"))
    }
}
