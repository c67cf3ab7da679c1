//! `cargo openapi` writes the document that nodes serve; with `--check`, it fails if that file is stale.

use std::{env, fs, io};

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../operate/gateway/openapi.json");

fn main() -> io::Result<()> {
    let document = tidings_api::routes::openapi();
    if fs::read_to_string(FILE).is_ok_and(|committed| committed == document) {
        return Ok(());
    }
    if env::args().any(|argument| argument == "--check") {
        return Err(io::Error::other("openapi.json is stale; run `cargo openapi` and commit it"));
    }
    fs::write(FILE, document)
}
