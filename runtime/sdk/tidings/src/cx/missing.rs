//! Advice for authors who call a method of `StateCx` or `DbCx` on a plain [`Cx`].
//!
//! The compiler would only say that there is no such method. So `Cx` has hidden methods with the same names, whose
//! bounds nothing meets: each call is an error with our own text. The `for<'a>` defers a bound to the call.

use std::time::{Duration, SystemTime};

use super::Cx;
use crate::map::{Map, MapHandle};

#[diagnostic::on_unimplemented(
    message = "a plain `Cx` has no timers and no state",
    label = "this needs `cx: &mut StateCx`",
    note = "write `async fn name(&mut self, state: &mut State, event: E, cx: &mut StateCx) -> Handled`, and implement `Stateful`",
    note = "to publish an event later, without state, use `cx.emit_in(delay, event)`"
)]
pub trait HasState {}

#[diagnostic::on_unimplemented(
    message = "a plain `Cx` cannot ask, because answers return to a stateful key",
    label = "this needs `cx: &mut StateCx`",
    note = "write `async fn name(&mut self, state: &mut State, event: E, cx: &mut StateCx) -> Handled`, and implement `Stateful`"
)]
pub trait CanAsk {}

#[diagnostic::on_unimplemented(
    message = "a plain `Cx` has no maps, because a map belongs to a stateful key",
    label = "this needs `cx: &mut StateCx`",
    note = "write `async fn name(&mut self, state: &mut State, event: E, cx: &mut StateCx) -> Handled`, and implement `Stateful`",
    note = "a service that keeps only maps has `type State = ();`"
)]
pub trait HasMaps {}

#[diagnostic::on_unimplemented(
    message = "a plain `Cx` has no database",
    label = "this needs `cx: &mut DbCx`",
    note = "take `cx: &mut DbCx`, and call `plan.database`; both need the `postgres` feature of tidings"
)]
pub trait HasDatabase {}

#[doc(hidden)]
impl Cx {
    pub fn ask<R>(&mut self, _service: &str, _request: R, _timeout: Duration)
    where
        for<'a> &'a Self: CanAsk,
    {
    }

    pub fn ask_all<R>(&mut self, _service: &str, _requests: R, _timeout: Duration)
    where
        for<'a> &'a Self: CanAsk,
    {
    }

    pub fn set_timer(&mut self, _name: impl Into<String>, _delay: Duration)
    where
        for<'a> &'a Self: HasState,
    {
    }

    pub fn set_timer_at(&mut self, _name: impl Into<String>, _time: SystemTime)
    where
        for<'a> &'a Self: HasState,
    {
    }

    pub fn cancel_timer(&mut self, _name: impl Into<String>)
    where
        for<'a> &'a Self: HasState,
    {
    }

    pub fn expire_in(&mut self, _delay: Duration)
    where
        for<'a> &'a Self: HasState,
    {
    }

    pub fn cancel_expiry(&mut self)
    where
        for<'a> &'a Self: HasState,
    {
    }

    pub fn delete_state(&mut self)
    where
        for<'a> &'a Self: HasState,
    {
    }

    pub fn map<K, V>(&self, _map: Map<K, V>) -> MapHandle<K, V>
    where
        for<'a> &'a Self: HasMaps,
    {
        unreachable!("nothing implements `HasMaps`")
    }

    /// It has the result of the real method if it can, so that the use of that result is no second error.
    pub fn db(&self) -> &Client
    where
        for<'a> &'a Self: HasDatabase,
    {
        unreachable!("nothing implements `HasDatabase`")
    }
}

#[cfg(feature = "postgres")]
type Client = tokio_postgres::Client;
#[cfg(not(feature = "postgres"))]
type Client = ();
