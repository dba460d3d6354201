//! Refuses keys and encrypted backups in a build without the feature `encryption`.

use std::fmt;
use std::io::{self, Read, Write};
use std::path::PathBuf;

use super::store::{Response, Unavailable};
use crate::Result;

const DISABLED: &str = "dq-server was built without encryption (cargo feature `encryption`)";

#[derive(Debug, Clone)]
pub(crate) enum Recipient {}

#[derive(Default)]
pub(crate) struct Identities(());

impl Recipient {
    pub(crate) fn parse(_: &str) -> Result<Recipient, &'static str> {
        Err(DISABLED)
    }
}

impl fmt::Display for Recipient {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {}
    }
}

impl Identities {
    pub(super) fn generate() -> Result<String> {
        Err(DISABLED.into())
    }

    pub(super) fn parse(_: &str) -> Result<Identities> {
        Err(DISABLED.into())
    }

    pub(super) fn read(files: &[PathBuf]) -> Result<Identities> {
        Ok(files.is_empty().then(Identities::default).ok_or(DISABLED)?)
    }

    pub(super) fn recipients(&self) -> Vec<Recipient> {
        Vec::new()
    }

    pub(super) fn decrypt<'r>(&self, _: impl Read + 'r) -> Response<Box<dyn Read + 'r>> {
        Err(Unavailable(format!("it is encrypted, but {DISABLED}")))
    }
}

pub(super) fn encrypt(
    _: &[Recipient],
    out: &mut dyn Write,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    write(out)
}
