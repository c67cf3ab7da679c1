//! A handler in a plan: a method of any allowed signature, with its types erased.

use tidings_actors::service::HandlerPolicy;
use tidings_types::credential::TopicPattern;
use tidings_types::cron::{Timing, tick_type};
use tidings_types::limits::GROUP_TYPES_MAX;

use crate::event::{Event, EventType};
use crate::handler::{Handler, StatefulHandler};
use crate::run::{Runnable, Runner};
use crate::run_stateful;
use crate::state::Stateful;
use crate::tick::Tick;

/// An event type and its handler.
pub struct PlannedHandler<S> {
    /// The event type of the handler, and then its earlier versions.
    pub(crate) versions: Vec<EventType>,
    pub(crate) policy: HandlerPolicy,
    pub(crate) runner: Runner<S>,
    /// Whether it takes the state of its event's key.
    pub(crate) is_stateful: bool,
    /// The name and the timing of the schedule whose ticks it gets.
    pub(crate) schedule: Option<(&'static str, Timing)>,
}

impl<S> PlannedHandler<S> {
    /// The handler that tidings adds to a stateful service.
    pub(crate) fn of_expiry() -> Self {
        let policy = HandlerPolicy::default();
        let runner = run_stateful::expiry_runner();
        Self {
            versions: vec![EventType::of_expiry()],
            policy,
            runner,
            is_stateful: true,
            schedule: None,
        }
    }

    fn of<E: Event>(runner: Runner<S>, is_stateful: bool) -> Self {
        // The check of the plan finds a cycle, as a type that is named twice.
        let versions = EventType::of::<E>().versions().take(GROUP_TYPES_MAX + 1).collect();
        Self { versions, policy: default_policy(), runner, is_stateful, schedule: None }
    }

    /// Makes a handler of ticks the handler of one schedule.
    pub(crate) fn for_schedule(self, name: &'static str, timing: Timing) -> Self {
        // Wire names are static, and a plan is built once for each start of a node.
        let ticks = EventType::of::<Tick>().named(tick_type(name).leak());
        Self { versions: vec![ticks], schedule: Some((name, timing)), ..self }
    }

    /// The type of the reaction to its dead letters. One reaction serves all schedules.
    pub(crate) fn reaction_kind(&self) -> &'static str {
        if self.schedule.is_some() { Tick::TYPE } else { self.kind() }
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
        self.topic_of(kind).is_some_and(|own| TopicPattern::text_includes(own, topic))
    }

    /// The topic or the pattern of this type, if the handler gets the type.
    pub(crate) fn topic_of(&self, kind: &str) -> Option<&'static str> {
        self.types().find_map(|(topic, own)| (own == kind).then_some(topic))
    }
}

/// A [`Method`](crate::handler::Method) with the arguments `A` that is a handler of `S`. Other crates can neither name nor implement it.
#[diagnostic::on_unimplemented(
    message = "this is not a handler of `{S}`",
    label = "wrong signature"
)]
pub trait Plannable<S, A> {
    type Event;

    fn planned(self) -> PlannedHandler<S>;
}

impl<S: Send + 'static, F, Service, I: Runnable, Context> Plannable<S, (Service, I, Context)> for F
where
    F: for<'a> Handler<'a, S, I>,
{
    type Event = I::Event;

    fn planned(self) -> PlannedHandler<S> {
        PlannedHandler::of::<I::Event>(I::runner(self), false)
    }
}

impl<S: Stateful, F, Service, State, E: Event, Context> Plannable<S, (Service, State, E, Context)>
    for F
where
    F: for<'a> StatefulHandler<'a, S, E>,
{
    type Event = E;

    fn planned(self) -> PlannedHandler<S> {
        PlannedHandler::of::<E>(run_stateful::runner(self), true)
    }
}

/// The options of a handler unless the plan sets others.
pub(crate) fn default_policy() -> HandlerPolicy {
    HandlerPolicy { reacts: true, ..HandlerPolicy::default() }
}
