//! The copies in the log, from one start of a service to the next.
//!
//! Only the position at the broker counts, so copies are skipped at each start and made again. The new
//! copy of an event inherits the crashes that were counted for the old copy. Otherwise, an event that
//! crashes the process would never become a dead letter.

use std::collections::BTreeMap;

use tidings_actors::error::{CallError, CommandError};
use tidings_core::error::PublishError;
use tidings_node::handle::NodeHandle;
use tidings_types::event::NewEvent;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::command::{Command, PoisonEvent, ReplayEmits};
use tidings_types::layout::dead_letter::DeadLetterCount;
use tidings_types::layout::headers::Origin;
use tidings_types::offset::EventPosition;
use tokio::sync::Mutex;

/// Skips and appends the copies of one group.
#[derive(Debug, Default)]
pub(crate) struct Copies {
    /// The possible poison events among the skipped copies, by their position at the broker.
    poison_events: Mutex<BTreeMap<(TopicId, EventPosition), PoisonEvent>>,
}

impl Copies {
    /// Settles the copies that the previous start has left, because these events are copied again.
    pub(super) async fn skip(&self, node: &NodeHandle, group: GroupId) -> Result<(), CommandError> {
        self.remember_poison_events(node, group).await?;
        let topics = node.read_state(move |state| {
            let subscriptions = state.groups().all().filter(|it| it.id == group);
            let subscriptions = subscriptions.flat_map(|it| it.subscriptions);
            subscriptions.filter_map(|it| state.topic(it.topic)).collect::<Vec<_>>()
        });
        for topic in topics.await? {
            if topic.name.is_copy() {
                let to = topic.end;
                let dead_letters = DeadLetterCount::default();
                node.run(Command::Seek {
                    group,
                    topic: topic.id,
                    to,
                    dead_letters,
                    keeps_state: false,
                    emits: ReplayEmits::Again,
                })
                .await?;
            }
        }
        Ok(())
    }

    async fn remember_poison_events(
        &self,
        node: &NodeHandle,
        group: GroupId,
    ) -> Result<(), CallError> {
        node.wait_for_crash_report().await;
        let snapshots = node.read_state(|state| state.groups().snapshots()).await?;
        let Some(snapshot) = snapshots.into_iter().find(|it| it.group == group) else {
            return Ok(());
        };
        for poison_event in snapshot.poison_events {
            let PoisonEvent { topic, offset, .. } = poison_event;
            // If the copy cannot be read, counting starts again.
            let event = node.reader().event_at(topic, offset).await.ok().flatten();
            if let Some(Origin { position, .. }) = event.and_then(|event| event.origin()) {
                self.poison_events.lock().await.insert((topic, position), poison_event);
            }
        }
        Ok(())
    }

    /// Appends copies to their topic, and returns their positions in the log. `origins` has the origin of
    /// each copy.
    pub(super) async fn append(
        &self,
        node: &NodeHandle,
        topic: TopicId,
        copies: &[NewEvent<'_>],
        origins: &[Origin],
    ) -> Result<Vec<EventPosition>, PublishError> {
        // Copies are read again on purpose, so they never count as duplicates.
        let append = async || -> Result<Vec<_>, PublishError> {
            let stored = node.publisher().publish_all(topic, copies, &[]).await?;
            Ok(stored.into_iter().map(|event| event.position).collect())
        };
        let poison_events = self.poison_events.lock().await;
        let poison_event_of =
            |origin: &Origin| poison_events.get(&(topic, origin.position)).copied();
        let Some(PoisonEvent { group, .. }) = origins.iter().find_map(poison_event_of) else {
            drop(poison_events);
            return append().await;
        };
        // No copy may be delivered before its crashes are known. The lock keeps other partitions
        // from ending the hold early.
        let _hold = node.control().hold_delivery(group);
        let stored = append().await?;
        let mut events = Vec::new();
        for (origin, &EventPosition { offset, .. }) in origins.iter().zip(&stored) {
            let Some(old) = poison_event_of(origin) else { continue };
            let crash = |n_crashes| PoisonEvent { offset, n_crashes, ..old };
            events.extend((0..old.n_crashes).map(crash));
        }
        // The copies are stored already, so the error must not say that they were refused.
        node.run(Command::ReportCrash { events, may_be_late: true, client: None })
            .await
            .map_err(|_| PublishError::Unknown)?;
        Ok(stored)
    }
}
