//! Runs the target `port`, see `src/port.rs`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| tidings_fuzz::port::run(bytes));
