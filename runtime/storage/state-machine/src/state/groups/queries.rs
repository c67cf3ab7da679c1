//! Queries about consumer groups and their members.

use tidings_types::ask::is_answers_type;
use tidings_types::claim::Claim;
use tidings_types::credential::Permissions;
use tidings_types::effect::GroupSnapshot;
use tidings_types::filter::{EventFilter, EventFilters};
use tidings_types::id::{GroupId, NodeId, ProcessId, TopicId};
use tidings_types::name::{FormerNames, GroupName, groups_named};
use tidings_types::offset::{GroupEpoch, Offset, TopicOffset};
use tidings_types::ownership::CellFilter;
use tidings_types::timer::TIMER_TYPE;
use tidings_types::workflow::{DeclaredWorkflow, WORKFLOW_TIMER_TYPE};

use crate::state::StateMachine;
use crate::state::groups::table::Group;
use crate::state::keyed_state::large_states::LargeState;
use crate::state::keyed_state::totals::StateTotals;
use crate::state::subscriptions::subscription::Subscription;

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
    /// Number of events that are not settled, or that a catch-up is about to unsettle.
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

/// Queries about consumer groups and their members.
#[derive(Clone, Copy, Debug)]
pub struct GroupQueries<'a> {
    state: &'a StateMachine,
}

impl StateMachine {
    pub const fn groups(&self) -> GroupQueries<'_> {
        GroupQueries { state: self }
    }

    pub fn group(&self, name: &GroupName) -> Option<GroupView> {
        self.group_by_id(*self.group_ids.get(name)?)
    }

    pub fn group_by_id(&self, id: GroupId) -> Option<GroupView> {
        self.groups.get(&id).map(|group| self.groups().view(id, group))
    }
}

impl<'a> GroupQueries<'a> {
    /// The workflows that some version of a service has declared.
    pub fn workflows(self, group: GroupId) -> Vec<DeclaredWorkflow> {
        let found = self.state.groups.get(&group).filter(|it| it.workflows.n_filters() > 0);
        found.map(|it| it.workflows.resolve(&it.filters)).unwrap_or_default()
    }

    /// Whether a service has workflows, or may still have runs of workflows that a deploy has removed.
    pub fn has_workflows(self, group: GroupId) -> bool {
        self.state.groups.get(&group).is_some_and(|found| found.has_workflows())
    }

    /// Whether a filter outlasts a deploy that removes its handler, because unfinished work depends on it. Its events
    /// then wait for a handler instead of being skipped.
    pub fn must_keep(self, group: GroupId, filter: &EventFilter) -> bool {
        let Some(found) = self.state.groups.get(&group) else { return false };
        let totals = found.state.unwrap_or_default();
        match filter.kind() {
            TIMER_TYPE => totals.n_timers > 0,
            kind if is_answers_type(kind) => self.state.asks().n_kept(group) > 0,
            // A run that waits for a signal has no timer, and one in its first activation has only steps.
            WORKFLOW_TIMER_TYPE => {
                totals.n_timers > 0 || totals.runs.n_open > 0 || found.steps.n_events() > 0
            }
            _ => {
                found.workflows.contains(filter)
                    && (totals.runs.n_open > 0 || found.steps.n_events() > 0)
            }
        }
    }

    /// All groups, by id.
    pub fn all(self) -> impl Iterator<Item = GroupView> {
        self.state.groups.iter().map(move |(&id, group)| self.view(id, group))
    }

    /// The id of a group that has keyed state. It costs less than [`StateMachine::group`].
    pub fn stateful(self, name: &GroupName) -> Option<GroupId> {
        let id = *self.state.group_ids.get(name)?;
        self.state.groups.get(&id)?.state.is_some().then_some(id)
    }

    /// The group that gets the requests to a name: the group that has it, or had it before a rename.
    pub(crate) fn asked_as(self, name: &str) -> Option<GroupId> {
        self.state.group_ids.get(name).or_else(|| self.state.renamed_ids.get(name)).copied()
    }

    /// As [`StateMachine::group`], but a former name finds the group too. It is for callers, and not for operators.
    pub fn asked(self, name: &GroupName) -> Option<GroupView> {
        self.state.group_by_id(self.asked_as(name.as_str())?)
    }

    /// The earlier names of a group. A missing group has none.
    pub fn former_names(self, group: GroupId) -> FormerNames {
        self.state.groups.get(&group).map(|it| it.former_names.clone()).unwrap_or_default()
    }

    /// The group with this name, and the groups of the broadcast service with this name.
    pub fn named(self, name: &'a str) -> impl Iterator<Item = GroupId> {
        groups_named(&self.state.group_ids, name).map(|(_, &id)| id)
    }

    /// The ids of all groups, in order.
    pub fn ids(self) -> impl ExactSizeIterator<Item = GroupId> {
        self.state.groups.keys().copied()
    }

    /// The members of a group; none if the group does not exist.
    pub fn members(self, group: GroupId) -> impl Iterator<Item = NodeId> {
        self.state.groups.get(&group).into_iter().flat_map(|group| group.members.keys().copied())
    }

    /// The name of a group, and the topics that it reads. It costs less than [`StateMachine::group`].
    pub fn topics_of(
        self,
        group: GroupId,
    ) -> Option<(&'a GroupName, impl Iterator<Item = TopicId>)> {
        self.state.groups.get(&group).map(|it| (&it.name, it.subscriptions.keys().copied()))
    }

    /// The topics that a group no longer reads. Its state and its dead letters may still have their data.
    pub fn left_topics(self, group: GroupId) -> impl Iterator<Item = TopicId> {
        self.state.groups.get(&group).into_iter().flat_map(|it| it.left_topics.keys().copied())
    }

    /// Whether a process is a member of a group, or was removed from it. `None` if there is no such group.
    pub fn has_joined(self, group: GroupId, process: NodeId) -> Option<bool> {
        let group = self.state.groups.get(&group)?;
        Some(group.members.contains_key(&process) || group.removals.contains_key(&process))
    }

    /// The members of all groups.
    pub fn memberships(self) -> impl Iterator<Item = (GroupId, ProcessId)> {
        self.state.groups.iter().flat_map(|(&id, group)| {
            group
                .members
                .iter()
                .map(move |(&node, &incarnation)| (id, ProcessId { node, incarnation }))
        })
    }

    /// The names of all groups, in order.
    pub fn names(self) -> impl Iterator<Item = &'a GroupName> {
        self.state.group_ids.keys()
    }

    /// Whether a stateful group has ever emitted an event that it handles itself.
    pub fn handles_own_events(self, group: GroupId) -> bool {
        self.state.groups.get(&group).is_some_and(|found| found.handles_own_events)
    }

    /// The events of a topic that a group gets in this cell; `None` if it gets all.
    pub fn cell_filter_of(self, group: GroupId, topic: TopicId) -> Option<CellFilter> {
        self.state.topics.cell_filter(topic, &self.state.groups.get(&group)?.name)
    }

    /// The claim on an event.
    pub fn claim(self, group: GroupId, event: TopicOffset) -> Option<&'a Claim> {
        self.state.groups.get(&group)?.claims.get(&event)
    }

    /// All claims on a group's events.
    pub fn claims(self, group: GroupId) -> impl Iterator<Item = &'a Claim> {
        self.state.groups.get(&group).into_iter().flat_map(|found| found.claims.values())
    }

    /// Whether this group exists, and these permissions do not cover it.
    pub fn is_foreign(self, group: &GroupName, permissions: &Permissions) -> bool {
        !permissions.may_join(group) && self.state.group_ids.contains_key(group)
    }

    /// Everything the dispatcher needs to start serving all groups.
    pub fn snapshots(self) -> Vec<GroupSnapshot> {
        self.ids().filter_map(|group| self.snapshot(group)).collect()
    }

    pub(crate) fn snapshot(self, group: GroupId) -> Option<GroupSnapshot> {
        let snapshot = self.state.groups.get(&group)?.snapshot(group, &self.state.topics);
        let due_types = self.state.added.passed_over.due_types(group).into();
        Some(GroupSnapshot { due_types, ..snapshot })
    }

    /// The totals of a stateful group, with the rows of its asks.
    pub(crate) fn state_totals(self, group: GroupId) -> Option<StateTotals> {
        let mut totals = self.state.groups.get(&group)?.state?;
        totals.n_bytes += self.state.asks().n_bytes(group);
        Some(totals)
    }

    fn view(self, id: GroupId, group: &Group) -> GroupView {
        let due = self.state.passed_over().due(id);
        let subscriptions = group.subscriptions.iter().map(|(&topic, subscription)| {
            let mut view = self.subscription_view(group, topic, subscription);
            // A catch-up that only has to count older events is still pending work.
            let of_topic = due.iter().filter(|events| events.of.topic == topic);
            view.lag += of_topic.map(|events| events.n_events.max(1)).sum::<u64>();
            view
        });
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
            idle_since_ms: self.state.retention().idle_since_ms(id),
            state: self.state_totals(id),
            state_bytes_max: group.state_bytes_max,
            large_states: group.large_states.to_vec(),
        }
    }

    fn subscription_view(
        self,
        group: &Group,
        topic: TopicId,
        subscription: &Subscription,
    ) -> SubscriptionView {
        let floor = subscription.cursor().floor();
        let end = self.state.topics.end(topic);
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
