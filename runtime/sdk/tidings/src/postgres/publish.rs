//! Publishes events by inserting them into the outbox.

use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Transaction};

use super::error::Error;
use crate::event::Event;
use crate::outbox::OutboxRow;
use crate::publish::Publisher;

impl Publisher {
    /// Publishes an event if, and only if, your transaction commits. Returns the ID of the event.
    ///
    /// It inserts a row into the outbox, from which the nodes' relay publishes it once, and in order per key. So it
    /// also works while the nodes are down. A handler uses [`Cx::emit`](crate::cx::Cx::emit) instead.
    ///
    /// The relay drops a row that repeats both the [ID](Event::with_id) and the payload of a recent event.
    ///
    /// # Errors
    /// - [`Error::Event`] if the event cannot be encoded, or exceeds a limit.
    /// - [`Error::Outbox`] if the insert fails. The transaction can then only roll back.
    pub async fn publish_within<E: Event>(
        &self,
        transaction: &Transaction<'_>,
        event: &E,
    ) -> Result<String, Error> {
        let row = self.outbox_row(event).await?;
        insert(transaction.client(), &row).await.map_err(Error::Outbox)?;
        Ok(row.id)
    }
}

pub(super) async fn insert(client: &Client, row: &OutboxRow) -> Result<(), tokio_postgres::Error> {
    let parameters: [(&(dyn ToSql + Sync), Type); 8] = [
        (&row.id, Type::TEXT),
        (&row.topic, Type::TEXT),
        (&row.event_type, Type::TEXT),
        (&row.key, Type::TEXT),
        (&row.data, Type::TEXT),
        (&row.binary_data, Type::BYTEA),
        (&row.headers, Type::TEXT),
        (&row.deliver_at, Type::TIMESTAMPTZ),
    ];
    client.query_typed(OutboxRow::INSERT, &parameters).await.map(drop)
}
