//! The checksum used in files on disk.
//!
//! It is a CRC-32 with the usual polynomial, `0x04C11DB7`, but unreflected, with an initial value of 0 and no final
//! XOR. That matches neither zlib nor any other named variant; it is the POSIX `cksum` CRC without the final
//! complement.
//!
//! The checksum of zeros is 0, so it cannot detect a region that was never written.

use crc_fast::{CrcAlgorithm, Digest};

/// An incrementally computed checksum.
///
/// ```
/// let mut checksum = dq_wire::disk::checksum::Checksum::new();
/// checksum.update(b"1234");
/// checksum.update(b"56789");
/// assert_eq!(checksum.value(), 0x89A1_897F);
/// ```
#[derive(Debug, Clone)]
pub struct Checksum {
    digest: Digest,
}

impl Checksum {
    /// Returns the checksum of no bytes, which is 0.
    pub fn new() -> Checksum {
        Checksum {
            digest: Digest::new(CrcAlgorithm::Crc32Cksum),
        }
    }

    /// Adds the next bytes.
    pub fn update(&mut self, bytes: &[u8]) {
        self.digest.update(bytes);
    }

    /// Returns the checksum of all bytes so far.
    pub fn value(&self) -> u32 {
        // A 32-bit algorithm keeps its result in the low half.
        !(self.digest.finalize() as u32)
    }
}

impl Default for Checksum {
    fn default() -> Checksum {
        Checksum::new()
    }
}

/// Returns the checksum of `bytes`.
pub fn checksum(bytes: &[u8]) -> u32 {
    let mut checksum = Checksum::new();
    checksum.update(bytes);
    checksum.value()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Computes the checksum by its definition, bit by bit.
    fn by_definition(bytes: &[u8]) -> u32 {
        bytes.iter().fold(0, |crc, &byte| {
            (0..8).fold(crc ^ u32::from(byte) << 24, |crc, _| {
                crc << 1 ^ if crc >> 31 == 1 { 0x04C1_1DB7 } else { 0 }
            })
        })
    }

    #[test]
    fn check_value_matches() {
        assert_eq!(checksum(b"123456789"), 0x89A1_897F);
        assert_eq!(by_definition(b"123456789"), 0x89A1_897F);
    }

    #[test]
    fn checksum_of_zeros_is_zero() {
        assert_eq!(checksum(&[]), 0);
        assert_eq!(checksum(&[0; 4096]), 0);
    }

    proptest! {
        #[test]
        fn chunked_checksum_matches_the_definition(
            chunks in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..600), 0..6),
        ) {
            let mut checksum = Checksum::new();
            for chunk in &chunks {
                checksum.update(chunk);
            }
            prop_assert_eq!(checksum.value(), by_definition(&chunks.concat()));
        }
    }
}
