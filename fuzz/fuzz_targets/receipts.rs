//! See `dq_fuzz::decoders::receipts`.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| dq_fuzz::decoders::receipts(input));
