//! Dead letters: list, show, edit, redrive and discard.

use std::collections::BTreeSet;

use bytes::Bytes;
use tidings_api::{DeadLetterInfo, EventInfo, time_text};
use tidings_node::error::{CallError, CommandError};
use tidings_state::{DeadLetterView, EventState, GroupView, StateMachine};
use tidings_types::effect::CommandReply;
use tidings_types::event::NewEvent;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::acks::cut_message;
use tidings_types::layout::command::{Command, DeadLetter, DeadReason};
use tidings_types::layout::records::{Event, only_event, single_event};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::{EventPosition, GroupEpoch, Offset};

use crate::admin::Admin;
use crate::error::{EditError, FindError};
use crate::topics::topic_of;

/// A page of dead letters, and the number of further dead letters.
pub type DeadLetterPage = (Vec<DeadLetterInfo>, usize);

/// Selects dead letters of one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeadLetterSelection {
    /// All dead letters of the group.
    All,
    /// The dead letters of these events.
    These(Vec<(TopicName, EventPosition)>),
    /// The dead letters that match a filter.
    Where(DeadLetterFilter),
}

/// Conditions for dead letters, all of which must hold. `None` matches every dead letter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeadLetterFilter {
    /// Topic of the event.
    pub topic: Option<TopicName>,
    /// Type of the event.
    pub kind: Option<String>,
    /// Reason of the dead letter, such as `fatal`.
    pub reason: Option<String>,
    /// Text that the last error must contain.
    pub error: Option<String>,
    /// Earliest time of dead-lettering, in milliseconds of wall time.
    pub since_ms: Option<u64>,
    /// End of the time range (exclusive), in milliseconds of wall time.
    pub until_ms: Option<u64>,
}

impl DeadLetterFilter {
    /// Whether a dead letter matches. `topic` is the id of [`Self::topic`], if that topic exists.
    fn matches(&self, dead_letter: &DeadLetterView, topic: Option<TopicId>) -> bool {
        let is_kind = |kind: &String| {
            let event = only_event(dead_letter.records.clone());
            event.is_some_and(|event: Event| event.kind() == kind)
        };
        (self.topic.is_none() || topic == Some(dead_letter.topic))
            && self.reason.as_ref().is_none_or(|reason| dead_letter.reason.as_str() == reason)
            && self.error.as_ref().is_none_or(|text| dead_letter.message.contains(text))
            && self.since_ms.is_none_or(|since_ms| since_ms <= dead_letter.dead_at_ms)
            && self.until_ms.is_none_or(|until_ms| dead_letter.dead_at_ms < until_ms)
            && self.kind.as_ref().is_none_or(is_kind)
    }

    /// The matching dead letters of a group, by topic and offset.
    fn of<'a>(
        &'a self,
        state: &'a StateMachine,
        group: GroupId,
    ) -> impl Iterator<Item = &'a DeadLetterView> {
        let topic = self.topic.as_ref().and_then(|topic| topic_of(state, group, topic));
        state.dead_letters(group).filter(move |dead_letter| self.matches(dead_letter, topic))
    }
}

impl Admin {
    /// The dead letters of one group, or of all.
    ///
    /// # Errors
    /// If the group does not exist, or the node does not reply.
    pub async fn dead_letters(
        &self,
        group: Option<&GroupName>,
    ) -> Result<Vec<DeadLetterInfo>, FindError> {
        let filter = DeadLetterFilter::default();
        let (dead_letters, _) = self.find_dead_letters(group, filter, None, usize::MAX).await?;
        Ok(dead_letters)
    }

    /// Matching dead letters of one group or of all, at most `n_max`, starting after `behind`.
    ///
    /// # Errors
    /// If the group does not exist, or the node does not reply.
    pub async fn find_dead_letters(
        &self,
        group: Option<&GroupName>,
        filter: DeadLetterFilter,
        behind: Option<(TopicName, EventPosition)>,
        n_max: usize,
    ) -> Result<DeadLetterPage, FindError> {
        let groups = match group {
            Some(name) => vec![self.find_group(name).await?],
            None => self.group_views().await?,
        };
        let query = move |state: &StateMachine| {
            let (mut found, mut n_more) = (Vec::new(), 0);
            for group in groups {
                let behind = behind.as_ref().and_then(|(topic, position)| {
                    Some((topic_of(state, group.id, topic)?, *position))
                });
                let matching = filter.of(state, group.id).map(|it| (locate(it), it));
                let mut matching: Vec<_> = matching.filter(|(at, _)| behind < Some(*at)).collect();
                // In a copy, partitions are interleaved.
                matching.sort_by_key(|(at, _)| *at);
                for (_, dead_letter) in matching {
                    if found.len() < n_max {
                        let original =
                            state.original(group.id, dead_letter.topic, dead_letter.offset);
                        found.push((group.name.clone(), dead_letter.clone(), original.cloned()));
                    } else {
                        n_more += 1;
                    }
                }
            }
            (found, n_more)
        };
        let (found, n_more) = self.node.read_state(query).await?;
        let shown = found.into_iter().filter_map(|(name, dead_letter, original)| {
            self.dead_letter_info(&name, dead_letter, original)
        });
        Ok((shown.collect(), n_more))
    }

    /// One dead letter.
    ///
    /// # Errors
    /// If the dead letter does not exist, or the node does not reply.
    pub async fn dead_letter(
        &self,
        group: &GroupName,
        topic: &TopicName,
        position: EventPosition,
    ) -> Result<DeadLetterInfo, FindError> {
        let (view, dead_letter, original) = self.find_dead_letter(group, topic, position).await?;
        let tried = self.recent_attempts(view.id, dead_letter.topic, dead_letter.offset);
        let info = self.dead_letter_info(&view.name, dead_letter, original);
        let info = info.ok_or_else(|| no_dead_letter(group, topic, position))?;
        Ok(DeadLetterInfo { attempt_history: tried, ..info })
    }

    /// A dead letter with its group, and the original event if it was edited.
    async fn find_dead_letter(
        &self,
        group: &GroupName,
        topic: &TopicName,
        position: EventPosition,
    ) -> Result<(GroupView, DeadLetterView, Option<Bytes>), FindError> {
        let view = self.find_group(group).await?;
        let (id, topic_name) = (view.id, topic.clone());
        // Clones only the matching dead letter: together they can take many MiB.
        let query = move |state: &StateMachine| {
            let topic = topic_of(state, id, &topic_name)?;
            let mut dead_letters = state.dead_letters(id);
            let dead_letter = dead_letters.find(|it| locate(it) == (topic, position))?;
            Some((dead_letter.clone(), state.original(id, topic, dead_letter.offset).cloned()))
        };
        let found = self.node.read_state(query).await?;
        let (dead_letter, original) =
            found.ok_or_else(|| no_dead_letter(group, topic, position))?;
        Ok((view, dead_letter, original))
    }

    /// Replaces the payload for the next redrive. The original is kept; id, type, key, time and
    /// headers do not change.
    ///
    /// # Errors
    /// If the dead letter does not exist, its group's quota is used up, or the command fails.
    pub async fn edit_dead_letter(
        &self,
        group: &GroupName,
        topic: &TopicName,
        position: EventPosition,
        payload: &[u8],
    ) -> Result<DeadLetterInfo, EditError> {
        let (view, dead_letter, original) = self.find_dead_letter(group, topic, position).await?;
        let (id, offset) = (dead_letter.topic, dead_letter.offset);
        let event = only_event(dead_letter.records.clone());
        let event = event.ok_or_else(|| no_dead_letter(group, topic, position))?;
        let event = NewEvent { payload, ..event.as_new() };
        event.check()?;
        let edited = single_event(id, &event);
        let records = edited.to_vec();
        let command = Command::EditDeadLetter { group: view.id, topic: id, offset, records };
        self.node.run(command).await.map_err(FindError::from)?;
        // It may have been redriven since, so the response is built from the earlier read.
        let original = original.unwrap_or_else(|| dead_letter.records.clone());
        let original = (original != edited).then_some(original);
        let tried = self.recent_attempts(view.id, id, offset);
        let info = self.dead_letter_info(
            &view.name,
            DeadLetterView { records: edited, ..dead_letter },
            original,
        );
        let info = info.ok_or_else(|| no_dead_letter(group, topic, position))?;
        Ok(DeadLetterInfo { attempt_history: tried, ..info })
    }

    /// Gives an event up: it becomes a dead letter now, even while it is retried or its handler runs.
    /// Later events of its key go on, once a handler that runs has returned.
    ///
    /// # Errors
    /// If the event does not exist or is settled already, or the command fails.
    pub async fn add_dead_letter(
        &self,
        group: &GroupName,
        topic: &TopicName,
        position: EventPosition,
        reason: &str,
    ) -> Result<DeadLetterInfo, FindError> {
        let view = self.find_group(group).await?;
        let (id, topic_name) = (view.id, topic.clone());
        let no_event =
            || FindError::NotFound { what: format!("event {topic}@{position} of group {group}") };
        let topic_id = self.node.read_state(move |state| topic_of(state, id, &topic_name)).await?;
        let topic_id = topic_id.ok_or_else(no_event)?;
        let offset = self.offset_at(id, topic_id, position).await?.ok_or_else(no_event)?;
        let query = move |state: &StateMachine| {
            // `None` if the event was settled before.
            let attempts = match state.event_state(id, topic_id, offset) {
                EventState::Unknown => return None,
                EventState::Waiting { attempts, .. } => Some(attempts),
                EventState::Acked | EventState::Dead | EventState::Redriven => None,
            };
            Some((attempts, state.redriven(id, topic_id, offset).cloned()))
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
        };
        if attempts.is_some() {
            self.tell_store(&dead_letter).await?;
        }
        let wall_ms = self.node.wall_ms();
        self.node.run(Command::AddDeadLetter { dead_letter, wall_ms, is_forced: true }).await?;
        self.dead_letter(group, topic, position).await
    }

    /// Counts the selected dead letters.
    ///
    /// # Errors
    /// If the group does not exist, or the node does not reply.
    pub async fn count_dead_letters(
        &self,
        group: &GroupName,
        selection: DeadLetterSelection,
    ) -> Result<u32, FindError> {
        let group = self.find_group(group).await?.id;
        let n_selected = self.select(group, selection).await?.len();
        Ok(u32::try_from(n_selected).unwrap_or(u32::MAX))
    }

    /// Delivers dead letters again, starting at attempt 1. Returns their number.
    ///
    /// # Errors
    /// If the group does not exist, or the command fails.
    pub async fn redrive(
        &self,
        group: &GroupName,
        selection: DeadLetterSelection,
    ) -> Result<u32, FindError> {
        let group = self.find_group(group).await?.id;
        let dead_letters = self.select(group, selection).await?;
        match self.node.run(Command::Redrive { group, dead_letters }).await? {
            CommandReply::Redriven(n_dead_letters) => Ok(n_dead_letters),
            _ => Err(CommandError::Unknown.into()),
        }
    }

    /// Deletes dead letters and their payloads permanently. Returns their number.
    ///
    /// # Errors
    /// If the group does not exist, or the command fails.
    pub async fn discard(
        &self,
        group: &GroupName,
        selection: DeadLetterSelection,
    ) -> Result<u32, FindError> {
        let group = self.find_group(group).await?.id;
        let dead_letters = self.select(group, selection).await?;
        match self.node.run(Command::DiscardDeadLetters { group, dead_letters }).await? {
            CommandReply::Discarded(n_dead_letters) => Ok(n_dead_letters),
            _ => Err(CommandError::Unknown.into()),
        }
    }

    /// The events of the selected dead letters.
    async fn select(
        &self,
        group: GroupId,
        selection: DeadLetterSelection,
    ) -> Result<Vec<(TopicId, Offset)>, CallError> {
        let (filter, mut named) = match selection {
            DeadLetterSelection::These(events) => {
                (DeadLetterFilter::default(), Some(self.with_topic_ids(group, events).await?))
            }
            DeadLetterSelection::All => (DeadLetterFilter::default(), None),
            DeadLetterSelection::Where(filter) => (filter, None),
        };
        let matching = move |state: &StateMachine| {
            let is_named = |dead_letter: &&DeadLetterView| {
                named.as_mut().is_none_or(|named| named.remove(&locate(dead_letter)))
            };
            let selection = filter.of(state, group).filter(is_named);
            selection.map(|dead_letter| (dead_letter.topic, dead_letter.offset)).collect()
        };
        self.node.read_state(matching).await
    }

    /// Replaces topic names by ids. Events of unknown topics are left out: none of them is a dead
    /// letter.
    pub(crate) async fn with_topic_ids(
        &self,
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

    fn dead_letter_info(
        &self,
        group: &GroupName,
        dead_letter: DeadLetterView,
        original: Option<Bytes>,
    ) -> Option<DeadLetterInfo> {
        let event = only_event(dead_letter.records.clone())?;
        let original = original.and_then(only_event);
        let position = event.position(dead_letter.offset);
        Some(DeadLetterInfo {
            group: group.to_string(),
            topic: self.reader.topic_text(dead_letter.topic),
            reason: dead_letter.reason.as_str().to_owned(),
            message: dead_letter.message.to_string(),
            attempts: dead_letter.attempts,
            dead_at: time_text(dead_letter.dead_at_ms),
            event: EventInfo::new(position, &event),
            original: original.map(|event| EventInfo::new(position, &event)),
            attempt_history: Vec::new(),
        })
    }
}

/// The topic and position by which users identify a dead letter. An event at a broker can be a dead
/// letter twice, if it was read twice; its position then refers to the older dead letter.
fn locate(dead_letter: &DeadLetterView) -> (TopicId, EventPosition) {
    let &DeadLetterView { topic, offset, .. } = dead_letter;
    let event = only_event(dead_letter.records.clone());
    (topic, event.map_or(offset.into(), |event| event.position(offset)))
}

fn no_dead_letter(group: &GroupName, topic: &TopicName, position: EventPosition) -> FindError {
    FindError::NotFound { what: format!("dead letter {topic}@{position} of group {group}") }
}

#[cfg(test)]
mod tests {
    use tidings_types::layout::command::DeadReason;
    use tidings_types::offset::Offset;

    use super::*;

    /// Each condition alone must exclude a dead letter, and all conditions together must match a
    /// dead letter.
    #[test]
    fn every_condition_must_hold() {
        let dead_letter = DeadLetterView {
            topic: TopicId::new(3),
            offset: Offset::new(7),
            reason: DeadReason::Fatal,
            message: "no such address: x@y".to_owned(),
            attempts: 1,
            dead_at_ms: 500,
            records: Bytes::new(),
        };
        let filter = DeadLetterFilter {
            topic: Some(TopicName::new("users").unwrap()),
            kind: None,
            reason: Some("fatal".to_owned()),
            error: Some("address".to_owned()),
            since_ms: Some(500),
            until_ms: Some(501),
        };
        assert!(filter.matches(&dead_letter, Some(TopicId::new(3))));
        assert!(DeadLetterFilter::default().matches(&dead_letter, None));
        assert!(!filter.matches(&dead_letter, None), "the topic does not exist");
        assert!(!filter.matches(&dead_letter, Some(TopicId::new(4))));
        for other in [
            DeadLetterFilter { kind: Some("a.v1".to_owned()), ..filter.clone() },
            DeadLetterFilter { reason: Some("undecodable".to_owned()), ..filter.clone() },
            DeadLetterFilter { error: Some("inbox".to_owned()), ..filter.clone() },
            DeadLetterFilter { since_ms: Some(501), ..filter.clone() },
            DeadLetterFilter { until_ms: Some(500), ..filter },
        ] {
            assert!(!other.matches(&dead_letter, Some(TopicId::new(3))), "{other:?}");
        }
    }
}
