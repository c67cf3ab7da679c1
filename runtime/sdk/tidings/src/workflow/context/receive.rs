//! Typed signals: waiting for them, and replying to them.

use std::fmt;
use std::ops::Deref;
use std::time::{Duration, SystemTime};

use tidings_actors::cluster::BoxFuture;
use tidings_types::seam::millis;
use tidings_types::workflow::{self as stored, Outcome};
use tidings_workflow::WaitEnd;

use super::Workflow;
use super::branches::{Branch, Erased, TypedWait, branch};
use crate::codec::{DecodeError, to_json};
use crate::event::{Event, EventType, decode_as};
use crate::failure::Handled;
use crate::publish::{Request, wall_ms};
use crate::workflow::spec::has_version;
use crate::workflow::waits::{Handle, SignalFilter, Wait, WaitKind, unfit};

/// An event that a workflow has [received](Workflow::receive). It dereferences to that event.
#[derive(Clone, Debug)]
pub struct Signal<E> {
    /// The event.
    pub event: E,
    /// The name of its `receive`.
    name: String,
    ticket: Option<String>,
}

/// One of two signal types, as in `wf.receive::<Either<Approve, Reject>>(name)`. Nest it for more types.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Either<A, B> {
    /// The first type.
    Left(A),
    /// The second type.
    Right(B),
}

/// What a workflow can wait for: an [`Event`], or an [`Either`] of several. Do not implement it yourself.
pub trait Receivable: 'static {
    /// A [`Signal`], or an `Either` of signals.
    type Output: Send + 'static;

    #[doc(hidden)]
    fn event_types() -> Vec<EventType>;

    #[doc(hidden)]
    fn from_signal(event_type: &str, json: Signal<&str>) -> Result<Self::Output, DecodeError>;
}

type Filter<'a, T> = Box<dyn Fn(&T) -> bool + Send + Sync + 'a>;

/// A wait for a signal, from [`Workflow::receive`]. It begins when it is first awaited, alone or as a [branch](Branch).
#[must_use = "a workflow only waits if this is awaited"]
pub struct Receive<'a, T: Receivable> {
    handle: Handle,
    filters: Vec<Filter<'a, T::Output>>,
}

/// A [`Receive`] with a deadline, after which it yields `None`.
#[must_use = "a workflow only waits if this is awaited"]
pub struct ReceiveWithin<'a, T: Receivable> {
    receive: Receive<'a, T>,
    deadline: WaitEnd,
}

impl Workflow {
    /// Waits for the oldest matching [signal](crate::workflow#signals), which may have arrived earlier. The plan must
    /// declare its type with [`receives`](crate::handler::WorkflowExt::receives).
    ///
    /// # Errors
    /// Only if the run is [cancelled](crate::workflow#cancellation).
    pub fn receive<'a, T: Receivable>(&self, name: impl Into<String>) -> Receive<'a, T> {
        Receive { handle: self.handle(name.into()), filters: Vec::new() }
    }

    /// Answers the caller that sent a signal with `ask`. The reply may have 64 KiB, and commits with the next wait or
    /// the run's end. If the run ends without a reply, that caller gets an error.
    pub fn reply<R: Request>(&mut self, signal: &Signal<R>, reply: R::Reply) {
        self.activation.reply(&signal.name, signal.ticket.as_deref(), to_json(&reply));
    }
}

impl<'a, T: Receivable> Receive<'a, T> {
    /// Takes only a signal for which `filter` returns `true`. Other signals stay buffered for a later `receive`.
    /// With a filter, it can also take what the key's [previous run has left](crate::workflow#signals).
    pub fn filter(mut self, filter: impl Fn(&T::Output) -> bool + Send + Sync + 'a) -> Self {
        self.filters.push(Box::new(filter));
        self
    }

    /// Gives up after `timeout`. The log's order decides a race between the signal and the timeout.
    pub fn timeout(self, timeout: Duration) -> ReceiveWithin<'a, T> {
        ReceiveWithin { receive: self, deadline: WaitEnd::After { delay_ms: millis(timeout) } }
    }

    /// Gives up at `time`, and never takes a signal that was sent after it. Use this when a loop shares one deadline, as
    /// in an auction: after an outage, timely signals still count and late ones don't.
    pub fn until(self, time: SystemTime) -> ReceiveWithin<'a, T> {
        ReceiveWithin { receive: self, deadline: WaitEnd::At { time_ms: wall_ms(time) } }
    }

    fn signal(
        &self,
        event_type: &str,
        json: &str,
        ticket: Option<&String>,
    ) -> Result<T::Output, DecodeError> {
        let signal =
            Signal { event: json, name: self.handle.name.clone(), ticket: ticket.cloned() };
        T::from_signal(event_type, signal)
    }

    /// The recorded signal, or `None` after a timeout.
    async fn received(&self) -> Handled<Option<T::Output>> {
        let Handle { waits, name, .. } = &self.handle;
        let record = self.handle.record().await;
        waits.raise_if_cancelled(&record)?;
        if record.outcome == Outcome::TimedOut {
            return Ok(None);
        }
        let event_type = record.event_type.as_deref().unwrap_or_default();
        let signal = self.signal(event_type, record.json(), record.ticket.as_ref());
        Ok(Some(waits.leave(signal.map_err(|error| unfit(name, &error.reason))).await))
    }
}

impl<T: Receivable> SignalFilter for Receive<'_, T> {
    fn types(&self) -> Vec<EventType> {
        T::event_types()
    }

    fn accepts(&self, signal: &stored::Signal) -> Result<bool, DecodeError> {
        // Otherwise a double click would approve the next run.
        if signal.left_ms.is_some() && self.filters.is_empty() {
            return Ok(false);
        }
        let decoded = self.signal(&signal.event_type, &signal.json, signal.ticket.as_ref())?;
        Ok(self.filters.iter().all(|filter| filter(&decoded)))
    }
}

impl<'a, T: Receivable> ReceiveWithin<'a, T> {
    /// See [`Receive::filter`].
    pub fn filter(self, filter: impl Fn(&T::Output) -> bool + Send + Sync + 'a) -> Self {
        Self { receive: self.receive.filter(filter), deadline: self.deadline }
    }
}

impl<T: Receivable> TypedWait for Receive<'_, T> {
    type Value = T::Output;

    fn wait(&self) -> Wait<'_> {
        Wait { handle: &self.handle, kind: WaitKind::Receive { filter: self, end: None } }
    }

    async fn decode(&self) -> Handled<T::Output> {
        let Handle { waits, name, .. } = &self.handle;
        let signal = self.received().await?;
        let timed_out = || unfit(name, "it timed out, but the receive no longer has a timeout");
        Ok(waits.leave(signal.ok_or_else(timed_out)).await)
    }
}

impl<T: Receivable> TypedWait for ReceiveWithin<'_, T> {
    type Value = Option<T::Output>;

    fn wait(&self) -> Wait<'_> {
        let Self { receive, deadline } = self;
        Wait {
            handle: &receive.handle,
            kind: WaitKind::Receive { filter: receive, end: Some(*deadline) },
        }
    }

    async fn decode(&self) -> Handled<Self::Value> {
        self.receive.received().await
    }
}

branch!(impl['a, T: Receivable] Receive<'a, T> => T::Output, 'a);
branch!(impl['a, T: Receivable] ReceiveWithin<'a, T> => Option<T::Output>, 'a);

impl<E: Event> Receivable for E {
    type Output = Signal<E>;

    fn event_types() -> Vec<EventType> {
        vec![EventType::of::<E>()]
    }

    fn from_signal(event_type: &str, json: Signal<&str>) -> Result<Signal<E>, DecodeError> {
        let Signal { event, name, ticket } = json;
        Ok(Signal { event: decode_as(event_type, event.as_bytes())?, name, ticket })
    }
}

impl<A: Receivable, B: Receivable> Receivable for Either<A, B> {
    type Output = Either<A::Output, B::Output>;

    fn event_types() -> Vec<EventType> {
        [A::event_types(), B::event_types()].concat()
    }

    fn from_signal(event_type: &str, json: Signal<&str>) -> Result<Self::Output, DecodeError> {
        if A::event_types().into_iter().any(|left| has_version(left, event_type)) {
            A::from_signal(event_type, json).map(Either::Left)
        } else {
            B::from_signal(event_type, json).map(Either::Right)
        }
    }
}

impl<E> Deref for Signal<E> {
    type Target = E;

    fn deref(&self) -> &E {
        &self.event
    }
}

impl<T: Receivable> fmt::Debug for Receive<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Receive").field("name", &self.handle.name).finish_non_exhaustive()
    }
}

impl<T: Receivable> fmt::Debug for ReceiveWithin<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ReceiveWithin").field(&self.receive).field(&self.deadline).finish()
    }
}
