//! The errors of PostgreSQL, with texts that name their causes.

use std::iter;

use tokio_postgres::error::SqlState;

use crate::publish::PublishError;

/// Why PostgreSQL cannot be used. The message never contains the password.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The URL, or a file that it names, is not valid.
    #[error("the URL of PostgreSQL is not valid: {0}")]
    Url(String),
    /// The server refused the connection, or did not respond in time.
    #[error("cannot connect to PostgreSQL at {address}: {reason}")]
    Connect {
        /// The address of the database, as `host:port/database`.
        address: String,
        /// Why the connection failed, with the server's message if there is one.
        reason: String,
    },
    /// The event cannot be encoded, or exceeds a limit.
    #[error(transparent)]
    Event(#[from] PublishError),
    /// The insert into the outbox failed.
    #[error("cannot insert the event into tidings.outbox: {}", describe_own(.0))]
    Outbox(#[source] tokio_postgres::Error),
}

/// Formats the error on one line, with the server's message and SQLSTATE, or else with all its causes. The error's own
/// message can be as short as "db error".
pub fn describe(error: &tokio_postgres::Error) -> String {
    if let Some(error) = error.as_db_error() {
        let detail = error.detail().map(|it| format!(": {}", it.replace('\n', " ")));
        let message = error.message();
        let code = error.code().code();
        return format!("{message} (SQLSTATE {code}){}", detail.unwrap_or_default());
    }
    let error: &dyn std::error::Error = error;
    let causes = iter::successors(Some(error), |&error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

/// Describes the error of a statement on the tables of tidings, with its remedy.
pub(super) fn describe_own(error: &tokio_postgres::Error) -> String {
    let remedy =
        "; apply the output of `tidings bridge outbox-sql --service-role ROLE` to this database";
    describe(error) + if is_unprepared(error) { remedy } else { "" }
}

/// Whether a table, its key, a function or a right is missing.
pub(super) fn is_unprepared(error: &tokio_postgres::Error) -> bool {
    let states = [
        SqlState::INVALID_SCHEMA_NAME,
        SqlState::UNDEFINED_TABLE,
        SqlState::UNDEFINED_COLUMN,
        SqlState::UNDEFINED_FUNCTION,
        SqlState::INVALID_COLUMN_REFERENCE,
        SqlState::INSUFFICIENT_PRIVILEGE,
    ];
    error.code().is_some_and(|state| states.contains(state))
}
