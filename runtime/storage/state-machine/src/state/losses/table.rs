//! The newest losses of unhandled events.
//!
//! They are replicated, so that every node reports them, also after a restart or a change of the leader.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_types::id::TopicId;
use tidings_types::name::GroupName;
use tidings_types::offset::Offset;
use tidings_types::retention::LOSS_SHOWN_FOR;
use tidings_types::seam::millis;

/// The losses that the state keeps. A further loss replaces the oldest.
pub(crate) const LOSSES_MAX: usize = 1_000;

/// Why events are never handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LossCause {
    /// Retention has deleted them, because their topic drops unsettled events.
    Overrun,
    /// Retention has deleted them, because they have waited too long for a member.
    IdleGroup,
    /// The group was moved past them.
    Seek,
    Unsubscribed,
    /// The group was removed. The count includes the dead letters of the group.
    GroupRemoved,
    /// The group has forgotten their type. The count is an upper bound.
    TypeForgotten,
    /// They were scheduled for a topic that was removed.
    TopicRemoved,
    /// No node had a good copy of them, and an operator has given them up.
    Corrupted,
}

/// Events that were accepted, and are never handled.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    /// The group that has lost them. `None` for scheduled events, which belong to no group yet.
    pub group: Option<GroupName>,
    /// The topic of the events; with [`LossCause::TypeForgotten`], their type.
    pub source: String,
    pub cause: LossCause,
    pub n_events: u64,
}

/// The sum of the losses that have the same group, source and cause, and less than [`LOSS_SHOWN_FOR`] between them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LossRecord {
    pub loss: Loss,
    /// Wall time of the first of them, in milliseconds since 1970.
    pub first_wall_ms: u64,
    /// Cluster time of the last of them.
    last_ms: u64,
}

impl LossRecord {
    /// Whether it is still a problem at this cluster time.
    pub fn is_recent(&self, now_ms: u64) -> bool {
        now_ms < self.last_ms.saturating_add(millis(LOSS_SHOWN_FOR))
    }
}

/// The records, by the time of their last loss.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Losses {
    oldest_first: Arc<VecDeque<LossRecord>>,
    /// The newest [`LOSSES_MAX`] ranges that were given up. A replica that needs an older range gets its gaps from a
    /// peer.
    given_up: Arc<VecDeque<GivenUp>>,
}

/// Events of which no node had a good copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct GivenUp {
    topic: TopicId,
    offsets: Range<Offset>,
}

impl Losses {
    pub(crate) fn newest_first(&self) -> impl Iterator<Item = &LossRecord> {
        self.oldest_first.iter().rev()
    }

    pub(crate) fn given_up(&self, topic: TopicId) -> impl Iterator<Item = Range<Offset>> {
        self.given_up.iter().filter(move |it| it.topic == topic).map(|it| it.offsets.clone())
    }

    pub(crate) fn give_up(&mut self, topic: TopicId, ranges: Vec<Range<Offset>>) {
        let given_up = Arc::make_mut(&mut self.given_up);
        given_up.extend(ranges.into_iter().map(|offsets| GivenUp { topic, offsets }));
        given_up.drain(..given_up.len().saturating_sub(LOSSES_MAX));
    }

    /// Records a loss at this cluster time and wall time.
    pub(crate) fn add(&mut self, loss: Loss, now_ms: u64, wall_ms: u64) {
        let records = Arc::make_mut(&mut self.oldest_first);
        let continued = records.iter().rposition(|record| {
            let Loss { group, source, cause, .. } = &record.loss;
            (cause, group, source) == (&loss.cause, &loss.group, &loss.source)
                && record.is_recent(now_ms)
        });
        let mut record = LossRecord { loss, first_wall_ms: wall_ms, last_ms: now_ms };
        if let Some(earlier) = continued.and_then(|idx| records.remove(idx)) {
            record.loss.n_events = record.loss.n_events.saturating_add(earlier.loss.n_events);
            record.first_wall_ms = earlier.first_wall_ms;
        }
        if records.len() >= LOSSES_MAX {
            records.pop_front();
        }
        records.push_back(record);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A topic that overruns every second must not push out the other losses.
    #[test]
    fn a_lasting_loss_is_one_record_and_records_are_bounded() {
        let loss = |topic: u64| Loss {
            group: None,
            source: topic.to_string(),
            cause: LossCause::Overrun,
            n_events: 2,
        };
        let mut losses = Losses::default();
        (0..5_000).for_each(|at_ms| losses.add(loss(0), at_ms, at_ms));
        losses.add(loss(0), 4_999 + millis(LOSS_SHOWN_FOR), 9);
        let sums: Vec<_> =
            losses.newest_first().map(|it| (it.loss.n_events, it.first_wall_ms)).collect();
        assert_eq!(sums, [(2, 9), (10_000, 0)]);
        (1..1_100).for_each(|topic| losses.add(loss(topic), u64::MAX, 0));
        assert_eq!(losses.newest_first().count(), LOSSES_MAX);
    }
}
