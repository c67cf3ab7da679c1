//! The stock service: it counts items from events, and answers other programs over gRPC.
//!
//! ```text
//!   Restock ──▶ topic stock ──┐
//!               topic sales ──┴─▶ Stock (a state for each item) ──▶ GetLevel
//! ```

pub mod grpc;
pub mod service;

use std::net::TcpListener;
use std::sync::Arc;

use tidings::prelude::{Node, Restart};

/// Adds the handlers and the gRPC server to a node. The server is a supervised task.
#[must_use]
pub fn add_to(node: Node, listener: TcpListener) -> Node {
    let listener = Arc::new(listener);
    node.service(|| service::Stock).task("grpc", Restart::Permanent, move |context| {
        grpc::serve(context.publisher().clone(), Arc::clone(&listener))
    })
}
