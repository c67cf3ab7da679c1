//! A consumer group: its subscriptions, event types, members and dead letters.
//!
//! Outcomes are always checked in the same order: does the event exist, is it already settled, is
//! its epoch current. A redriven event counts as settled in its subscription but is still open
//! here; outcomes then apply to the redriven event.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_types::ask::is_answers_type;
use tidings_types::cell::SENDER_GROUP;
use tidings_types::claim::{Claim, ClaimKind, ClientKey, UntakenAttempts};
use tidings_types::effect::{
    Effect, FailureRecord, GroupSnapshot, OutcomeRefused, Refused, RemovalCount,
};
use tidings_types::filter::EventFilters;
use tidings_types::id::{GroupId, Incarnation, NodeId, ProcessId, TopicId, TypeHash};
use tidings_types::layout::acks::{
    AckRange, Acks, Exception, FailedAttempt, FailureClass, IgnoredEvent, NextAttempt,
};
use tidings_types::layout::command::{PoisonEvent, ReplayEmits};
use tidings_types::layout::dead_letter::DeadLetterRow;
use tidings_types::layout::records::only_event;
use tidings_types::layout::row::RowTimer;
use tidings_types::limits::{EVENT_CRASHES_MAX, GROUP_SHARED_SUBSCRIPTIONS_MAX};
use tidings_types::name::{CredentialName, FormerNames, GroupName};
use tidings_types::offset::{GroupEpoch, Offset, TopicOffset};
use tidings_types::ownership::Ownership;
use tidings_types::workflow::WORKFLOW_TIMER_TYPE;

use crate::state::cancellations::table::Cancellations;
use crate::state::dead_letters::table::DeadLetters;
use crate::state::disk::balances::Balances;
use crate::state::groups::clients::Clients;
use crate::state::groups::quota::Quota;
use crate::state::groups::workflows::Workflows;
use crate::state::keyed_state::large_states::LargeStates;
use crate::state::keyed_state::totals::StateTotals;
use crate::state::replays::marks::DroppedMarks;
use crate::state::steps::ended::EndedJournals;
use crate::state::steps::table::StepTable;
use crate::state::subscriptions::cursor::Cursor;
use crate::state::subscriptions::exceptions::Exceptions;
use crate::state::subscriptions::subscription::{FailedAttempts, MissingEvents, Subscription};
use crate::state::topics::table::Topics;

/// All groups. Each is shared between clones until it changes.
pub(crate) type Groups = BTreeMap<GroupId, Arc<Group>>;

/// For each node the incarnation that was removed last, and how often.
pub(crate) type Removals = BTreeMap<NodeId, (Incarnation, u32)>;

/// Possible poison events: unsettled events that were running when a process crashed, each with its
/// number of crashes.
pub(crate) type PoisonEvents = BTreeMap<TopicOffset, u32>;

/// One of a possible poison event's crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SuspectedCrash {
    /// Set if the process has only disconnected. Its return withdraws the crash.
    client: Option<ClientKey>,
    epoch: GroupEpoch,
    /// The event's earlier failures, if the report has added one.
    failures_before: Option<FailureRecord>,
}

/// A process that was removed as its group's only member. No other process has joined since.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SoleMember {
    process: ProcessId,
    /// See [`RemovalCount::untaken_from`].
    untaken_from: GroupEpoch,
}

/// Gives mutable access to a group, which copies it if a clone shares it.
pub(crate) fn group_mut(groups: &mut Groups, group: GroupId) -> Result<&mut Group, Refused> {
    groups.get_mut(&group).map(Arc::make_mut).ok_or(Refused::NoSuchGroup { group })
}

/// The state of one consumer group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Group {
    pub(crate) name: GroupName,
    pub(crate) former_names: FormerNames,
    /// The processes that ran it under a former name. One that was only suspended must not rejoin.
    pub(crate) former_members: BTreeMap<NodeId, Incarnation>,
    pub(crate) subscriptions: BTreeMap<TopicId, Subscription>,
    pub(crate) members: BTreeMap<NodeId, Incarnation>,
    pub(crate) removals: Removals,
    /// The events that some version of its service handles.
    pub(crate) filters: Arc<EventFilters>,
    /// The credentials with which its service has started. They limit its [patterns](crate::state::patterns::queries).
    pub(crate) credentials: BTreeSet<CredentialName>,
    /// The subscriptions that it has only through a pattern.
    pub(crate) matched_topics: BTreeSet<TopicId>,
    /// The newest topic at the time when it got a pattern that starts from now. If a pattern reaches such an old topic
    /// only later, it still skips the history.
    pub(crate) last_old_topic: TopicId,
    pub(crate) epoch: GroupEpoch,
    /// The epoch that the last seek or restore started. Older deliveries cannot be claimed.
    pub(crate) seek_epoch: GroupEpoch,
    pub(crate) sole_member: Option<SoleMember>,
    pub(crate) dead_letters: DeadLetters,
    /// Whether an operator has paused the group.
    pub(crate) is_paused: bool,
    pub(crate) poison_events: PoisonEvents,
    /// The crashes that `poison_events` counts, oldest first.
    pub(crate) suspected_crashes: BTreeMap<TopicOffset, Vec<SuspectedCrash>>,
    /// The events that are kept for the clients that run them. They may have been settled meanwhile.
    pub(crate) claims: BTreeMap<TopicOffset, Claim>,
    /// See [`UntakenAttempts::kept`].
    pub(crate) kept_events: BTreeSet<TopicOffset>,
    pub(crate) clients: Clients,
    /// Cluster time at which its last member has left, or an operator has last resumed or moved it. Only valid without members.
    pub(crate) idle_since_ms: u64,
    /// The size of its keyed state. `None` unless the group is stateful.
    pub(crate) state: Option<StateTotals>,
    pub(crate) large_states: LargeStates,
    /// The limit that an operator has set for the state. The leader enforces it.
    pub(crate) state_bytes_max: Option<u64>,
    /// What it has emitted to full topics.
    pub(crate) balances: Balances,
    /// The positions on topics that a pattern no longer reaches, or that a stateful group no longer reads. A new
    /// subscription continues there, so that no event is handled twice.
    pub(crate) left_topics: BTreeMap<TopicId, Cursor>,
    /// How far it had handled the topics that it no longer reads. Unlike their positions, this survives a reset.
    pub(crate) dropped_marks: BTreeMap<TopicId, DroppedMarks>,
    /// Whether a stateful group has emitted an event that it handles itself. A reset that emits again would apply
    /// that event twice: as it is in the log, and as it is emitted again.
    pub(crate) handles_own_events: bool,
    /// The steps of its unsettled and redriven events.
    pub(crate) steps: StepTable,
    pub(crate) ended_journals: EndedJournals,
    pub(crate) cancellations: Cancellations,
    pub(crate) workflows: Workflows,
}

impl Group {
    /// A group without subscriptions and members.
    pub(crate) fn new(name: GroupName, now_ms: u64) -> Self {
        Self {
            name,
            former_names: FormerNames::default(),
            former_members: BTreeMap::new(),
            subscriptions: BTreeMap::new(),
            members: BTreeMap::new(),
            removals: BTreeMap::new(),
            filters: Arc::default(),
            credentials: BTreeSet::new(),
            matched_topics: BTreeSet::new(),
            last_old_topic: TopicId::default(),
            epoch: GroupEpoch::FIRST,
            seek_epoch: GroupEpoch::FIRST,
            sole_member: None,
            dead_letters: DeadLetters::new(),
            is_paused: false,
            poison_events: PoisonEvents::new(),
            suspected_crashes: BTreeMap::new(),
            claims: BTreeMap::new(),
            kept_events: BTreeSet::new(),
            clients: Clients::default(),
            idle_since_ms: now_ms,
            state: None,
            large_states: LargeStates::default(),
            state_bytes_max: None,
            balances: Balances::default(),
            left_topics: BTreeMap::new(),
            dropped_marks: BTreeMap::new(),
            handles_own_events: false,
            steps: StepTable::default(),
            ended_journals: EndedJournals::default(),
            cancellations: Cancellations::default(),
            workflows: Workflows::default(),
        }
    }

    /// The positions that count towards the limits of subscriptions.
    pub(crate) fn n_positions(&self) -> usize {
        self.subscriptions.len() + self.left_topics.len()
    }

    /// Subscribes to a further topic from `floor` on, or from the position where the group has left the topic. Returns
    /// the number of unsettled events that it skips.
    pub(crate) fn subscribe(&mut self, topic: TopicId, floor: Offset) -> u64 {
        let mut cursor = self.left_topics.remove(&topic).unwrap_or(Cursor::new(Offset::ZERO));
        let n_skipped = floor.get() - cursor.n_acked_in(Offset::ZERO..floor);
        let exceptions = Exceptions::unknown(cursor.clone());
        cursor.ack(Offset::ZERO..floor);
        let mut subscription = Subscription::new(cursor.clone());
        if let Some(dropped) = self.dropped_marks.remove(&topic) {
            subscription.marks.rejoin(dropped, &cursor);
        }
        subscription.exceptions = exceptions;
        self.subscriptions.insert(topic, subscription);
        n_skipped
    }

    /// The counts of the events that the group has missed in a topic.
    ///
    /// # Panics
    /// If the group does not read the topic.
    pub(crate) fn missing_mut(&mut self, topic: TopicId) -> &mut MissingEvents {
        &mut self.subscriptions.get_mut(&topic).expect("the group reads the topic").missing
    }

    /// Counts the gaps that the leader is about to settle, without those that a repeated proposal has settled before.
    /// Returns whether they are the subscription's first gaps, and the group needed their events. A stateless group that
    /// starts on a compacted topic only wants each key's newest event.
    pub(crate) fn count_gaps(&mut self, topic: TopicId, gaps: &[AckRange]) -> bool {
        let Some(subscription) = self.subscriptions.get_mut(&topic) else { return false };
        let n_before = subscription.missing.n_gaps;
        for gap in gaps {
            let len = u64::from(gap.len);
            let n_new = len - subscription.cursor().n_acked_in(gap.start..gap.start.plus(len));
            subscription.missing.n_gaps = subscription.missing.n_gaps.saturating_add(n_new);
        }
        let MissingEvents { n_gaps, unprotected_until, .. } = subscription.missing;
        let were_waiting = gaps.iter().any(|gap| gap.start < unprotected_until);
        n_before == 0 && n_gaps > 0 && (were_waiting || self.state.is_some())
    }

    /// Stops reading a topic, and keeps the position and the dead letters. Outcomes of its events no longer count.
    pub(crate) fn leave_topic(&mut self, topic: TopicId, quota: &mut Quota) {
        let Some(mut subscription) = self.subscriptions.remove(&topic) else { return };
        self.matched_topics.remove(&topic);
        self.left_topics.insert(topic, subscription.cursor().clone());
        let dropped = subscription.marks.dropped(subscription.cursor());
        if dropped.end > Offset::ZERO {
            if self.dropped_marks.len() >= GROUP_SHARED_SUBSCRIPTIONS_MAX {
                self.dropped_marks.pop_first();
            }
            self.dropped_marks.insert(topic, dropped);
        }
        // The seek releases the quota of the subscription's failures.
        subscription.seek(Offset::ZERO, quota);
        self.drop_steps(topic, quota, |_, is_redriven| !is_redriven);
        self.clear_poison_events(topic, Offset::ZERO..Offset::new(u64::MAX), quota);
    }

    /// Whether the group has dead letters of a topic. Redriven events count too.
    pub(crate) fn has_dead_letters_of(&self, topic: TopicId) -> bool {
        self.dead_letters.stored_of(topic).n_rows > 0
            || self.dead_letters.n_redriven_from(topic, Offset::ZERO) > 0
    }

    /// How often this incarnation was removed from the group.
    pub(crate) fn n_removals(&self, node: NodeId, incarnation: Incarnation) -> u32 {
        let left = self.removals.get(&node).filter(|(of, _)| *of == incarnation);
        left.map_or(0, |&(_, n_removals)| n_removals)
    }

    /// Adds a member. Returns `false` if it was a member already.
    pub(crate) fn join(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        client: Option<ClientKey>,
    ) -> bool {
        if self.members.insert(node, incarnation) == Some(incarnation) {
            return false;
        }
        self.sole_member.take_if(|sole| sole.process != ProcessId { node, incarnation });
        self.fence();
        self.clients.join(node, client, self.epoch);
        self.clients.find_sole(self.members.len());
        true
    }

    /// Removes a member at this cluster time. Returns `false` if the node was not a member.
    pub(crate) fn leave(&mut self, node: NodeId, now_ms: u64) -> bool {
        let Some(incarnation) = self.members.remove(&node) else { return false };
        let n_removals = self.n_removals(node, incarnation).saturating_add(1);
        self.removals.insert(node, (incarnation, n_removals));
        self.idle_since_ms = now_ms;
        if self.members.is_empty() && self.sole_member.is_none() {
            // Other members may have taken its events after an earlier removal.
            let untaken_from = if n_removals == 1 { self.seek_epoch } else { self.epoch };
            let process = ProcessId { node, incarnation };
            self.sole_member = Some(SoleMember { process, untaken_from });
        }
        self.clients.leave(node, self.epoch);
        self.clients.find_sole(self.members.len());
        self.fence();
        true
    }

    /// Starts the next epoch. Only the successes of earlier deliveries still count.
    pub(super) const fn fence(&mut self) {
        // No delivery in flight is four billion epochs old, and a replica must never panic.
        self.epoch = GroupEpoch::new(self.epoch.get().wrapping_add(1));
    }

    /// The subscriptions with unsettled events below the new starts of their topics.
    pub(crate) fn behind(&self, start_of: impl Fn(TopicId) -> Option<Offset>) -> Vec<TopicOffset> {
        let subscriptions = self.subscriptions.iter().filter_map(|(&topic, subscription)| {
            let start = start_of(topic)?;
            (subscription.cursor().floor() < start).then_some(TopicOffset::new(topic, start))
        });
        subscriptions.collect()
    }

    /// Whether one of its patterns matches a topic that it does not read at present.
    pub(crate) fn misses(&self, topic: TopicId, topics: &Topics) -> bool {
        let name = topics
            .get(topic)
            .filter(|_| !self.subscriptions.contains_key(&topic))
            .map(|it| &it.name);
        name.is_some_and(|name| self.filters.patterns().iter().any(|it| it.matches(name)))
    }

    /// The unsettled events of a topic below `end`.
    pub(crate) fn unsettled(&self, topic: TopicId, end: Offset) -> Vec<AckRange> {
        self.subscriptions.get(&topic).map_or_else(Vec::new, |found| found.cursor().gaps(end))
    }

    /// Checks an outcome of an event, except for its epoch.
    pub(crate) fn check_open(
        &self,
        topic: TopicId,
        offset: Offset,
        topics: &Topics,
    ) -> Result<(), OutcomeRefused> {
        let subscription = self.subscriptions.get(&topic).ok_or(OutcomeRefused::NoSuchEvent)?;
        if offset >= topics.end(topic) {
            return Err(OutcomeRefused::NoSuchEvent);
        }
        if subscription.cursor().is_acked(offset) && !self.dead_letters.is_redriven(topic, offset) {
            return Err(OutcomeRefused::AlreadySettled);
        }
        Ok(())
    }

    /// Whether [`Self::check_open`] passes for each event of a range that is not empty.
    pub(crate) fn are_open(&self, topic: TopicId, events: Range<Offset>, topics: &Topics) -> bool {
        let Some(subscription) = self.subscriptions.get(&topic) else { return false };
        if events.end <= topics.end(topic) && !subscription.cursor().is_any_acked(events.clone()) {
            return true;
        }
        let mut offsets = (events.start.get()..events.end.get()).map(Offset::new);
        offsets.all(|offset| self.check_open(topic, offset, topics).is_ok())
    }

    /// Checks whether an outcome of an event counts.
    pub(crate) fn check(
        &self,
        topic: TopicId,
        offset: Offset,
        epoch: GroupEpoch,
        topics: &Topics,
    ) -> Result<(), OutcomeRefused> {
        self.check_open(topic, offset, topics)?;
        if epoch == self.epoch { Ok(()) } else { Err(OutcomeRefused::StaleEpoch) }
    }

    /// Settles events that were handled, including redriven events. A success always counts, even
    /// if it is repeated or comes from a former member, because the work is done.
    ///
    /// # Errors
    /// If one of the events does not exist; then none is settled.
    pub(crate) fn ack(
        &mut self,
        topic: TopicId,
        range: AckRange,
        topics: &Topics,
        quota: &mut Quota,
    ) -> Result<(), OutcomeRefused> {
        let end = range.start.checked_plus(range.len.into());
        let is_there =
            |end: &Offset| self.subscriptions.contains_key(&topic) && *end <= topics.end(topic);
        let end = end.filter(is_there).ok_or(OutcomeRefused::NoSuchEvent)?;
        self.settle(topic, range.start..end, quota);
        Ok(())
    }

    /// Settles events of an existing subscription.
    pub(crate) fn settle(&mut self, topic: TopicId, events: Range<Offset>, quota: &mut Quota) {
        self.clear_poison_events(topic, events.clone(), quota);
        let subscription = self.subscriptions.get_mut(&topic).expect("checked by the caller");
        for offset in self.dead_letters.redriven_among(topic, events.clone()) {
            subscription.marks.note_redriven(offset);
        }
        self.dead_letters.settle(topic, events.clone(), quota);
        subscription.settle(events, quota);
    }

    /// Settles an event of an existing subscription although no handler has succeeded, so that it emits in a replay.
    pub(crate) fn settle_unhandled(
        &mut self,
        TopicOffset { topic, offset }: TopicOffset,
        exception: Exception,
        quota: &mut Quota,
    ) {
        self.drop_redriven(topic, offset, quota);
        let subscription = self.subscriptions.get_mut(&topic).expect("checked by the caller");
        subscription.marks.note_unhandled(offset);
        subscription.exceptions.set(offset, exception);
        subscription.settle(offset..offset.next(), quota);
    }

    /// Records why an event is settled without being handled.
    pub(crate) fn note_exception(&mut self, event: TopicOffset, exception: Exception) {
        if let Some(subscription) = self.subscriptions.get_mut(&event.topic) {
            subscription.exceptions.set(event.offset, exception);
        }
    }

    /// Records how the open events in an acks section ended. The caller then settles them.
    pub(crate) fn note_acks(&mut self, acks: &Acks, topics: &Topics, quota: &mut Quota) {
        let topic = acks.topic;
        // Ignored events come first, because they decide which types have their own marks.
        for &IgnoredEvent { offset, type_hash } in &acks.ignored {
            if self.check_open(topic, offset, topics).is_ok() {
                self.note_ignored(TopicOffset { topic, offset }, type_hash, quota);
            }
        }
        self.note_acked_ranges(acks, topics.end(topic));
        for &offset in &acks.skipped {
            if self.check_open(topic, offset, topics).is_ok() {
                self.note_exception(TopicOffset { topic, offset }, Exception::Skipped);
            }
        }
    }

    fn note_acked_ranges(&mut self, acks: &Acks, topic_end: Offset) {
        let Some(subscription) = self.subscriptions.get_mut(&acks.topic) else { return };
        let ranges =
            acks.ranges.iter().map(|range| range.start..range.start.plus(range.len.into()));
        let ranges = ranges.filter(|range| range.end <= topic_end);
        if acks.are_gaps {
            // A node that has not compacted these events yet can still show them.
            for range in ranges {
                subscription.exceptions.set_all(range, Exception::Unknown);
            }
            return;
        }
        let mut types = acks.handled_types.clone();
        types.retain(|&type_hash| subscription.marks.tracks(type_hash));
        let exceptions_end = subscription.exceptions.end();
        // Fast path: no record says anything else about these events.
        if types.is_empty() && acks.ranges.iter().all(|range| range.start >= exceptions_end) {
            return;
        }
        let ignored: BTreeSet<Offset> = acks.ignored.iter().map(|event| event.offset).collect();
        for range in ranges {
            for offset in (range.start.get()..range.end.get()).map(Offset::new) {
                let is_open = !subscription.cursor().is_acked(offset)
                    || self.dead_letters.is_redriven(acks.topic, offset);
                if is_open && !ignored.contains(&offset) {
                    subscription.note_success(offset, &types);
                }
            }
        }
    }

    /// Notes that an event is about to be acked although its type has no handler, so that it emits in a replay.
    pub(crate) fn note_ignored(
        &mut self,
        TopicOffset { topic, offset }: TopicOffset,
        type_hash: TypeHash,
        quota: &mut Quota,
    ) {
        if self.dead_letters.is_redriven(topic, offset) {
            // It keeps the mark of its dead letter, which the ack would take for a successful redrive.
            self.drop_redriven(topic, offset, quota);
            self.note_exception(TopicOffset { topic, offset }, Exception::Ignored);
        } else if let Some(subscription) = self.subscriptions.get_mut(&topic) {
            subscription.note_ignored(offset, type_hash);
        }
    }

    /// Notes that a transaction is about to settle an event of an existing subscription, at this wall time.
    pub(crate) fn note_success(
        &mut self,
        TopicOffset { topic, offset }: TopicOffset,
        type_hash: TypeHash,
        wall_ms: u64,
    ) {
        let subscription = self.subscriptions.get_mut(&topic).expect("checked by the caller");
        subscription.note_emit(offset, wall_ms);
        subscription.note_success(offset, &[type_hash]);
    }

    /// Whether the events that a handler emits for this event are left out, because it has succeeded before a seek.
    pub(crate) fn is_silent(
        &self,
        TopicOffset { topic, offset }: TopicOffset,
        type_hash: TypeHash,
    ) -> bool {
        self.subscriptions.get(&topic).is_some_and(|it| it.marks.is_silent(offset, type_hash))
    }

    /// Whether the events of a reaction are left out if this event becomes a dead letter now. Each redrive that fails
    /// has its own reaction.
    pub(crate) fn is_reaction_silent(&self, event: TopicOffset, type_hash: TypeHash) -> bool {
        let TopicOffset { topic, offset } = event;
        let has_reacted =
            self.subscriptions.get(&topic).is_some_and(|it| it.marks.has_reacted(offset));
        self.is_silent(event, type_hash)
            || (has_reacted && !self.dead_letters.is_redriven(topic, offset))
    }

    /// Settles a redriven event, also if the group has left its topic.
    pub(crate) fn drop_redriven(&mut self, topic: TopicId, offset: Offset, quota: &mut Quota) {
        self.dead_letters.settle(topic, offset..offset.next(), quota);
        self.clear_poison_events(topic, offset..offset.next(), quota);
    }

    /// Drops the steps of some events of a topic. `is_dropped` gets the offset of each, and whether it is redriven.
    pub(crate) fn drop_steps(
        &mut self,
        topic: TopicId,
        quota: &mut Quota,
        is_dropped: impl Fn(Offset, bool) -> bool,
    ) {
        let all = TopicOffset::range(topic, Offset::ZERO..Offset::new(u64::MAX));
        for event in self.steps.events_in(all) {
            if is_dropped(event.offset, self.dead_letters.is_redriven(topic, event.offset)) {
                self.steps.end(event, quota);
            }
        }
    }

    /// Lets no failure or crash of an event count any more, because it has made progress at the cluster time `now_ms`.
    /// Returns its failures; `None` if it has neither failed nor crashed.
    pub(crate) fn renew_attempts(
        &mut self,
        event: TopicOffset,
        now_ms: u64,
        quota: &mut Quota,
    ) -> Option<FailureRecord> {
        let TopicOffset { topic, offset } = event;
        let has_failed = self.failures_of(topic, offset).attempts > 0;
        if !has_failed && !self.poison_events.contains_key(&event) {
            return None;
        }
        self.clear_poison_events(topic, offset..offset.next(), quota);
        self.dead_letters.renew_attempts(event, now_ms);
        self.subscriptions.get_mut(&topic)?.renew_attempts(offset, now_ms);
        Some(self.failures_of(topic, offset))
    }

    /// Records an attempt that failed at the cluster time `now_ms`. Returns all failures of the event.
    pub(crate) fn fail(
        &mut self,
        topic: TopicId,
        failed_attempt: &FailedAttempt,
        now_ms: u64,
        topics: &Topics,
        quota: &mut Quota,
    ) -> Result<FailureRecord, OutcomeRefused> {
        self.check(topic, failed_attempt.offset, failed_attempt.epoch, topics)?;
        let mut failures = self.record_failure(topic, failed_attempt, now_ms, quota);
        // The compensation must not wait for the backoff of an attempt that missed the cancellation.
        let offset = failed_attempt.offset;
        if self.steps.note_cancellation_seen(TopicOffset { topic, offset })
            && self.retry_now(topic, offset)
        {
            failures = self.failures_of(topic, offset);
        }
        Ok(failures)
    }

    /// Records a failed attempt on an event that is not settled.
    fn record_failure(
        &mut self,
        topic: TopicId,
        failed_attempt: &FailedAttempt,
        now_ms: u64,
        quota: &mut Quota,
    ) -> FailureRecord {
        if let Some(failures) = self.dead_letters.fail(topic, failed_attempt, now_ms, quota) {
            return failures;
        }
        let subscription = self.subscriptions.get_mut(&topic).expect("checked by the caller");
        subscription.fail(failed_attempt, now_ms, quota)
    }

    /// Counts that a process has crashed while it handled an event. Returns the number of such crashes and the failures
    /// of the event; `None` if the crash does not count or there are too many possible poison events.
    pub(crate) fn count_crash(
        &mut self,
        poison_event: &PoisonEvent,
        may_be_late: bool,
        client: Option<ClientKey>,
        now_ms: u64,
        topics: &Topics,
        quota: &mut Quota,
    ) -> Option<(u32, FailureRecord)> {
        let &PoisonEvent { topic, offset, n_crashes: n_known, .. } = poison_event;
        self.check_open(topic, offset, topics).ok()?;
        let failures = self.failures_of(topic, offset);
        let event = TopicOffset { topic, offset };
        // The client has already reconnected elsewhere.
        if self.claims.get(&event).is_some_and(|claim| Some(claim.client) == client) {
            return None;
        }
        if let Some(client) = client {
            self.clients.note_gap(client, self.epoch);
        }
        let n_before = self.poison_events.get(&event).copied().unwrap_or(0);
        if n_known < n_before || (n_before == 0 && !quota.reserve_poison_event()) {
            return None;
        }
        let n_crashes = n_before + 1;
        self.poison_events.insert(event, n_crashes);
        // Any killed process causes a first crash, so only later ones use an attempt.
        let is_counted = n_before > 0;
        // A step tells a crash from a deploy by the attempt's number. A late report would fence a healthy attempt.
        let interrupts_step = !may_be_late && self.steps.has_running(event);
        let is_failure = is_counted || interrupts_step;
        if n_before <= EVENT_CRASHES_MAX {
            let failures_before = is_failure.then_some(failures);
            let crash = SuspectedCrash { client, epoch: self.epoch, failures_before };
            self.suspected_crashes.entry(event).or_default().push(crash);
        }
        if !is_failure {
            return Some((n_crashes, failures));
        }
        let failed_attempt = FailedAttempt {
            offset,
            epoch: self.epoch,
            class: FailureClass::ProcessCrashed,
            is_counted,
            // An event that is given up stays so.
            next: failures.next.given_up().map_or(NextAttempt::NOW, NextAttempt::GivenUp),
            message: "the process crashed while handling the event".to_owned(),
        };
        Some((n_crashes, self.record_failure(topic, &failed_attempt, now_ms, quota)))
    }

    /// Takes back the last crash of an event, if this report has counted it. Returns the same as
    /// [`count_crash`](Self::count_crash).
    pub(crate) fn retract_crash(
        &mut self,
        poison_event: &PoisonEvent,
        quota: &mut Quota,
    ) -> Option<(u32, FailureRecord)> {
        let &PoisonEvent { topic, offset, n_crashes: n_before, .. } = poison_event;
        let n_crashes = self.poison_events.get_mut(&TopicOffset { topic, offset });
        *n_crashes.filter(|it| it.checked_sub(1) == Some(n_before))? = n_before;
        if let Some(crashes) = self.suspected_crashes.get_mut(&TopicOffset { topic, offset }) {
            crashes.truncate(n_before as usize);
        }
        if n_before == 0 {
            self.clear_poison_events(topic, offset..offset.next(), quota);
        }
        Some((n_before, self.failures_of(topic, offset)))
    }

    /// Withdraws the crashes that were reported for a client since this epoch, because it has been alive all along.
    pub(crate) fn withdraw_crashes(
        &mut self,
        group: GroupId,
        client: ClientKey,
        since: GroupEpoch,
        quota: &mut Quota,
        effects: &mut Vec<Effect>,
    ) {
        let mut withdrawn = Vec::new();
        for (&event, crashes) in &mut self.suspected_crashes {
            if let Some(idx) =
                crashes.iter().rposition(|it| it.client == Some(client) && it.epoch >= since)
            {
                withdrawn.push((event, crashes.remove(idx)));
            }
        }
        for (event, crash) in withdrawn {
            let TopicOffset { topic, offset } = event;
            let Some(count) = self.poison_events.get_mut(&event) else { continue };
            *count -= 1;
            let n_crashes = *count;
            if n_crashes == 0 {
                self.poison_events.remove(&event);
                self.suspected_crashes.remove(&event);
                quota.release_poison_events(1);
            }
            if let Some(before) = crash.failures_before {
                self.dead_letters.withdraw_failure(event, before);
                if let Some(subscription) = self.subscriptions.get_mut(&topic) {
                    subscription.withdraw_failure(offset, before);
                }
            }
            let failures = self.failures_of(topic, offset);
            effects.push(Effect::CrashCounted { group, topic, offset, n_crashes, failures });
        }
    }

    /// The failed attempts on an unsettled or redriven event.
    pub(crate) fn failed(&self, topic: TopicId, offset: Offset) -> Option<&FailedAttempts> {
        let failed = self.subscriptions.get(&topic).and_then(|it| it.failed(offset));
        failed.or_else(|| self.dead_letters.failed(topic, offset))
    }

    pub(super) fn failures_of(&self, topic: TopicId, offset: Offset) -> FailureRecord {
        self.failed(topic, offset).map(|failed| failed.failures).unwrap_or_default()
    }

    fn clear_poison_events(&mut self, topic: TopicId, events: Range<Offset>, quota: &mut Quota) {
        if self.poison_events.is_empty() || events.end <= events.start {
            return;
        }
        let n_before = self.poison_events.len();
        self.poison_events
            .retain(|event, _| event.topic != topic || !events.contains(&event.offset));
        self.suspected_crashes
            .retain(|event, _| event.topic != topic || !events.contains(&event.offset));
        quota.release_poison_events(n_before - self.poison_events.len());
    }

    /// Retries an event without waiting for its back-off. `false`: it was not waiting.
    pub(crate) fn retry_now(&mut self, topic: TopicId, offset: Offset) -> bool {
        if self.dead_letters.is_redriven(topic, offset) {
            return self.dead_letters.retry_now(topic, offset);
        }
        self.subscriptions
            .get_mut(&topic)
            .is_some_and(|subscription| subscription.retry_now(offset))
    }

    /// Settles an event as a dead letter, and returns the row to store. Without an epoch it may be
    /// in flight anywhere.
    ///
    /// # Errors
    /// If the outcome does not count or the quota for dead letters is used up.
    pub(crate) fn add_dead_letter(
        &mut self,
        mut dead_letter: DeadLetterRow,
        epoch: Option<GroupEpoch>,
        topics: &Topics,
        quota: &mut Quota,
    ) -> Result<DeadLetterRow, OutcomeRefused> {
        let topic = dead_letter.topic;
        let offset = dead_letter.offset;
        match epoch {
            Some(epoch) => self.check(topic, offset, epoch, topics)?,
            None => self.check_open(topic, offset, topics)?,
        }
        // A copy, because the event keeps its steps if its dead letter is refused.
        dead_letter.journal =
            self.steps.journal(TopicOffset { topic, offset }).cloned().map(Box::new);
        dead_letter.is_cancelling = self.steps.is_cancelling(TopicOffset { topic, offset });
        let row =
            self.dead_letters.add(dead_letter, quota).ok_or(OutcomeRefused::DeadLettersFull)?;
        drop(self.steps.take(TopicOffset { topic, offset }, quota));
        let is_timer = self.timer_topic(topics) == Some(topic);
        let timer = is_timer.then(|| only_event(row.records.clone())).flatten();
        let silent_timer = timer.filter(|event| {
            self.is_reaction_silent(TopicOffset { topic, offset }, event.type_hash())
        });
        let subscription = self.subscriptions.get_mut(&topic).expect("just checked");
        subscription.note_emit(offset, row.dead_at_ms);
        if let Some(event) = silent_timer {
            subscription.marks.note_timer(&event, offset);
        }
        self.settle_unhandled(TopicOffset { topic, offset }, Exception::DeadLettered, quota);
        Ok(row)
    }

    /// Moves the group's position on a topic. Only the successes of earlier deliveries still count. The
    /// caller must delete the dead letters from `to` on.
    ///
    /// # Errors
    /// If the group is not subscribed to the topic or the offset is out of range.
    pub(crate) fn seek(
        &mut self,
        TopicOffset { topic, offset: to }: TopicOffset,
        emits: ReplayEmits,
        topics: &Topics,
        quota: &mut Quota,
    ) -> Result<(), Refused> {
        let subscription =
            self.subscriptions.get_mut(&topic).ok_or(Refused::NoSuchTopic { topic })?;
        let found = topics.get(topic).ok_or(Refused::NoSuchTopic { topic })?;
        let start = found.start;
        let end = found.end;
        if to < start || to > end {
            return Err(Refused::NoSuchOffset { topic, to, start, end });
        }
        subscription.marks = subscription.marks.after_seek(subscription.cursor(), start, to, emits);
        subscription.seek(to, quota);
        if to == start {
            // The group reaches each gap again.
            subscription.missing.n_gaps = 0;
            subscription.missing.unprotected_until = Offset::ZERO;
        }
        // An event that stays unsettled keeps its steps. Those of a redriven event may belong to an edited payload.
        self.drop_steps(topic, quota, |offset, is_redriven| (offset >= to) == is_redriven);
        self.keep_cancelled(topic, to, quota);
        self.dead_letters.settle(topic, to..Offset::new(u64::MAX), quota);
        self.clear_poison_events(topic, Offset::ZERO..Offset::new(u64::MAX), quota);
        self.fence();
        self.seek_epoch = self.epoch;
        self.sole_member = None;
        self.claims.retain(|_, claim| claim.kind == ClaimKind::Keep);
        self.kept_events.retain(|event| self.claims.contains_key(event));
        Ok(())
    }

    /// Whether some version of its service handles answers to asks.
    pub(crate) fn asks(&self) -> bool {
        self.filters.iter().any(|filter| is_answers_type(filter.kind()))
    }

    /// Whether some version of its service has workflows.
    pub(crate) fn has_workflows(&self) -> bool {
        !self.filters.with_type(Some(WORKFLOW_TIMER_TYPE)).is_empty()
    }

    /// Settles the cancelled events again after a seek to `to`. Those that still have steps continue their compensation.
    fn keep_cancelled(&mut self, topic: TopicId, to: Offset, quota: &mut Quota) {
        let subscription = self.subscriptions.get_mut(&topic).expect("checked by the caller");
        let mut cancelled = subscription.marks.cancelled_from(to);
        for event in self.steps.events_in(TopicOffset::range(topic, to..Offset::new(u64::MAX))) {
            cancelled.remove(event.offset..event.offset.next());
        }
        for events in cancelled.spans() {
            subscription.exceptions.set_all(events.clone(), Exception::Cancelled);
            subscription.settle(events, quota);
        }
        self.cancellations.forget(|it| {
            it.event.topic == topic
                && it.event.offset >= to
                && !subscription.marks.is_cancelled(it.event.offset)
        });
    }

    /// Keeps replays from delivering an event, which is this timer of a key if it is one.
    pub(crate) fn note_cancelled(
        &mut self,
        event: TopicOffset,
        key_hash: u64,
        timer: Option<&RowTimer>,
    ) {
        let Some(subscription) = self.subscriptions.get_mut(&event.topic) else { return };
        subscription.marks.note_cancelled(event.offset);
        if let Some(timer) = timer {
            subscription.marks.note_cancelled_timer(event.offset, key_hash, timer);
        }
    }

    /// The topic to which its timers fire, if it is stateful.
    pub(crate) fn timer_topic(&self, topics: &Topics) -> Option<TopicId> {
        self.state.and_then(|_| topics.id(&self.name.timer_topic().ok()?))
    }

    /// The topic with its keyed copies, if it reads one.
    pub(crate) fn keyed_topic(&self, topics: &Topics) -> Option<TopicId> {
        let topic = topics.id(&self.name.keyed_topic().ok()?)?;
        self.subscriptions.contains_key(&topic).then_some(topic)
    }

    /// The partitions of its cell, if it reads a shared topic or has a schedule. The sender does not count.
    pub(crate) fn ownership<'a>(&self, topics: &'a Topics) -> Option<&'a Arc<Ownership>> {
        let ownership = topics.ownership.as_ref().filter(|_| self.name.as_str() != SENDER_GROUP)?;
        let mut read = self.subscriptions.keys().filter_map(|&topic| topics.get(topic));
        read.any(|it| it.is_shared || self.name.is_tick_topic(&it.name)).then_some(ownership)
    }

    /// Everything the dispatcher needs to serve the group, except the due types, which
    /// [`passed_over::follow_effects`](crate::state::passed_over::follow_effects) adds.
    pub(crate) fn snapshot(&self, group: GroupId, topics: &Topics) -> GroupSnapshot {
        let subscription = |(&topic, subscription): (&TopicId, &Subscription)| {
            subscription.snapshot(topic, topics.end(topic))
        };
        let named = |&topic: &TopicId| Some((topic, topics.get(topic)?.name.clone()));
        let filtered = |&topic: &TopicId| Some((topic, topics.cell_filter(topic, &self.name)?));
        let ownership = self.ownership(topics).cloned();
        GroupSnapshot {
            group,
            name: self.name.clone(),
            subscriptions: self.subscriptions.iter().map(subscription).collect(),
            topic_names: self.subscriptions.keys().filter_map(named).collect(),
            filters: EventFilters::clone(&self.filters),
            epoch: self.epoch,
            members: self.members(),
            removals: self.removal_counts(),
            redriven: self.dead_letters.redriven(),
            poison_events: self
                .poison_events
                .iter()
                .map(|(&TopicOffset { topic, offset }, &n_crashes)| PoisonEvent {
                    group,
                    topic,
                    offset,
                    n_crashes,
                })
                .collect(),
            claims: self.claims.values().copied().collect(),
            untaken: Box::new(UntakenAttempts {
                since: self.clients.untaken_since(),
                kept: self.kept_events.clone(),
            }),
            is_paused: self.is_paused,
            awaits_cell: topics.is_ownership_in_doubt && ownership.is_some(),
            ownership,
            timer_topic: self.timer_topic(topics),
            cell_filters: self.subscriptions.keys().filter_map(filtered).collect(),
            cancelled_timers: self.cancellations.timers.clone(),
            due_types: Box::default(),
        }
    }

    /// The effect of a change of members.
    pub(crate) fn members_changed(&self, group: GroupId) -> Effect {
        let epoch = self.epoch;
        let members = self.members();
        Effect::MembersChanged { group, epoch, members, removals: self.removal_counts() }
    }

    fn removal_counts(&self) -> Vec<RemovalCount> {
        self.removals
            .iter()
            .map(|(&node, &(incarnation, n_removals))| RemovalCount {
                process: ProcessId { node, incarnation },
                n_removals,
                untaken_from: self
                    .sole_member
                    .filter(|it| it.process.node == node)
                    .map(|it| it.untaken_from),
            })
            .collect()
    }

    pub(crate) fn members(&self) -> Vec<ProcessId> {
        self.members.iter().map(|(&node, &incarnation)| ProcessId { node, incarnation }).collect()
    }

    /// Validates a decoded group and reserves its quota.
    pub(crate) fn is_sound(&self, topics: &Topics, quota: &mut Quota) -> bool {
        let mut subscriptions = self.subscriptions.iter();
        subscriptions.all(|(&topic, subscription)| {
            topics
                .get(topic)
                .is_some_and(|found| subscription.is_sound(found.start..found.end, quota))
        }) && self.poison_events.iter().all(|(&TopicOffset { topic, offset }, &n_crashes)| {
            let is_open = self.check_open(topic, offset, topics).is_ok();
            n_crashes > 0 && is_open && quota.reserve_poison_event()
        }) && self.dead_letters.is_sound(quota)
            && self.steps.is_sound(quota)
            && self.steps.events().all(|(TopicOffset { topic, offset }, _)| {
                self.dead_letters.is_redriven(topic, offset)
                    || self.check_open(topic, offset, topics).is_ok()
            })
            && self.left_topics.iter().all(|(&topic, cursor)| cursor.is_sound(topics.end(topic)))
            && self.dropped_marks.iter().all(|(&topic, marks)| marks.end <= topics.end(topic))
            && self.matched_topics.iter().all(|topic| self.subscriptions.contains_key(topic))
    }
}
