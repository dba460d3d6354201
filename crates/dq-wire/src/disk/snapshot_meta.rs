//! A snapshot's `.meta` file, which holds the configuration as of the snapshot.
//!
//! ```text
//! u64 1 (format)
//! u64 checksum of the rest, in the low 32 bits
//! u64 index of the entry that introduced the configuration
//! u64 size of the configuration
//! configuration
//! ```
//!
//! The snapshot's term and index are in the file name; see [`crate::disk::names`]. The checksum does not cover the
//! snapshot's data.

use crate::codec::{DecodeError, Reader, WORD, malformed_at, put_u64};
use crate::configuration::Configuration;
use crate::disk::checksum::checksum;

/// Largest configuration that readers accept, in bytes.
pub const CONFIGURATION_SIZE_MAX: usize = 1 << 20;

/// Returns whether this configuration is small enough to be stored with a snapshot.
pub fn fits(configuration: &Configuration) -> bool {
    let mut bytes = Vec::new();
    configuration.encode(&mut bytes);
    bytes.len() <= CONFIGURATION_SIZE_MAX
}

const FORMAT: u64 = 1;
/// Offset at which the checksummed part starts.
const CHECKSUMMED_FROM: usize = 2 * WORD;

/// The content of the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotMetaFile {
    /// Index of the entry with the configuration.
    pub configuration_index: u64,
    /// The configuration.
    pub configuration: Configuration,
}

impl SnapshotMetaFile {
    /// Decodes a whole file.
    ///
    /// # Errors
    /// It is truncated or has an unknown format or a wrong checksum, or the configuration is empty, larger than
    /// [`CONFIGURATION_SIZE_MAX`] or malformed.
    pub fn decode(file: &[u8]) -> Result<SnapshotMetaFile, DecodeError> {
        let mut r = Reader::new(file);
        if r.u64()? != FORMAT {
            return Err(r.malformed("snapshot format", WORD));
        }
        let expected = r.u64()?;
        let configuration_index = r.u64()?;
        let size = r.u64()?;
        let size = usize::try_from(size)
            .ok()
            .filter(|size| (1..=CONFIGURATION_SIZE_MAX).contains(size))
            .ok_or(r.malformed("configuration size", WORD))?;
        let start = r.offset();
        let configuration = r.bytes(size)?;
        if u64::from(checksum(&file[CHECKSUMMED_FROM..r.offset()])) != expected {
            return Err(malformed_at("snapshot checksum", WORD));
        }
        let configuration = Configuration::decode(configuration)
            .map_err(|error| error.inside("configuration", start))?;
        Ok(SnapshotMetaFile {
            configuration_index,
            configuration,
        })
    }

    /// Returns the content of the file.
    ///
    /// # Panics
    /// If the configuration is too large: see [`fits`].
    pub fn encode(&self) -> Vec<u8> {
        let mut configuration = Vec::new();
        self.configuration.encode(&mut configuration);
        assert!(
            configuration.len() <= CONFIGURATION_SIZE_MAX,
            "the configuration can be read back"
        );
        let mut file = Vec::with_capacity(4 * WORD + configuration.len());
        put_u64(&mut file, FORMAT);
        put_u64(&mut file, 0);
        put_u64(&mut file, self.configuration_index);
        put_u64(&mut file, configuration.len() as u64);
        file.extend_from_slice(&configuration);
        let checksum = u64::from(checksum(&file[CHECKSUMMED_FROM..]));
        file[WORD..CHECKSUMMED_FROM].copy_from_slice(&checksum.to_le_bytes());
        file
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::tests::is_incomplete;
    use crate::configuration::tests::any_configuration;
    use crate::configuration::{Role, Server};
    use proptest::prelude::*;

    fn example() -> SnapshotMetaFile {
        let server = Server {
            id: 1,
            address: "1".to_owned(),
            role: Role::Voter,
        };
        SnapshotMetaFile {
            configuration_index: 1,
            configuration: Configuration::from(vec![server]),
        }
    }

    #[test]
    fn bit_flips_are_detected() {
        let good = example().encode();
        for at in 0..good.len() {
            for bit in 0..8 {
                let mut file = good.clone();
                file[at] ^= 1 << bit;
                assert!(
                    SnapshotMetaFile::decode(&file).is_err(),
                    "bit {bit} of byte {at}"
                );
            }
        }
    }

    #[test]
    fn empty_and_huge_configurations_are_malformed() {
        for size in [0, CONFIGURATION_SIZE_MAX as u64 + 1, u64::MAX] {
            let mut file = example().encode();
            file[24..32].copy_from_slice(&size.to_le_bytes());
            assert_eq!(
                SnapshotMetaFile::decode(&file),
                Err(malformed_at("configuration size", 24))
            );
        }
    }

    proptest! {
        #[test]
        fn meta_files_round_trip_and_reject_truncation(
            configuration_index: u64,
            configuration in any_configuration(),
        ) {
            let meta = SnapshotMetaFile { configuration_index, configuration };
            let file = meta.encode();
            prop_assert_eq!(SnapshotMetaFile::decode(&file), Ok(meta));
            for len in 0..file.len() {
                prop_assert!(is_incomplete(SnapshotMetaFile::decode(&file[..len])));
            }
        }
    }
}
