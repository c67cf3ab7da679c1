//! Cancels scheduled events. An id belongs to a topic and a source, so an id of several is refused.

use std::collections::BTreeMap;

use tidings_actors::cluster::Cancelled;
use tidings_actors::error::CommandError;
use tidings_api::AuditRecord;
use tidings_node::error::ReadError;
use tidings_node::handle::cell_calls::CELL_CALL_TIMEOUT;
use tidings_node_core::task::scheduled::{EventOwner, ScheduledId};
use tidings_state_machine::StateMachine;
use tidings_store::Store;
use tidings_types::effect::CommandReply;
use tidings_types::id::TopicId;
use tidings_types::layout::headers::SOURCE;
use tidings_types::layout::records::only_event;
use tidings_types::layout::scheduled::{ScheduleKey, ScheduledRef};
use tidings_types::leader_request::LeaderRequest;
use tidings_types::name::{CredentialName, TopicName};
use tidings_types::store::Table;

use crate::admin::unreadable;
use crate::error::FindError;
use crate::events::Events;
use crate::rpcs::cells::{CancelSelected, ScheduledSelection};

/// Events with the same id that are read for one request.
const READ_EVENTS_MAX: usize = 1_000;
/// Topics and sources that an error names.
const NAMED_MAX: usize = 5;

impl Events<'_> {
    /// Cancels the scheduled events with this id. `topic` and `source` select among
    /// equal ids. The source of an event without that header is empty.
    ///
    /// # Errors
    /// [`FindError::Ambiguous`] if events of several topics or sources match; nothing is cancelled then.
    /// Also if the topic does not exist, the store cannot be read, or the command fails.
    pub async fn cancel_scheduled(
        self,
        id: &str,
        topic: Option<&TopicName>,
        source: Option<&str>,
    ) -> Result<Cancelled, FindError> {
        let selection = ScheduledSelection {
            id: id.to_owned(),
            topic: topic.cloned(),
            source: source.map(str::to_owned),
            credential: None,
        };
        self.cancel_selected(selection, None).await
    }

    /// As [`Self::cancel_scheduled`]. An event waits in the cell that has got it, so if this cell has none, the other
    /// cells are asked, and store the `audit` record too.
    ///
    /// # Errors
    /// As [`Self::cancel_scheduled`]. Also if no event is found, and a cell does not answer.
    pub async fn cancel_selected(
        self,
        selection: ScheduledSelection,
        audit: Option<AuditRecord>,
    ) -> Result<Cancelled, FindError> {
        let here = self.cancel_scheduled_here(&selection).await?;
        let may_be_elsewhere = match &selection.topic {
            Some(topic) => self.node.is_shared_topic(topic.as_str()),
            None => self.node.cell_number() > 0,
        };
        if here.count > 0 || !may_be_elsewhere {
            return Ok(here);
        }
        let rpc = CancelSelected { selection, audit };
        let cells = self.node.other_cells().await?;
        let answers = self.node.call_cells(&cells, &rpc, CELL_CALL_TIMEOUT).await;
        let mut results: Vec<_> = answers.into_values().map(|it| it?).collect();
        results.push(Ok(here));
        Cancelled::combine(results)
    }

    /// Flushes the outboxes first, because the caller may have just committed the event to one.
    pub(crate) async fn cancel_scheduled_here(
        self,
        selection: &ScheduledSelection,
    ) -> Result<Cancelled, FindError> {
        let is_flushed = self.node.flush_outboxes().await;
        let n_stored = match self.cancel_stored_scheduled(selection).await {
            // The first row of a topic creates it.
            Err(FindError::NotFound { .. }) if !is_flushed => 0,
            other => other?,
        };
        Ok(Cancelled::of_scheduled(n_stored).with_outbox_behind(!is_flushed))
    }

    async fn cancel_stored_scheduled(
        self,
        selection: &ScheduledSelection,
    ) -> Result<u32, FindError> {
        let ScheduledSelection { id, topic, source, credential } = selection.clone();
        self.node.catch_up().await?;
        let only = match &topic {
            Some(name) => Some(self.admin.topics().find(name).await?.id),
            None => None,
        };
        let name = credential.clone();
        let wanted = id.clone();
        let searches =
            self.node.read_state(move |state| plan(state, name.as_ref(), only, &wanted)).await?;
        let mut found = self.reader.read_store(move |store| find(store, &searches)).await?;
        found.retain(|(_, of), _| source.as_ref().is_none_or(|source| source == of));
        if found.len() > 1 {
            let text = |(topic, source): &(TopicId, String)| {
                format!("topic {} with source {source:?}", self.reader.topic_text(*topic))
            };
            let matches = found.keys().take(NAMED_MAX).map(text).collect();
            return Err(FindError::Ambiguous { what: format!("scheduled event {id}"), matches });
        }
        let Some(((topic, _), keys)) = found.pop_first() else { return Ok(0) };
        // The leader does not read sources, so it gets the events of one source by their keys.
        let keys = if source.is_some() { keys.into_iter().map(Some).collect() } else { vec![None] };
        let mut n_cancelled = 0;
        for key in keys {
            let credential = credential.clone();
            let cancel = LeaderRequest::CancelScheduled { topic, id: id.clone(), key, credential };
            match self.node.run(cancel).await {
                Ok(CommandReply::Discarded(n_events)) => n_cancelled += n_events,
                Err(error) if n_cancelled == 0 => return Err(error.into()),
                _ => return Err(CommandError::Unknown.into()),
            }
        }
        Ok(n_cancelled)
    }
}

/// One search for each topic that can have the event. A credential that has just been revoked finds nothing.
fn plan(
    state: &StateMachine,
    credential: Option<&CredentialName>,
    only: Option<TopicId>,
    id: &str,
) -> Vec<ScheduledId> {
    let may_cancel = |topic: TopicId| {
        let Some(name) = credential else { return true };
        let found = state.credential(name).zip(state.topic_name(topic));
        found.is_some_and(|(credential, topic)| credential.permissions.may_publish(topic))
    };
    let owner = credential.and_then(|name| EventOwner::find(state, name));
    let topics = state.scheduled().topics().keys().copied();
    topics
        .filter(|&topic| only.is_none_or(|only| only == topic) && may_cancel(topic))
        .map(|topic| ScheduledId {
            owner: owner.clone(),
            ..ScheduledId::new(topic, id.to_owned(), None)
        })
        .collect()
}

/// The keys of the events that the searches find, by topic and source.
fn find(
    store: &Store,
    searches: &[ScheduledId],
) -> Result<BTreeMap<(TopicId, String), Vec<ScheduleKey>>, ReadError> {
    let mut found = BTreeMap::<_, Vec<_>>::new();
    let mut n_left = READ_EVENTS_MAX;
    for search in searches {
        let topic = search.topic;
        // Each topic gives at least one event, so that no ambiguity between topics is overlooked.
        let events = search.find(store, n_left.max(1));
        for ScheduledRef { key, .. } in events.map_err(unreadable)? {
            n_left = n_left.saturating_sub(1);
            let rows =
                store.get(Table::Scheduled(topic), &[key.encode()]).map_err(unreadable)?.value;
            for event in rows.into_iter().flatten().filter_map(only_event) {
                let source = event.header(SOURCE).unwrap_or_default().to_owned();
                found.entry((topic, source)).or_default().push(key);
            }
        }
    }
    Ok(found)
}
