//! The transaction of one handler call, which only tidings can commit and which never returns to its pool open.

use std::ops::Deref;
use std::time::Duration;

use deadpool_postgres::{Object, PoolError};
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Error};

use super::error::{describe, describe_own, is_unprepared};
use super::pool::{Isolation, Postgres};
use crate::active_steps::forbid_in_step;
use crate::failure::{Failure, Handled};

/// The statement that declares the guard, which is a cursor. A commit evaluates every open cursor `with hold`, and this
/// one then fails. Its random part keeps the planner from evaluating it earlier. So nobody can commit before the cursor
/// is closed.
const DECLARE_GUARD: &str = "declare tidings_guard cursor with hold for \
    select ('a handler must not commit; tidings does that' || left(random()::text, 0))::int";
/// How much longer the timeouts of the server are than the timeout of the handler. The timeouts of the server only
/// clean up, so the timeout of the worker comes first.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(1);

/// A handler's transaction, from [`DbCx::db`](crate::cx::DbCx::db). It dereferences to a [`Client`].
#[derive(Debug)]
pub struct Transaction {
    database: Postgres,
    /// The connection, which only `drop` takes.
    connection: Option<Object>,
    has_ended: bool,
}

impl Transaction {
    /// Takes a connection, and begins the transaction of a handler with this timeout.
    pub(super) async fn begin(database: &Postgres, timeout: Duration) -> Result<Self, Failure> {
        let unavailable = |reason| Failure::unavailable(format!("{}: {reason}", database.name()));
        let connection = database.pool().get().await.map_err(|error| match error {
            PoolError::Backend(error) => unavailable(describe(&error)),
            other => unavailable(other.to_string()),
        })?;
        let this =
            Self { database: database.clone(), connection: Some(connection), has_ended: false };
        let begun = this.client().batch_execute(&begin_sql(database.isolation, timeout)).await;
        begun.map_err(|error| unavailable(describe(&error)))?;
        Ok(this)
    }

    /// The connection, for functions that take a `GenericClient`.
    #[expect(clippy::missing_panics_doc, reason = "a live transaction always has its connection")]
    pub fn client(&self) -> &Client {
        forbid_in_step("the inbox transaction");
        self.connection.as_ref().expect("only `drop` takes the connection")
    }

    /// Allows the commit. It fails unless the same transaction is still alive, which a commit would not report: after
    /// an error, PostgreSQL answers a commit with a rollback.
    pub(super) async fn close_guard(&self) -> Handled {
        let closed = self.client().batch_execute("close tidings_guard").await;
        closed.map_err(|error| match error.code() {
            Some(&SqlState::IN_FAILED_SQL_TRANSACTION) => Failure::retryable(
                "the handler has ignored an SQL error, which has aborted its transaction; return the error, or use a savepoint",
            ),
// A retry would repeat these statements.
            Some(&SqlState::INVALID_CURSOR_NAME) => Failure::fatal(
                "the handler has ended its transaction, so any later statement has committed by itself; it must neither commit nor roll back",
            ),
            _ => self.failure(&error),
        })
    }

    pub(super) async fn commit(mut self) -> Handled {
        if let Err(error) = self.client().batch_execute("commit").await {
            return Err(self.fail(error.into()).await);
        }
        self.has_ended = true;
        Ok(())
    }

    pub(super) async fn roll_back(mut self) {
        if self.client().batch_execute("rollback").await.is_ok() {
            self.has_ended = true;
        }
    }

    /// Rolls back after a failure. If the database is its cause, the event waits, whatever the handler has decided.
    pub(super) async fn fail(mut self, failure: Failure) -> Failure {
        let is_connected = self.client().batch_execute("rollback").await.is_ok();
        let is_outage = !is_connected || failure.sql_state.as_ref().is_some_and(is_outage);
        if is_outage {
            // The connection is closed, because after a failover it may lead to a standby.
            return self.unavailable(&failure.to_string());
        }
        self.has_ended = true;
        failure
    }

    /// The failure for an error of a statement of tidings.
    pub(super) fn failure(&self, error: &Error) -> Failure {
        if is_unprepared(error) {
            return self.unavailable(&describe_own(error));
        }
        let mut failure = Failure::retryable(describe(error));
        failure.sql_state = error.code().cloned();
        failure
    }

    pub(super) fn unavailable(&self, reason: &str) -> Failure {
        Failure::unavailable(format!("{}: {reason}", self.database.name()))
    }
}

impl Deref for Transaction {
    type Target = Client;

    fn deref(&self) -> &Client {
        self.client()
    }
}

/// Closes the connection of a transaction that has not ended. After a timeout or a panic, closing the connection rolls
/// the transaction back. `statement_timeout` ends a statement that still runs.
impl Drop for Transaction {
    fn drop(&mut self) {
        if !self.has_ended
            && let Some(connection) = self.connection.take()
        {
            drop(Object::take(connection));
        }
    }
}

/// The statements that begin the transaction of a handler. All settings are local, so PgBouncer can give the connection
/// to another client afterwards. An ack follows the commit, so the commit must be durable.
fn begin_sql(isolation: Option<Isolation>, timeout: Duration) -> String {
    let begin = match isolation {
        None => "begin",
        Some(Isolation::ReadCommitted) => "begin isolation level read committed",
        Some(Isolation::RepeatableRead) => "begin isolation level repeatable read",
        Some(Isolation::Serializable) => "begin isolation level serializable",
    };
    let timeout_ms =
        i32::try_from(timeout.saturating_add(TIMEOUT_MARGIN).as_millis()).unwrap_or(i32::MAX);
    format!(
        "{begin}; \
         set local idle_in_transaction_session_timeout = {timeout_ms}; \
         select set_config('statement_timeout', '{timeout_ms}', true) \
             where current_setting('statement_timeout')::interval not between '1ms' and '{timeout_ms}ms'; \
         select set_config('synchronous_commit', 'on', true) where current_setting('synchronous_commit') = 'off'; \
         {DECLARE_GUARD}"
    )
}

/// Whether the SQLSTATE means an outage: a lost connection, a full disk, too many clients, a shutdown, an error of the
/// disk, or a server that only reads.
fn is_outage(state: &SqlState) -> bool {
    ["080", "53100", "53300", "57P", "58030", "25006"]
        .iter()
        .any(|prefix| state.code().starts_with(prefix))
}
