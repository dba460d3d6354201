//! Certificate revocation lists (CRLs).
//!
//! A list is verified once, when it is loaded, and is then a set of serial numbers. rustls would verify it in each
//! handshake instead, so a list with a wrong signature would lock out every client and node instead of being rejected.
//! A list's dates are ignored for the same reason.

use std::collections::BTreeSet;
use std::path::Path;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_parser::asn1_rs::{BitString, FromDer, Sequence};
use x509_parser::revocation_list::CertificateRevocationList;

use crate::config::{TlsError, at};
use crate::files::{certificates, read};

/// The first byte of a list in DER.
const SEQUENCE: u8 = 0x30;

/// Identifies a certificate.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CertificateId {
    issuer: Vec<u8>,
    serial: Vec<u8>,
}

impl CertificateId {
    /// Returns the ids of a chain. A certificate that webpki cannot parse cannot be part of a valid path.
    pub(crate) fn of_chain(chain: &[CertificateDer<'_>]) -> Vec<CertificateId> {
        let id = |certificate| {
            let parsed = webpki::EndEntityCert::try_from(certificate).ok()?;
            Some(CertificateId {
                issuer: parsed.issuer().to_vec(),
                serial: parsed.serial().to_vec(),
            })
        };
        chain.iter().filter_map(id).collect()
    }
}

/// The certificates that have been revoked.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Revocations(BTreeSet<CertificateId>);

impl Revocations {
    /// Reads a file with one or more lists in PEM, or one in DER. Each must be signed by a CA in the PEM file
    /// `authorities`.
    ///
    /// # Errors
    /// A file cannot be read, or a list is malformed or signed by another CA.
    pub fn from_files(lists: &Path, authorities: &Path) -> Result<Revocations, TlsError> {
        Revocations::load(lists, &certificates(authorities)?)
    }

    /// Reads the lists that the CAs' own file holds, if any.
    ///
    /// # Errors
    /// The file cannot be read, or a list is malformed.
    pub fn from_authorities(authorities: &Path) -> Result<Revocations, TlsError> {
        Revocations::beside_authorities(authorities, &certificates(authorities)?)
    }

    /// Returns the certificates that are in either.
    #[must_use]
    pub fn union(mut self, other: Revocations) -> Revocations {
        self.0.extend(other.0);
        self
    }

    /// A bundle of CAs may come with the lists of others, which are no reason to refuse it.
    pub(crate) fn beside_authorities(
        path: &Path,
        authorities: &[CertificateDer<'_>],
    ) -> Result<Revocations, TlsError> {
        let text = crate::files::pem_text(path)?;
        if !text.contains("X509 CRL-----") {
            return Ok(Revocations::default());
        }
        Revocations::parse(text.into(), path, authorities, |error| {
            log::warn!("{error}, so it is ignored");
            Ok(())
        })
    }

    pub(crate) fn load(
        path: &Path,
        authorities: &[CertificateDer<'_>],
    ) -> Result<Revocations, TlsError> {
        Revocations::parse(read(path)?, path, authorities, Err)
    }

    fn parse(
        bytes: Vec<u8>,
        path: &Path,
        authorities: &[CertificateDer<'_>],
        on_foreign: impl Fn(TlsError) -> Result<(), TlsError>,
    ) -> Result<Revocations, TlsError> {
        let mut lists = Vec::new();
        for list in CertificateRevocationListDer::pem_slice_iter(&bytes) {
            let number = lists.len() + 1;
            let invalid = |_| {
                at(
                    path,
                    &format!("list {number} is truncated or not valid PEM"),
                )
            };
            lists.push(list.map_err(invalid)?);
        }
        if lists.is_empty() {
            if bytes.first() != Some(&SEQUENCE) {
                return Err(at(path, &"holds no revocation list (in PEM or DER)"));
            }
            lists.push(bytes.into());
        } else if !is_only_pem(&bytes, lists.len()) {
            let why =
                "is not valid PEM: each list must be complete, and begin at the start of a line";
            return Err(at(path, &why));
        }
        let mut revoked = BTreeSet::new();
        for (list, number) in lists.iter().zip(1..) {
            let error = |what| at(path, &format!("list {number} {what}"));
            let list = List::parse(list).ok_or_else(|| error("is not a well-formed X.509 CRL"))?;
            if !authorities.iter().any(|ca| list.is_signed_by(ca)) {
                on_foreign(error("is not signed by any of the trusted CAs"))?;
                continue;
            }
            revoked.extend(list.serials.into_iter().map(|serial| CertificateId {
                issuer: list.issuer.clone(),
                serial,
            }));
        }
        Ok(Revocations(revoked))
    }

    /// Adds the first certificate in a PEM file. Returns false if it was already revoked.
    ///
    /// # Errors
    /// A file cannot be read, or the certificate was not issued by a CA in the PEM file `authorities`.
    pub fn add(&mut self, certificate: &Path, authorities: &Path) -> Result<bool, TlsError> {
        let (chain, trusted) = (certificates(certificate)?, certificates(authorities)?);
        let is_issued = Signed::parse(&chain[0])
            .is_some_and(|signed| trusted.iter().any(|ca| signed.is_signed_by(ca)));
        let problem = match CertificateId::of_chain(&chain[..1]).pop() {
            _ if trusted.contains(&chain[0]) => "is the CA's own certificate in",
            Some(id) if is_issued => return Ok(self.0.insert(id)),
            _ => "was not issued by the CA in",
        };
        let authorities = authorities.display();
        Err(at(certificate, &format!("{problem} {authorities}")))
    }

    /// Returns the serial numbers, as big-endian integers.
    pub fn serials(&self) -> impl Iterator<Item = &[u8]> {
        self.0.iter().map(|id| &id.serial[..])
    }

    /// Logs the revocations that a new list has dropped, since those certificates may be accepted again.
    pub(crate) fn warn_of_dropped(&self, new: &Revocations, path: &Path) {
        let mut dropped = self.0.difference(&new.0);
        let Some(first) = dropped.next() else {
            return;
        };
        let digits = first.serial.iter().map(|byte| format!("{byte:02x}"));
        log::warn!(
            "{}: the new list lacks {} of the previous revocations, such as that of serial {}: those certificates \
             are accepted again if their CA is trusted; if that is a mistake, revoke them again",
            path.display(),
            1 + dropped.count(),
            digits.collect::<String>()
        );
    }

    pub(crate) fn includes_chain(&self, chain: &[CertificateDer<'_>]) -> bool {
        !self.0.is_empty() && (CertificateId::of_chain(chain).iter()).any(|id| self.0.contains(id))
    }
}

/// Returns whether the parser has found every list in a file. It skips what it does not recognise, which would silently
/// bring revoked certificates back.
fn is_only_pem(bytes: &[u8], lists: usize) -> bool {
    const END: &str = "-----END X509 CRL-----";
    let text = String::from_utf8_lossy(bytes);
    let rest = text.rsplit(END).next().unwrap_or_default();
    let is_cut = |line: &str| line.starts_with('-') && !line.contains(" CERTIFICATE-----");
    // A list in DER always contains control characters.
    let has_der = text.contains(|c: char| c.is_ascii_control() && !c.is_ascii_whitespace());
    let is_broken = has_der || rest.lines().any(is_cut);
    text.matches("BEGIN X509 CRL").count() == lists
        && text.matches(END).count() == lists
        && !is_broken
}

/// The envelope that certificates and lists share.
struct Signed {
    message: Vec<u8>,
    algorithm: Vec<u8>,
    signature: Vec<u8>,
}

impl Signed {
    /// Keeps the algorithm encoded, because that is how rustls identifies the ones that it supports.
    fn parse(encoded: &[u8]) -> Option<Signed> {
        let (surplus, envelope) = Sequence::from_der(encoded).ok()?;
        let (rest, _) = Sequence::from_der(&envelope.content).ok()?;
        let message = envelope.content.strip_suffix(rest)?;
        let (rest, algorithm) = Sequence::from_der(rest).ok()?;
        let (rest, signature) = BitString::from_der(rest).ok()?;
        (surplus.is_empty() && rest.is_empty() && signature.unused_bits == 0).then(|| Signed {
            message: message.to_vec(),
            algorithm: algorithm.content.to_vec(),
            signature: signature.data.to_vec(),
        })
    }

    fn is_signed_by(&self, authority: &CertificateDer<'_>) -> bool {
        // As rustls reads a root: it may be of version 1, or have critical extensions that webpki does not know.
        let Ok(anchor) = webpki::anchor_from_trusted_cert(authority) else {
            return false;
        };
        let key = webpki::spki_for_anchor(&anchor);
        let Ok(authority) = webpki::RawPublicKeyEntity::try_from(&key) else {
            return false;
        };
        let supported = crate::provider().signature_verification_algorithms;
        supported.all.iter().any(|algorithm| {
            *algorithm.signature_alg_id() == *self.algorithm
                && authority
                    .verify_signature(*algorithm, &self.message, &self.signature)
                    .is_ok()
        })
    }
}

/// A list of version 1 or 2; see RFC 5280, section 5.1.
struct List {
    signed: Signed,
    issuer: Vec<u8>,
    serials: Vec<Vec<u8>>,
}

impl List {
    fn parse(encoded: &[u8]) -> Option<List> {
        let (_, list) = CertificateRevocationList::from_der(encoded).ok()?;
        // webpki gives names without their tag and length.
        let (_, issuer) = Sequence::from_der(list.issuer().as_raw()).ok()?;
        let entries = list.iter_revoked_certificates();
        Some(List {
            signed: Signed::parse(encoded)?,
            issuer: issuer.content.to_vec(),
            serials: entries.map(|entry| entry.raw_serial().to_vec()).collect(),
        })
    }

    fn is_signed_by(&self, authority: &CertificateDer<'_>) -> bool {
        webpki::anchor_from_trusted_cert(authority).is_ok_and(|ca| *ca.subject == *self.issuer)
            && self.signed.is_signed_by(authority)
    }
}
