//! Node IDs derived from an address and the time, as in C dqlite.

use sha1::{Digest, Sha1};

/// Returns the last 8 bytes of the SHA-1 hash of the address and the time in nanoseconds. The time and the result are
/// little-endian. ID 0 means "none" and ID 1 bootstraps a cluster, so neither is ever returned.
pub(crate) fn node_id(address: &[u8], nanos: u64) -> u64 {
    (0..)
        .map(|step: u64| hash(address, nanos.wrapping_add(step)))
        .find(|id| *id > 1)
        .unwrap_or(u64::MAX)
}

fn hash(address: &[u8], nanos: u64) -> u64 {
    let mut sha = Sha1::new();
    sha.update(address);
    sha.update(nanos.to_le_bytes());
    let digest = sha.finalize();
    let mut last = [0; 8];
    last.copy_from_slice(&digest[12..20]);
    u64::from_le_bytes(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_match_c_dqlite() {
        assert_eq!(node_id(b"1", 0), 0x2dc1_7185_8c31_55be);
        assert_eq!(
            node_id(b"127.0.0.1:9001", 1_700_000_000_000_000_000),
            0x3fa7_7a5c_410f_094a
        );
    }
}
