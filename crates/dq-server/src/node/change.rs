//! Entries of the log as changes of databases.

use bytes::Bytes;
use dq_raft::Payload;
use dq_vfs::{Page, PageNo, Version};
use dq_wire::command::Command;
use dq_wire::disk::fsm_snapshot::NAME_SIZE_MAX;

use super::database::FINGERPRINT_TAG;

/// The effect of a command.
#[derive(Debug)]
pub enum Change {
    /// None: very old leaders wrote such commands.
    Nothing,
    /// Pages of a database have new contents.
    Frames(Frames),
    /// The transaction of which pieces are applied has no effect.
    Undo,
}

/// The pages of a command.
#[derive(Debug)]
pub struct Frames {
    /// Name of the database.
    pub database: Bytes,
    /// The fingerprint of the version that they apply to, as far as it is known.
    pub tx_id: u64,
    /// For a piece of a transaction: its number from 0, and whether it is the last one.
    pub piece: Option<(u32, bool)>,
    /// The pages.
    pub pages: Vec<(PageNo, Page)>,
}

/// Reads a command, and copies its pages out of the log.
pub fn change(payload: &Payload) -> Result<Change, String> {
    let bytes = payload.to_bytes();
    let command = Command::decode(&bytes).map_err(|error| format!("bad command: {error}"))?;
    let (frames, piece) = match command {
        Command::Frames(frames) => (frames, None),
        Command::Piece(piece) => (piece.frames, Some((piece.number, piece.last))),
        Command::Undo { .. } => return Ok(Change::Undo),
        Command::Open { .. } | Command::Checkpoint { .. } => return Ok(Change::Nothing),
    };
    // A snapshot with it could be written, but not read again.
    if frames.name.len() > NAME_SIZE_MAX {
        return Err("bad command: a name that no database can have".to_owned());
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
    /// Compares `base` with the leader's. A leader that runs dq adds the fingerprint of its base: if it differs here,
    /// the two have diverged, and no data here can be trusted.
    pub fn check_base(&self, base: &Version) -> Result<(), String> {
        let stated = self.tx_id;
        if stated & FINGERPRINT_TAG != 0 && stated != FINGERPRINT_TAG | base.fingerprint() {
            Err("the database differs from the leader's".to_owned())
        } else {
            Ok(())
        }
    }

    /// Returns the version that follows `base`.
    pub fn apply_to(self, base: &Version, number: u64) -> Result<Version, String> {
        self.check_base(base)?;
        base.apply(number, &self.pages)
            .map_err(|error| format!("cannot be applied: {error:?}"))
    }
}
