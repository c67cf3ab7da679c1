//! The stock service as a program.
//!
//! Start it with `cargo run -p tidings-stock`, and try it:
//!
//! ```text
//! call() { grpcurl -plaintext -proto services/stock/proto/stock.proto -d "$2" localhost:50051 stock.v1.Stock/$1; }
//! call Restock '{"delivery_id":"D-1","item":"tea","count":10}'
//! tidings publish sales '{"item":"tea","count":3}' --type item.sold.v1 --key tea
//! call GetLevel '{"item":"tea"}'
//! ```

use std::error::Error;
use std::net::TcpListener;

use tidings::prelude::Node;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let listener = TcpListener::bind("127.0.0.1:50051")?;
    Ok(tidings_stock::add_to(Node::from_env()?, listener).run().await?)
}
