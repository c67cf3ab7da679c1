//! Local copies of the events at a broker.
//!
//! They are skipped at each start, and made again. The new copy of an event inherits the crashes
//! that were counted for the old copy. Otherwise, an event that crashes the process would never
//! become a dead letter.

use std::sync::Arc;

use tidings_core::error::PublishError;
use tidings_core::worker_batches::{Delivery, FinalError};
use tidings_state::{GroupView, StateMachine};
use tidings_types::event::NewEvent;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::command::{Command, DeadLetter, PoisonEvent};
use tidings_types::layout::records::only_event;
use tidings_types::offset::EventPosition;

use crate::broker_dead_letter::dead_letter;
use crate::broker_topics::CopiedFrom;
use crate::error::{CallError, CommandError};
use crate::handle::NodeHandle;

impl NodeHandle {
    /// Settles the copies that the last process has left for a group, because these events are
    /// copied again.
    pub(crate) async fn skip_copies(&self, group: GroupId) -> Result<(), CommandError> {
        self.remember_poison_events(group).await?;
        let query = move |state: &StateMachine| {
            let of_group = |view: GroupView| (view.id == group).then_some(view.subscriptions);
            let subscriptions = state.groups().find_map(of_group).unwrap_or_default();
            let topics = subscriptions.into_iter().filter_map(|it| state.topic(it.topic));
            topics.filter(|topic| topic.name.copied().is_some()).collect::<Vec<_>>()
        };
        for topic in self.read_state(query).await? {
            self.run(Command::Seek { group, topic: topic.id, to: topic.end }).await?;
        }
        Ok(())
    }

    async fn remember_poison_events(&self, group: GroupId) -> Result<(), CallError> {
        self.shared.wait_for_crash_report().await;
        let snapshots = self.read_state(|state| state.group_snapshots()).await?;
        let Some(snapshot) = snapshots.into_iter().find(|it| it.group == group) else {
            return Ok(());
        };
        for (topic, offset, n_crashes) in snapshot.poison_events {
            // If the copy cannot be read, counting starts again.
            let event = self.reader().event_at(topic, offset).await.ok().flatten();
            if let Some(CopiedFrom { position, .. }) = event.as_ref().and_then(CopiedFrom::of) {
                let poison_event = PoisonEvent { group, topic, offset, n_crashes };
                self.shared
                    .broker_poison_events
                    .lock()
                    .await
                    .insert((topic, position), poison_event);
            }
        }
        Ok(())
    }

    /// Appends copies to their topic. `from` says where the broker has each of them.
    ///
    /// # Errors
    /// As for [`RawPublisher::publish_all`](crate::publish::RawPublisher::publish_all).
    pub async fn store_copies(
        &self,
        topic: TopicId,
        copies: &[NewEvent<'_>],
        from: &[CopiedFrom],
    ) -> Result<Vec<EventPosition>, PublishError> {
        let poison_events = self.shared.broker_poison_events.lock().await;
        let poison_event_of =
            |from: &CopiedFrom| poison_events.get(&(topic, from.position)).copied();
        let Some(PoisonEvent { group, .. }) = from.iter().find_map(poison_event_of) else {
            drop(poison_events);
            return self.publisher.publish_all(topic, copies).await;
        };
        // No copy may be delivered before its crashes are known. The lock keeps other partitions
        // from ending the suspension early.
        let _suspension = self.control().suspend_delivery(group);
        let stored = self.publisher.publish_all(topic, copies).await?;
        let mut events = Vec::new();
        for (from, &EventPosition { offset, .. }) in from.iter().zip(&stored) {
            let Some(old) = poison_event_of(from) else { continue };
            events.extend((0..old.n_crashes).map(|n_crashes| PoisonEvent {
                offset,
                n_crashes,
                ..old
            }));
        }
        // The copies are stored already, so the error must not say that they were refused.
        self.run(Command::ReportCrash { events }).await.map_err(|_| PublishError::Unknown)?;
        Ok(stored)
    }

    /// Before an operator gives up a copy, publishes its dead letter for the broker, as a worker would.
    /// Does nothing for other events.
    ///
    /// # Errors
    /// If the dead letter was not published, or the result is unknown.
    pub async fn send_to_broker(&self, forced: &DeadLetter) -> Result<(), CommandError> {
        let &DeadLetter { topic, offset, epoch, reason, attempts, .. } = forced;
        let target = self.shared.topics.name(topic).and_then(|name| name.dead_letter_topic());
        let event = only_event(forced.records.clone().into());
        let copied = event.as_ref().and_then(CopiedFrom::of);
        let (Some(target), Some(event), Some(copied)) = (target, event, copied) else {
            return Ok(());
        };
        let target = self.publisher.topic(&target).await?;
        let given_up = Some(Arc::new(FinalError { reason, message: forced.message.clone() }));
        let attempt = attempts + 1;
        let delivery = Delivery {
            topic,
            offset,
            epoch,
            attempt,
            n_uncounted: 0,
            failing_for: std::time::Duration::ZERO,
            n_crashes: 0,
            given_up,
            event,
        };
        let event = dead_letter(&self.publisher, &delivery, copied, 0).and_then(only_event);
        let event = event.ok_or(CommandError::NotProposed)?;
        let published = self.publisher.publish(target, &event.as_new()).await;
        published.map_err(|error| match error {
            PublishError::Unknown => CommandError::Unknown,
            PublishError::Refused(refused) => refused.into(),
            PublishError::Stopping => CallError::Stopped.into(),
            _ => CommandError::NotProposed,
        })?;
        self.shared.sources.iter().for_each(|source| source.dead_lettered(copied));
        Ok(())
    }
}
