//! The handlers and reactions in a plan: methods of any allowed signature, with their types erased.

use std::any::TypeId;
use std::mem;

use tidings_actors::service::HandlerPolicy;
use tidings_core::declaration::Priority;
use tidings_types::credential::TopicPattern;
use tidings_types::cron::{Timing, ZONE_DEFAULT, tick_type};
use tidings_types::event::{keyed_type, original_type};
use tidings_types::filter::ANY_TYPE;
use tidings_types::layout::emitted_dead_letter::is_emitted_dead_letter;
use tidings_types::name::{KEYED_TOPIC_PREFIX, TIMER_TOPIC_PREFIX};
use tidings_types::timer::{EXPIRY_TYPE, FiredTimer};

use crate::batch::{Batch, BatchCx};
use crate::cx::StateCx;
use crate::erased::{
    ErasedHandler, ErasedReaction, ErasedSingle, EventCx, erase_batch, erase_reaction,
    erase_stateful, erase_stateless,
};
use crate::event::EventType;
use crate::given_cx::PartOf;
use crate::handler::{
    Handler, HandlerOption, KeyFunction, Reaction, StatefulHandler, WithOption, WithoutReply,
};
use crate::received::{NeedsNoState, Received};
use crate::returned::{
    Encoder, RepliesOf, ReplyOf, Replying, Role, Watching, lazy_reply, no_reply,
};
use crate::state::Stateful;
use crate::tick::Tick;

/// An event type and its handler.
pub struct PlannedHandler {
    /// The event type of the handler, and then its earlier versions.
    pub(crate) versions: Vec<EventType>,
    pub(crate) policy: HandlerPolicy,
    pub(crate) handler: ErasedHandler,
    /// Whether publishers may cancel its events.
    pub(crate) is_cancellable: bool,
    /// Whether the handler takes a transaction.
    #[cfg(feature = "postgres")]
    pub(crate) needs_database: bool,
    /// The name and the timing of the schedule whose ticks it gets.
    pub(crate) schedule: Option<(&'static str, Timing)>,
    /// The option `zone`, until it becomes a part of the schedule.
    zone: Option<String>,
    pub(crate) priority: Priority,
    /// The option `key_by`, until the handler is [split](Self::split_off_key_by).
    key_by: Option<KeyFunction>,
}

impl PlannedHandler {
    /// The handler that tidings adds to a stateful service.
    pub(crate) fn of_expiry() -> Self {
        let expiry = EventType::built_in::<FiredTimer>(TIMER_TOPIC_PREFIX, EXPIRY_TYPE);
        let planned = Self::new(vec![expiry], ErasedHandler::Single(ErasedSingle::Expiry));
        Self { policy: HandlerPolicy::default(), ..planned }
    }

    pub(crate) fn new(versions: Vec<EventType>, handler: ErasedHandler) -> Self {
        Self {
            versions,
            policy: default_policy(),
            handler,
            is_cancellable: false,
            #[cfg(feature = "postgres")]
            needs_database: false,
            schedule: None,
            zone: None,
            priority: Priority::Normal,
            key_by: None,
        }
    }

    pub(crate) fn with_option(mut self, option: HandlerOption) -> Self {
        match option {
            HandlerOption::Zone(zone) => self.zone = Some(zone),
            HandlerOption::Timeout(timeout) => self.policy.timeout = timeout,
            HandlerOption::Retry(retry) => self.policy.retry = retry.policy,
            HandlerOption::WaitLimit(limit) => self.policy.wait_limit = limit,
            HandlerOption::OnMaxAttempts(fate) => self.policy.on_max_attempts = Some(fate),
            HandlerOption::Priority(priority) => self.priority = priority,
            HandlerOption::Cancellable => self.is_cancellable = true,
            HandlerOption::KeyBy(key_of) => self.key_by = Some(key_of),
        }
        self
    }

    /// Makes a handler with `key_by` the handler of its events' keyed copies, and returns the one that makes them.
    ///
    /// # Errors
    /// What the handler must not be or do.
    pub(crate) fn split_off_key_by(&mut self) -> Result<Option<Self>, &'static str> {
        let Some(key_of) = self.key_by.take() else { return Ok(None) };
        match &self.handler {
            ErasedHandler::Single(ErasedSingle::Stateful(handler)) if handler.has_reply => {
                return Err("cannot reply, because it gets a copy of the request");
            }
            ErasedHandler::Single(ErasedSingle::Stateful(_)) => {}
            _ => return Err("must take the state of its key"),
        }
        // Wire names are static, and a plan is built once for each start of a node.
        let of_copies = |version: &EventType| {
            EventType::built_in::<KeyFunction>(KEYED_TOPIC_PREFIX, keyed_type(version.name).leak())
        };
        let copies = self.versions.iter().map(of_copies).collect();
        let originals = mem::replace(&mut self.versions, copies);
        let copier = Self::new(originals, ErasedHandler::Single(ErasedSingle::KeyBy(key_of)));
        Ok(Some(Self {
            policy: self.policy,
            priority: self.priority,
            is_cancellable: self.is_cancellable,
            ..copier
        }))
    }

    /// Subscribes the handler to other topics than those of its event type.
    pub(crate) fn in_topics(mut self, topics: &'static str) -> Self {
        for version in &mut self.versions {
            // Timers and answers come only from the timer topic, where nobody can forge them.
            if version.topic != TIMER_TOPIC_PREFIX {
                version.topic = topics;
            }
        }
        self
    }

    /// The version of the state that it takes, if any.
    pub(crate) fn state_version(&self) -> Option<u32> {
        match &self.handler {
            ErasedHandler::Single(ErasedSingle::Stateful(handler)) => {
                Some(handler.format.version())
            }
            _ => None,
        }
    }

    /// Whether it takes the state of its event's key.
    pub(crate) const fn is_stateful(&self) -> bool {
        matches!(
            self.handler,
            ErasedHandler::Single(
                ErasedSingle::Stateful(_) | ErasedSingle::Expiry | ErasedSingle::KeyBy(_)
            )
        )
    }

    pub(crate) const fn is_for_workflows(&self) -> bool {
        matches!(self.handler, ErasedHandler::Single(ErasedSingle::Workflow(..)))
    }

    /// Makes a handler of ticks the handler of one schedule.
    pub(crate) fn for_schedule(mut self, name: &'static str, expression: &str) -> Self {
        // Wire names are static, and a plan is built once for each start of a node.
        let ticks = Tick::event_type().named(tick_type(name).leak());
        let zone = self.zone.take().unwrap_or_else(|| ZONE_DEFAULT.to_owned());
        let timing = Timing { expression: expression.to_owned(), zone };
        Self { versions: vec![ticks], schedule: Some((name, timing)), ..self }
    }

    /// The type of the reaction to its dead letters. One reaction serves all schedules.
    pub(crate) fn reaction_kind(&self) -> &'static str {
        if self.schedule.is_some() { Tick::NAME } else { original_type(self.kind()) }
    }

    /// The wire name of the newest version.
    pub(crate) fn kind(&self) -> &'static str {
        self.versions.first().expect("a handler has an event type").name
    }

    /// The topic and the wire name of each type that it gets.
    pub(crate) fn types(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        self.versions.iter().map(|version| (version.topic, version.name))
    }

    pub(crate) fn handles(&self, kind: &str) -> bool {
        self.topic_of(kind).is_some()
    }

    pub(crate) fn takes(&self, topic: &str, kind: &str) -> bool {
        self.topic_of(kind).is_some_and(|own| {
            TopicPattern::text_includes(own, topic)
                || (kind != ANY_TYPE && is_emitted_dead_letter(topic, kind))
        })
    }

    /// The topic or the pattern of this type, if the handler gets the type.
    pub(crate) fn topic_of(&self, kind: &str) -> Option<&'static str> {
        self.types().find_map(|(topic, own)| (own == kind).then_some(topic))
    }
}

/// An event type and the reaction to its dead letters.
pub(crate) struct PlannedReaction {
    pub(crate) kind: &'static str,
    pub(crate) bind: ErasedReaction,
    /// Whether the reaction takes a transaction.
    #[cfg(feature = "postgres")]
    pub(crate) needs_database: bool,
}

impl PlannedReaction {
    pub(crate) fn of<S: 'static, E: Received, C: EventCx>(
        reaction: impl for<'a> Reaction<'a, S, E, C>,
    ) -> Self {
        Self {
            kind: E::event_type().name,
            bind: erase_reaction(reaction),
            #[cfg(feature = "postgres")]
            needs_database: C::NEEDS_DATABASE,
        }
    }
}

/// A [`Method`](crate::handler::Method) with the arguments `A` that is a handler of `S`, and has the [`Role`] `M`.
/// Other crates can neither name nor implement it.
#[diagnostic::on_unimplemented(
    message = "this is not a handler of `{S}`",
    label = "wrong signature"
)]
pub trait Plannable<S, A, M = Replying> {
    /// The [kind](Received::Kind) of its event.
    type Kind;

    fn planned(self) -> PlannedHandler;
}

/// The last argument of the handler `F` without state. The other arguments are checked only if this one is right, so a
/// forgotten context gives one error. Other crates can neither name nor implement this trait.
#[diagnostic::on_unimplemented(
    message = "the last argument of a handler must be its context, not `{Self}`",
    label = "this method lacks `cx: &mut Cx`",
    note = "a handler is `async fn name(&mut self, event: E, cx: &mut Cx) -> Handled`",
    note = "or `async fn name(&mut self, state: &mut State, event: E, cx: &mut StateCx) -> Handled`"
)]
pub trait LastArgument<S, F, I, M> {
    /// The [kind](Received::Kind) of the handler's event.
    type Kind;

    fn planned(handler: F) -> PlannedHandler;
}

impl<S, F, I: Input<S, C, R, M>, C, R, M> LastArgument<S, F, I, M> for &mut C
where
    F: for<'a> Handler<'a, S, I, C, Reply = R>,
{
    type Kind = I::Kind;

    fn planned(handler: F) -> PlannedHandler {
        I::planned(handler)
    }
}

impl<S, F, Service, I, L, Fut, M> Plannable<S, (Service, I, L), M> for F
where
    F: FnOnce(Service, I, L) -> Fut,
    L: LastArgument<S, F, I, M>,
{
    type Kind = L::Kind;

    fn planned(self) -> PlannedHandler {
        L::planned(self)
    }
}

impl<S: Stateful, F, Service, State, E: Received, C: PartOf<StateCx>, R, M>
    Plannable<S, (Service, State, E, &mut C), M> for F
where
    F: for<'a> StatefulHandler<'a, S, E, C, Reply = R>,
    M: Role<E::Reply>,
    R: ReplyOf<M::Owed>,
{
    type Kind = E::Kind;

    fn planned(self) -> PlannedHandler {
        PlannedHandler::new(E::versions(), erase_stateful(self, encoder::<E, M::Owed, R>()))
    }
}

impl<S, H: Plannable<S, A, M>, A, M> Plannable<S, WithOption<A>, M> for WithOption<H> {
    type Kind = H::Kind;

    fn planned(self) -> PlannedHandler {
        self.handler.planned().with_option(self.option)
    }
}

impl<S, H: Plannable<S, A, Watching>, A, M> Plannable<S, WithoutReply<A>, M> for WithoutReply<H> {
    type Kind = H::Kind;

    fn planned(self) -> PlannedHandler {
        self.0.planned()
    }
}

/// An event or a batch that a handler without state takes beside the context `C`, and for which it may return `R` in
/// the [`Role`] `M`. Other crates can neither name nor implement this trait.
#[diagnostic::on_unimplemented(
    message = "a handler cannot take `{Self}` with `{C}`",
    label = "wrong signature",
    note = "a handler of batches is `async fn name(&mut self, batch: Batch<E>, cx: &mut BatchCx) -> Handled`, where `E` has `#[derive(Event)]`"
)]
pub trait Input<S, C, R, M>: Sized {
    /// The [kind](Received::Kind) of its events.
    type Kind;

    fn planned(handler: impl for<'a> Handler<'a, S, Self, C, Reply = R>) -> PlannedHandler;
}

impl<S: 'static, E: Received<Kind: NeedsNoState>, C: EventCx, R, M> Input<S, C, R, M> for E
where
    M: Role<E::Reply>,
    R: ReplyOf<M::Owed>,
{
    type Kind = E::Kind;

    fn planned(handler: impl for<'a> Handler<'a, S, E, C, Reply = R>) -> PlannedHandler {
        PlannedHandler {
            #[cfg(feature = "postgres")]
            needs_database: C::NEEDS_DATABASE,
            ..PlannedHandler::new(
                E::versions(),
                erase_stateless(handler, encoder::<E, M::Owed, R>()),
            )
        }
    }
}

impl<S: Send + 'static, E: Received<Kind: NeedsNoState>, C: PartOf<BatchCx>, R, M> Input<S, C, R, M>
    for Batch<E>
where
    M: Role<E::Reply>,
    R: RepliesOf<M::Owed>,
{
    type Kind = E::Kind;

    fn planned(handler: impl for<'a> Handler<'a, S, Self, C, Reply = R>) -> PlannedHandler {
        let encode = encoder::<E, M::Owed, R::Item>();
        PlannedHandler::new(E::versions(), erase_batch(handler, R::into_items, encode))
    }
}

/// The encoder for a handler of `E` that owes a `T` and returns an `R`.
fn encoder<E: Received, T, R: ReplyOf<T>>() -> Encoder<R> {
    let is_plain_ack = !E::IS_REQUEST && TypeId::of::<R>() == TypeId::of::<()>();
    if is_plain_ack { no_reply } else { lazy_reply::<T, R> }
}

/// The options of a handler unless the plan sets others.
pub(crate) fn default_policy() -> HandlerPolicy {
    HandlerPolicy { reacts: true, ..HandlerPolicy::default() }
}
