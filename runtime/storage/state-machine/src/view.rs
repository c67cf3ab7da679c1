//! Read-only views of the state for operators: topics, groups and single events.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use tidings_types::credential::Credential;
use tidings_types::cron::ScheduleRefused;
use tidings_types::effect::RedrivenEvent;
use tidings_types::filter::EventFilters;
use tidings_types::id::{GroupId, InstanceNonce, NodeId, ProcessId, TopicId, TypeHash};
use tidings_types::layout::acks::{AckRange, Exception, NextAttempt};
use tidings_types::layout::dead_letter::DeadLetterTotals;
use tidings_types::name::{CredentialName, GroupName, ScheduleName, TopicName, groups_named};
use tidings_types::offset::{GroupEpoch, Offset, TopicOffset};
use tidings_types::retention::TopicRetention;
use tidings_types::schema::{TopicReader, TopicTypes};

use crate::cron::CronSchedule;
use crate::group::Group;
use crate::instances::{Credentials, Instance};
use crate::large_states::LargeState;
use crate::state::StateMachine;
use crate::subscription::{FailedAttempts, Subscription};
use crate::topics::Topic;
use crate::totals::StateTotals;

/// A topic with the events `start..end`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicView {
    pub id: TopicId,
    pub name: TopicName,
    /// The earliest retained event.
    pub start: Offset,
    /// The next offset.
    pub end: Offset,
    /// The number of offsets without the known gaps.
    pub n_events: u64,
    /// Size of the retained events on disk, with the headers of their sections.
    pub n_bytes: u64,
    /// Size of the retained events without compression.
    pub uncompressed_bytes: u64,
    pub retention: TopicRetention,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupView {
    pub id: GroupId,
    pub name: GroupName,
    pub epoch: GroupEpoch,
    pub members: Vec<ProcessId>,
    pub subscriptions: Vec<SubscriptionView>,
    /// The events that some version of the group's service handles.
    pub filters: EventFilters,
    /// Number of dead letters.
    pub n_dead: usize,
    /// Number of redriven events that are not settled yet.
    pub n_redriven: usize,
    /// The bytes of the quota that its dead letters and redriven events hold.
    pub dead_letter_bytes: u64,
    /// The quota for its dead letters and redriven events, in bytes.
    pub dead_letter_bytes_max: u64,
    /// Whether an operator paused the group.
    pub is_paused: bool,
    /// Cluster time since which the group has no member; `None` if it has a member.
    pub idle_since_ms: Option<u64>,
    /// The size of its keyed state, with the rows of its asks; `None` unless it is stateful.
    pub state: Option<StateTotals>,
    /// The limit that an operator has set for that size.
    pub state_bytes_max: Option<u64>,
    /// A few keys whose states have reached half of their limit, the largest state first.
    pub large_states: Vec<LargeState>,
}

/// A group's position on one topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SubscriptionView {
    pub topic: TopicId,
    /// The ack floor: the first event that is not settled.
    pub floor: Offset,
    /// The topic's next offset.
    pub end: Offset,
    /// Number of events that are not settled.
    pub lag: u64,
    /// Number of settled events above the ack floor.
    pub n_acked_above: u64,
    /// Number of events with failed attempts that are not settled. Redriven events count too, unlike in `lag`.
    pub n_failed: usize,
    /// Number of events that wait for an operator.
    pub n_paused: usize,
    /// Number of events that retention, compaction or an erasure had removed before the group reached them.
    pub n_missing: u64,
    /// During a replay, the offset below which events that were handled before emit nothing.
    pub silent_until: Option<Offset>,
}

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

impl StateMachine {
    pub fn topic_id(&self, name: &TopicName) -> Option<TopicId> {
        self.topics.id(name)
    }

    /// All topics, by id.
    pub fn topics(&self) -> impl Iterator<Item = TopicView> {
        self.topics.iter().map(|(id, topic)| topic_view(id, topic))
    }

    pub fn topic(&self, id: TopicId) -> Option<TopicView> {
        self.topics.get(id).map(|topic| topic_view(id, topic))
    }

    /// The topic with this name, and then its copies.
    pub fn topics_shown_as<'a>(&'a self, name: &'a str) -> impl Iterator<Item = TopicId> {
        self.topics.shown_as(name)
    }

    /// The groups that read a topic, by id.
    pub fn readers(&self, topic: TopicId) -> impl Iterator<Item = GroupId> {
        self.readers.of(topic)
    }

    /// The groups that read the topic with this name, or a copy of it.
    pub fn readers_by_name(&self, topic: &str) -> BTreeSet<GroupId> {
        self.topics_shown_as(topic).flat_map(|topic| self.readers(topic)).collect()
    }

    /// The schemas of a topic, and the groups that read the topic or a copy of it.
    pub fn topic_types(&self, topic: TopicId) -> TopicTypes {
        let name = self.topic_name(topic).map(TopicName::shown);
        let reader = |group: &Arc<Group>| {
            let filters =
                group.filters.select(|it| name.is_some_and(|name| it.topic.includes(name)));
            TopicReader {
                group: group.name.clone(),
                types: filters.iter().filter_map(|it| it.event_type.clone()).collect(),
                takes_every_type: group.filters.is_empty() || !filters.with_type(None).is_empty(),
            }
        };
        let readers = name.into_iter().flat_map(|name| self.readers_by_name(name));
        let readers = readers.filter_map(|id| self.groups.get(&id)).map(reader).collect();
        let schemas = self.schemas.of(topic).to_vec();
        let topic_owners = match self.topic_name(topic) {
            Some(topic) if !schemas.is_empty() => {
                let owners = self.credentials.iter().filter(|(_, it)| it.permissions.owns(topic));
                owners.map(|(name, _)| name.clone()).collect()
            }
            _ => BTreeSet::new(),
        };
        TopicTypes { readers, schemas, topic_owners }
    }

    /// A group that keeps a topic from being removed. A pattern does so only until its group has handled all events.
    pub fn group_that_needs(&self, topic: TopicId) -> Option<GroupId> {
        let needs = |group: &Group| {
            group.has_dead_letters_of(topic)
                || group.subscriptions.get(&topic).is_some_and(|it| {
                    !group.matched_topics.contains(&topic)
                        || it.cursor().floor() < self.topics.end(topic)
                })
        };
        self.groups.iter().find(|(_, group)| needs(group)).map(|(&id, _)| id)
    }

    /// All groups, by id.
    pub fn groups(&self) -> impl Iterator<Item = GroupView> {
        self.groups.iter().map(|(&id, group)| self.view(id, group))
    }

    pub fn group(&self, name: &GroupName) -> Option<GroupView> {
        self.group_by_id(*self.group_ids.get(name)?)
    }

    /// The id of a group that has keyed state. It costs less than [`StateMachine::group`].
    pub fn stateful_group(&self, name: &GroupName) -> Option<GroupId> {
        let id = *self.group_ids.get(name)?;
        self.groups.get(&id)?.state.is_some().then_some(id)
    }

    pub fn group_by_id(&self, id: GroupId) -> Option<GroupView> {
        self.groups.get(&id).map(|group| self.view(id, group))
    }

    /// The group with this name, and the groups of the broadcast service with this name.
    pub fn groups_named<'a>(&'a self, name: &'a str) -> impl Iterator<Item = GroupId> {
        groups_named(&self.group_ids, name).map(|(_, &id)| id)
    }

    /// The ids of all groups, in order.
    pub fn group_ids(&self) -> impl ExactSizeIterator<Item = GroupId> {
        self.groups.keys().copied()
    }

    /// The members of a group; none if the group does not exist.
    pub fn members(&self, group: GroupId) -> impl Iterator<Item = NodeId> {
        self.groups.get(&group).into_iter().flat_map(|group| group.members.keys().copied())
    }

    /// The name of a group, and the topics that it reads. It costs less than [`StateMachine::group`].
    pub fn group_topics(
        &self,
        group: GroupId,
    ) -> Option<(&GroupName, impl Iterator<Item = TopicId>)> {
        self.groups.get(&group).map(|it| (&it.name, it.subscriptions.keys().copied()))
    }

    /// The topics that a group no longer reads. Its state and its dead letters may still have their data.
    pub fn left_topics(&self, group: GroupId) -> impl Iterator<Item = TopicId> {
        self.groups.get(&group).into_iter().flat_map(|it| it.left_topics.keys().copied())
    }

    /// Whether a process is a member of a group, or was removed from it. `None` if there is no such group.
    pub fn has_joined(&self, group: GroupId, process: NodeId) -> Option<bool> {
        let group = self.groups.get(&group)?;
        Some(group.members.contains_key(&process) || group.removals.contains_key(&process))
    }

    /// The members of all groups.
    pub fn memberships(&self) -> impl Iterator<Item = (GroupId, ProcessId)> {
        self.groups.iter().flat_map(|(&id, group)| {
            group
                .members
                .iter()
                .map(move |(&node, &incarnation)| (id, ProcessId { node, incarnation }))
        })
    }

    pub fn topic_name(&self, topic: TopicId) -> Option<&TopicName> {
        self.topics.get(topic).map(|found| &found.name)
    }

    /// Whether a topic had this id. No other topic will get it.
    pub fn was_topic_removed(&self, topic: TopicId) -> bool {
        self.topics.was_removed(topic)
    }

    /// All credentials, by name.
    pub fn credentials(&self) -> impl Iterator<Item = (&CredentialName, &Credential)> {
        self.credentials.iter().map(|(name, credential)| (name, &**credential))
    }

    /// All credentials. While a caller holds a clone, every change gives them another address.
    pub const fn shared_credentials(&self) -> &Arc<Credentials> {
        &self.credentials
    }

    pub fn credential(&self, name: &CredentialName) -> Option<&Credential> {
        self.credentials.get(name).map(AsRef::as_ref)
    }

    /// The events per second that a credential may publish. `None` if it has no limit, or does not exist.
    pub fn publish_rate(&self, name: &CredentialName) -> Option<NonZeroU32> {
        self.credential(name)?.permissions.publish_rate
    }

    /// The open instances, by id.
    pub fn instances(&self) -> impl Iterator<Item = (NodeId, &Instance)> {
        self.instances.iter().map(|(&id, instance)| (id, instance))
    }

    pub fn instance(&self, id: NodeId) -> Option<&Instance> {
        self.instances.get(&id)
    }

    /// The open instance that has this credential and this nonce.
    pub fn find_instance(
        &self,
        credential: &CredentialName,
        nonce: InstanceNonce,
    ) -> Option<ProcessId> {
        let is_it = |(_, it): &(_, &Instance)| {
            it.nonce == nonce && it.credential.as_ref() == Some(credential)
        };
        self.instances()
            .find(is_it)
            .map(|(node, it)| ProcessId { node, incarnation: it.incarnation })
    }

    /// Whether this incarnation of an instance is open.
    pub fn is_open(&self, process: ProcessId) -> bool {
        self.instance(process.node).is_some_and(|it| it.incarnation == process.incarnation)
    }

    /// The names of all groups, in order.
    pub fn group_names(&self) -> impl Iterator<Item = &GroupName> {
        self.group_ids.keys()
    }

    /// The dead letters that a redrive would take now; `None` if the group does not exist.
    pub fn redrive_room(&self, group: GroupId) -> Option<DeadLetterTotals> {
        Some(self.groups.get(&group)?.dead_letters.redrive_room(&self.quota))
    }

    /// The payload of a redriven event that is not settled yet.
    pub fn redriven(&self, group: GroupId, topic: TopicId, offset: Offset) -> Option<&Bytes> {
        self.groups.get(&group)?.dead_letters.redriven_records(topic, offset)
    }

    /// Number of a group's redriven events of a topic from this offset on.
    pub fn n_redriven_from(&self, group: GroupId, topic: TopicId, from: Offset) -> usize {
        self.groups.get(&group).map_or(0, |group| group.dead_letters.n_redriven_from(topic, from))
    }

    /// Number of these events that a group has settled; `None` if it is not subscribed to the
    /// topic.
    pub fn n_settled(&self, group: GroupId, topic: TopicId, events: Range<Offset>) -> Option<u64> {
        let subscription = self.groups.get(&group)?.subscriptions.get(&topic)?;
        Some(subscription.cursor().n_acked_in(events))
    }

    /// Whether a stateful group has ever emitted an event that it handles itself.
    pub fn handles_own_events(&self, group: GroupId) -> bool {
        self.groups.get(&group).is_some_and(|found| found.handles_own_events)
    }

    pub fn cron_schedules(&self) -> &BTreeMap<ScheduleName, CronSchedule> {
        self.cron.all()
    }

    /// The cron schedule with this name.
    ///
    /// # Errors
    /// If there is no schedule with this name.
    pub fn cron_schedule(&self, name: &ScheduleName) -> Result<&CronSchedule, ScheduleRefused> {
        self.cron.all().get(name).ok_or_else(|| ScheduleRefused::Missing { name: name.clone() })
    }

    /// Whether the group of a schedule has not settled its last tick. The next tick waits for that, so that ticks do
    /// not pile up for a service that is slow or down.
    pub fn awaits_last_tick(&self, schedule: &CronSchedule) -> bool {
        schedule.definition.group.zip(schedule.last).is_some_and(|(group, last)| {
            self.n_settled(group, last.topic, last.offset..last.offset.next()) == Some(0)
        })
    }

    /// Checks that no cron schedule needs a topic.
    ///
    /// # Errors
    /// If a cron schedule publishes to the topic.
    pub fn check_no_schedule(&self, topic: TopicId) -> Result<(), ScheduleRefused> {
        let found = self.cron.all().iter().find(|(_, it)| it.definition.topic == topic);
        found.map_or(Ok(()), |(name, _)| Err(ScheduleRefused::NeedsTopic { name: name.clone() }))
    }

    /// Whether the timers of a group fire to this topic.
    pub fn is_timer_topic(&self, topic: TopicId) -> bool {
        self.groups.values().any(|group| group.timer_topic(&self.topics) == Some(topic))
    }

    /// The events of a topic that a group has not settled, as ranges in ascending order; `None` if it is
    /// not subscribed to the topic.
    pub fn unsettled(&self, group: GroupId, topic: TopicId) -> Option<Vec<AckRange>> {
        let subscription = self.groups.get(&group)?.subscriptions.get(&topic)?;
        Some(subscription.cursor().gaps(self.topics.end(topic)))
    }

    /// The redriven events of a group that are not settled, in the order of their redrives.
    pub fn redriven_events(&self, group: GroupId) -> Vec<RedrivenEvent> {
        self.groups.get(&group).map(|group| group.dead_letters.redriven()).unwrap_or_default()
    }

    /// The retrying events of a group, by topic and offset; none if the group does not exist.
    pub fn failing(&self, group: GroupId) -> impl Iterator<Item = RetryingEventView> {
        let group = self.groups.get(&group).into_iter();
        group.flat_map(|group| {
            let of_subscription = |(&topic, subscription)| retrying_events_of(topic, subscription);
            let redriven = group.dead_letters.failed_events();
            let redriven = redriven.map(|(event, failed)| retrying_event(event, failed));
            group.subscriptions.iter().flat_map(of_subscription).chain(redriven)
        })
    }

    /// The state of an event in a group.
    pub fn event_state(&self, group: GroupId, topic: TopicId, offset: Offset) -> EventState {
        let Some(group) = self.groups.get(&group) else {
            return EventState::Unknown;
        };
        let Some(subscription) = group.subscriptions.get(&topic) else {
            return EventState::Unknown;
        };
        if offset >= self.topics.end(topic) {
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
        &self,
        group: GroupId,
        event: TopicOffset,
        type_hash: TypeHash,
    ) -> Option<Exception> {
        match self.groups.get(&group).and_then(|group| group.subscriptions.get(&event.topic)) {
            Some(subscription) if self.retained_start(event.topic) <= Some(event.offset) => {
                subscription.exception_of(event.offset, type_hash)
            }
            _ => Some(Exception::Unknown),
        }
    }

    fn view(&self, id: GroupId, group: &Group) -> GroupView {
        let subscriptions = group.subscriptions.iter();
        let subscriptions = subscriptions
            .map(|(&topic, subscription)| self.subscription_view(group, topic, subscription));
        GroupView {
            id,
            name: group.name.clone(),
            epoch: group.epoch,
            members: group.members(),
            subscriptions: subscriptions.collect(),
            filters: EventFilters::clone(&group.filters),
            n_dead: group.dead_letters.stored().n_rows as usize,
            n_redriven: group.dead_letters.n_redriven(),
            dead_letter_bytes: group.dead_letters.held_bytes(),
            dead_letter_bytes_max: group.dead_letters.bytes_max,
            is_paused: group.is_paused,
            idle_since_ms: self.idle_since_ms(id),
            state: self.state_totals(id),
            state_bytes_max: group.state_bytes_max,
            large_states: group.large_states.to_vec(),
        }
    }

    fn subscription_view(
        &self,
        group: &Group,
        topic: TopicId,
        subscription: &Subscription,
    ) -> SubscriptionView {
        let floor = subscription.cursor().floor();
        let end = self.topics.end(topic);
        let n_acked_above = subscription.cursor().n_acked_above();
        let lag = end.since(floor) - n_acked_above;
        let redriven = || group.dead_letters.failed_in(topic);
        let n_failed = subscription.n_failed() + redriven().count();
        let n_paused = subscription.n_paused() + redriven().filter(|it| it.is_paused()).count();
        let n_missing = subscription.missing.n_deleted.saturating_add(subscription.missing.n_gaps);
        let silent_until = Some(subscription.marks.silent_until()).filter(|&until| until > floor);
        SubscriptionView {
            topic,
            floor,
            end,
            lag,
            n_acked_above,
            n_failed,
            n_paused,
            n_missing,
            silent_until,
        }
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

fn topic_view(id: TopicId, topic: &Topic) -> TopicView {
    let &Topic { ref name, start, end, retention, ref spans, .. } = topic;
    let n_events = end.since(start).saturating_sub(topic.n_removed);
    TopicView {
        id,
        name: name.clone(),
        start,
        end,
        n_events,
        n_bytes: spans.n_bytes(),
        uncompressed_bytes: spans.uncompressed_bytes(),
        retention,
    }
}
