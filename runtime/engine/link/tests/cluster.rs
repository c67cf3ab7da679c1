//! Links between real processes: the normal case, crashes, pauses and attacks.
//!
//! There can be only one linked node in a process, so each test starts this binary again for each
//! of its nodes.
#![cfg(test)]

#[path = "cluster/process.rs"]
mod process;

#[path = "cluster/node.rs"]
mod node;

#[path = "cluster/lifecycle.rs"]
mod lifecycle;

#[path = "cluster/hazards.rs"]
mod hazards;

#[path = "cluster/attacks.rs"]
mod attacks;

/// Not a test: the node processes of the other tests run this function. Alone it does nothing.
#[test]
fn node_process() {
    if let Some(settings) = node::Settings::from_args() {
        node::run(settings);
    }
}
