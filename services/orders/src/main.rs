//! The orders service as a program.
//!
//! Start it with `cargo run --bin orders`, and try it:
//!
//! ```text
//! curl -X PUT localhost:7270/orders/A-1 -H 'content-type: application/json' -d '{"cents":950}'
//! curl -X PUT localhost:7270/orders/A-1/payments/P-1 -H 'content-type: application/json' -d '{"cents":950}'
//! curl -X PUT localhost:7270/orders/A-1/cancellations/C-1
//! curl localhost:7270/orders/A-1
//! tidings state get orders A-1
//! ```

use tidings::prelude::Node;
use tidings_orders::{Orders, routes};

#[tokio::main]
async fn main() -> tidings::Result<()> {
    Node::from_env()?.service(|| Orders).routes(routes).run().await
}
