//! Navigates DER structures, for the fields of certificates and revocation lists that webpki does not expose.

use yasna::ASN1Result;

pub(crate) const INTEGER: u8 = 0x02;
pub(crate) const SEQUENCE: u8 = 0x30;

/// Returns the encoded elements of a SEQUENCE. Each begins with its tag.
pub(crate) fn elements(der: &[u8]) -> ASN1Result<Vec<Vec<u8>>> {
    yasna::parse_der(der, |reader| {
        reader.collect_sequence_of(|element| element.read_der())
    })
}

/// Returns a value without its tag and length.
pub(crate) fn content(der: &[u8]) -> ASN1Result<Vec<u8>> {
    let value = yasna::parse_der(der, |reader| reader.read_tagged_der())?;
    Ok(value.value().to_vec())
}

pub(crate) fn has_tag(der: &[u8], tag: u8) -> bool {
    der.first() == Some(&tag)
}

/// Returns the error for a structure with missing or surplus elements.
pub(crate) fn invalid<T>() -> ASN1Result<T> {
    Err(yasna::ASN1Error::new(yasna::ASN1ErrorKind::Invalid))
}
