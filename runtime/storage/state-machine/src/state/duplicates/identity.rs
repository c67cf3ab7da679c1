//! What makes two events the same, and what makes two different events share an ID.
//!
//! A [`Fingerprint`] covers a chosen ID and its source. The type and key are hashed into a *tag*, which flips some bits
//! of the fingerprint's hash. So they take no memory, and one lookup that ignores those bits finds the ID.
//!
//! ```text
//!   hash   │ 28 bits │ tag: 24 bits │ 12 bits │
//! ```
//!
//! A tag is never zero. IDs stored before [`ClusterVersion::SECOND`] have none, and match every type and key.
//!
//! Emitted events are stored even if they share an ID, so one ID can have any number of them. Their tags take the whole
//! hash, because they would collide in 24 bits.

use tidings_types::duplicate::DuplicateCheck;
use tidings_types::id::GroupId;
use tidings_types::layout::headers::{CAUSE, SOURCE};
use tidings_types::layout::records::{Event, Records};
use tidings_types::version::ClusterVersion;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::state::duplicates::id_table::{Fingerprint, TAG_MASK};

/// The fingerprints under which an event's original may be remembered.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Identity {
    /// The event itself is remembered under this one.
    pub(crate) tagged: Fingerprint,
    pub(crate) untagged: Fingerprint,
}

impl Identity {
    /// `None` if the event is never a duplicate.
    pub(crate) fn of(
        records: &Records,
        emitter: Option<GroupId>,
        event: &Event,
        version: ClusterVersion,
    ) -> Option<Self> {
        let content = [event.kind().as_bytes(), event.key(), event.payload()];
        let time = event.time_ms.to_le_bytes();
        let (content, time): (&[&[u8]], &[u8]) = match event.check {
            DuplicateCheck::Off => return None,
            DuplicateCheck::Id => (&[], &[]),
            DuplicateCheck::Content => (&content, &[]),
            DuplicateCheck::ContentAndTime => (&content, &time),
        };
        let id = event.id().as_bytes();
        let source = event.header(SOURCE).unwrap_or_default();
        let fields = [id, source.as_bytes(), time].into_iter().chain(content.iter().copied());
        let mut hash =
            fields.fold(event.check as u64, |seed, field| xxh3_64_with_seed(field, seed));
        let mut tag = 0;
        if event.check != DuplicateCheck::Id {
            for key in event.broker_keys() {
                hash = xxh3_64_with_seed(key, hash);
            }
        } else if version >= ClusterVersion::SECOND {
            tag = tag_of(event, hash);
        }
        let topic = records.topic;
        let is_scheduled = records.is_scheduled();
        let untagged = Fingerprint { id_hash: xxh3_64(id), topic, is_scheduled, emitter, hash };
        Some(Self { tagged: Fingerprint { hash: hash ^ tag, ..untagged }, untagged })
    }

    /// See [`Fingerprint::forwarded`].
    pub(crate) const fn forwarded(self) -> Self {
        Self { tagged: self.tagged.forwarded(), untagged: self.untagged.forwarded() }
    }

    /// Whether a lookup by ID finds this event, and with it the events that differ only in their type or key.
    pub(crate) fn has_short_tag(&self) -> bool {
        self.tagged != self.untagged && self.tagged.has_id_of(&self.untagged)
    }
}

/// Each ID has its own `seed`, so two types whose tags collide for one ID differ for the next.
fn tag_of(event: &Event, seed: u64) -> u64 {
    // Only the headers tell other cells that an event was emitted.
    let is_emitted = event.header(CAUSE).is_some() && event.reply_address().is_none();
    let (key, mask) =
        if is_emitted { (event.identifying_key(), u64::MAX) } else { (event.key(), TAG_MASK) };
    let hash = xxh3_64_with_seed(key, xxh3_64_with_seed(event.kind().as_bytes(), seed));
    if hash & mask == 0 { mask } else { hash & mask }
}
