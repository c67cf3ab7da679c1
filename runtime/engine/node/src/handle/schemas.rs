//! Checks events that come without a Rust type, and new schemas, against the schemas of their topic.

use std::sync::Arc;

use tidings_actors::cluster::NewSchema;
use tidings_actors::error::CallError;
use tidings_actors::time::clock::thread_cpu_time;
use tidings_core::error::PublishError;
use tidings_schema::{Budget, CheckedEvents, RenamedField, TopicRules, find_renamed_field};
use tidings_types::event::NewEvent;
use tidings_types::id::TopicId;
use tidings_types::name::CredentialName;

use crate::handle::NodeHandle;
use crate::handle::parts::ServerParts;

impl ServerParts {
    /// Compares a new schema with those that this node has applied.
    pub(super) async fn find_renamed_field_here(
        &self,
        NewSchema { topic, schema }: &NewSchema,
    ) -> Result<Option<RenamedField>, CallError> {
        let name = topic.clone();
        let types = self.replica.read_state(move |state| {
            let id = state.topics().shown_as(name.as_str()).next()?;
            Some(state.topics().types(id))
        });
        let Some(types) = types.await? else { return Ok(None) };
        let find = || find_renamed_field(topic, &types, schema);
        Ok(self.turns.run(schema.credential.as_ref(), find).await)
    }
}

impl NodeHandle {
    /// Checks events against the schemas and the groups of their topic, and finds at most `n_refused_max`
    /// wrong events. Every event from a request or from a bridge passes here before it is stored.
    ///
    /// A refusal takes into account every schema that was registered before the call, at any node.
    ///
    /// All but the smallest checks run in [turns](crate::credentials::turns) of `credential`, and can be cancelled between them.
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
            self.parts.schemas.note_mistake(topic, mistake.clone(), self.now());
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
        let generation = match self.parts.schemas.get(topic) {
            Ok(rules) => return Ok(rules),
            Err(generation) => generation,
        };
        let types = self.read_state(move |state| state.topics().types(topic)).await;
        let types = types.map_err(|error| match error {
            CallError::Stopped => PublishError::Stopping,
            CallError::NoAnswer { .. } => PublishError::Unavailable,
        })?;
        let rules = Arc::new(TopicRules::new(types, self.parts.schemas.compiled.clone()));
        self.parts.schemas.insert(topic, Arc::clone(&rules), generation);
        Ok(rules)
    }
}
