//! The examples are compiled as modules here, so that `cargo test` need not link each of them.

#[path = "../../examples/auction.rs"]
#[expect(dead_code, reason = "its `main` would start a real node")]
mod auction;
#[path = "../../examples/batch.rs"]
mod batch;
#[path = "../../examples/emit.rs"]
mod emit;
#[path = "../../examples/hello.rs"]
mod hello;
#[path = "../../examples/lifecycle.rs"]
mod lifecycle;
#[path = "../../examples/limits.rs"]
mod limits;
#[path = "../../examples/order_timeout.rs"]
mod order_timeout;
#[path = "../../examples/projection.rs"]
mod projection;
#[path = "../../examples/ractor_actor.rs"]
mod ractor_actor;
#[path = "../../examples/retry_and_dead_letter.rs"]
mod retry_and_dead_letter;
/// The project that `tidings new` creates, with its own tests.
#[path = "../../../../tools/cli/templates/rust/src/main.rs"]
#[allow(dead_code, reason = "its `main` would start a real node")]
mod template;

/// Each example asserts its own result.
#[test]
fn all_examples_run() {
    batch::main().unwrap();
    emit::main();
    hello::main();
    lifecycle::main();
    limits::main().unwrap();
    order_timeout::main();
    projection::main().unwrap();
    retry_and_dead_letter::main();
}

#[test]
#[ignore = "takes seconds"]
fn a_panicking_ractor_actor_handles_all_events_while_the_leader_is_killed() {
    ractor_actor::main().unwrap();
}
