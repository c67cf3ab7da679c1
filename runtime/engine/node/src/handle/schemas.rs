//! Registers the schemas of Rust types, and checks events that come without a Rust type.

use std::sync::Arc;
use std::time::Duration;

use tidings_core::error::PublishError;
use tidings_schema::{Budget, CheckedEvents, TopicRules};
use tidings_types::event::NewEvent;
use tidings_types::id::TopicId;
use tidings_types::layout::command::Command;
use tidings_types::name::{CredentialName, TopicName};
use tidings_types::schema::{RegisteredSchema, SchemaOwner};
use tokio::time::sleep;
use tracing::warn;

use crate::error::{CallError, CommandError};
use crate::handle::NodeHandle;
use crate::time::clock::thread_cpu_time;

const REGISTER_RETRY_DELAY: Duration = Duration::from_secs(1);

impl NodeHandle {
    /// Checks events against the schemas and the groups of their topic, and finds at most `n_refused_max`
    /// wrong events. Every event from a request or from a bridge passes here before it is stored.
    ///
    /// A refusal takes into account every schema that was registered before the call, at any node.
    ///
    /// All but the smallest checks run in [turns](crate::shared::turns) of `credential`, and can be cancelled between them.
    ///
    /// # Panics
    /// In an instance, which has no replicated state.
    ///
    /// # Errors
    /// If the node has stopped, or needs the leader and does not reach it.
    pub async fn check_events(
        &self,
        topic: TopicId,
        events: &[NewEvent<'_>],
        n_refused_max: usize,
        credential: Option<&CredentialName>,
    ) -> Result<CheckedEvents, PublishError> {
        let rules = self.rules(topic).await?;
        let mut checked = self.check_in_turns(&rules, events, n_refused_max, credential).await;
        if !checked.refused.is_empty() {
            self.catch_up().await.map_err(|_| PublishError::Unavailable)?;
            let newest = self.rules(topic).await?;
            if !Arc::ptr_eq(&rules, &newest) {
                checked = self.check_in_turns(&newest, events, n_refused_max, credential).await;
            }
        }
        for mistake in checked.unhandled.iter().filter(|it| it.is_likely_mistake) {
            self.shared.schemas.note_mistake(topic, mistake.clone(), self.now());
        }
        Ok(checked)
    }

    /// The keys that [`NodeHandle::check_events`] takes from the payloads, by the index of their event. It is for
    /// events that are not being published, so it reports no mistakes.
    ///
    /// # Errors
    /// If the node has stopped or does not answer.
    pub async fn keys_from_payloads(
        &self,
        topic: TopicId,
        events: &[NewEvent<'_>],
    ) -> Result<Vec<(usize, String)>, PublishError> {
        let rules = self.rules(topic).await?;
        Ok(self.check_in_turns(&rules, events, usize::MAX, None).await.keys)
    }

    /// Registers the schema of a type that `publisher` publishes, once in this process. It does not wait, so that
    /// no event waits for its schema.
    pub fn offer_schema(
        &self,
        topic: TopicId,
        name: TopicName,
        event_type: &'static str,
        schema: fn() -> Option<String>,
        publisher: &str,
    ) {
        let owner = SchemaOwner::Publisher(publisher.to_owned());
        let is_first = self.shared.schemas.offer(topic, event_type, owner.clone());
        let Some(json) = is_first.then(schema).flatten() else { return };
        let schema = RegisteredSchema::new(event_type.to_owned(), owner, json.into());
        let node = self.clone();
        self.core().spawn(async move {
            while let Err(error) = node.register_schema(name.clone(), schema.clone()).await
                && error != CommandError::Call(CallError::Stopped)
            {
                sleep(REGISTER_RETRY_DELAY).await;
            }
        });
    }

    /// Registers a schema for a topic. A refusal is only reported: a service that does not run is worse than an event
    /// that is not checked. A schema that accepts everything then takes its place, because earlier versions may refuse
    /// the events of the new code.
    pub(crate) async fn register_schema(
        &self,
        topic: TopicName,
        schema: RegisteredSchema,
    ) -> Result<(), CommandError> {
        let subject = format!("{} of the {}", schema.event_type, schema.owner);
        let register =
            |schema| self.commands.run(Command::RegisterSchema { topic: topic.clone(), schema });
        match register(schema.clone()).await {
            Err(CommandError::Refused(refused)) => {
                warn!(schema = subject, %refused, "schema was not registered");
                let message = format!("{subject} was not registered: {refused}");
                self.shared.schemas.note_refusal(message.clone());
                self.shared.note_error(message);
                match register(RegisteredSchema { json: "true".into(), ..schema }).await {
                    Err(CommandError::Refused(_)) => Ok(()),
                    result => result.map(drop),
                }
            }
            result => result.map(drop),
        }
    }

    async fn check_in_turns(
        &self,
        rules: &TopicRules,
        events: &[NewEvent<'_>],
        n_refused_max: usize,
        credential: Option<&CredentialName>,
    ) -> CheckedEvents {
        let mut checked = CheckedEvents::default();
        let mut is_done = rules.check(events, n_refused_max, &mut checked, Budget::Brief);
        while !is_done {
            let slice =
                || rules.check(events, n_refused_max, &mut checked, Budget::Slice(thread_cpu_time));
            is_done = self.turns().run(credential, slice).await;
        }
        checked
    }

    async fn rules(&self, topic: TopicId) -> Result<Arc<TopicRules>, PublishError> {
        let generation = match self.shared.schemas.get(topic) {
            Ok(rules) => return Ok(rules),
            Err(generation) => generation,
        };
        let types = self.read_state(move |state| state.topic_types(topic)).await;
        let types = types.map_err(|error| match error {
            CallError::Stopped => PublishError::Stopping,
            CallError::NoAnswer { .. } => PublishError::Unavailable,
        })?;
        let rules = Arc::new(TopicRules::new(types, self.shared.schemas.compiled.clone()));
        self.shared.schemas.insert(topic, Arc::clone(&rules), generation);
        Ok(rules)
    }
}
