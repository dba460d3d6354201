//! The two files that persist Raft's current term and vote.
//!
//! ```text
//! u64 1 (format), u64 version, u64 term, u64 voted for (0: none)
//! ```
//!
//! Each write increments the version. Odd versions go to `metadata1` and even ones to `metadata2`, so a write always
//! overwrites the older file, and a torn write leaves the other intact. There is no checksum: the format relies on a
//! 32-byte write being atomic.

use std::fmt;

use crate::codec::{DecodeError, Reader, WORD, malformed_at};
use crate::disk::names::FileName;

/// The content of one of the files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Metadata {
    /// Sequence number of the write, from 1.
    pub version: u64,
    /// Current term.
    pub term: u64,
    /// The node voted for in that term, or 0.
    pub voted_for: u64,
}

/// Both files have the same version, which no sequence of writes produces. There is no way to tell which is current,
/// and guessing could lead to voting twice in a term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SameVersion;

impl fmt::Display for SameVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("metadata1 and metadata2 have the same version")
    }
}

impl std::error::Error for SameVersion {}

impl Metadata {
    /// Size of a file in bytes.
    pub const SIZE: usize = 32;
    const FORMAT: u64 = 1;

    /// Decodes a whole file.
    ///
    /// # Errors
    /// `Incomplete` if it is shorter than [`Metadata::SIZE`], which means a torn write: treat the file as missing.
    /// `Malformed` if it is longer, or has an unknown format or version 0: the directory must not be used.
    pub fn decode(file: &[u8]) -> Result<Metadata, DecodeError> {
        let mut r = Reader::new(file);
        r.require(Metadata::SIZE)?;
        if file.len() > Metadata::SIZE {
            return Err(malformed_at("metadata size", Metadata::SIZE));
        }
        if r.u64()? != Metadata::FORMAT {
            return Err(r.malformed("metadata format", WORD));
        }
        let version = r.u64()?;
        if version == 0 {
            return Err(r.malformed("metadata version", WORD));
        }
        Ok(Metadata {
            version,
            term: r.u64()?,
            voted_for: r.u64()?,
        })
    }

    /// Returns the content of the file.
    pub fn encode(&self) -> [u8; Metadata::SIZE] {
        let mut file = [0; Metadata::SIZE];
        let words = [Metadata::FORMAT, self.version, self.term, self.voted_for];
        for (slot, word) in file.as_chunks_mut::<WORD>().0.iter_mut().zip(words) {
            *slot = word.to_le_bytes();
        }
        file
    }

    /// Returns the name of the file for this version.
    pub fn file_name(&self) -> FileName {
        if self.version % 2 == 1 {
            FileName::Metadata1
        } else {
            FileName::Metadata2
        }
    }

    /// Returns the one with the higher version, if there is any.
    ///
    /// # Errors
    /// [`SameVersion`].
    pub fn newer(
        one: Option<Metadata>,
        other: Option<Metadata>,
    ) -> Result<Option<Metadata>, SameVersion> {
        match (one, other) {
            (Some(one), Some(other)) if one.version == other.version => Err(SameVersion),
            (Some(one), Some(other)) if one.version > other.version => Ok(Some(one)),
            (one, other) => Ok(other.or(one)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn version(version: u64) -> Metadata {
        Metadata {
            version,
            term: 7,
            voted_for: 2,
        }
    }

    #[test]
    fn short_file_is_incomplete_and_long_file_malformed() {
        let file = version(1).encode();
        assert_eq!(
            Metadata::decode(&file[..20]),
            Err(DecodeError::Incomplete { more: 12 })
        );
        let longer = [&file[..], &[0]].concat();
        assert_eq!(
            Metadata::decode(&longer),
            Err(malformed_at("metadata size", 32))
        );
    }

    #[test]
    fn unknown_format_and_version_zero_are_malformed() {
        let mut file = version(0).encode();
        assert_eq!(
            Metadata::decode(&file),
            Err(malformed_at("metadata version", 8))
        );
        file[0] = 2;
        assert_eq!(
            Metadata::decode(&file),
            Err(malformed_at("metadata format", 0))
        );
    }

    #[test]
    fn odd_versions_go_to_the_first_file() {
        assert_eq!(version(1).file_name(), FileName::Metadata1);
        assert_eq!(version(2).file_name(), FileName::Metadata2);
    }

    #[test]
    fn higher_version_wins() {
        let (one, two) = (Some(version(1)), Some(version(2)));
        assert_eq!(Metadata::newer(one, two), Ok(two));
        assert_eq!(Metadata::newer(two, one), Ok(two));
        assert_eq!(Metadata::newer(one, None), Ok(one));
        assert_eq!(Metadata::newer(None, one), Ok(one));
        assert_eq!(Metadata::newer(None, None), Ok(None));
        assert_eq!(Metadata::newer(one, one), Err(SameVersion));
    }

    proptest! {
        #[test]
        fn metadata_round_trips(version in 1u64.., term: u64, voted_for: u64) {
            let metadata = Metadata { version, term, voted_for };
            let file = metadata.encode();
            prop_assert_eq!(Metadata::decode(&file), Ok(metadata));
            for len in 0..file.len() {
                let more = Metadata::SIZE - len;
                prop_assert_eq!(
                    Metadata::decode(&file[..len]),
                    Err(DecodeError::Incomplete { more })
                );
            }
        }
    }
}
