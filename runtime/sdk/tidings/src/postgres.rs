//! The inbox and the outbox of a service that owns a PostgreSQL database.
//!
//! A [`Transactional`] service runs each handler in a transaction that takes effect once.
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

pub use connector::Connector;
pub use error::Error;
#[doc(hidden)]
pub use error::describe;
pub use pool::{Isolation, Postgres};
#[doc(hidden)]
pub use transaction::Transaction;
pub use {deadpool_postgres, tokio_postgres};

/// A service that owns a database, and runs each handler and each reaction in a transaction. Their changes, their
/// emitted events and their replies take effect once, however often an event is delivered.
///
/// ```
/// # use tidings::prelude::*;
/// # #[derive(Event, Serialize, Deserialize)]
/// # #[event(topic = "orders", type = "order.paid.v1", key = id)]
/// # struct OrderPaid { id: i64 }
/// struct Catalog { db: Postgres }
///
/// impl Service for Catalog {
///     const NAME: &'static str = "catalog";
///
///     fn plan(plan: Plan<Self>) -> Plan<Self> {
///         plan.on(Self::paid)
///     }
/// }
///
/// impl Transactional for Catalog {
///     fn database(&self) -> &Postgres {
///         &self.db
///     }
/// }
///
/// impl Catalog {
///     async fn paid(&mut self, order: OrderPaid, cx: &mut DbCx) -> Handled {
///         cx.db().execute("insert into sales values ($1)", &[&order.id]).await?;
///         Ok(())
///     }
/// }
/// ```
///
/// The service uses its database if at least one handler or reaction of its plan takes a [`DbCx`](crate::cx::DbCx).
/// Those that take a plain `Cx` then run in a transaction too, so that all emitted events leave in order.
///
/// The database needs the tables of `tidings bridge outbox-sql`, and a relay if a handler emits. While it lacks them or is
/// down, events wait without using attempts, and `tidings status` names the cause. After a serialization failure or a
/// deadlock, the handler runs again at once, up to four times.
///
/// Keyed state, batches and broadcasts are a [`PlanError::BesideDatabase`](crate::service::PlanError::BesideDatabase).
#[diagnostic::on_unimplemented(
    message = "`{Self}` has a method that takes a `DbCx`, but has no database",
    label = "this method needs a transaction",
    note = "add `impl Transactional for {Self} {{ fn database(&self) -> &Postgres {{ … }} }}`"
)]
pub trait Transactional: Sized + Send + 'static {
    /// The database of this service value. Each worker asks once, when it starts.
    fn database(&self) -> &Postgres;
}

/// The SQL that creates the tables of the outbox and the inbox. Running it again changes nothing.
/// `tidings bridge outbox-sql` prints it, for your migration tool.
pub const SCHEMA: &str = include_str!("postgres/schema.sql");
