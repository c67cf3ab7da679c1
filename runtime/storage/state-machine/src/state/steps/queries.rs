//! Queries about durable steps.

use tidings_types::derived_id::event_identity;
use tidings_types::effect::CommandReply;
use tidings_types::erasure::ErasureScope;
use tidings_types::id::GroupId;
use tidings_types::layout::records::only_event;
use tidings_types::limits::{
    EVENT_STEPS_BYTES_MAX, EVENT_STEPS_MAX, EVENT_WITH_STEPS_BYTES_MAX, STEP_OVERHEAD_BYTES,
};
use tidings_types::name::{GroupName, service_of};
use tidings_types::offset::TopicOffset;
use tidings_types::step::{EventIdentity, KeyPrefix, OpenSteps, Step, StepRecord, StepRefused};

use crate::state::StateMachine;
use crate::state::groups::table::Group;

/// The memory that the steps of a group take.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepLoad {
    pub group: GroupName,
    /// The events that have steps.
    pub n_events: u64,
    pub n_bytes: u64,
    /// The memory from which on events without steps wait.
    pub quota_bytes: u64,
}

/// Queries about durable steps.
#[derive(Clone, Copy, Debug)]
pub struct StepQueries<'a> {
    state: &'a StateMachine,
}

impl StateMachine {
    pub const fn steps(&self) -> StepQueries<'_> {
        StepQueries { state: self }
    }
}

impl<'a> StepQueries<'a> {
    /// The steps of an unsettled or redriven event, oldest first.
    pub fn of_event(self, group: GroupId, event: TopicOffset) -> &'a [Step] {
        self.state.groups.get(&group).map(|found| found.steps.of(event)).unwrap_or_default()
    }

    /// Whether some event of a group has steps.
    pub fn has_steps(self, group: GroupId) -> bool {
        self.state.groups.get(&group).is_some_and(|found| found.steps.n_events() > 0)
    }

    /// Whether a group has yet to settle an event, which may be redriven.
    pub fn can_have_steps(self, group: GroupId, event: TopicOffset) -> bool {
        self.unsettled_in(group, event).is_ok()
    }

    /// The load of each group that has steps.
    pub fn loads(self) -> Vec<StepLoad> {
        let with_steps = self.state.groups.values().filter(|found| found.steps.n_events() > 0);
        let loads = with_steps.map(|found| StepLoad {
            group: found.name.clone(),
            n_events: found.steps.n_events() as u64,
            n_bytes: found.steps.n_bytes() as u64,
            quota_bytes: found.steps.quota_bytes(&self.state.quota) as u64,
        });
        loads.collect()
    }

    /// The memory that a group has for the steps of further redriven events.
    pub fn free_bytes(self, group: GroupId) -> usize {
        self.state.groups.get(&group).map_or(0, |found| found.steps.free_bytes(&self.state.quota))
    }

    /// The events of these keys and topics that have steps.
    pub fn with_steps_in(self, scope: &ErasureScope) -> Vec<(GroupId, TopicOffset)> {
        let mut events = Vec::new();
        for (&group, found) in &self.state.groups {
            for (event, key_hash) in found.steps.events() {
                if scope.has_topic(event.topic) && scope.has_key_hash(key_hash) {
                    events.push((group, event));
                }
            }
        }
        events
    }

    /// The steps of an event for a handler that has got it with this `identity`.
    ///
    /// # Errors
    /// If the event is settled, or if its group has no capacity for its next step.
    pub fn open(
        self,
        group: GroupId,
        event: TopicOffset,
        identity: EventIdentity,
    ) -> Result<OpenSteps, StepRefused> {
        let found = self.unsettled_in(group, event)?;
        if !found.steps.may_open(event, &self.state.quota) {
            return Err(StepRefused::NoCapacity);
        }
        let steps = found.steps.of(event).to_vec();
        let published = found.dead_letters.redriven_original(event).cloned().and_then(only_event);
        let prefix = KeyPrefix {
            service: service_of(found.name.as_str()).0,
            topic: self.state.topic_name(event.topic).ok_or(StepRefused::Fenced)?.shown(),
            event: published.as_ref().map_or(identity, event_identity),
            discarded_ms: found.dead_letters.steps_discarded_ms(event),
        };
        Ok(OpenSteps {
            key_prefix: prefix.text(),
            steps,
            is_cancelling: found.steps.is_cancelling(event),
        })
    }

    /// Checks that a step can be recorded now. Returns the reply if an earlier record with its name stands.
    ///
    /// # Errors
    /// If the event is settled, or the step exceeds a limit.
    pub fn check(self, record: &StepRecord) -> Result<Option<CommandReply>, StepRefused> {
        let &StepRecord { group, event, event_bytes, ref step, .. } = record;
        let found = self.unsettled_in(group, event)?;
        let steps = found.steps.of(event);
        let replaced = steps.iter().find(|it| it.name == step.name);
        if let Some(first) = replaced
            && !step.replaces(first)
        {
            let earlier = (first != step).then(|| Box::new(first.clone()));
            return Ok(Some(CommandReply::StepRecorded { earlier }));
        }
        step.check()?;
        let n_steps = steps.len() + usize::from(replaced.is_none());
        if n_steps > EVENT_STEPS_MAX {
            return Err(StepRefused::TooMany);
        }
        // The event may become a dead letter, which one command must be able to carry.
        let event_bytes = found.dead_letters.redriven_bytes_of(event).max(event_bytes as usize);
        let other_bytes = event_bytes + n_steps * STEP_OVERHEAD_BYTES;
        let n_bytes_max =
            EVENT_STEPS_BYTES_MAX.min(EVENT_WITH_STEPS_BYTES_MAX.saturating_sub(other_bytes));
        let others = steps.iter().filter(|it| it.name != step.name);
        let n_bytes: usize = others.chain([step]).map(Step::content_bytes).sum();
        if n_bytes > n_bytes_max {
            let n_bytes_max = n_bytes_max as u64;
            return Err(StepRefused::TooLarge { n_bytes: n_bytes as u64, n_bytes_max });
        }
        if !found.steps.has_capacity(event, step.n_bytes(), &self.state.quota) {
            return Err(StepRefused::NoCapacity);
        }
        Ok(None)
    }

    /// The group, if it has yet to settle the event.
    fn unsettled_in(self, group: GroupId, event: TopicOffset) -> Result<&'a Group, StepRefused> {
        let found: &Group = self.state.groups.get(&group).ok_or(StepRefused::Fenced)?;
        let checked = found.check_open(event.topic, event.offset, &self.state.topics);
        checked.map(|()| found).map_err(|_| StepRefused::Fenced)
    }
}
