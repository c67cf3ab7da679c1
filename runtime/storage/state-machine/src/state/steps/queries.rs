//! Queries about durable steps.

use tidings_types::derived_id::event_identity;
use tidings_types::effect::CommandReply;
use tidings_types::erasure::ErasureScope;
use tidings_types::id::GroupId;
use tidings_types::layout::journal::Journal;
use tidings_types::layout::records::only_event;
use tidings_types::limits::{EVENT_STEPS_MAX, EVENT_WITH_STEPS_BYTES_MAX, STEP_OUTLINE_BYTES_MAX};
use tidings_types::name::topic_before_renames;
use tidings_types::name::{GroupName, service_of};
use tidings_types::offset::{LogIndex, TopicOffset};
use tidings_types::step::{EventIdentity, KeyPrefix, OpenSteps, Step, StepRecord, StepRefused};

use crate::state::StateMachine;
use crate::state::groups::table::Group;

/// The ended journals of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EndedLoad {
    pub group: GroupId,
    /// The first hour since 1970 that has history.
    pub oldest_hour: Option<u32>,
    pub history_bytes: u64,
    /// The last entry that removed or edited a dead letter; `None` if no results are kept for dead letters.
    pub dead_letters_changed_at: Option<LogIndex>,
}

/// The memory and the disk space that the steps of a group's unsettled events take.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepLoad {
    pub group: GroupName,
    /// The events that have steps.
    pub n_events: u64,
    pub n_bytes: u64,
    /// The memory from which on events without steps wait.
    pub quota_bytes: u64,
    /// The size of the result rows.
    pub result_bytes: u64,
    /// Whether events without steps wait for disk space.
    pub lacks_disk_space: bool,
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
    /// The journal of an unsettled or redriven event.
    pub fn journal(self, group: GroupId, event: TopicOffset) -> Option<&'a Journal> {
        self.state.groups.get(&group)?.steps.journal(event)
    }

    /// The hours since 1970 from which a group has history, newest first.
    pub fn history_hours(self, group: GroupId) -> Vec<u32> {
        let Some(found) = self.state.groups.get(&group) else { return Vec::new() };
        found.ended_journals.hours().rev().map(|(hour, _)| hour).collect()
    }

    /// The load of each group that has ended journals.
    pub fn ended_loads(self) -> Vec<EndedLoad> {
        let mut loads = Vec::new();
        for (&group, found) in &self.state.groups {
            let ended = &found.ended_journals;
            if !ended.is_empty() {
                loads.push(EndedLoad {
                    group,
                    oldest_hour: ended.hours().next().map(|(hour, _)| hour),
                    history_bytes: ended.hours().map(|(_, n_bytes)| n_bytes).sum(),
                    dead_letters_changed_at: (ended.dead_letter_bytes() > 0)
                        .then_some(found.dead_letters.removed_at()),
                });
            }
        }
        loads
    }

    /// The disk space that a group's rows are charged, including its history.
    pub fn disk_bytes(self, group: GroupId) -> u64 {
        let Some(found) = self.state.groups.get(&group) else { return 0 };
        let history_bytes: u64 = found.ended_journals.hours().map(|(_, n_bytes)| n_bytes).sum();
        found.steps.result_bytes() as u64 + found.ended_journals.dead_letter_bytes() + history_bytes
    }

    /// The [outlines](Journal::outlines) of an unsettled or redriven event's steps, oldest first.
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
            quota_bytes: found.steps.memory_quota(&self.state.quota).quota_bytes() as u64,
            result_bytes: found.steps.result_bytes() as u64,
            lacks_disk_space: found.steps.lacks_disk_space(),
        });
        loads.collect()
    }

    /// The memory that a group has for the steps of further redriven events.
    pub fn free_bytes(self, group: GroupId) -> usize {
        self.state
            .groups
            .get(&group)
            .map_or(0, |found| found.steps.memory_quota(&self.state.quota).free_bytes())
    }

    /// The events of these keys and topics that have steps.
    pub fn with_steps_in(self, scope: &ErasureScope) -> Vec<(GroupId, TopicOffset)> {
        let mut events = Vec::new();
        for (&group, found) in &self.state.groups {
            for (event, key_hash) in found.steps.events() {
                if scope.has_topic(event.topic)
                    && scope.has_key_hash(key_hash)
                    && found.steps.journal(event).is_some_and(|it| it.id().event.has_key)
                {
                    events.push((group, event));
                }
            }
        }
        events
    }

    /// Opens the steps of an event that a handler received with this `identity`. The caller adds the page of steps
    /// from the [journal](Self::journal), which may need the store.
    ///
    /// # Errors
    /// If the event is settled, or if this is the first page and the group has no capacity for the next step.
    pub fn open(
        self,
        group: GroupId,
        event: TopicOffset,
        identity: EventIdentity,
        from_step: u16,
    ) -> Result<OpenSteps, StepRefused> {
        let found = self.unsettled_in(group, event)?;
        if from_step == 0 && !found.steps.may_open(event, &self.state.quota) {
            return Err(StepRefused::NoCapacity);
        }
        let published = found.dead_letters.redriven_original(event).cloned().and_then(only_event);
        let original = found.former_names.original(found.name.as_str());
        let topic = self.state.topic_name(event.topic).ok_or(StepRefused::Fenced)?;
        let prefix = KeyPrefix {
            service: service_of(original).0,
            topic: &topic_before_renames(topic.shown(), original),
            event: published.as_ref().map_or(identity, event_identity),
            discarded_ms: found.dead_letters.steps_discarded_ms(event),
        };
        Ok(OpenSteps {
            key_prefix: prefix.text(),
            steps: Vec::new(),
            next_step: None,
            is_cancelling: found.steps.is_cancelling(event),
        })
    }

    /// Checks that a step can be recorded now. Returns the reply if an earlier record with its name stands.
    ///
    /// # Errors
    /// If the event is settled, or the step exceeds a limit.
    pub fn check(self, record: &StepRecord) -> Result<Option<CommandReply>, StepRefused> {
        let &StepRecord { group, event, ref step, .. } = record;
        let found = self.unsettled_in(group, event)?;
        if let Some(journal) = found.steps.journal(event) {
            match journal.find(&step.name) {
                Some((_, earlier)) if step.replaces(earlier) => {}
                Some(_) if journal.contains(step) => {
                    return Ok(Some(CommandReply::StepRecorded { earlier: None }));
                }
                Some((number, _)) => {
                    let earlier = journal.step(number, None);
                    let earlier = earlier.ok_or(StepRefused::AlreadyRecorded { number })?;
                    return Ok(Some(CommandReply::StepRecorded { earlier: Some(earlier.into()) }));
                }
                None if journal.outlines().len() >= EVENT_STEPS_MAX => {
                    return Err(StepRefused::TooMany);
                }
                None => {}
            }
        }
        step.check()?;
        // The event may become a dead letter again, which one command must be able to carry.
        let n_bytes = found.dead_letters.redriven_bytes_of(event)
            + found.steps.journal(event).map_or(0, Journal::n_bytes)
            + STEP_OUTLINE_BYTES_MAX;
        if n_bytes > EVENT_WITH_STEPS_BYTES_MAX {
            let n_bytes_max = EVENT_WITH_STEPS_BYTES_MAX as u64;
            return Err(StepRefused::TooLarge { n_bytes: n_bytes as u64, n_bytes_max });
        }
        if !found.steps.has_capacity(event, step.row_bytes(), &self.state.quota) {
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
