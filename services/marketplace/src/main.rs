//! All services of the marketplace as one program.
//!
//! `BANK=host:port` names the payment provider; without it, the card `good` pays and every other card fails.
//! `RESERVE_WITHIN_MS` is the time for which an order waits for the stock, by default five minutes.

use std::error::Error;

use mimalloc::MiMalloc;
use tidings::prelude::*;
use tidings_marketplace::program::add_to;

/// A node frees most buffers on another thread than the one that has allocated them, which is cheap in mimalloc.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let bank = variable("BANK");
    let reserve_within = match variable("RESERVE_WITHIN_MS") {
        Some(text) => {
            let invalid = |_| format!("RESERVE_WITHIN_MS is {text}, which is no number");
            text.parse::<u64>().map_err(invalid)?.millis()
        }
        None => 5.mins(),
    };
    Ok(add_to(Node::from_env()?, bank, reserve_within).run().await?)
}

#[expect(clippy::disallowed_methods, reason = "these are settings of the program, not of tidings")]
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok()
}
