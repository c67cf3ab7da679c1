//! Searches topics for the events of an erasure: all events to count them, or only the unhandled events.
//!
//! It also finds the reports that the erasure cannot judge.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use tidings_api::UnknownKeyInfo;
use tidings_node::error::ReadError;
use tidings_node::storage::reader::StoredEvent;
use tidings_state_machine::StateMachine;
use tidings_types::data_kind::DataKind;
use tidings_types::erasure::UNKNOWN_KEY_PREFIX;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::records::Event;
use tidings_types::limits::TRACKED_POOL_EVENTS;
use tidings_types::offset::{Offset, TopicOffset};
use tokio::task::yield_now;

use crate::erasures::eraser::Eraser;
use crate::erasures::tally::Found;

/// How many unsettled events of a group delivery can reach. The leader tracks fewer unsettled events of a group, so no
/// handler has seen an event beyond them.
const DELIVERY_REACH: u64 = TRACKED_POOL_EVENTS as u64;
/// After this many events, other tasks get their turn.
const SLICE_EVENTS: usize = 8_192;
/// The number of unwanted events below which reading on through them costs less than a new read.
const READ_THROUGH_EVENTS: u64 = 512;

/// Ascending ranges that neither overlap nor are empty.
type Ranges = Vec<Range<Offset>>;

/// Events with the groups that have not settled them.
pub(super) type Unhandled = Vec<(GroupId, TopicOffset)>;

/// A search for unhandled events. It remembers its reads, so that a repeated search reads only the events that are new
/// or unsettled again.
#[derive(Debug, Default)]
pub(super) struct BacklogSearch(BTreeMap<TopicId, Searched>);

#[derive(Debug, Default)]
struct Searched {
    ranges: Ranges,
    found: BTreeSet<Offset>,
}

impl BacklogSearch {
    /// The unsettled and the redriven events of the keys.
    ///
    /// It reads beyond the [`DELIVERY_REACH`] only to prove that there is no such event. An erasure that discards
    /// them needs no proof: groups skip the further events when they find gaps in their place.
    pub(super) async fn find(
        &mut self,
        eraser: &Eraser,
        state: &StateMachine,
    ) -> Result<Unhandled, ReadError> {
        let mut backlogs: BTreeMap<TopicId, Vec<_>> = BTreeMap::new();
        for group in state.groups().all() {
            for read in group
                .subscriptions
                .iter()
                .filter(|it| it.lag > 0 && eraser.scope.has_topic(it.topic))
            {
                backlogs.entry(read.topic).or_default().push((group.id, read.lag));
            }
        }
        let lag_max = backlogs.values().flatten().map(|&(_, lag)| lag).max().unwrap_or_default();
        let mut unhandled = state.dead_letters().redriven_in(&eraser.scope);
        let mut reach = 0;
        loop {
            reach += DELIVERY_REACH;
            for (&topic, groups) in &backlogs {
                let Searched { ranges, found } = self.0.entry(topic).or_default();
                for &(group, _) in groups {
                    let unsettled = first_unsettled(state, group, topic, reach);
                    let unread = difference(&unsettled, ranges);
                    eraser.scan(topic, &unread, |offset| _ = found.insert(offset)).await?;
                    ranges.extend(unread);
                    ranges.sort_by_key(|range| range.start);
                    let offsets = unsettled.into_iter().flat_map(|range| found.range(range));
                    unhandled.extend(offsets.map(|&offset| (group, TopicOffset { topic, offset })));
                }
            }
            if eraser.request.discard_unhandled || !unhandled.is_empty() || reach >= lag_max {
                return Ok(unhandled);
            }
        }
    }
}

impl Eraser {
    /// Reads all retained events of the topics.
    pub(super) async fn count_events(&self, state: &StateMachine) -> Result<(), ReadError> {
        let retained = state
            .retention()
            .retained()
            .filter(|(topic, events)| self.scope.has_topic(*topic) && !events.is_empty());
        for (topic, events) in retained.collect::<Vec<_>>() {
            let kind = state.topic_name(topic).and_then(DataKind::of_topic);
            let found = Found::in_topic(kind.unwrap_or(DataKind::Events), topic);
            self.scan(topic, &[events], |_| self.count(found, 1)).await?;
        }
        Ok(())
    }

    /// Reads the topics for refused messages, and counts the events with an unknown key that the erasure leaves.
    pub(super) async fn find_unknown_keys(
        &self,
        state: &StateMachine,
    ) -> Result<Vec<UnknownKeyInfo>, ReadError> {
        let has_reports = |topic| {
            state.topic_name(topic).and_then(DataKind::of_topic) == Some(DataKind::RefusalReports)
        };
        let retained = state.retention().retained().filter(|(topic, events)| {
            self.scope.has_topic(*topic) && has_reports(*topic) && !events.is_empty()
        });
        let mut found = Vec::new();
        for (topic, events) in retained.collect::<Vec<_>>() {
            let mut first = None;
            let mut count = 0;
            let look = |offset: Offset, event: &Event| {
                let is_unknown = event.key().starts_with(UNKNOWN_KEY_PREFIX.as_bytes());
                if is_unknown && !self.scope.contains(topic, event) {
                    first.get_or_insert(offset);
                    count += 1;
                }
            };
            self.scan_all(topic, &[events], look).await?;
            if let Some(first) = first {
                let topic = self.admin.reader.topic_text(topic);
                found.push(UnknownKeyInfo { topic, count, first_offset: first.get() });
            }
        }
        Ok(found)
    }

    /// Calls `found` for each event of the keys in these ranges.
    async fn scan(
        &self,
        topic: TopicId,
        ranges: &[Range<Offset>],
        mut found: impl FnMut(Offset),
    ) -> Result<(), ReadError> {
        let look = |offset: Offset, event: &Event| {
            if self.scope.contains(topic, event) {
                found(offset);
            }
        };
        self.scan_all(topic, ranges, look).await
    }

    /// Calls `each` for each event in these ranges.
    pub(super) async fn scan_all(
        &self,
        topic: TopicId,
        mut ranges: &[Range<Offset>],
        mut each: impl FnMut(Offset, &Event),
    ) -> Result<(), ReadError> {
        let mut next = Offset::ZERO;
        while let Some(from) = first_from(&mut ranges, next) {
            let mut n_read = 0;
            let look = |StoredEvent { offset, event, .. }| {
                if first_from(&mut ranges, offset) == Some(offset) {
                    each(offset, &event);
                }
                n_read += 1;
                let wanted = first_from(&mut ranges, offset.next());
                let is_near = wanted.is_some_and(|it| it.since(offset) < READ_THROUGH_EVENTS);
                (!is_near || n_read == SLICE_EVENTS).then(|| offset.next())
            };
            next = match self.admin.reader.scan(topic, from, look).await {
                Ok(Some(next)) => next,
                Ok(None) => break,
                // Retention has deleted the events meanwhile.
                Err(ReadError::BelowStart { start, .. }) => Offset::new(start),
                Err(error) => return Err(error),
            };
            self.count_searched(n_read);
            yield_now().await;
        }
        Ok(())
    }
}

/// The first `n_max` events of a topic that a group has not settled.
fn first_unsettled(state: &StateMachine, group: GroupId, topic: TopicId, mut n_max: u64) -> Ranges {
    let ranges =
        state.subscriptions().unsettled(group, topic).into_iter().flatten().map_while(|range| {
            let n_events = n_max.min(range.len.into());
            n_max -= n_events;
            (n_events > 0).then(|| range.start..range.start.plus(n_events))
        });
    ranges.collect()
}

/// The first offset in the ranges from `from` on. Drops the ranges before it.
fn first_from(ranges: &mut &[Range<Offset>], from: Offset) -> Option<Offset> {
    while ranges.first()?.end <= from {
        ranges.split_off_first();
    }
    Some(ranges.first()?.start.max(from))
}

/// The offsets that are `wanted` and not `known`.
fn difference(mut wanted: &[Range<Offset>], mut known: &[Range<Offset>]) -> Ranges {
    let mut rest = Ranges::new();
    let mut next = Offset::ZERO;
    while let Some(start) = first_from(&mut wanted, next)
        && let Some(range) = wanted.first()
    {
        let next_known = first_from(&mut known, start).unwrap_or(range.end);
        if let Some(skipped) = known.first().filter(|_| next_known == start) {
            next = skipped.end;
        } else {
            next = range.end.min(next_known);
            rest.push(start..next);
        }
    }
    rest
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An offset that is left out would let an unhandled event be erased. The test tries all sets of six offsets.
    #[test]
    fn difference_has_exactly_the_unknown_offsets() {
        let ranges = |bits: u8| -> Ranges {
            let offsets: Vec<_> =
                (0..6).filter(|at| (bits >> at) & 1 == 1).map(Offset::new).collect();
            offsets
                .chunk_by(|a, b| a.next() == *b)
                .map(|run| run[0]..run[0].plus(run.len() as u64))
                .collect()
        };
        for (wanted, known) in (0..64).flat_map(|wanted| (0..64).map(move |known| (wanted, known)))
        {
            assert_eq!(difference(&ranges(wanted), &ranges(known)), ranges(wanted & !known));
        }
    }
}
