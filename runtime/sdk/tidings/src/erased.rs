//! Handlers without their types, so that the code that runs them is compiled only once.
//!
//! Only two things depend on a user's types: decoding the event, and calling the method. This module wraps them in
//! closures. Everything here is compiled again for each handler in each user's crate, so keep it small.

use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::sync::Arc;

use tidings_actors::cluster::BoxFuture;
use tidings_types::layout::records::Event;
use tidings_types::timer::TIMER_TYPE;
use tidings_types::workflow::WorkflowSpec;

use crate::batch::{Batch, BatchCx};
use crate::codec::DecodeError;
#[cfg(feature = "postgres")]
use crate::cx::DbCx;
use crate::cx::{Cx, StateCx};
use crate::event::{self, decode_as};
use crate::failure::{FinalError, Handled};
use crate::given_cx::PartOf;
use crate::handler::{Handler, KeyFunction, Reaction, StatefulHandler};
#[cfg(feature = "postgres")]
use crate::postgres::Postgres;
use crate::received::{Received, decode_for_state};
use crate::returned::{Encoder, LazyReply, no_reply};
use crate::state::{Stateful, format_of};
use crate::step::run::{Encoded, encode};
use crate::stored::{AnyFormat, Storable};
use crate::workflow::Workflow;
use crate::workflow::spec::CheckPayload;

/// A service, a state or a decoded event.
pub(crate) type AnyValue = dyn Any + Send;

/// Decodes an event, and returns the call that will handle it.
pub(crate) type Decoder<Call> = Box<dyn Fn(&Event) -> Result<Call, DecodeError> + Send + Sync>;

/// Calls a handler on a service, with a context.
pub(crate) type StatelessCall<C> =
    Box<dyn for<'a> FnOnce(&'a mut AnyValue, &'a mut C) -> RunningCall<'a> + Send>;

/// Calls a handler on a service, with a key's state and a context.
type StatefulCall = Box<
    dyn for<'a> FnOnce(&'a mut AnyValue, &'a mut AnyValue, &'a mut StateCx) -> RunningCall<'a>
        + Send,
>;

/// Calls a batch handler on a service, with the decoded events and a context.
type BatchCall = dyn for<'a> Fn(
        &'a mut AnyValue,
        Vec<Box<AnyValue>>,
        &'a mut BatchCx,
    ) -> BoxFuture<'a, Handled<Vec<LazyReply>>>
    + Send
    + Sync;

/// Decodes a run's input from its event type and JSON, and returns the call of its function.
pub(crate) type WorkflowFn =
    Arc<dyn Fn(&str, &[u8]) -> Result<WorkflowCall, DecodeError> + Send + Sync>;

type WorkflowCall = Box<
    dyn for<'a> FnOnce(&'a mut AnyValue, &'a mut Workflow) -> BoxFuture<'a, Handled<Encoded>>
        + Send,
>;

type RunningCall<'a> = BoxFuture<'a, Handled<LazyReply>>;

/// Binds a reaction to an event's final error, which turns it into an ordinary handler.
pub(crate) type ErasedReaction = Box<dyn Fn(Arc<FinalError>) -> ErasedStateless + Send + Sync>;

/// Finds the database in a service.
#[cfg(feature = "postgres")]
pub(crate) type FindDatabase = Box<dyn Fn(&AnyValue) -> &Postgres + Send + Sync>;

/// A handler of any kind.
pub(crate) enum ErasedHandler {
    Single(ErasedSingle),
    Batch(ErasedBatch),
}

/// A handler of single events.
pub(crate) enum ErasedSingle {
    Stateless(ErasedStateless),
    Stateful(ErasedStateful),
    /// The built-in handler that deletes an expired key.
    Expiry,
    /// The built-in handler that copies an event to another key.
    KeyBy(KeyFunction),
    Workflow(Arc<ErasedWorkflows>, WorkflowEvent),
}

/// All workflows of a service. They share their keys, so any event may concern any of them.
pub(crate) struct ErasedWorkflows {
    pub(crate) specs: Arc<[WorkflowSpec]>,
    /// The functions, by the newest version of their start type.
    pub(crate) functions: BTreeMap<&'static str, WorkflowFn>,
    pub(crate) service_type: TypeId,
}

/// What an event type is to a service's workflows.
#[derive(Clone, Copy)]
pub(crate) enum WorkflowEvent {
    /// A start or a signal.
    Published(CheckPayload),
    Timer,
    Answers,
}

/// A handler or a reaction that takes no state.
pub enum ErasedStateless {
    Plain(Decoder<StatelessCall<Cx>>),
    #[cfg(feature = "postgres")]
    Transactional(Decoder<StatelessCall<DbCx>>),
}

impl ErasedStateless {
    /// Decodes an event for a service without a database.
    pub(crate) fn decode_plain(&self, event: &Event) -> Result<StatelessCall<Cx>, DecodeError> {
        match self {
            Self::Plain(decode) => decode(event),
            #[cfg(feature = "postgres")]
            Self::Transactional(_) => unreachable!("a plan with a transaction has a database"),
        }
    }

    /// Decodes an event for a service with a database, where every handler runs in a transaction.
    #[cfg(feature = "postgres")]
    pub(crate) fn decode_transactional(
        &self,
        event: &Event,
    ) -> Result<StatelessCall<DbCx>, DecodeError> {
        match self {
            Self::Plain(decode) => {
                let call = decode(event)?;
                Ok(Box::new(move |service, cx| call(service, cx)))
            }
            Self::Transactional(decode) => decode(event),
        }
    }
}

/// A handler that takes its key's state.
pub(crate) struct ErasedStateful {
    pub(crate) decode: Decoder<StatefulCall>,
    pub(crate) format: Box<dyn AnyFormat>,
    pub(crate) default_state: fn() -> Box<dyn Storable>,
    pub(crate) takes_timers: bool,
    pub(crate) has_reply: bool,
}

/// A handler that takes a [`Batch`].
pub(crate) struct ErasedBatch {
    pub(crate) decode: fn(&Event) -> Result<Box<AnyValue>, DecodeError>,
    pub(crate) call: Box<BatchCall>,
}

/// A context that the service `S` can give to a reaction, and to a handler of single events without state. Other
/// crates can neither name nor implement this trait.
#[diagnostic::on_unimplemented(
    message = "a method that takes one event and no state cannot take `{Self}`",
    label = "take `&mut Cx`, or `&mut DbCx` in a service with a database",
    note = "for timers, write `async fn name(&mut self, state: &mut State, event: E, cx: &mut StateCx) -> Handled`, and implement `Stateful`",
    note = "a reaction to a dead letter never has state; let it emit an event that the service handles"
)]
pub trait EventCx: Sized + Send + 'static {
    /// Whether the context has a transaction.
    #[cfg(feature = "postgres")]
    const NEEDS_DATABASE: bool = false;

    fn erase(decode: Decoder<StatelessCall<Self>>) -> ErasedStateless;

    fn as_cx(&mut self) -> &mut Cx;
}

impl EventCx for Cx {
    fn erase(decode: Decoder<StatelessCall<Self>>) -> ErasedStateless {
        ErasedStateless::Plain(decode)
    }

    fn as_cx(&mut self) -> &mut Cx {
        self
    }
}

#[cfg(feature = "postgres")]
impl EventCx for DbCx {
    const NEEDS_DATABASE: bool = true;

    fn erase(decode: Decoder<StatelessCall<Self>>) -> ErasedStateless {
        ErasedStateless::Transactional(decode)
    }

    fn as_cx(&mut self) -> &mut Cx {
        self
    }
}

pub(crate) fn erase_stateless<S: 'static, E: Received, C: EventCx, R: 'static>(
    handler: impl for<'a> Handler<'a, S, E, C, Reply = R>,
    encode: Encoder<R>,
) -> ErasedHandler {
    let erased = C::erase(Box::new(move |stored| {
        let event = E::from_stored(stored)?;
        Ok(Box::new(move |service, cx| {
            Box::pin(async move { handler.call(downcast(service), event, cx).await.map(encode) })
        }))
    }));
    ErasedHandler::Single(ErasedSingle::Stateless(erased))
}

pub(crate) fn erase_stateful<S: Stateful, E: Received, C: PartOf<StateCx>, R: 'static>(
    handler: impl for<'a> StatefulHandler<'a, S, E, C, Reply = R>,
    encode: Encoder<R>,
) -> ErasedHandler {
    let decode: Decoder<StatefulCall> = Box::new(move |stored| {
        let event = decode_for_state::<E>(stored)?;
        Ok(Box::new(move |service, state, cx| {
            let event = event.in_call(cx);
            Box::pin(async move {
                handler.call(downcast(service), downcast(state), event, C::of(cx)).await.map(encode)
            })
        }))
    });
    ErasedHandler::Single(ErasedSingle::Stateful(ErasedStateful {
        decode,
        format: Box::new(format_of::<S>()),
        default_state: || Box::new(S::State::default()),
        takes_timers: E::NAME == TIMER_TYPE,
        has_reply: TypeId::of::<R>() != TypeId::of::<()>(),
    }))
}

pub(crate) fn erase_workflow<S: 'static, E: event::Event>(
    function: impl for<'a> Handler<'a, S, E, Workflow, Reply = E::Reply>,
) -> WorkflowFn {
    Arc::new(move |event_type, json| {
        let input = decode_as::<E>(event_type, json)?;
        Ok(Box::new(move |service, wf| {
            Box::pin(async move { Ok(encode(&function.call(downcast(service), input, wf).await?)) })
        }))
    })
}

/// `split` divides the handler's value into the replies to the given number of events.
pub(crate) fn erase_batch<S: 'static, E: Received, C: PartOf<BatchCx>, V: 'static, R: 'static>(
    handler: impl for<'a> Handler<'a, S, Batch<E>, C, Reply = V>,
    split: fn(V, usize) -> Vec<R>,
    encode: Encoder<R>,
) -> ErasedHandler {
    let call: Box<BatchCall> = Box::new(move |service, events, cx| {
        let n_events = events.len();
        let call = handler.call(downcast(service), Batch::new(events, cx), C::of(cx));
        Box::pin(async move { Ok(split(call.await?, n_events).into_iter().map(encode).collect()) })
    });
    ErasedHandler::Batch(ErasedBatch {
        decode: |stored| Ok(Box::new(E::from_stored(stored)?)),
        call,
    })
}

pub(crate) fn erase_reaction<S: 'static, E: Received, C: EventCx>(
    reaction: impl for<'a> Reaction<'a, S, E, C>,
) -> ErasedReaction {
    Box::new(move |error| {
        C::erase(Box::new(move |stored| {
            let event = E::from_stored(stored)?;
            let error = Arc::clone(&error);
            Ok(Box::new(move |service, cx| {
                let event = event.in_call(cx.as_cx());
                Box::pin(async move {
                    let call = reaction.call(downcast(service), event, &error, cx);
                    call.await.map(no_reply)
                })
            }))
        }))
    })
}

/// Restores the type of a service or a state.
pub(crate) fn downcast<T: 'static>(value: &mut AnyValue) -> &mut T {
    value.downcast_mut().expect("a `Plan<S>` only accepts handlers for `S` and its state")
}
