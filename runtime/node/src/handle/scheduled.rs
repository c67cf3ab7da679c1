//! Scheduled events: list them, and cancel them.

use tidings_replica::Replica;
use tidings_types::effect::CommandReply;
use tidings_types::id::TopicId;
use tidings_types::layout::command::Command;
use tidings_types::layout::records::Event;
use tidings_types::name::TopicName;
use tidings_types::offset::Offset;

use crate::api::{EventInfo, ScheduledEventInfo, time_text};
use crate::error::{CommandError, FindError, ReadError};
use crate::handle::{NodeHandle, first_and_count};

impl NodeHandle {
    /// The events that are appended to their topic later, the next event first. Returns at most
    /// `max` of them and their total number.
    ///
    /// # Errors
    /// If the topic does not exist, the node does not reply, or the log cannot be read.
    pub async fn scheduled(
        &self,
        topic: Option<&TopicName>,
        max: usize,
    ) -> Result<(Vec<ScheduledEventInfo>, usize), FindError> {
        let topic = match topic {
            Some(name) => Some(self.find_topic(name).await?.1),
            None => None,
        };
        let query = move |core: &Replica| {
            let is_wanted = |of: TopicId| topic.is_none_or(|topic| topic == of);
            let wanted = core.state().scheduled().filter(|(_, event)| is_wanted(event.topic));
            first_and_count(wanted.map(|(offset, event)| (offset, event.topic)), max)
        };
        let (shown, n_all) = self.inspect(query).await?;
        let mut events = Vec::with_capacity(shown.len());
        for (offset, topic) in shown {
            match self.event_at(TopicId::SCHEDULED, offset).await {
                Ok(event) => events.extend(event.map(|event| self.scheduled_info(topic, &event))),
                // Published or written again in the meantime, and then purged.
                Err(ReadError::BelowStart { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok((events, n_all))
    }

    /// Cancels the scheduled events with this id. Returns their number.
    ///
    /// # Errors
    /// If the command fails.
    pub async fn cancel_scheduled(&self, id: String) -> Result<u32, CommandError> {
        match self.run(Command::CancelScheduled { ids: vec![id] }).await? {
            CommandReply::Discarded(n_events) => Ok(n_events),
            _ => Err(CommandError::Unknown),
        }
    }

    fn scheduled_info(&self, topic: TopicId, event: &Event) -> ScheduledEventInfo {
        let EventInfo { id, kind, key, data, data_base64, headers, .. } =
            EventInfo::new(Offset::ZERO, event);
        let (topic, deliver_at) = (self.topic_text(topic), time_text(event.time_ms));
        ScheduledEventInfo { deliver_at, topic, id, kind, key, data, data_base64, headers }
    }
}
