//! Prepares events for an outbox: their rows, and the schemas against which the relay checks these rows.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tidings_actors::error::{CallError, CommandError};
use tidings_actors::telemetry::spans::PublishSpans;
use tidings_types::layout::command::Command;
use tidings_types::name::TopicName;
use tidings_types::retry::RetryClass;
use tidings_types::schema::{RegisteredSchema, SchemaOwner};
use tokio::sync::OnceCell;
use tokio::time::{sleep, timeout};

use super::{EncodedEvent, PublishError, Publisher, topic_name};
use crate::event::{Event, EventType};
use crate::outbox::OutboxRow;

/// How long the first rows of a type wait for its schema. A transaction must also commit while the nodes are down.
const SCHEMA_WAIT_MAX: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The registration of one type's schema for an outbox.
#[derive(Debug, Default)]
pub(super) struct Announcement {
    first_wait: OnceCell<()>,
    /// Set while the schema renames a field.
    rejection: Mutex<Option<PublishError>>,
}

impl Publisher {
    /// Builds an outbox row. The event is published when you insert the row and commit your transaction. This is for
    /// drivers such as sqlx; with tokio-postgres, use `publish_within` from the `postgres` feature.
    ///
    /// The first call for a type waits up to a second while its schema is registered.
    ///
    /// # Errors
    /// The same errors as [`publish`](Self::publish) for an event that cannot be encoded, exceeds a limit, or renames
    /// a field.
    pub async fn outbox_row<E: Event>(&self, event: &E) -> Result<OutboxRow, PublishError> {
        self.announce(event.type_of()).await?;
        let encoded = EncodedEvent::of(event)?;
        let time_ms = self.wall_ms();
        let id = self.id_or_new(event.chosen_id(), time_ms);
        let new = encoded.event(&id, time_ms);
        new.check().map_err(tidings_core::error::PublishError::from)?;
        let spans = PublishSpans::start(|| E::TOPIC.to_owned(), &[new]);
        Ok(OutboxRow::new(E::TOPIC, &spans.traced_one(&new), false))
    }

    /// Registers the schema of a type before its first row, which the schema of an earlier version might refuse.
    pub(crate) async fn announce(&self, event_type: EventType) -> Result<(), PublishError> {
        let topic = topic_name(event_type.topic, event_type.name)?;
        let announcement = {
            let mut announced = self.announced.lock();
            Arc::clone(announced.entry(event_type.id).or_default())
        };
        let wait = || async {
            let register = self.clone().register(topic, event_type, Arc::clone(&announcement));
            let registering = self.handle.core().spawn(register);
            // After this time, it goes on in the background.
            let _ = timeout(SCHEMA_WAIT_MAX, registering).await;
        };
        announcement.first_wait.get_or_init(wait).await;
        let rejection = announcement.rejection.lock().clone();
        rejection.map_or(Ok(()), Err)
    }

    async fn register(
        self,
        topic: TopicName,
        event_type: EventType,
        announcement: Arc<Announcement>,
    ) {
        while let Err(error) = self.topic_of(&event_type).await {
            let has_stopped = matches!(
                error,
                PublishError::Topic { source: CommandError::Call(CallError::Stopped), .. }
            );
            if matches!(error, PublishError::RenamedField { .. }) {
                // A deploy of the handler can end this.
                *announcement.rejection.lock() = Some(error);
            } else if has_stopped || error.retry() == RetryClass::Never {
                return;
            }
            sleep(RETRY_DELAY).await;
        }
        *announcement.rejection.lock() = None;
        // `topic_of` has started a registration that retries and reports errors. This equal one tells when it is done.
        let Some(json) = (event_type.schema)() else { return };
        let owner = SchemaOwner::Publisher(self.source.to_string());
        let schema = RegisteredSchema::new(event_type.name.to_owned(), owner, json.into());
        let _ = self.handle.run(Command::RegisterSchema { topic, schema }).await;
    }
}
