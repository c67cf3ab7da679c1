//! The relay of an outbox, between a real PostgreSQL and real nodes.
//!
//! A version in the comment of a test names the software on which the behaviour was seen. The tests themselves run
//! the servers on the `PATH`, and print their versions.

mod shop;

mod cancellations;
mod connections;
mod designs;
mod disasters;
mod erasures;
mod misleading;
mod quotas;
mod release;
mod rows;
mod slow;
mod writers;
