//! The database of a service, as a pool of connections.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use deadpool_postgres::{Pool, Runtime};
use parking_lot::Mutex;

use super::connector::Connector;
use super::error::Error;

/// The connections of the pool that are for routes and tasks.
const SPARE_CONNECTIONS: usize = 8;
/// How long `Pool::get` waits for a free connection.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// The PostgreSQL database of a service: see [`Plan::database`](crate::plan::Plan::database).
///
/// Create it once, and give each worker a clone. All clones share one pool. `Postgres::from` takes a pool of your own.
#[derive(Clone, Debug)]
pub struct Postgres {
    pool: Pool,
    /// The workers of each service that uses the pool. `None` if the user has chosen its size.
    workers: Option<Arc<Mutex<BTreeMap<&'static str, usize>>>>,
    name: Arc<str>,
    pub(super) isolation: Option<Isolation>,
}

/// The isolation level for handler transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Isolation {
    /// Each statement sees everything committed before it started.
    ReadCommitted,
    /// All statements see everything committed before the handler started.
    RepeatableRead,
    /// The handlers have the same effect as if they ran one after the other.
    Serializable,
}

impl Postgres {
    /// A pool of connections to the database with this [URL](Connector). It connects on demand, so the
    /// service starts even while the database is down. It allows one connection for each worker, and eight more.
    ///
    /// # Errors
    /// [`Error::Url`] if the URL, or a file that it names, is not valid.
    pub fn new(url: &str) -> Result<Self, Error> {
        let connector = Connector::new(url)?;
        let pool = Pool::builder(connector.manager())
            .max_size(SPARE_CONNECTIONS)
            .create_timeout(Some(connector.timeout()))
            .wait_timeout(Some(WAIT_MAX))
            .runtime(Runtime::Tokio1)
            .build()
            .expect("the timeouts have their runtime");
        Ok(Self {
            pool,
            workers: Some(Arc::default()),
            name: format!("PostgreSQL at {}", connector.address()).into(),
            isolation: None,
        })
    }

    /// Sets the size of the pool. Each running handler holds one connection, and its wait for a
    /// connection counts toward its timeout.
    #[must_use]
    pub fn connections(self, n_max: usize) -> Self {
        self.pool.resize(n_max);
        Self { workers: None, ..self }
    }

    /// Sets the isolation level for handlers. Default: the `default_transaction_isolation` setting of the database.
    #[must_use]
    pub const fn isolation(mut self, isolation: Isolation) -> Self {
        self.isolation = Some(isolation);
        self
    }

    /// The pool, for routes and tasks. A handler uses [`DbCx::db`](crate::cx::DbCx::db) instead.
    pub const fn pool(&self) -> &Pool {
        &self.pool
    }

    /// A clone for a service. The pool grows, so that no handler spends its time waiting for another handler.
    pub(crate) fn for_service(&self, group: &'static str, n_workers: usize) -> Self {
        if let Some(workers) = &self.workers {
            let mut workers = workers.lock();
            if workers.insert(group, n_workers).is_none() {
                self.pool.resize(SPARE_CONNECTIONS + workers.values().sum::<usize>());
            }
        }
        self.clone()
    }

    /// Closes the connections that nobody uses. If one has hung, the others probably lead to the same server, and each
    /// would cost a handler its whole wait.
    pub(super) fn close_idle_connections(&self) {
        self.pool.retain(|_, _| false);
    }

    /// Its name in messages.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }
}

impl From<Pool> for Postgres {
    fn from(pool: Pool) -> Self {
        Self { pool, workers: None, name: "PostgreSQL".into(), isolation: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pool_grows_with_the_workers_unless_its_size_was_chosen() {
        let new = || Postgres::new("postgres://localhost/unused").unwrap();
        for (database, n_max) in [(new(), 44), (new().connections(3), 3)] {
            database.for_service("a", 32).for_service("a", 32).for_service("b", 4);
            assert_eq!(database.pool().status().max_size, n_max);
        }
    }
}
