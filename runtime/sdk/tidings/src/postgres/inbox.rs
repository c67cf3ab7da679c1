//! The statements before and after a handler, which let each event take effect once.

use std::time::Duration;

use tidings_types::layout::headers::{CAUSE, CHOSEN_ID, RECORD};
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

const CLAIM: &str =
    "select is_new, row_source from tidings.claim($1, $2, $3, $4, $5, $6, $7::boolean)";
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
    New {
        transaction: Box<Transaction>,
        /// The column `source` of the new row.
        source: String,
    },
    /// An earlier transaction has committed, with these [replies](stored_replies).
    Known(Option<String>),
}

/// What the inbox has about an event.
enum Found {
    New { source: String },
    Known { replies: Option<String> },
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
        const CONNECTION: &str = "a working connection from the pool";
        let mut awaited = CONNECTION;
        let claim = async {
            let transaction = Transaction::begin(database, handler_timeout).await?;
            awaited = "the inbox, whose row an earlier attempt may still lock";
            let found = if is_reaction {
                self.insert_or_find_reaction(transaction.client()).await
            } else {
                self.insert_or_find(transaction.client()).await
            };
            match found {
                Ok(Found::New { source }) => {
                    Ok(Claim::New { transaction: Box::new(transaction), source })
                }
                Ok(Found::Known { replies }) => {
                    transaction.roll_back().await;
                    Ok(Claim::Known(replies))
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
        if let Ok(claimed) = timeout(limit, claim).await {
            return claimed;
        }
        if awaited == CONNECTION {
            database.close_idle_connections();
        }
        Err(Failure::unavailable(format!("{}: waited {limit:?} for {awaited}", database.name())))
    }

    /// Commits with the emitted events and the reply if the handler has succeeded, and otherwise rolls back.
    pub(crate) async fn finish(
        self,
        transaction: Transaction,
        source: &str,
        handled: Handled,
        emitted: &mut Emitted,
        publisher: &Publisher,
    ) -> Handled {
        let written = match handled {
            Ok(()) => self.write(&transaction, source, emitted, publisher).await,
            failed => failed,
        };
        match written {
            Ok(()) => transaction.commit().await,
            Err(failure) => Err(transaction.fail(failure).await),
        }
    }

    /// Inserts the row of a reaction, unless the event or its reaction is known.
    async fn insert_or_find_reaction(self, client: &Client) -> Result<Found, Error> {
        // The last attempt may commit after its timeout. Then there is nothing to react to.
        client.batch_execute("savepoint tidings_probe").await?;
        if let known @ Found::Known { .. } = self.insert_or_find(client).await? {
            return Ok(known);
        }
        client.batch_execute("rollback to tidings_probe; release tidings_probe").await?;
        // A reaction has its own row, so that a redrive of the dead letter runs the handler.
        let group = format!("{}/dead-letter", self.group);
        InboxRow { group: &group, event: self.event }.insert_or_find(client).await
    }

    async fn insert_or_find(self, client: &Client) -> Result<Found, Error> {
        let event = self.event;
        let key = String::from_utf8_lossy(event.key());
        let may_be_derived = event.header(CAUSE).is_some() && event.header(CHOSEN_ID).is_none();
        // Unlike the key, the type is always a part of the digest.
        let kind = [event.event_type(), event.header(RECORD).unwrap_or_default()].concat();
        let more = [kind.as_str(), &key, if may_be_derived { "true" } else { "false" }];
        // This repeats only if somebody deletes the row between the two statements.
        loop {
            let claim = self.query(client, CLAIM, event.source(), &more).await?;
            let claim = claim.expect("a function with output parameters returns one row");
            let source: String = claim.try_get("row_source")?;
            if claim.try_get("is_new")? {
                return Ok(Found::New { source });
            }
            if let Some(row) = self.query(client, SELECT_REPLY, &source, &[]).await? {
                return Ok(Found::Known { replies: row.get(0) });
            }
        }
    }

    async fn write(
        self,
        transaction: &Transaction,
        source: &str,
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
            self.query(client, UPDATE_REPLY, source, &[&reply]).await.map_err(failure)?;
        }
        Ok(())
    }

    /// Runs a statement whose parameters are the primary key with this source, and then `more`.
    async fn query(
        self,
        client: &Client,
        sql: &str,
        source: &str,
        more: &[&str],
    ) -> Result<Option<Row>, Error> {
        let key = [self.group, self.event.topic(), source, self.event.event_id()];
        let texts = key.iter().chain(more);
        let parameters: Vec<_> =
            texts.map(|text| (text as &(dyn ToSql + Sync), Type::TEXT)).collect();
        Ok(client.query_typed(sql, &parameters).await?.pop())
    }
}

async fn has_relay(client: &Client) -> Result<bool, Error> {
    Ok(!client.query_typed("select true from tidings.relay", &[]).await?.is_empty())
}
