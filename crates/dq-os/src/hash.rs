//! XXH3-64, with the fastest instructions that the processor has.
//!
//! A page in a file is hashed whenever it is read, so the speed matters. `xxhash-rust` uses only the instructions that the build
//! enables, which on x86-64 is SSE2. `twox-hash` can use AVX2 without such a build.

/// Returns the hash, which is the same on every processor.
#[inline]
pub fn xxh3(seed: u64, data: &[u8]) -> u64 {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx2") {
        return twox_hash::XxHash3_64::oneshot_with_seed(seed, data);
    }
    xxhash_rust::xxh3::xxh3_64_with_seed(data, seed)
}
