//! Registers the schemas of the Rust types that this process publishes or handles.

use std::sync::Arc;
use std::time::Duration;

use tidings_types::id::TopicId;
use tidings_types::layout::command::Command;
use tidings_types::name::TopicName;
use tidings_types::schema::{RegisteredSchema, SchemaOwner};
use tokio::time::sleep;
use tracing::warn;

use crate::catalog::registrations::Offer;
use crate::cluster::NewSchema;
use crate::error::{CallError, CommandError, SchemaError};
use crate::process::ProcessHandle;

const REGISTER_RETRY_DELAY: Duration = Duration::from_secs(1);

impl ProcessHandle {
    /// Registers the schema of a type that `publisher` publishes, once in this process. It waits only for the
    /// [check](Self::check_schema), so that no event waits for its schema's commit.
    ///
    /// # Errors
    /// If the check fails. The next call repeats it.
    pub async fn offer_schema(
        &self,
        topic: TopicId,
        name: TopicName,
        event_type: &'static str,
        schema: fn() -> Option<String>,
        publisher: &str,
    ) -> Result<(), SchemaError> {
        let owner = SchemaOwner::Publisher(publisher.to_owned());
        let offer = Offer { topic, event_type, owner: owner.clone() };
        let registrations = &self.catalog().schemas;
        if registrations.is_offered(&offer) {
            return Ok(());
        }
        let _checking = registrations.checking.lock().await;
        if registrations.is_offered(&offer) {
            return Ok(());
        }
        let Some(json) = schema() else { return Ok(()) };
        let schema = RegisteredSchema::new(event_type.to_owned(), owner, json.into());
        self.check_schema(&name, &schema).await?;
        registrations.note_offer(offer);
        let process = self.clone();
        self.core().spawn(async move {
            while let Err(error) = process.register_schema(name.clone(), schema.clone()).await
                && error != CommandError::Call(CallError::Stopped)
            {
                sleep(REGISTER_RETRY_DELAY).await;
            }
        });
        Ok(())
    }

    /// Checks that a schema renames no optional field.
    ///
    /// # Errors
    /// If it does, or if the process has stopped or does not reach the leader.
    pub async fn check_schema(
        &self,
        topic: &TopicName,
        schema: &RegisteredSchema,
    ) -> Result<(), SchemaError> {
        let cluster = Arc::clone(self.cluster());
        let new = NewSchema { topic: topic.clone(), schema: schema.clone() };
        // A node blocks a thread for the comparison, which the caller's runtime may not allow.
        let finding = self.core().spawn(async move { cluster.find_renamed_field(new).await });
        match finding.await.map_err(|_| CommandError::Call(CallError::Stopped))?? {
            Some(field) => Err(SchemaError::RenamedField(field)),
            None => Ok(()),
        }
    }

    /// Registers a schema for a topic. A refusal is only reported: a service that does not run is worse than an event
    /// that is not checked. A schema that accepts everything then takes its place, because earlier versions may refuse
    /// the events of the new code.
    ///
    /// # Errors
    /// If the process has stopped, or does not reach the leader.
    pub async fn register_schema(
        &self,
        topic: TopicName,
        schema: RegisteredSchema,
    ) -> Result<(), CommandError> {
        let subject = format!("{} of the {}", schema.event_type, schema.owner);
        let register =
            |schema| self.pubsub().run(Command::RegisterSchema { topic: topic.clone(), schema });
        match register(schema.clone()).await {
            Err(CommandError::Refused(refused)) => {
                warn!(schema = subject, %refused, "schema was not registered");
                let message = format!("{subject} was not registered: {refused}");
                self.catalog().schemas.note_refusal(message.clone());
                self.condition().note_error(message);
                match register(RegisteredSchema { json: "true".into(), ..schema }).await {
                    Err(CommandError::Refused(_)) => Ok(()),
                    result => result.map(drop),
                }
            }
            result => result.map(drop),
        }
    }
}
