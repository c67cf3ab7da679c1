//! The signatures of the methods that a plan takes: handlers, reactions and the hook around handlers.
//!
//! Every `async fn` with the right signature implements its trait, so authors never name these traits.
//! The lifetime is a parameter of each trait, so that the future can borrow its arguments and still be
//! required to be `Send`.

use crate::batch::{Batch, BatchCx};
use crate::cx::Cx;
use crate::event::Event;
use crate::failure::{FinalError, Handled};
use crate::hook::{Call, Next};
use crate::state::Stateful;

/// The argument of a handler: an event, or a [`Batch`] of events of one type.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is neither an event nor a `Batch` of events",
    label = "a handler takes an event or a batch, by value",
    note = "add `#[derive(Event)]` with `#[event(topic = \"…\", type = \"….v1\", key = field)]`"
)]
pub trait HandlerInput: Sized + Send + 'static {
    /// The event type.
    type Event: Event;
    /// The context of the handler: [`Cx`] for an event, [`BatchCx`] for a batch.
    type Cx: Send;
}

impl<E: Event> HandlerInput for E {
    type Event = E;
    type Cx = Cx;
}

impl<E: Event> HandlerInput for Batch<E> {
    type Event = E;
    type Cx = BatchCx;
}

/// A method that [`Plan::on`](crate::plan::Plan::on) takes. It has one of these signatures:
///
/// ```text
/// async fn name(&mut self, event: E, cx: &mut Cx) -> Handled
/// async fn name(&mut self, batch: Batch<E>, cx: &mut BatchCx) -> Handled
/// async fn name(&mut self, state: &mut Self::State, event: E, cx: &mut Cx) -> Handled
/// ```
///
/// This trait only counts the arguments `A`. So the compiler knows which signature is meant, and can say which
/// part of it is wrong.
#[diagnostic::on_unimplemented(
    message = "this is not a handler",
    label = "wrong number of arguments",
    note = "a handler is `async fn name(&mut self, event: E, cx: &mut Cx) -> Handled`",
    note = "or `async fn name(&mut self, batch: Batch<E>, cx: &mut BatchCx) -> Handled`",
    note = "or `async fn name(&mut self, state: &mut State, event: E, cx: &mut Cx) -> Handled`"
)]
pub trait Method<A> {}

impl<F: FnOnce(S, I, C) -> Fut, S, I, C, Fut> Method<(S, I, C)> for F {}

impl<F: FnOnce(S, T, E, C) -> Fut, S, T, E, C, Fut> Method<(S, T, E, C)> for F {}

/// A [`Method`] that takes an event or a batch, and no state.
#[diagnostic::on_unimplemented(
    message = "this is not a handler of `{S}`",
    label = "wrong signature",
    note = "a handler is `async fn name(&mut self, event: E, cx: &mut Cx) -> Handled`",
    note = "or `async fn name(&mut self, batch: Batch<E>, cx: &mut BatchCx) -> Handled`"
)]
pub trait Handler<'a, S, I: HandlerInput>: Copy + Send + Sync + 'static {
    /// The future of one call.
    type Future: Future<Output = Handled> + Send + 'a;

    /// Calls the method.
    fn call(self, service: &'a mut S, input: I, cx: &'a mut I::Cx) -> Self::Future;
}

impl<'a, S: 'a, I: HandlerInput, F, Fut> Handler<'a, S, I> for F
where
    F: Fn(&'a mut S, I, &'a mut I::Cx) -> Fut + Copy + Send + Sync + 'static,
    Fut: Future<Output = Handled> + Send + 'a,
{
    type Future = Fut;

    fn call(self, service: &'a mut S, input: I, cx: &'a mut I::Cx) -> Fut {
        self(service, input, cx)
    }
}

/// A [`Method`] that takes the state of its event's key.
#[diagnostic::on_unimplemented(
    message = "this is not a handler of `{S}`",
    label = "wrong signature",
    note = "a handler is `async fn name(&mut self, state: &mut State, event: E, cx: &mut Cx) -> Handled`"
)]
pub trait StatefulHandler<'a, S: Stateful, E>: Copy + Send + Sync + 'static {
    /// The future of one call.
    type Future: Future<Output = Handled> + Send + 'a;

    /// Calls the method.
    fn call(
        self,
        service: &'a mut S,
        state: &'a mut S::State,
        event: E,
        cx: &'a mut Cx,
    ) -> Self::Future;
}

impl<'a, S: Stateful, E, F, Fut> StatefulHandler<'a, S, E> for F
where
    F: Fn(&'a mut S, &'a mut S::State, E, &'a mut Cx) -> Fut + Copy + Send + Sync + 'static,
    Fut: Future<Output = Handled> + Send + 'a,
{
    type Future = Fut;

    fn call(self, service: &'a mut S, state: &'a mut S::State, event: E, cx: &'a mut Cx) -> Fut {
        self(service, state, event, cx)
    }
}

/// A method that [`Plan::on_dead_letter`](crate::plan::Plan::on_dead_letter) takes:
///
/// ```text
/// async fn name(&mut self, event: E, error: &FinalError, cx: &mut Cx) -> Handled
/// ```
#[diagnostic::on_unimplemented(
    message = "this is not a reaction of `{S}` to a dead letter",
    label = "wrong signature",
    note = "a reaction is `async fn name(&mut self, event: E, error: &FinalError, cx: &mut Cx) -> Handled`"
)]
pub trait Reaction<'a, S, E>: Copy + Send + Sync + 'static {
    /// The future of one call.
    type Future: Future<Output = Handled> + Send + 'a;

    /// Calls the method.
    fn call(
        self,
        service: &'a mut S,
        event: E,
        error: &'a FinalError,
        cx: &'a mut Cx,
    ) -> Self::Future;
}

impl<'a, S: 'a, E, F, Fut> Reaction<'a, S, E> for F
where
    F: Fn(&'a mut S, E, &'a FinalError, &'a mut Cx) -> Fut + Copy + Send + Sync + 'static,
    Fut: Future<Output = Handled> + Send + 'a,
{
    type Future = Fut;

    fn call(self, service: &'a mut S, event: E, error: &'a FinalError, cx: &'a mut Cx) -> Fut {
        self(service, event, error, cx)
    }
}

/// A function that [`Plan::around`](crate::plan::Plan::around) takes:
///
/// ```text
/// async fn name(call: Call, next: Next<'_>) -> Handled
/// ```
#[diagnostic::on_unimplemented(
    message = "this is not a hook around handlers",
    label = "wrong signature",
    note = "a hook is `async fn name(call: Call, next: Next<'_>) -> Handled`"
)]
pub trait Hook<'a>: Send + Sync + 'static {
    /// The future of one call.
    type Future: Future<Output = Handled> + Send + 'a;

    /// Calls the function.
    fn call(&self, call: Call, next: Next<'a>) -> Self::Future;
}

impl<'a, F, Fut> Hook<'a> for F
where
    F: Fn(Call, Next<'a>) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Handled> + Send + 'a,
{
    type Future = Fut;

    fn call(&self, call: Call, next: Next<'a>) -> Fut {
        self(call, next)
    }
}
