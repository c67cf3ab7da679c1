//! The inbox and the outbox of a service that owns a PostgreSQL database.

mod connector;
mod error;
mod tls;

pub use connector::Connector;
pub use error::{Error, describe};
pub use {deadpool_postgres, tokio_postgres};

/// The SQL that creates the tables of the outbox and the inbox. Running it again changes nothing.
/// `tidings outbox sql` prints it, for your migration tool.
pub const SCHEMA: &str = include_str!("postgres/schema.sql");
