//! Takes a cancellation to the cell that handles its events.
//!
//! It goes through the channel of the partition whenever events of this cell do, so it comes after them.

use std::sync::Arc;

use tidings_actors::cluster::{
    CancelError, CancelRequest, CancelScheduled, CancelTarget, Cancelled,
};
use tidings_actors::error::CommandError;
use tidings_state_machine::StateMachine;
use tidings_types::cell::Channel;
use tidings_types::effect::{CommandReply, Refused};
use tidings_types::layout::records::Event;
use tidings_types::leader_request::LeaderRequest;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::Offset;

use super::{ReadTopic, Scope};
use crate::error::ReadError;
use crate::handle::NodeHandle;
use crate::handle::cell_calls::CellCall;
use crate::handle::cell_rpcs::{Barrier, ForwardedCancel, NamedEvent};
use crate::handle::parts::ServerParts;

impl ServerParts {
    /// Cancels the events of a key: those of this cell's own topics here, and the others at the owner of the key.
    pub(super) async fn cancel_key_at_owner(
        &self,
        request: &CancelRequest,
        mut scope: Scope,
        key: &str,
    ) -> Result<Cancelled, CancelError> {
        if !scope.topics.iter().any(|topic| topic.is_at_owner) {
            return self.cancel_key(request, &scope, key).await;
        }
        let Some(partition) = self.indirect_partition(key).await? else {
            let result = self.cancel_key(request, &scope, key).await;
            return self.indirect_partition(key).await?.map_or(result, |it| Err(has_moved(it)));
        };
        let at_owner = scope.topics.extract_if(.., |topic| topic.is_at_owner);
        let rpc = self.forwarded(request, at_owner.map(|topic| topic.name).collect(), None);
        let mut result = match (&request.target, self.cancel_key(request, &scope, key).await) {
            (CancelTarget::Run { .. }, Err(CancelError::NotFound { .. })) => Cancelled::default(),
            (CancelTarget::Run { .. }, result) => return result,
            (_, result) => result?,
        };
        result.merge(self.call_owner(partition, &rpc).await?);
        Ok(result)
    }

    /// Cancels the event at a position of this cell, wherever it is handled.
    pub(super) async fn cancel_at_owner(
        &self,
        request: &CancelRequest,
        scope: &Scope,
        topic: &ReadTopic,
        offset: Offset,
    ) -> Result<Cancelled, CancelError> {
        let stored = match &topic.cell_filter {
            Some(_) => match self.reader().stored_event_at(topic.span.topic, offset).await {
                Err(ReadError::BelowStart { .. }) => None,
                read => read.map_err(CancelError::unfinished)?,
            },
            None => None,
        };
        let Some(stored) = stored else {
            return self.cancel_at(request, scope, topic, offset).await;
        };
        let mut foreign =
            self.name_if_foreign(stored.clone()).await.map_err(CancelError::unfinished)?;
        if foreign.is_none() {
            let result = self.cancel_at(request, scope, topic, offset).await?;
            // An event is also settled here when it moves away with its partition.
            foreign = self.name_if_foreign(stored).await.map_err(CancelError::unfinished)?;
            if foreign.is_none() {
                return Ok(result);
            }
        }
        let event = foreign.expect("the other case has returned");
        let partition = event.partition;
        let rpc = self.forwarded(request, vec![topic.name.clone()], Some(event));
        self.call_owner(partition, &rpc).await
    }

    /// Cancels an event that this cell does not have. Its id does not tell its partition, so all cells look for it.
    pub(super) async fn cancel_id_in_other_cells(
        &self,
        request: &CancelRequest,
        topic: &ReadTopic,
        id: &str,
    ) -> Result<Cancelled, CancelError> {
        let rpc = self.forwarded(request, vec![topic.name.clone()], None);
        let answers = self.call_other_cells(&rpc).await.map_err(CancelError::unfinished)?;
        let results = answers.into_iter().map(|answer| answer.map_err(CancelError::unfinished)?);
        let rank = |result: &Result<Cancelled, CancelError>| match result {
            Ok(done) if done.count > 0 => 4 + u8::from(done.was_running),
            Ok(_) => 3,
            Err(CancelError::NotFound { .. }) => 0,
            Err(CancelError::Unfinished { .. } | CancelError::OwnerUnavailable { .. }) => 1,
            Err(_) => 2,
        };
        results.max_by_key(rank).unwrap_or_else(|| Err(topic.missing(id)))
    }

    /// The offset that the event of another cell has here; `None` unless it is recent, or the group has yet to settle it.
    pub(crate) async fn offset_of_named(
        &self,
        group: &GroupName,
        event: NamedEvent,
    ) -> Result<Option<Offset>, CancelError> {
        let name = group.clone();
        let event = Arc::new(event);
        let wanted = Arc::clone(&event);
        let find = move |state: &StateMachine| {
            let (group, topic) = state.subscriptions().find(&name, &wanted.topic)?;
            // The number of unsettled events only saves a query if it is 0.
            Some((group, ReadTopic::of(state, &name, group, topic, 1)?))
                .filter(|_| wanted.has_arrived(state))
        };
        let on_its_way = || CancelError::unfinished("the event has not reached its owner yet");
        let (group, topic) = self.query(find).await?.ok_or_else(on_its_way)?;
        let is_it = |it: &Event| it.id() == event.id && *it.key() == *event.key;
        self.offset_of(group, &topic, is_it).await
    }

    /// Lets the other cells delete scheduled events, which wait in the cell that got them.
    pub(super) async fn cancel_scheduled_in_other_cells(
        &self,
        request: CancelScheduled,
    ) -> Result<Cancelled, CancelError> {
        let answers = self.call_other_cells(&request).await.map_err(CancelError::unfinished)?;
        let results = answers.into_iter().map(|answer| answer.map_err(CancelError::unfinished)?);
        Cancelled::combine(results)
    }

    pub(super) async fn cancel_stored_scheduled(
        &self,
        CancelScheduled { topic, id, by }: CancelScheduled,
    ) -> Result<Cancelled, CancelError> {
        let Some(topic) = self.query(move |state| state.topic_id(&topic)).await? else {
            return Ok(Cancelled::default());
        };
        let cancel = LeaderRequest::CancelScheduled { topic, id, key: None, credential: by };
        match self.pubsub.run(cancel).await {
            Ok(CommandReply::Discarded(n_events)) => Ok(Cancelled::of_scheduled(n_events)),
            Ok(_) => Err(CancelError::unfinished(CommandError::Unknown)),
            Err(CommandError::Refused(Refused::NoSuchCredential { .. })) => {
                Ok(Cancelled::default())
            }
            Err(error) => Err(CancelError::unfinished(error)),
        }
    }

    /// Waits until the owner of a key has the events of that key that this cell has stored.
    pub(super) async fn wait_for_owner(&self, key: &str) -> Result<(), CancelError> {
        let Some(partition) = self.indirect_partition(key).await? else { return Ok(()) };
        let call = CellCall::repeatable(Channel::Partition(partition));
        let answer = self.call_cell(call, &Barrier).await;
        answer.map(drop).map_err(CancelError::unfinished)
    }

    /// The partition of a key, unless this cell owns it and has none of its events on their way.
    async fn indirect_partition(&self, key: &str) -> Result<Option<u16>, CancelError> {
        let key = key.to_owned();
        self.query(move |state| {
            let ownership = state.cells().ownership()?;
            let partition = ownership.cell.partition_of(key.as_bytes());
            let is_direct = ownership.owns(partition) && ownership.tenure(partition)?.is_direct();
            (!is_direct).then_some(partition)
        })
        .await
    }

    fn forwarded(
        &self,
        request: &CancelRequest,
        topics: Vec<TopicName>,
        event: Option<NamedEvent>,
    ) -> ForwardedCancel {
        let asker = self.catalog.cell.borrow().as_ref().map_or(0, |it| it.cell.number);
        let audit = request.audit.as_ref().and_then(|it| serde_json::to_string(it).ok());
        let request = request.clone();
        ForwardedCancel { request, asker, topics, event, audit }
    }

    async fn call_owner(
        &self,
        partition: u16,
        rpc: &ForwardedCancel,
    ) -> Result<Cancelled, CancelError> {
        let answer = self.call_cell(CellCall::repeatable(Channel::Partition(partition)), rpc);
        answer.await.map_err(|it| CancelError::OwnerUnavailable { partition, reason: it.reason })?
    }
}

impl NodeHandle {
    /// Carries out the cancellation of another cell.
    pub(crate) async fn cancel_for_cell(
        &self,
        forwarded: ForwardedCancel,
    ) -> Result<Cancelled, CancelError> {
        let ForwardedCancel { mut request, asker, topics, event, audit } = forwarded;
        let parts = &self.parts;
        let is_own = asker == self.cell_number();
        request.except = request.except.filter(|_| is_own);
        request.audit = audit.filter(|_| !is_own).and_then(|it| serde_json::from_str(&it).ok());
        let record = request.audit.as_deref().cloned();
        let asked = request.clone();
        let scope = parts.query(move |state| Scope::of(state, &asked, Some(&topics))).await??;
        let topic = scope.topics.first().expect("a scope has a topic");
        let result = match (&request.target, event) {
            (
                CancelTarget::Key { key, .. }
                | CancelTarget::Run { key, .. }
                | CancelTarget::Parent { key, .. },
                _,
            ) => {
                let cancelling = parts.cancel_key(&request, &scope, key);
                self.audit_for_cell(record, cancelling, CancelError::retry).await
            }
            (_, Some(event)) => {
                // The asking cell knows the event, so it was settled long ago.
                let Some(offset) = parts.offset_of_named(&request.group, event).await? else {
                    return Ok(Cancelled::default());
                };
                let cancelling = parts.cancel_at(&request, &scope, topic, offset);
                self.audit_for_cell(record, cancelling, CancelError::retry).await
            }
            (CancelTarget::Id { id, .. }, None) => {
                let offset = parts.offset_of(scope.group, topic, |it| it.id() == id).await?;
                let offset = offset.ok_or_else(|| topic.missing(id))?;
                let cancelling = parts.cancel_at_owner(&request, &scope, topic, offset);
                self.audit_for_cell(record, cancelling, CancelError::retry).await
            }
            (CancelTarget::Offset { offset, .. }, None) => {
                return Err(CancelError::NotFound {
                    what: format!("event {}@{offset}", topic.name),
                });
            }
        };
        result.map_err(CancelError::unfinished)?
    }
}

fn has_moved(partition: u16) -> CancelError {
    CancelError::unfinished(format!("partition {partition} has begun to move"))
}
