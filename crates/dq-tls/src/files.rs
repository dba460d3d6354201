//! Reads certificates and keys from PEM files.

use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::config::{TlsError, at};
use crate::rotation::Rotation;

/// The parser's own errors quote the file, which may contain a private key.
const NOT_PEM: &str =
    "is not valid PEM: check that it is complete, and that it still has its line breaks";

/// A certificate with its intermediates, its key, and the trusted CAs.
#[derive(Clone)]
pub(crate) struct Credentials {
    pub(crate) chain: Vec<CertificateDer<'static>>,
    pub(crate) key: Arc<PrivateKeyDer<'static>>,
    pub(crate) trusted: Vec<CertificateDer<'static>>,
    /// Empty unless these come from secrets.
    pub(crate) rotation: Rotation,
}

impl Credentials {
    pub(crate) fn read(
        [certificate, key, authorities]: [&Path; 3],
    ) -> Result<Credentials, TlsError> {
        Ok(Credentials {
            chain: certificates(certificate)?,
            key: Arc::new(private_key(key)?),
            trusted: certificates(authorities)?,
            rotation: Rotation::default(),
        })
    }
}

pub(crate) fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    std::fs::read(path).map_err(|error| at(path, &error))
}

/// `cat` leaves a byte order mark in the middle, and joins two lines if a file lacks its last line break.
pub(crate) fn pem_text(path: &Path) -> Result<String, TlsError> {
    Ok(String::from_utf8_lossy(&read(path)?)
        .replace('\u{feff}', "")
        .replace("----------BEGIN ", "-----\n-----BEGIN "))
}

pub(crate) fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let text = pem_text(path)?;
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(text.as_bytes())
        .collect::<Result<_, _>>()
        .map_err(|_| at(path, &NOT_PEM))?;
    if certificates.is_empty() {
        Err(at(path, &"holds no certificate (in PEM)"))
    } else if has_skipped_certificates(&text, certificates.len()) {
        let why = "only some of its certificates can be read: each must be complete PEM, and start with \
                   -----BEGIN CERTIFICATE----- at the start of a line";
        Err(at(path, &why))
    } else {
        Ok(certificates)
    }
}

/// Returns whether a file has more certificates than the parser found, which skips what it does not recognise.
fn has_skipped_certificates(text: &str, found: usize) -> bool {
    let lines = text
        .split(['\n', '\r'])
        .filter(|line| !line.starts_with('#'));
    let markers = lines.flat_map(|line| line.matches(" CERTIFICATE-----"));
    // DER and UTF-16 contain control characters. Some tools end a text file with one.
    let is_binary = |c: char| c.is_ascii_control() && !c.is_ascii_whitespace();
    markers.count() != 2 * found || text.trim_end_matches(char::is_control).contains(is_binary)
}

fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let bytes = read(path)?;
    // PKCS #8 says so in its label, and OpenSSL's traditional format in a header.
    let is_encrypted = || {
        let text = String::from_utf8_lossy(&bytes);
        text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED")
    };
    PrivateKeyDer::from_pem_slice(&bytes).map_err(|error| match error {
        _ if is_encrypted() => {
            let why = "the key is encrypted: store it without a passphrase";
            at(path, &why)
        }
        pem::Error::NoItemsFound => at(path, &"holds no private key (in PEM)"),
        _ => at(path, &NOT_PEM),
    })
}
