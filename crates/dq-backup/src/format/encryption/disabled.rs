//! Refuses keys and encrypted backups in a build without the feature `encryption`.

use std::fmt;
use std::io::{self, Read, Write};
use std::path::PathBuf;

use crate::Result;
use crate::unavailable::{Response, Unavailable};

const DISABLED: &str = "dq was built without encryption (cargo feature `encryption`)";

/// A public key.
#[derive(Debug, Clone)]
pub enum Recipient {}

/// Private keys.
#[derive(Default)]
pub struct Identities(());

impl Recipient {
    /// Parses a key. The error does not show the text, which may be the private key.
    pub fn parse(_: &str) -> Result<Recipient, &'static str> {
        Err(DISABLED)
    }
}

impl fmt::Display for Recipient {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {}
    }
}

impl Identities {
    pub(crate) fn generate() -> Result<String> {
        Err(DISABLED.into())
    }

    pub(crate) fn parse(_: &str) -> Result<Identities> {
        Err(DISABLED.into())
    }

    /// Reads the files that `age-keygen` has written.
    pub fn read(files: &[PathBuf]) -> Result<Identities> {
        Ok(files.is_empty().then(Identities::default).ok_or(DISABLED)?)
    }

    pub(crate) fn recipients(&self) -> Vec<Recipient> {
        Vec::new()
    }

    pub(crate) fn decrypt<'r>(&self, _: impl Read + 'r) -> Response<Box<dyn Read + 'r>> {
        Err(Unavailable(format!("it is encrypted, but {DISABLED}")))
    }
}

pub(crate) fn encrypt(
    _: &[Recipient],
    out: &mut dyn Write,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    write(out)
}
