//! An online marketplace, in which each product, cart, order, seller and customer is an actor.
//!
//! The workload is the Online Marketplace benchmark (Laigner et al., SIGMOD 2025). The README beside this crate has the
//! way of a checkout. No service has a database, and none has code for repeated events.

// Each module uses only those above it.
pub mod events;

pub mod prices;

pub mod products;

pub mod stock;

pub mod orders;

pub mod carts;

pub mod payments;

pub mod shipments;

pub mod dispatch;

pub mod sellers;

pub mod customers;

pub mod routes;

pub mod program;

#[cfg(test)]
mod checkout_test;
