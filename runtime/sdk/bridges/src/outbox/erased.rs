//! The rule for erased rows: an erasure covers the rows of its keys and topics that were committed before it.
//!
//! The relay publishes no such row, and the [sweep](super::sweep) deletes it. A row has the time of the database and
//! an erasure the time of the cluster, so the difference between these clocks is measured.

use tidings_node::handle::NodeHandle;
use tidings_node::handle::sources::ErasedKeys;
use tidings_types::offset::LogIndex;

use crate::outbox::clock::clock_offset_ms;
use crate::outbox::database::Database;
use crate::outbox::failure::Failure;
use crate::outbox::row::Row;

/// The erasures whose rows a database may still have.
#[derive(Debug)]
pub(super) struct Erased {
    keys: ErasedKeys,
    /// Turns a time of the database into a time of the cluster.
    clock_offset_ms: i64,
}

impl Erased {
    /// The erasures after this result of [`Database::erased_through`].
    pub(super) async fn after(
        erased_through: Option<LogIndex>,
        node: &NodeHandle,
        database: &Database<'_>,
    ) -> Result<Self, Failure> {
        let keys = node.keys_erased_after(erased_through).await?;
        let clock_offset_ms =
            if keys.is_empty() { 0 } else { clock_offset_ms(node, database).await? };
        Ok(Self { keys, clock_offset_ms })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Whether a row is erased. It must already have the key that its schema gives it.
    pub(super) fn covers(&self, row: &Row) -> bool {
        let committed_ms = row.committed_ms.saturating_add_signed(self.clock_offset_ms);
        self.keys.covers(&row.topic, row.fields.key.as_bytes(), committed_ms)
    }
}
