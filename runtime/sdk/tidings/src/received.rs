//! What a handler can receive: an [`Event`], or one of the four types that nobody can publish or emit.
//!
//! Other crates can neither name nor implement these traits. Authors meet them only in the messages of the compiler.

use std::sync::Arc;

use tidings_api::payload::is_tombstone;
use tidings_types::ask::{ANSWERS_TYPE_PREFIX, answers_type};
use tidings_types::event::original_type;
use tidings_types::filter::ANY_TYPE;
use tidings_types::layout::records;
use tidings_types::limits::GROUP_TYPES_MAX;
use tidings_types::name::{TICK_TOPIC_PREFIX, TIMER_TOPIC_PREFIX};
use tidings_types::timer::TIMER_TYPE;

use crate::answers::{Answers, Reader, Requests};
use crate::any_event::AnyEvent;
use crate::codec::{DecodeError, Json};
use crate::cx::Cx;
use crate::event::{Event, EventType, decode_as};
use crate::returned::AnyReply;
use crate::state::Timer;
use crate::tick::Tick;

/// The type of an event, as a handler or a reaction takes it.
pub trait Received: Sized + Send + 'static {
    /// [`Ordinary`] for each [`Event`], and otherwise the type itself. The bounds of a plan test this type, because
    /// no bound can say "each type but `Tick`".
    type Kind;
    /// The type of the reply to it.
    type Reply;

    /// As [`Event::IS_REQUEST`].
    const IS_REQUEST: bool = false;
    /// The wire name.
    const NAME: &'static str;

    fn event_type() -> EventType;

    /// All types that its handler gets, beginning with [`Self::event_type`].
    fn versions() -> Vec<EventType> {
        versions_of(Self::event_type()).collect()
    }

    fn from_stored(event: &records::Event) -> Result<Self, DecodeError>;

    /// The key that its type takes from its fields. It is empty if there is none.
    fn declared_key(&self) -> String {
        String::new()
    }

    /// Connects it with the call that gets it.
    fn in_call(self, _: &mut Cx) -> Self {
        self
    }
}

/// Decodes an event for a stateful handler or a workflow. It fails if a bridge has guessed a key that the type does not
/// confirm, because the event could then change another key's state.
pub(crate) fn decode_for_state<E: Received>(stored: &records::Event) -> Result<E, DecodeError> {
    let event = E::from_stored(stored)?;
    if let Some(unchecked) = stored.unchecked_key()
        && !unchecked.fits(stored.key(), Some(&event.declared_key()))
    {
        return Err(DecodeError::new(
            "its key comes from a bridge, and is not the key field of its type; set the bridge's `key_from`, or, \
             for a cell's ingress topic, make the publisher send that field as the message's key; then republish the \
             event as docs/reference/bridges.md#keys-and-state shows",
        ));
    }
    Ok(event)
}

/// A type and its earlier versions. The check of the plan finds a cycle, as a type that is named twice.
pub(crate) fn versions_of(event_type: EventType) -> impl Iterator<Item = EventType> {
    event_type.versions().take(GROUP_TYPES_MAX + 1)
}

/// The [kind](Received::Kind) of each [`Event`].
pub enum Ordinary {}

impl<E: Event> Received for E {
    type Kind = Ordinary;
    type Reply = <E as Event>::Reply;

    const IS_REQUEST: bool = <E as Event>::IS_REQUEST;
    const NAME: &'static str = E::TYPE;

    fn event_type() -> EventType {
        EventType::of::<E>()
    }

    fn from_stored(event: &records::Event) -> Result<E, DecodeError> {
        if is_tombstone(event.payload(), event.headers()) {
            return E::tombstone().ok_or_else(|| DecodeError::new("the event is a tombstone"));
        }
        match E::UPGRADES {
            Some(_) => decode_as(original_type(event.kind()), event.payload()),
            None => E::decode(event.payload()),
        }
    }

    fn declared_key(&self) -> String {
        self.key().to_string()
    }
}

impl Received for AnyEvent {
    type Kind = Self;
    type Reply = AnyReply;

    const NAME: &'static str = ANY_TYPE;

    fn event_type() -> EventType {
        EventType::built_in::<Self>("*", Self::NAME)
    }

    fn from_stored(event: &records::Event) -> Result<Self, DecodeError> {
        let is_deleted = is_tombstone(event.payload(), event.headers());
        Ok(Self { payload: if is_deleted { Vec::new() } else { event.payload().to_vec() } })
    }
}

impl Received for Tick {
    type Kind = Self;
    type Reply = ();

    /// It stands for the types of all schedules, such as `tidings.tick.nightly.v1`.
    const NAME: &'static str = "tidings.tick";

    fn event_type() -> EventType {
        EventType::built_in::<Self>(TICK_TOPIC_PREFIX, Self::NAME)
    }

    fn from_stored(event: &records::Event) -> Result<Self, DecodeError> {
        Json::decode(event.payload()).map(Self)
    }
}

impl Received for Timer {
    type Kind = Self;
    type Reply = ();

    const NAME: &'static str = TIMER_TYPE;

    fn event_type() -> EventType {
        EventType::built_in::<Self>(TIMER_TOPIC_PREFIX, Self::NAME)
    }

    fn from_stored(event: &records::Event) -> Result<Self, DecodeError> {
        Json::decode(event.payload()).map(Self)
    }
}

impl<T: Requests> Received for Answers<T> {
    type Kind = Self;
    type Reply = ();

    /// It stands for the types of all answers, such as `tidings.answers.stock.reserve.v1`.
    const NAME: &'static str = ANSWERS_TYPE_PREFIX;

    fn event_type() -> EventType {
        *Self::versions().first().expect("answers have a type of requests")
    }

    fn versions() -> Vec<EventType> {
        // Wire names are static, and a plan is built once for each start of a node.
        let of_answers = |request: EventType| {
            EventType::built_in::<Self>(TIMER_TOPIC_PREFIX, answers_type(request.name).leak())
        };
        T::event_types().into_iter().flat_map(versions_of).map(of_answers).collect()
    }

    fn from_stored(event: &records::Event) -> Result<Self, DecodeError> {
        Json::decode(event.payload()).map(Self::new)
    }

    fn in_call(mut self, cx: &mut Cx) -> Self {
        let failure = cx.emitted.read_failure();
        let context = Arc::clone(&cx.context);
        self.set_reader(Reader { context, failure, has_type: T::has_type });
        self
    }
}

/// A kind of event that a handler without state can take.
#[diagnostic::on_unimplemented(
    message = "a handler of `Timer` must take the state of its key, and so must a handler of `Answers`",
    label = "this handler takes no state",
    note = "write `async fn name(&mut self, state: &mut State, timer: Timer, cx: &mut StateCx) -> Handled`, and implement `Stateful`"
)]
pub trait NeedsNoState {}

impl NeedsNoState for Ordinary {}
impl NeedsNoState for AnyEvent {}
impl NeedsNoState for Tick {}

/// A kind of event that arrives without a schedule.
#[diagnostic::on_unimplemented(
    message = "a handler of `Tick` needs a schedule",
    label = "this handler would never run",
    note = "add it with `.cron(\"nightly\", \"0 2 * * *\", Self::method)`"
)]
pub trait Unscheduled {}

impl Unscheduled for Ordinary {}
impl Unscheduled for AnyEvent {}
impl Unscheduled for Timer {}
impl<T> Unscheduled for Answers<T> {}

/// The event of a schedule.
#[diagnostic::on_unimplemented(
    message = "only a handler of `Tick` has a schedule and a zone",
    label = "the handler takes another event",
    note = "write `async fn name(&mut self, tick: Tick, cx: &mut Cx) -> Handled`, and add it with `.cron(…)`"
)]
pub trait Scheduled {}

impl Scheduled for Tick {}
