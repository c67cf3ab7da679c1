//! The asks of a handler call, and the reads of the answers that it has got.

use std::any::type_name;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use tidings_actors::service::asks::{AskingCall, Asks, NewRequest, Route, check_topic};
use tidings_core::worker_batches::Delivery;
use tidings_types::event::{ID_BYTES, NewEvent};
use tidings_types::layout::headers;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::workflow::{PARENT_HEADER, WORKFLOW_ASK_TYPE};

use super::Emitted;
use crate::codec::to_json;
use crate::context::ServiceContext;
use crate::event::{EventId, EventType};
use crate::failure::{Failure, Handled};
use crate::metadata::Metadata;
use crate::outgoing::Outgoing;
use crate::publish::{EncodedEvent, Publisher, Request};

impl Emitted {
    /// Begins an ask whose first request is an `R` with this wire name.
    ///
    /// After a problem, this method and those that continue the ask do nothing, because the call has failed.
    pub(crate) fn begin_ask<R: Request>(
        &mut self,
        first_type: &'static str,
        timeout: Duration,
        cause: &Metadata,
        context: &ServiceContext,
    ) {
        self.try_asking(first_type, |emitted| {
            if context.handler_of_answers(first_type).is_none() {
                let request = type_name::<R>();
                return Err(format!(
                    "the plan has no handler for the answers; add a method that takes `Answers<{request}>` with `plan.on`"
                ));
            }
            emitted.begin(first_type, timeout, cause, context)
        });
    }

    /// Adds a workflow's ask, whose answers return to its run whatever the requests' type.
    pub(crate) fn ask_for_workflow(
        &mut self,
        service: &str,
        requests: &[Box<dyn Outgoing + Send>],
        timeout: Duration,
        token: &str,
        cause: &Metadata,
        context: &ServiceContext,
    ) {
        let event_type = requests.first().expect("a workflow sends no empty ask").event_type();
        self.try_asking(event_type.name, |emitted| {
            emitted.begin(WORKFLOW_ASK_TYPE, timeout, cause, context)?;
            let (group, topic) = address_of(service, event_type.topic)?;
            let call = asking_call(cause, context);
            for request in requests {
                let mut id = [0; ID_BYTES];
                emitted.conversation().asks.next_request_id(&mut id);
                let id = EventId::generated(id);
                emitted.push_request(&**request, Some(token), &id, &group, &topic, &call)?;
            }
            Ok(())
        });
        self.set_ask_context(&token);
    }

    fn begin(
        &mut self,
        request_type: &'static str,
        timeout: Duration,
        cause: &Metadata,
        context: &ServiceContext,
    ) -> Result<(), String> {
        self.conversation().first_type = request_type;
        let mut asks = std::mem::take(&mut self.conversation().asks);
        let ids = self.ids(cause, context);
        let begun = asks.begin(request_type, timeout, ids, &asking_call(cause, context));
        self.conversation().asks = asks;
        begun.map_err(|error| error.to_string())
    }

    fn request_id(
        &mut self,
        event_type: EventType,
        cause: &Metadata,
        context: &ServiceContext,
    ) -> EventId {
        let mut id = [0; ID_BYTES];
        self.ids(cause, context).make(event_type.topic, event_type.name, &mut id);
        EventId::generated(id)
    }

    /// Adds requests to the ask that has begun last.
    pub(crate) fn push_requests<R: Request>(
        &mut self,
        group: &str,
        requests: impl IntoIterator<Item = R>,
        cause: &Metadata,
        context: &ServiceContext,
    ) {
        self.try_asking(R::TYPE, |emitted| {
            let first_type = emitted.conversation().first_type;
            if context.handler_of_answers(R::TYPE) != context.handler_of_answers(first_type) {
                return Err(format!(
                    "the ask also has {first_type}, so one handler must take both, as in `Answers<(A, B)>`"
                ));
            }
            let (group, topic) = address_of(group, R::TOPIC)?;
            let call = asking_call(cause, context);
            for request in requests {
                let id = emitted.request_id(request.type_of(), cause, context);
                emitted.push_request(&request, None, &id, &group, &topic, &call)?;
            }
            Ok(())
        });
    }

    /// Sets the context of the ask that has begun last.
    pub(crate) fn set_ask_context(&mut self, value: &impl Serialize) {
        self.try_asking("a context", |emitted| {
            let json = to_json(value).map_err(|error| error.to_string())?;
            emitted.conversation().asks.set_context(json).map_err(|error| error.to_string())
        });
    }

    /// The place for the failure of a read of answers.
    pub(crate) fn read_failure(&mut self) -> Arc<OnceLock<Failure>> {
        Arc::clone(self.conversation().read_failure.get_or_insert_default())
    }

    /// Fails if a read of answers has failed, whatever the handler has made of that error.
    pub(crate) fn check_reads(&self) -> Handled {
        let failure = self.conversation.as_ref().and_then(|it| it.read_failure.as_ref()?.get());
        failure.map_or(Ok(()), |failure| Err(failure.copy_for_event()))
    }

    fn try_asking(&mut self, what: &str, step: impl FnOnce(&mut Self) -> Result<(), String>) {
        if self.problem.is_none()
            && let Err(reason) = step(self).and_then(|()| self.check_size(0))
        {
            self.refuse(format!("asking with {what}: {reason}"));
        }
    }

    fn push_request(
        &mut self,
        request: &dyn Outgoing,
        parent: Option<&str>,
        id: &EventId,
        group: &GroupName,
        topic: &TopicName,
        call: &AskingCall<'_>,
    ) -> Result<(), String> {
        let event_type = request.event_type();
        let encoded = EncodedEvent::of(request).map_err(|error| error.to_string())?;
        let mut event = encoded.event(id, call.now_ms);
        let mut with_parent = Vec::new();
        if let Some(parent) = parent {
            headers::put(&mut with_parent, PARENT_HEADER, parent);
            with_parent.extend_from_slice(event.headers);
            event.headers = &with_parent;
        }
        let has_chosen_id = request.id().is_some();
        let new = NewRequest { group, topic, event, has_chosen_id, is_delayed: false };
        let n_bytes = self.n_bytes();
        let conversation = self.conversation();
        if conversation
            .request_types
            .iter()
            .all(|it| it.name != event_type.name || it.topic != event_type.topic)
        {
            conversation.request_types.push(event_type);
        }
        match conversation.asks.push(&new, n_bytes, call).map_err(|error| error.to_string())? {
            Route::Direct { headers } => {
                self.try_push(event_type, NewEvent { headers: &headers, ..event }, id, false)?;
            }
            Route::Queued => self.check_size(0)?,
        }
        encoded.put_back();
        Ok(())
    }

    /// Finishes the sections of the asks, whose requests have these types. Creates topics that do not exist.
    pub(super) async fn seal_asks(
        asks: Asks,
        request_types: &[EventType],
        publisher: &Publisher,
        cause: &Delivery,
    ) -> Result<Vec<Bytes>, Failure> {
        let mut ids = BTreeMap::new();
        for request_type in request_types {
            ids.insert(request_type.topic, publisher.topic_of(request_type).await?);
        }
        for topic in asks.topics() {
            check_topic(&publisher.handle, topic)
                .map_err(|refused| Failure::unstorable(format!("asking: {refused}")))?;
        }
        Ok(asks.seal(cause, |topic| *ids.get(topic.as_str()).expect("each request has a type")))
    }
}

fn address_of(service: &str, topic: &str) -> Result<(GroupName, TopicName), String> {
    let group = GroupName::new(service).map_err(|error| format!("service {service:?}: {error}"))?;
    Ok((group, TopicName::new(topic).map_err(|error| error.to_string())?))
}

fn asking_call<'a>(cause: &'a Metadata, context: &'a ServiceContext) -> AskingCall<'a> {
    AskingCall {
        group: context.service(),
        cause: &cause.delivery,
        propagated: context.propagated(),
        now_ms: context.publisher().wall_ms(),
    }
}
