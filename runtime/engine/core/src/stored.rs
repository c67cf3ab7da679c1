//! The positions of the stored events of a batch, for their publishers.

use std::sync::Arc;

use tidings_types::duplicate::Duplicate;
use tidings_types::effect::OffsetRange;
use tidings_types::offset::{EventPosition, Offset};

/// The result of a batch that the log has accepted. Cheap to clone, because each publisher gets a clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredBatch {
    /// The offsets of its events without the duplicates.
    pub offset_range: OffsetRange,
    duplicates: Option<Arc<[Duplicate]>>,
}

/// The result of one event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoredEvent {
    /// For a duplicate, the position of the original.
    pub position: EventPosition,
    /// Whether the event was stored before, and was not stored again.
    pub is_duplicate: bool,
}

impl StoredBatch {
    /// The result of a batch with these offsets and duplicates. `duplicates` are in the order of the batch.
    pub fn new(offset_range: OffsetRange, duplicates: Vec<Duplicate>) -> Self {
        Self { offset_range, duplicates: (!duplicates.is_empty()).then(|| duplicates.into()) }
    }

    /// The result of the event with this index in the batch. A rejected event is a duplicate whose offset is one of the
    /// constants of [`Duplicate`].
    pub fn event(&self, idx: u32) -> StoredEvent {
        let duplicates = self.duplicates.as_deref().unwrap_or_default();
        let n_before = duplicates.partition_point(|duplicate| duplicate.idx < idx);
        let duplicate = duplicates.get(n_before).filter(|duplicate| duplicate.idx == idx);
        let offset = match duplicate {
            Some(duplicate) => Offset::new(duplicate.original),
            None => self.offset_range.first.plus(u64::from(idx) - n_before as u64),
        };
        StoredEvent { position: offset.into(), is_duplicate: duplicate.is_some() }
    }
}

impl From<EventPosition> for StoredEvent {
    fn from(position: EventPosition) -> Self {
        Self { position, is_duplicate: false }
    }
}
