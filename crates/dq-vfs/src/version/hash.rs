//! The hash of a page: XXH3-64, seeded with the page number. Its values are stored and replicated, so they can never change.

use crate::PageNo;

/// Returns the hash, without the exception that [`Version::hash_of`](super::Version::hash_of) makes for a page of zeros.
#[inline]
pub(super) fn xxh3(page_no: PageNo, content: &[u8]) -> u64 {
    dq_os::hash::xxh3(page_no.0.into(), content)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use xxhash_rust::xxh3::xxh3_64_with_seed;

    use super::*;
    use crate::PAGE_SIZE;

    proptest! {
        #[test]
        fn both_implementations_agree(
            number in prop_oneof![1..9_u32, 1..=u32::MAX],
            bytes in prop::collection::vec(any::<u8>(), PAGE_SIZE + 32),
            misalignment in 0..32_usize,
        ) {
            let page = &bytes[misalignment..][..PAGE_SIZE];
            prop_assert_eq!(xxh3(PageNo(number), page), xxh3_64_with_seed(page, number.into()));
        }
    }
}
