//! The name and the rights that a certificate states.

use std::net::IpAddr;
use std::sync::Arc;

use dq_wire::rights::Rights;
use rustls::pki_types::{CertificateDer, UnixTime};
use x509_parser::asn1_rs::Tag;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use crate::config::TlsError;
use crate::explain::MALFORMED;

/// The name of a CA from `dq-server cert ca`.
const AUTHORITY: &str = "dq authority";

/// The tag of a URI among the alternative names.
const URI: Tag = Tag(6);

/// The authenticated remote end of a connection. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Peer {
    pub(crate) name: Arc<str>,
    pub(crate) rights: Arc<Rights>,
    pub(crate) is_node: bool,
    /// Its secret no longer admits clients, so it has no rights.
    pub(crate) is_member_only: bool,
    /// Its certificate and the intermediates.
    pub(crate) chain: Arc<[CertificateDer<'static>]>,
    /// When it has connected.
    pub(crate) since: UnixTime,
}

impl Peer {
    /// Returns the common name in its certificate, or the serial number if there is none.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns its rights. A certificate that states none has all, but is admitted only if it is meant for this cluster.
    pub fn rights(&self) -> &Arc<Rights> {
        &self.rights
    }

    /// Returns whether it may act as a node.
    pub fn is_node(&self) -> bool {
        self.is_node
    }
}

/// Returns the rights that a certificate states, or `None` if it states none.
pub(crate) fn stated_rights(certificate: &[u8]) -> Result<Option<Rights>, TlsError> {
    let names = alternative_names(certificate).ok_or_else(|| TlsError(MALFORMED.to_owned()))?;
    let uris = names.iter().filter_map(|name| match name {
        GeneralName::URI(uri) => Some(uri.as_bytes()),
        // Skipping a malformed URI, as webpki does, would turn a restricted certificate into one with all rights.
        GeneralName::Invalid(URI, bytes) => Some(*bytes),
        _ => None,
    });
    let mut rights = None;
    for uri in uris.filter(|uri| Rights::is_uri(uri)) {
        let added = rights.unwrap_or_else(Rights::none).with_uri(uri);
        rights = Some(added.map_err(|error| TlsError(format!("subjectAltName: {error}")))?);
    }
    Ok(rights)
}

pub(crate) fn parse(certificate: &[u8]) -> Option<X509Certificate<'_>> {
    let (rest, parsed) = X509Certificate::from_der(certificate).ok()?;
    rest.is_empty().then_some(parsed)
}

/// Returns the subject alternative names, or `None` if the certificate is malformed.
fn alternative_names(certificate: &[u8]) -> Option<Vec<GeneralName<'_>>> {
    let parsed = parse(certificate)?;
    let extension = parsed.subject_alternative_name().ok()?;
    Some(extension.map_or_else(Vec::new, |it| it.value.general_names.clone()))
}

/// Returns whether a certificate has a DNS name or an IP address, without which no client accepts it from a server.
pub(crate) fn names_a_host(certificate: &[u8]) -> bool {
    let mut names = alternative_names(certificate).into_iter().flatten();
    names.any(|name| matches!(name, GeneralName::DNSName(_) | GeneralName::IPAddress(_)))
}

/// Returns a certificate's DNS names in lower case, and then its IP addresses.
pub(crate) fn hosts(certificate: &[u8]) -> (Vec<String>, Vec<String>) {
    let (mut names, mut addresses) = (Vec::new(), Vec::new());
    for name in alternative_names(certificate).into_iter().flatten() {
        match name {
            GeneralName::DNSName(name) => names.push(name.to_ascii_lowercase()),
            GeneralName::IPAddress(bytes) => {
                let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
                let address = v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
                addresses.extend(address.ok().map(|it| it.to_string()));
            }
            _ => {}
        }
    }
    (names, addresses)
}

/// Returns whether a certificate lists its usages. One that does not is valid for all of them.
pub(crate) fn states_usage(certificate: &[u8]) -> bool {
    parse(certificate).is_some_and(|it| matches!(it.extended_key_usage(), Ok(Some(_))))
}

/// Returns whether `dq-server cert client` has made a certificate. Its CA signs for nothing but dq.
pub(crate) fn is_from_cert_client(certificate: &[u8]) -> bool {
    parse(certificate).is_some_and(|it| {
        let issuer = it.issuer().iter_common_name().next();
        issuer.is_some_and(|name| name.as_slice().starts_with(AUTHORITY.as_bytes()))
            && matches!(it.extended_key_usage(), Ok(Some(usage)) if !usage.value.server_auth)
    })
}

/// Returns the name by which logs refer to a certificate.
pub(crate) fn name(certificate: &CertificateDer<'_>) -> String {
    let Some(parsed) = parse(certificate) else {
        return "unknown".to_owned();
    };
    match parsed.subject().iter_common_name().next() {
        Some(name) => String::from_utf8_lossy(name.as_slice()).into_owned(),
        None => {
            let digits = parsed.raw_serial().iter().map(|byte| format!("{byte:02x}"));
            format!("serial {}", digits.collect::<String>())
        }
    }
}
