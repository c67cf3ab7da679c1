//! Queries about the events that a group has or has not settled.

use std::collections::BTreeMap;
use std::ops::Range;

use tidings_types::id::{GroupId, TopicId, TypeHash};
use tidings_types::layout::acks::{AckRange, Exception, NextAttempt};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::{Offset, TopicOffset};

use crate::state::StateMachine;
use crate::state::subscriptions::subscription::{FailedAttempts, Subscription};

/// An event with failed attempts that will be retried.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetryingEventView {
    pub topic: TopicId,
    pub offset: Offset,
    /// Failed attempts so far; for a redriven event, since the redrive.
    pub attempts: u32,
    /// How many of these failures do not count against the retry policy.
    pub n_uncounted: u32,
    pub next: NextAttempt,
    /// The last error text.
    pub message: String,
}

/// A group's events that keep failing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StuckWork {
    pub n_events: u64,
    pub first: TopicOffset,
    /// The last error text of the first one.
    pub message: String,
}

/// The state of an event in one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EventState {
    /// The group is not subscribed to the topic, or the event does not exist.
    Unknown,
    /// Not settled: pending or retrying.
    Waiting {
        /// Failed attempts so far.
        attempts: u32,
        /// How many of these failures do not count against the retry policy.
        n_uncounted: u32,
        next: NextAttempt,
        /// The last error text.
        message: String,
    },
    /// Acked or a dead letter. Only the store knows the dead letters.
    Settled,
    /// A dead letter that is being delivered again.
    Redriven,
}

/// Queries about the events that a group has or has not settled.
#[derive(Clone, Copy, Debug)]
pub struct SubscriptionQueries<'a> {
    state: &'a StateMachine,
}

impl StateMachine {
    pub const fn subscriptions(&self) -> SubscriptionQueries<'_> {
        SubscriptionQueries { state: self }
    }
}

impl SubscriptionQueries<'_> {
    /// The cluster time at which an unsettled or redriven event began to fail; `None` if it has not failed.
    pub fn failing_since_ms(self, group: GroupId, topic: TopicId, offset: Offset) -> Option<u64> {
        let failures = self.state.groups.get(&group)?.failed(topic, offset)?.failures;
        (failures.attempts > 0).then_some(failures.since_ms)
    }

    /// The latest error text of an unsettled or redriven event.
    pub fn last_error(self, group: GroupId, event: TopicOffset) -> Option<String> {
        let failed = self.state.groups.get(&group)?.failed(event.topic, event.offset)?;
        Some(failed.message.as_ref().to_owned())
    }

    /// Whether a group that has members and is not paused has yet to settle an event of a topic before `end`.
    pub fn has_running_reader_before(self, topic: TopicId, end: Offset) -> bool {
        let mut groups = self.state.readers.of(topic).filter_map(|id| self.state.groups.get(&id));
        groups.any(|group| {
            let floor = group.subscriptions.get(&topic).map(|it| it.cursor().floor());
            !group.members.is_empty() && !group.is_paused && floor.is_some_and(|floor| floor < end)
        })
    }

    /// The ack floors of a group.
    pub fn floors_of(self, group: GroupId) -> BTreeMap<TopicId, Offset> {
        let subscriptions =
            self.state.groups.get(&group).into_iter().flat_map(|it| &it.subscriptions);
        subscriptions.map(|(&topic, it)| (topic, it.cursor().floor())).collect()
    }

    /// Number of these events that a group has settled; `None` if it is not subscribed to the
    /// topic.
    pub fn n_settled(self, group: GroupId, topic: TopicId, events: Range<Offset>) -> Option<u64> {
        let subscription = self.state.groups.get(&group)?.subscriptions.get(&topic)?;
        Some(subscription.cursor().n_acked_in(events))
    }

    /// The events of a topic that a group has not settled, as ranges in ascending order; `None` if it is
    /// not subscribed to the topic.
    pub fn unsettled(self, group: GroupId, topic: TopicId) -> Option<Vec<AckRange>> {
        let subscription = self.state.groups.get(&group)?.subscriptions.get(&topic)?;
        Some(subscription.cursor().gaps(self.state.topics.end(topic)))
    }

    /// The retrying events of a group, by topic and offset; none if the group does not exist.
    pub fn failing(self, group: GroupId) -> impl Iterator<Item = RetryingEventView> {
        let group = self.state.groups.get(&group).into_iter();
        group.flat_map(|group| {
            let of_subscription = |(&topic, subscription)| retrying_events_of(topic, subscription);
            let redriven = group.dead_letters.failed_events();
            let redriven = redriven.map(|(event, failed)| retrying_event(event, failed));
            group.subscriptions.iter().flat_map(of_subscription).chain(redriven)
        })
    }

    /// The events that have been failing since the cluster time `since_ms` or longer, and are still retried.
    /// Searches at most `n_searched_max` failed events per topic.
    pub fn stuck_work(
        self,
        group: GroupId,
        since_ms: u64,
        n_searched_max: usize,
    ) -> Option<StuckWork> {
        let group = self.state.groups.get(&group)?;
        let unsettled = group.subscriptions.iter().flat_map(|(&topic, subscription)| {
            let events = subscription.failed_events().take(n_searched_max);
            events.map(move |(offset, failed)| (TopicOffset::new(topic, offset), failed))
        });
        let redriven = group.dead_letters.failed_events().take(n_searched_max);
        let mut stuck = unsettled.chain(redriven).filter(|&(event, failed)| {
            let failures = failed.failures;
            if failures.since_ms > since_ms || !matches!(failures.next, NextAttempt::At(_)) {
                return false;
            }
            let steps = group.steps.of(event);
            // A step's own retry policy uses none of the event's attempts.
            if steps.iter().any(|it| !it.result.is_finished() && it.history.n_failures > 1) {
                return true;
            }
            // A handler that asks to wait uses no attempts, and one failure may precede a long, healthy run.
            failures.attempts.saturating_sub(failures.n_uncounted) > 1
        });
        let (first, failed) = stuck.next()?;
        Some(StuckWork {
            n_events: 1 + stuck.count() as u64,
            first,
            message: failed.message.as_ref().to_owned(),
        })
    }

    /// The state of an event in a group.
    pub fn event_state(self, group: GroupId, topic: TopicId, offset: Offset) -> EventState {
        let Some(group) = self.state.groups.get(&group) else {
            return EventState::Unknown;
        };
        let Some(subscription) = group.subscriptions.get(&topic) else {
            return EventState::Unknown;
        };
        if offset >= self.state.topics.end(topic) {
            return EventState::Unknown;
        }
        if group.dead_letters.is_redriven(topic, offset) {
            return EventState::Redriven;
        }
        if subscription.cursor().is_acked(offset) {
            return EventState::Settled;
        }
        let failed = subscription.failed(offset);
        let failures = failed.map(|failed| failed.failures).unwrap_or_default();
        EventState::Waiting {
            attempts: failures.attempts,
            n_uncounted: failures.n_uncounted,
            next: failures.next,
            message: failed.map_or(String::new(), |failed| failed.message.as_ref().to_owned()),
        }
    }

    /// How a [settled](EventState::Settled) event of this type ended in a group; `None` if it was handled. Every
    /// replica gives the same answer. It means nothing for an event that the group's cell filter rejects.
    pub fn exception_of(
        self,
        group: GroupId,
        event: TopicOffset,
        type_hash: TypeHash,
    ) -> Option<Exception> {
        match self.state.groups.get(&group).and_then(|group| group.subscriptions.get(&event.topic))
        {
            Some(subscription)
                if self.state.retention().retained_start(event.topic) <= Some(event.offset) =>
            {
                subscription.exception_of(event.offset, type_hash)
            }
            _ => Some(Exception::Unknown),
        }
    }

    /// The ids of a group and a topic, if that group reads that topic. A former name of the group counts too.
    pub fn find(self, group: &GroupName, topic: &TopicName) -> Option<(GroupId, TopicId)> {
        let group = self.state.groups().asked_as(group.as_str())?;
        let topic = self.state.topics.id(topic)?;
        self.state.groups.get(&group)?.subscriptions.contains_key(&topic).then_some((group, topic))
    }
}

fn retrying_events_of(
    topic: TopicId,
    subscription: &Subscription,
) -> impl Iterator<Item = RetryingEventView> {
    let events = subscription.failed_events();
    events.map(move |(offset, failed)| retrying_event(TopicOffset::new(topic, offset), failed))
}

fn retrying_event(event: TopicOffset, failed: &FailedAttempts) -> RetryingEventView {
    RetryingEventView {
        topic: event.topic,
        offset: event.offset,
        attempts: failed.failures.attempts,
        n_uncounted: failed.failures.n_uncounted,
        next: failed.failures.next,
        message: failed.message.as_ref().to_owned(),
    }
}
