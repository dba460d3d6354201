//! See `dq_fuzz::session::run_with_pages`.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    dq_fuzz::session::run_with_pages(input);
});
