//! Encryption in the `age` format, with X25519 keys.

#![expect(deprecated, reason = "`age-keygen` makes these keys by default")]

use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::{fmt, fs};

use age::secrecy::ExposeSecret;
use age::{Decryptor, Encryptor, x25519};

use crate::Result;
use crate::unavailable::{Response, Unavailable};

/// A public key.
#[derive(Debug, Clone)]
pub struct Recipient(x25519::Recipient);

/// Private keys.
#[derive(Default)]
pub struct Identities(Vec<x25519::Identity>);

impl Recipient {
    /// Parses a key. The error does not show the text, which may be the private key.
    pub fn parse(text: &str) -> Result<Recipient, &'static str> {
        let parsed = text.trim().parse().map(Recipient);
        parsed
            .map_err(|_| "expected an X25519 public key (age1…), as `age-keygen -y FILE` prints it")
    }
}

impl fmt::Display for Recipient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl Identities {
    /// Returns the text of a new private key.
    pub(crate) fn generate() -> Result<String> {
        Ok(x25519::Identity::generate()
            .to_string()
            .expose_secret()
            .to_owned())
    }

    /// Parses the output of `age-keygen`.
    pub(crate) fn parse(text: &str) -> Result<Identities> {
        let keys: Vec<_> = text.lines().flat_map(|line| line.trim().parse()).collect();
        if keys.is_empty() {
            bail!("it has no private key (AGE-SECRET-KEY-1…)");
        }
        Ok(Identities(keys))
    }

    /// Reads the files that `age-keygen` has written.
    pub fn read(files: &[PathBuf]) -> Result<Identities> {
        let mut all = Vec::new();
        for file in files {
            if Identities::parse(&file.to_string_lossy()).is_ok() {
                bail!("--identity takes the name of a file, not the private key itself");
            }
            let read = || Identities::parse(&fs::read_to_string(file)?);
            all.extend(
                read()
                    .map_err(|error| format!("--identity {}: {error}", file.display()))?
                    .0,
            );
        }
        Ok(Identities(all))
    }

    pub(crate) fn recipients(&self) -> Vec<Recipient> {
        self.0
            .iter()
            .map(|key| Recipient(key.to_public()))
            .collect()
    }

    /// Opens an `age` file whose checksum has been verified, so that only the key can be wrong.
    pub(crate) fn decrypt<'r>(&self, input: impl Read + 'r) -> Response<Box<dyn Read + 'r>> {
        let keys = self.0.iter().map(|key| key as &dyn age::Identity);
        match Decryptor::new(input).and_then(|file| file.decrypt(keys)) {
            Ok(plain) => Ok(Box::new(plain)),
            Err(_) => Err(Unavailable(
                "it is encrypted, and no key given with --identity opens it".to_owned(),
            )),
        }
    }
}

/// Encrypts what `write` writes. Without recipients, it is passed on as it is.
pub(crate) fn encrypt(
    recipients: &[Recipient],
    out: &mut dyn Write,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    if recipients.is_empty() {
        return write(out);
    }
    let keys = recipients.iter().map(|key| &key.0 as &dyn age::Recipient);
    let encryptor = Encryptor::with_recipients(keys).map_err(io::Error::other)?;
    let mut out = encryptor.wrap_output(out)?;
    write(&mut out)?;
    out.finish().map(drop)
}
