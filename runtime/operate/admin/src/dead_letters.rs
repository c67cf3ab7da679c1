//! Dead letters: show, edit and add one. [`list`] and [`bulk`] work on many.

pub(crate) mod handle;

pub(crate) mod selection;

pub(crate) mod rows;

pub(crate) mod list;

pub(crate) mod bulk;

use std::collections::BTreeSet;

use tidings_actors::error::{CallError, CommandError};
use tidings_api::{DeadLetterInfo, EventInfo, StepsChoice, time_text};
use tidings_state_machine::{EventState, StateMachine};
use tidings_types::effect::Refused;
use tidings_types::event::NewEvent;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::acks::cut_message;
use tidings_types::layout::command::{Command, DeadLetter, DeadReason};
use tidings_types::layout::dead_letter::DeadLetterRow;
use tidings_types::layout::records::{only_event, single_event};
use tidings_types::limits::DEAD_LETTER_BYTES_MAX;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::{EventPosition, GroupEpoch, LogIndex};

use crate::dead_letters::handle::DeadLetters;
use crate::dead_letters::rows::{CONFLICTS_MAX, Scope, too_many_conflicts};
use crate::error::{EditError, FindError};
use crate::steps;
use crate::topics::topic_of;

/// A dead letter as it was read from the store.
struct FoundDeadLetter {
    group: GroupId,
    /// The entry after which the row was read.
    read_at: LogIndex,
    row: DeadLetterRow,
}

impl DeadLetters<'_> {
    /// One dead letter.
    ///
    /// # Errors
    /// If the dead letter does not exist or cannot be read, or the node does not reply.
    pub async fn get(
        self,
        group: &GroupName,
        topic: &TopicName,
        position: EventPosition,
    ) -> Result<DeadLetterInfo, FindError> {
        let FoundDeadLetter { group: id, row, .. } =
            self.find_dead_letter(group, topic, position).await?;
        self.info_with_attempts(id, group, row)
            .await?
            .ok_or_else(|| no_dead_letter(group, topic, position))
    }

    /// Reads the dead letter at a position. An event at a broker can be a dead letter twice, if it was read twice;
    /// its position then refers to the older dead letter.
    async fn find_dead_letter(
        self,
        group: &GroupName,
        topic: &TopicName,
        position: EventPosition,
    ) -> Result<FoundDeadLetter, FindError> {
        let id = self.admin.groups().find(group).await?.id;
        let positions = self.with_topic_ids(id, vec![(topic.clone(), position)]).await?;
        let mut chunk = self.read_chunk(id, &Scope::Positions(positions.into()), None).await?;
        let row = chunk.rows.pop().ok_or_else(|| no_dead_letter(group, topic, position))?;
        Ok(FoundDeadLetter { group: id, read_at: chunk.read_at, row })
    }

    /// Replaces the payload for the next redrive. The original is kept; id, type, key, time and
    /// headers do not change. A dead letter with steps needs a choice about them.
    ///
    /// # Errors
    /// If the dead letter does not exist, its group's quota is used up, both payloads together exceed
    /// [`DEAD_LETTER_BYTES_MAX`], or the command fails.
    pub async fn edit(
        self,
        group: &GroupName,
        topic: &TopicName,
        position: EventPosition,
        payload: &[u8],
        steps: Option<StepsChoice>,
    ) -> Result<DeadLetterInfo, EditError> {
        let missing = || no_dead_letter(group, topic, position);
        for _ in 0..CONFLICTS_MAX {
            let FoundDeadLetter { group: id, read_at, row } =
                self.find_dead_letter(group, topic, position).await?;
            let event = only_event(row.records.clone()).ok_or_else(missing)?;
            let event = NewEvent { payload, ..event.as_new() };
            event.check()?;
            let n_bytes_before = row.n_bytes();
            let records = single_event(row.topic, &event);
            let mut row = row.edited(records);
            match steps {
                Some(StepsChoice::Discard) => row.discard_steps(self.node.wall_ms()),
                None if row.journal.is_some() => return Err(EditError::HasSteps),
                Some(StepsChoice::Keep) | None => {}
            }
            // The leader would refuse such a command without saying why.
            if row.n_bytes() > DEAD_LETTER_BYTES_MAX as u64 {
                let refused = Refused::DeadLetterTooLarge { n_bytes: row.n_bytes() };
                return Err(FindError::from(CommandError::from(refused)).into());
            }
            let edit =
                Command::EditDeadLetter { group: id, read_at, n_bytes_before, edited: row.clone() };
            if self.run_unless_changed(edit).await?.is_some() {
                // It may have been redriven since, so it is not read again.
                return Ok(self.info_with_attempts(id, group, row).await?.ok_or_else(missing)?);
            }
        }
        Err(too_many_conflicts().into())
    }

    /// Gives an event up: it becomes a dead letter now, even while it is retried or its handler runs.
    /// Later events of its key go on, once a handler that runs has returned.
    ///
    /// # Errors
    /// If the event does not exist or is settled already, or the command fails.
    pub async fn add(
        self,
        group: &GroupName,
        topic: &TopicName,
        position: EventPosition,
        reason: &str,
    ) -> Result<DeadLetterInfo, FindError> {
        let view = self.admin.groups().find(group).await?;
        let id = view.id;
        let topic_name = topic.clone();
        let no_event =
            || FindError::NotFound { what: format!("event {topic}@{position} of service {group}") };
        let topic_id = self.node.read_state(move |state| topic_of(state, id, &topic_name)).await?;
        let topic_id = topic_id.ok_or_else(no_event)?;
        let offset = self.reader.offset_at(id, topic_id, position).await?.ok_or_else(no_event)?;
        let query = move |state: &StateMachine| {
            // `None` if the event was settled before.
            let attempts = match state.subscriptions().event_state(id, topic_id, offset) {
                EventState::Unknown => return None,
                EventState::Waiting { attempts, .. } => Some(attempts),
                EventState::Settled | EventState::Redriven => None,
            };
            Some((attempts, state.dead_letters().redriven(id, topic_id, offset).cloned()))
        };
        let (attempts, redriven) = self.node.read_state(query).await?.ok_or_else(no_event)?;
        let records = match redriven {
            Some(records) => records,
            None => {
                let event = self.reader.event_at(topic_id, offset).await?.ok_or_else(no_event)?;
                single_event(topic_id, &event.as_new())
            }
        };
        let dead_letter = DeadLetter {
            group: id,
            topic: topic_id,
            offset,
            epoch: GroupEpoch::ZERO,
            reason: DeadReason::Operator,
            message: cut_message(reason).to_owned(),
            attempts: attempts.unwrap_or_default(),
            records: records.to_vec(),
            trace: None,
        };
        if attempts.is_some()
            && let Some(store) = self.node.topic_store()
        {
            store.give_up(&dead_letter, &self.node.publisher()).await?;
        }
        let wall_ms = self.node.wall_ms();
        let emitted = Vec::new();
        let add = Command::AddDeadLetter { dead_letter, wall_ms, is_forced: true, emitted };
        self.node.run(add).await?;
        self.get(group, topic, position).await
    }

    /// Replaces topic names by ids. Events of unknown topics are left out: none of them is a dead
    /// letter.
    pub(crate) async fn with_topic_ids(
        self,
        group: GroupId,
        events: Vec<(TopicName, EventPosition)>,
    ) -> Result<BTreeSet<(TopicId, EventPosition)>, CallError> {
        let query = move |state: &StateMachine| {
            let with_id = |(name, position): (TopicName, EventPosition)| {
                Some((topic_of(state, group, &name)?, position))
            };
            events.into_iter().filter_map(with_id).collect()
        };
        self.node.read_state(query).await
    }

    async fn info_with_attempts(
        self,
        id: GroupId,
        group: &GroupName,
        row: DeadLetterRow,
    ) -> Result<Option<DeadLetterInfo>, FindError> {
        let attempt_history = self.admin.deliveries().recent_attempts(id, row.topic, row.offset);
        let info = self.dead_letter_info(id, group, row, steps::SHOWN_BYTES_MAX).await?;
        Ok(info.map(|info| DeadLetterInfo { attempt_history, ..info }))
    }

    /// A dead letter with up to `result_bytes` of its step results.
    async fn dead_letter_info(
        self,
        id: GroupId,
        group: &GroupName,
        dead_letter: DeadLetterRow,
        result_bytes: usize,
    ) -> Result<Option<DeadLetterInfo>, FindError> {
        let Some(event) = only_event(dead_letter.records) else { return Ok(None) };
        let steps = match dead_letter.journal {
            Some(journal) => {
                steps::with_results(self.admin, id, dead_letter.topic, *journal, result_bytes)
                    .await?
            }
            None => Vec::new(),
        };
        let original = dead_letter.original.and_then(only_event);
        let position = event.position(dead_letter.offset);
        Ok(Some(DeadLetterInfo {
            service: group.to_string(),
            topic: self.reader.topic_text(dead_letter.topic),
            reason: dead_letter.reason.into(),
            message: dead_letter.message,
            trace: dead_letter.trace.map(String::from),
            attempts: dead_letter.attempts,
            dead_at: time_text(dead_letter.dead_at_ms),
            event: EventInfo::new(position, &event),
            original: original.map(|event| EventInfo::new(position, &event)),
            attempt_history: Vec::new(),
            steps,
        }))
    }
}

fn no_dead_letter(group: &GroupName, topic: &TopicName, position: EventPosition) -> FindError {
    FindError::NotFound { what: format!("dead letter {topic}@{position} of service {group}") }
}
