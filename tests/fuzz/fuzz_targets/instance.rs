//! Runs the target `instance`, see `src/instance.rs`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| tidings_fuzz::instance::run(bytes));
