//! Retrying events: list them, and retry them now.

use std::collections::BTreeSet;

use tidings_actors::error::{CallError, CommandError};
use tidings_api::RetryingEventInfo;
use tidings_state_machine::{RetryingEventView, StateMachine};
use tidings_types::effect::CommandReply;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::command::Command;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::{EventPosition, TopicOffset};

use crate::admin::first_and_count;
use crate::error::FindError;
use crate::groups::Groups;

/// Events that one command retries. A million failing events do not fit into one entry.
const COMMAND_EVENTS_MAX: usize = 20_000;

/// Selects retrying events of one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RetrySelection {
    /// All retrying events, including the events of paused keys.
    All,
    /// These events.
    These(Vec<(TopicName, EventPosition)>),
}

impl Groups<'_> {
    /// The retrying events of a group, including paused events, by topic and offset. Returns at
    /// most `max` of them and their total number.
    ///
    /// # Errors
    /// If the group does not exist, or the node does not reply.
    pub async fn retrying(
        self,
        group: &GroupName,
        max: usize,
    ) -> Result<(Vec<RetryingEventInfo>, usize), FindError> {
        let group = self.find(group).await?.id;
        let query =
            move |state: &StateMachine| first_and_count(state.subscriptions().failing(group), max);
        let (failing, n_all) = self.node.read_state(query).await?;
        let mut events = Vec::with_capacity(failing.len());
        for view in failing {
            events.push(self.retrying_event_info(group, view).await?);
        }
        Ok((events, n_all))
    }

    /// Retries events now, including the events of paused keys. Each gets one more attempt. Returns
    /// their number.
    ///
    /// # Errors
    /// If the group does not exist, or the command fails.
    pub async fn retry_now(
        self,
        group: &GroupName,
        which: RetrySelection,
    ) -> Result<u32, FindError> {
        let group = self.find(group).await?.id;
        let events = match which {
            RetrySelection::These(events) => {
                self.retrying_at(
                    group,
                    self.admin.dead_letters().with_topic_ids(group, events).await?,
                )
                .await?
            }
            RetrySelection::All => self.retrying_offsets(group).await?,
        };
        let mut n_retried = 0;
        for events in events.chunks(COMMAND_EVENTS_MAX) {
            match self.node.run(Command::RetryNow { group, events: events.to_vec() }).await? {
                CommandReply::Retried(n_events) => n_retried += n_events,
                _ => return Err(CommandError::Unknown.into()),
            }
        }
        Ok(n_retried)
    }

    async fn retrying_offsets(self, group: GroupId) -> Result<Vec<TopicOffset>, CallError> {
        let offset_of = |view: RetryingEventView| TopicOffset::new(view.topic, view.offset);
        self.node
            .read_state(move |state| state.subscriptions().failing(group).map(offset_of).collect())
            .await
    }

    /// The log offsets of the retrying events at these positions.
    async fn retrying_at(
        self,
        group: GroupId,
        positions: BTreeSet<(TopicId, EventPosition)>,
    ) -> Result<Vec<TopicOffset>, FindError> {
        let topics: BTreeSet<_> = positions.iter().map(|(topic, _)| *topic).collect();
        let mut found = Vec::new();
        for TopicOffset { topic, offset } in self.retrying_offsets(group).await? {
            if !topics.contains(&topic) {
                continue;
            }
            if let Some((position, _)) = self.reader.identify(group, topic, offset).await?
                && positions.contains(&(topic, position))
            {
                found.push(TopicOffset { topic, offset });
            }
        }
        Ok(found)
    }

    async fn retrying_event_info(
        self,
        group: GroupId,
        view: RetryingEventView,
    ) -> Result<RetryingEventInfo, FindError> {
        let topic = self.reader.topic_text(view.topic);
        let missing = || FindError::NotFound { what: format!("a retrying event of {topic}") };
        let (position, id) =
            self.reader.identify(group, view.topic, view.offset).await?.ok_or_else(missing)?;
        Ok(RetryingEventInfo {
            topic,
            partition: position.partition,
            offset: position.offset.get(),
            id,
            failed_attempts: view.attempts,
            uncounted_attempts: view.n_uncounted,
            next_attempt_at: view.next.due_ms().map(|at_ms| self.admin.time_text_of(at_ms)),
            message: view.message,
        })
    }
}
