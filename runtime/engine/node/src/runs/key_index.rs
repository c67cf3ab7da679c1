//! Finds a key's unsettled events in one topic, so that many callers share one pass over a backlog.

use std::collections::BTreeMap;

use tidings_state_machine::{StateMachine, SubscriptionView};
use tidings_types::answer::IdHash;
use tidings_types::id::GroupId;
use tidings_types::offset::Offset;

use crate::error::ReadError;
use crate::storage::reader::{EventReader, StoredEvent};

/// An index with this many events takes about 40 MiB, and reads no further.
const EVENTS_MAX: usize = 1 << 20;
/// Reading this many settled events costs less than skipping them.
const SLACK_EVENTS: u64 = 1_024;

/// Has all unsettled events below `read_to`, and some settled ones.
#[derive(Default)]
pub(super) struct KeyIndex {
    read_to: Offset,
    by_key_hash: BTreeMap<(u64, Offset), IdHash>,
}

impl KeyIndex {
    /// Reads the events that are new since the last call. Returns `false` if they do not all fit.
    pub(super) async fn catch_up(
        &mut self,
        reader: &EventReader,
        group: GroupId,
        subscription: &SubscriptionView,
    ) -> Result<bool, ReadError> {
        let SubscriptionView { topic, floor, end, lag, .. } = *subscription;
        if self.by_key_hash.len() as u64 > 2 * (lag + SLACK_EVENTS) {
            *self = Self::default();
        }
        self.read_to = self.read_to.max(floor);
        let mut ranges = Vec::new();
        if end <= self.read_to.plus(SLACK_EVENTS) {
            ranges.push(self.read_to..end);
        } else {
            let query = move |state: &StateMachine| state.subscriptions().unsettled(group, topic);
            let unsettled = reader.replica.read_state(query).await?.unwrap_or_default();
            ranges.extend(unsettled.into_iter().map(|it| it.start..it.start.plus(it.len.into())));
        }
        let next_unsettled = |from: Offset| {
            let range = ranges.get(ranges.partition_point(|range| range.end <= from))?;
            Some(range.start.max(from)).filter(|&next| next < end)
        };
        while let Some(from) = next_unsettled(self.read_to) {
            if self.by_key_hash.len() >= EVENTS_MAX {
                return Ok(false);
            }
            let add = |StoredEvent { offset, event, .. }| {
                let next = next_unsettled(offset);
                if next == Some(offset) {
                    self.by_key_hash.insert((event.key_hash, offset), IdHash::of(event.id()));
                }
                self.read_to = offset.next().min(end);
                let is_near = next.is_some_and(|next| next < offset.plus(SLACK_EVENTS));
                (!is_near || self.by_key_hash.len() >= EVENTS_MAX).then_some(())
            };
            match reader.scan(topic, from, add).await {
                Ok(Some(())) => {}
                Ok(None) => break,
                Err(ReadError::BelowStart { start, .. }) => self.read_to = Offset::new(start),
                Err(error) => return Err(error),
            }
        }
        self.read_to = self.read_to.max(end);
        Ok(true)
    }

    /// A key's events from this offset on, in order.
    pub(super) fn of_key(
        &self,
        key_hash: u64,
        from: Offset,
    ) -> impl Iterator<Item = (Offset, IdHash)> {
        let events = self.by_key_hash.range((key_hash, from)..=(key_hash, Offset::new(u64::MAX)));
        events.map(|(&(_, offset), &id)| (offset, id))
    }
}
