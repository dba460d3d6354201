//! The hash of a page: XXH3-64, seeded with the page number. Its values are stored and replicated, so they can never change.
//!
//! A stored page is hashed whenever it is read, so the speed matters. `xxhash-rust` uses only the instructions that the build
//! enables, which on x86-64 is SSE2. `twox-hash` can use AVX2 without such a build.

use crate::PageNo;

/// Returns the hash, without the exception that [`Version::hash_of`](super::Version::hash_of) makes for a page of zeros.
#[inline]
pub(super) fn xxh3(page_no: PageNo, content: &[u8]) -> u64 {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx2") {
        return widest(page_no, content);
    }
    portable(page_no, content)
}

/// This does its own detection, so it is safe on any processor.
#[cfg(target_arch = "x86_64")]
fn widest(page_no: PageNo, content: &[u8]) -> u64 {
    twox_hash::XxHash3_64::oneshot_with_seed(page_no.0.into(), content)
}

fn portable(page_no: PageNo, content: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64_with_seed(content, page_no.0.into())
}

#[cfg(all(test, target_arch = "x86_64"))]
mod tests {
    use proptest::prelude::*;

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
            prop_assert_eq!(widest(PageNo(number), page), portable(PageNo(number), page));
        }
    }
}
