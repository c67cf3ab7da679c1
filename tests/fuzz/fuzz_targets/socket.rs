//! Runs the target `socket`, see `src/socket.rs`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| tidings_fuzz::socket::run(bytes));
