//! The orders service: a saga with payment, timeout and compensation.
//!
//! Each order is an actor with its own state and timers. The service needs no database, because tidings commits
//! the state, the timers and the emitted events of a handler together with its ack.

pub mod events;

mod saga;

mod routes;

#[cfg(test)]
mod saga_test;

pub use routes::routes;
pub use saga::{KEEP_FOR, Order, Orders, PAY_WITHIN, Status};
