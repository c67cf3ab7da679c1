//! A transactional inbox and outbox for a service that owns a PostgreSQL database.
//!
//! A service with a [database](crate::plan::Plan::database) runs each handler in a transaction that takes effect once.
//! [`Publisher::publish_within`](crate::publish::Publisher::publish_within) publishes with a transaction of your own.
//! `docs/recipes/inbox.md` in the repository has the recipe.

mod connector;
mod error;
pub(crate) mod inbox;
mod pool;
mod publish;
pub(crate) mod stored_replies;
mod tls;
pub(crate) mod transaction;
mod url;

pub use connector::Connector;
pub use error::Error;
#[doc(hidden)]
pub use error::describe;
pub use pool::{Isolation, Postgres};
#[doc(hidden)]
pub use transaction::Transaction;
pub use {deadpool_postgres, tokio_postgres};

/// The SQL that creates the outbox and inbox tables. It is idempotent. `tidings bridge outbox-sql` prints it, for your
/// migration tool.
pub const SCHEMA: &str = include_str!("postgres/schema.sql");
