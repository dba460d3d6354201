//! Compresses and encrypts the files of a full backup, so that `age --decrypt | zstd --decompress` opens them.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::encryption::{Identities, Recipient, encrypt};
use crate::files::{Syncing, create_private};
use crate::unavailable::{Response, Unavailable, failed_at};

/// The leader compresses while it serves, so speed matters most.
const LEVEL: i32 = 1;

/// What was done to a backup's files, as its manifest states it.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Packing {
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    zstd: bool,
    /// Public keys, sorted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) recipients: Vec<String>,
}

impl Packing {
    pub(crate) fn new(zstd: bool, recipients: &[Recipient]) -> Packing {
        let mut recipients: Vec<_> = recipients.iter().map(Recipient::to_string).collect();
        recipients.sort();
        Packing { zstd, recipients }
    }

    pub(crate) fn is_plain(&self) -> bool {
        *self == Packing::default()
    }

    pub(crate) fn suffix(&self) -> &'static str {
        match (self.zstd, &self.recipients[..]) {
            (false, []) => "",
            (true, []) => ".zst",
            (false, _) => ".age",
            (true, _) => ".zst.age",
        }
    }

    /// Checks that one of the keys opens the backup, before it is downloaded.
    pub(crate) fn check_key(&self, backup: &str, keys: &Identities) -> Response<()> {
        let given = Packing::new(false, &keys.recipients()).recipients;
        if self.recipients.is_empty() || given.iter().any(|it| self.recipients.contains(it)) {
            return Ok(());
        }
        let advice = match given[..] {
            [] => "give the file with the private key as --identity".to_owned(),
            _ => format!("--identity has the wrong key, that of {}", given.join(", ")),
        };
        let wanted = self.recipients.join(", ");
        Err(Unavailable(format!(
            "{backup} is encrypted to {wanted}: {advice}"
        )))
    }

    /// Turns a file whose checksum has been verified into a database.
    pub(crate) fn unpack(&self, from: &Path, to: &Path, keys: &Identities) -> Response<()> {
        let file = BufReader::new(File::open(from).map_err(failed_at(from))?);
        let mut input: Box<dyn Read> = match self.recipients[..] {
            [] => Box::new(file),
            _ => keys.decrypt(file)?,
        };
        if self.zstd {
            input = Box::new(zstd::Decoder::new(input).map_err(failed_at(from))?);
        }
        let copied = create_private(to).and_then(|mut out| io::copy(&mut input, &mut out));
        copied.map(drop).map_err(failed_at(to))
    }
}

pub(crate) fn pack(from: &Path, to: &Path, zstd: bool, recipients: &[Recipient]) -> io::Result<()> {
    let (mut input, file) = (File::open(from)?, create_private(to)?);
    let mut out = BufWriter::with_capacity(1 << 20, Syncing::new(&file));
    encrypt(recipients, &mut out, |out| {
        if zstd {
            let mut encoder = zstd::Encoder::new(out, LEVEL)?;
            // For those who open the file without its manifest.
            encoder.include_checksum(true)?;
            io::copy(&mut input, &mut encoder)?;
            encoder.finish().map(drop)
        } else {
            io::copy(&mut input, out).map(drop)
        }
    })?;
    out.flush()
}
