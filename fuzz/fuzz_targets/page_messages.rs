//! See `dq_fuzz::decoders::page_messages`.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| dq_fuzz::decoders::page_messages(input));
