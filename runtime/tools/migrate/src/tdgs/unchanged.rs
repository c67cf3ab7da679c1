//! The parts of the replicated state that are the same in TDGS and TDG8, but private to the state machine.
//!
//! Bincode cannot skip a value without knowing its type, so they are repeated here.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;

use serde::de::{self, EnumAccess, VariantAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use tidings_state_machine::{CronSchedule, ErasedKeys, KnownUntil, LossRecord, ScheduledTotals};
use tidings_types::credential::Forbidden;
use tidings_types::effect::OffsetRange;
use tidings_types::erasure::Erasure;
use tidings_types::id::{GroupId, NodeId, TopicId};
use tidings_types::layout::leb128;
use tidings_types::offset::{LogIndex, Offset};
use tidings_types::ownership::Ownership;
use tidings_types::retention::TopicRetention;

#[derive(Deserialize, Serialize)]
pub(super) struct Topics {
    pub(super) by_id: BTreeMap<TopicId, Topic>,
    last: TopicId,
    ownership: Option<Ownership>,
    is_ownership_in_doubt: bool,
}

#[derive(Deserialize, Serialize)]
pub(super) struct Topic {
    pub(super) name: String,
    start: Offset,
    pub(super) end: Offset,
    retention: TopicRetention,
    start_bytes: u64,
    spans: Vec<Span>,
    n_removed: u64,
    creator: Option<String>,
    outbox: Option<String>,
    is_shared: bool,
}

#[derive(Deserialize, Serialize)]
struct Span {
    end: Offset,
    end_bytes: u64,
    uncompressed_bytes: u64,
    oldest_ms: u64,
    newest_ms: u64,
}

/// A set of offsets: all below a floor, and then the LEB128 lengths of alternating gaps and ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct Cursor {
    floor: u64,
    lengths: Vec<u8>,
}

impl Cursor {
    pub(super) fn of(offsets: &BTreeSet<Offset>) -> Self {
        let offsets: Vec<u64> = offsets.iter().map(|offset| offset.get()).collect();
        let mut cursor = Self::default();
        let mut end = 0;
        for range in offsets.chunk_by(|offset, next| offset + 1 == *next) {
            let start = *range.first().expect("no chunk is empty");
            let len = range.len() as u64;
            if start == 0 {
                cursor.floor = len;
            } else {
                leb128::put(start - end, &mut cursor.lengths);
                leb128::put(len, &mut cursor.lengths);
            }
            end = start + len;
        }
        cursor
    }

    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The first offset that it lacks.
    pub(super) const fn floor(&self) -> Offset {
        Offset::new(self.floor)
    }
}

#[derive(Deserialize, Serialize)]
pub(super) struct TypeMarks {
    handled: Cursor,
    ignored: Cursor,
    succeeded_until: Offset,
}

#[derive(Deserialize)]
pub(super) struct Producer {
    _next: u64,
    _heard_ms: u64,
    _results: Vec<Result<OffsetRange, BatchRejection>>,
}

/// One of the five variants of `Refused` with which TDGS rejects a batch. It reads the variant and keeps nothing.
struct BatchRejection;

impl<'de> Deserialize<'de> for BatchRejection {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_enum("Refused", &[], Self)
    }
}

impl<'de> Visitor<'de> for BatchRejection {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the rejection of a batch")
    }

    fn visit_enum<A: EnumAccess<'de>>(self, access: A) -> Result<Self, A::Error> {
        const NO_SUCH_TOPIC: u32 = 3;
        const MALFORMED: u32 = 9;
        const FORBIDDEN: u32 = 30;
        const DISK_SHARE_USED_UP: u32 = 41;
        const DISK_FULL: u32 = 42;

        let (number, variant) = access.variant()?;
        match number {
            MALFORMED | DISK_FULL => variant.unit_variant()?,
            NO_SUCH_TOPIC => _ = variant.newtype_variant::<TopicId>()?,
            FORBIDDEN => _ = variant.newtype_variant::<Forbidden>()?,
            DISK_SHARE_USED_UP => _ = variant.newtype_variant::<u64>()?,
            _ => return Err(de::Error::custom(format!("no batch has the rejection {number}"))),
        }
        Ok(self)
    }
}

#[derive(Deserialize, Serialize)]
pub(super) struct RecentIds {
    generations: Vec<(GenerationKey, Generation)>,
    last_generation: u64,
    quotas: Vec<(TopicId, QuotaId)>,
    scheduled: IdTable,
    last_number: u64,
    evicted_ms: Vec<(TopicId, u64)>,
    waiting: IdTable,
    unknown_until_ms: Vec<(TopicId, u64)>,
    removed_topics: Vec<TopicId>,
}

type QuotaId = u64;

#[derive(Deserialize, Serialize)]
struct GenerationKey {
    topic: TopicId,
    emitter: Option<GroupId>,
    number: u64,
}

#[derive(Deserialize, Serialize)]
struct Generation {
    first_offset: u64,
    first_ms: u64,
    ids: GenerationIds,
}

#[derive(Deserialize, Serialize)]
enum GenerationIds {
    Open(Vec<u128>),
    Sealed(Vec<u128>),
}

#[derive(Deserialize, Serialize)]
struct IdTable {
    queue: Vec<(u64, KnownId)>,
    quotas: Vec<(TopicId, QuotaId)>,
}

#[derive(Deserialize, Serialize)]
struct KnownId {
    fingerprint: Fingerprint,
    original: u64,
    stored_ms: u64,
}

#[derive(Deserialize, Serialize)]
pub(super) struct Fingerprint {
    pub(super) id_hash: u64,
    topic: TopicId,
    is_scheduled: bool,
    emitter: Option<GroupId>,
    pub(super) hash: u64,
}

#[derive(Deserialize, Serialize)]
pub(super) enum Asker {
    Caller { name: Option<String>, fingerprint: Fingerprint },
    Ask { ask: u64, idx: u32 },
    OtherCells,
}

#[derive(Deserialize, Serialize)]
pub(super) struct Ancestry {
    cluster: String,
    ends: Vec<(TopicId, Offset)>,
    first_epoch: u32,
    began_ms: u64,
    known_until: KnownUntil,
    erased_keys: ErasedKeys,
}

#[derive(Deserialize, Serialize)]
pub(super) struct PurgePoint {
    index: LogIndex,
    ts_ms: u64,
    log_bytes: u64,
    ends: Vec<(TopicId, Offset, u64)>,
}

#[derive(Deserialize, Serialize)]
pub(super) struct Schedule {
    last_sequence: u64,
    removed_at: LogIndex,
    pub(super) topics: BTreeMap<TopicId, ScheduledTotals>,
}

#[derive(Deserialize, Serialize)]
pub(super) struct CronTable {
    schedules: Vec<(String, CronSchedule)>,
    last_revision: u64,
}

#[derive(Deserialize, Serialize)]
pub(super) struct Losses {
    oldest_first: Vec<LossRecord>,
    given_up: Vec<(TopicId, Range<Offset>)>,
}

#[derive(Deserialize, Serialize)]
pub(super) struct Erasures {
    pending: Vec<Erasure>,
    wiped: Vec<Erasure>,
    late: Vec<(LogIndex, LogIndex)>,
    last_entry: LogIndex,
    newest_ms: u64,
    last_forgotten: LogIndex,
    by_node: Vec<(NodeId, LogIndex)>,
}

#[cfg(test)]
mod tests {
    use tidings_types::codec;

    use super::*;

    #[test]
    fn a_cursor_has_a_floor_and_then_gaps_and_ranges() {
        let cursor =
            |offsets: &[u64]| Cursor::of(&offsets.iter().copied().map(Offset::new).collect());
        assert!(cursor(&[]).is_empty());
        assert_eq!(cursor(&[0, 1, 5, 6, 7, 9]), Cursor { floor: 2, lengths: vec![3, 3, 1, 1] });
        assert_eq!(cursor(&[4]), Cursor { floor: 0, lengths: vec![4, 1] });
    }

    #[test]
    fn each_rejection_of_a_batch_is_read_to_its_end() {
        let rejections = [
            codec::encode(&(3_u32, TopicId::new(7))),
            codec::encode(&9_u32),
            codec::encode(&(30_u32, Forbidden::AuditTopic)),
            codec::encode(&(41_u32, 1_u64 << 30)),
            codec::encode(&42_u32),
        ];
        for bytes in rejections {
            assert!(codec::decode::<BatchRejection>(&bytes).is_ok(), "{bytes:?}");
        }
        assert!(codec::decode::<BatchRejection>(&codec::encode(&2_u32)).is_err());
    }
}
