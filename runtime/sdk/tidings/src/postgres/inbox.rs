//! The statements before and after a handler, which let each event take effect once.

use std::time::Duration;

use tokio::time::timeout;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Error, Row};

use super::error::describe;
use super::pool::Postgres;
use super::publish::insert;
use super::stored_replies;
use super::transaction::Transaction;
use crate::emit::Emitted;
use crate::failure::{Failure, Handled};
use crate::metadata::Metadata;
use crate::publish::Publisher;

/// The statement that inserts the row of an event. It waits for another transaction that has inserted the same row,
/// whereas a `select` would not see that row. It names the key, so that it fails while `pg_restore` has not created the
/// key yet.
const INSERT: &str = "insert into tidings.inbox (consumer_group, topic, source, id) values ($1, $2, $3, $4) \
    on conflict (consumer_group, topic, source, id) do nothing returning true";
const SELECT_REPLY: &str = "select reply::text from tidings.inbox \
    where (consumer_group, topic, source, id) = ($1, $2, $3, $4)";
const UPDATE_REPLY: &str = "update tidings.inbox set reply = $5::text::json \
    where (consumer_group, topic, source, id) = ($1, $2, $3, $4)";
/// How long the start of a transaction is waited for. Without this limit, a handler with a long timeout would hide an
/// outage for a long time.
const BEGIN_WAIT_MAX: Duration = Duration::from_secs(15);

/// The row of one event in the inbox of one group.
#[derive(Clone, Copy)]
pub(crate) struct InboxRow<'a> {
    pub(crate) group: &'a str,
    pub(crate) event: &'a Metadata,
}

/// The result of the insert into the inbox.
pub(crate) enum Claim {
    New(Box<Transaction>),
    /// An earlier transaction has committed, with these [replies](stored_replies).
    Known(Option<String>),
}

impl InboxRow<'_> {
    /// Begins a transaction that has inserted the row, unless the row exists.
    ///
    /// It gives up long before the timeout of the handler, which would count against the event.
    pub(crate) async fn claim(
        self,
        database: &Postgres,
        is_reaction: bool,
        handler_timeout: Duration,
    ) -> Result<Claim, Failure> {
        let mut awaited = "a working connection from the pool";
        let claim = async {
            let transaction = Transaction::begin(database, handler_timeout).await?;
            awaited = "the inbox, whose row an earlier attempt may still lock";
            let found = if is_reaction {
                self.insert_or_find_reaction(transaction.client()).await
            } else {
                self.insert_or_find(transaction.client()).await
            };
            match found {
                Ok(None) => Ok(Claim::New(Box::new(transaction))),
                Ok(Some(row)) => {
                    transaction.roll_back().await;
                    Ok(Claim::Known(row.get(0)))
                }
                Err(error) => {
                    let failure = match error.code() {
                        // The user's own timeouts have ended the wait, for example for a migration.
                        Some(&SqlState::LOCK_NOT_AVAILABLE | &SqlState::QUERY_CANCELED) => {
                            transaction.unavailable(&describe(&error))
                        }
                        _ => transaction.failure(&error),
                    };
                    Err(transaction.fail(failure).await)
                }
            }
        };
        let limit = BEGIN_WAIT_MAX.min(handler_timeout / 2);
        let claimed = timeout(limit, claim).await;
        claimed.map_err(|_| {
            Failure::unavailable(format!("{}: waited {limit:?} for {awaited}", database.name()))
        })?
    }

    /// Commits with the emitted events and the reply if the handler has succeeded, and otherwise rolls back.
    pub(crate) async fn finish(
        self,
        transaction: Transaction,
        handled: Handled,
        emitted: &mut Emitted,
        publisher: &Publisher,
    ) -> Handled {
        let written = match handled {
            Ok(()) => self.write(&transaction, emitted, publisher).await,
            failed => failed,
        };
        match written {
            Ok(()) => transaction.commit().await,
            Err(failure) => Err(transaction.fail(failure).await),
        }
    }

    /// Returns a row if the event or its reaction is known.
    async fn insert_or_find_reaction(self, client: &Client) -> Result<Option<Row>, Error> {
        // The last attempt may commit after its timeout. Then there is nothing to react to.
        client.batch_execute("savepoint tidings_probe").await?;
        if let Some(row) = self.insert_or_find(client).await? {
            return Ok(Some(row));
        }
        client.batch_execute("rollback to tidings_probe; release tidings_probe").await?;
        // A reaction has its own row, so that a redrive of the dead letter runs the handler.
        let group = format!("{}/dead-letter", self.group);
        InboxRow { group: &group, event: self.event }.insert_or_find(client).await
    }

    /// Returns the row with the reply if the event is known.
    async fn insert_or_find(self, client: &Client) -> Result<Option<Row>, Error> {
        // This repeats only if somebody deletes the row between the two statements.
        while self.query(client, INSERT, None).await?.is_none() {
            if let Some(row) = self.query(client, SELECT_REPLY, None).await? {
                return Ok(Some(row));
            }
        }
        Ok(None)
    }

    async fn write(
        self,
        transaction: &Transaction,
        emitted: &mut Emitted,
        publisher: &Publisher,
    ) -> Handled {
        transaction.close_guard().await?;
        let client = transaction.client();
        let failure = |error: Error| transaction.failure(&error);
        let rows = emitted.take_rows(publisher).await?;
        if !rows.is_empty() && !has_relay(client).await.map_err(failure)? {
            return Err(transaction.unavailable(
                "no relay would publish the emitted events; add [outbox.NAME] with this database to the settings of the nodes",
            ));
        }
        for row in &rows {
            insert(client, row).await.map_err(failure)?;
        }
        let asked_ms = self.event.delivery.event.reply_address().map_or(0, |it| it.asked_ms);
        if let Some(reply) = stored_replies::encode(&emitted.replies(), asked_ms)? {
            self.query(client, UPDATE_REPLY, Some(&reply)).await.map_err(failure)?;
        }
        Ok(())
    }

    /// Runs a statement whose parameters are the primary key, and then the reply if there is one.
    async fn query(
        self,
        client: &Client,
        sql: &str,
        reply: Option<&str>,
    ) -> Result<Option<Row>, Error> {
        let key = [self.group, self.event.topic(), self.event.source(), self.event.event_id()];
        let texts = key.iter().chain(&reply);
        let parameters: Vec<_> =
            texts.map(|text| (text as &(dyn ToSql + Sync), Type::TEXT)).collect();
        Ok(client.query_typed(sql, &parameters).await?.pop())
    }
}

async fn has_relay(client: &Client) -> Result<bool, Error> {
    Ok(!client.query_typed("select true from tidings.relay", &[]).await?.is_empty())
}
