//! The notifications service as a program of its own, which `services/tidings.project.toml` runs.

use tidings::prelude::Node;

#[tokio::main]
async fn main() -> tidings::Result<()> {
    tidings_notifications::add_to(Node::from_env()?).run().await
}
