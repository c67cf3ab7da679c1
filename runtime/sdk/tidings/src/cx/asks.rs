//! The methods with which a stateful handler asks other keys.

use std::time::Duration;

use serde::Serialize;

use super::{Cx, StateCx};
use crate::publish::Request;

impl StateCx {
    /// Sends a request to the service with this [name](crate::service::Service::NAME) if, and only if, this handler
    /// call succeeds. No worker waits: the answer returns to this key as an event, for the handler that takes
    /// [`Answers`](crate::answers::Answers) of `R`. The key keeps handling other events in the meantime.
    ///
    /// ```
    /// # use tidings::prelude::*;
    /// # #[derive(Event, Serialize, Deserialize)]
    /// # #[event(topic = "flights", type = "flight.book.v1", key = number, reply = bool)]
    /// # struct BookFlight { number: u32 }
    /// # #[derive(Event, Serialize, Deserialize)]
    /// # #[event(topic = "hotels", type = "hotel.book.v1", key = number, reply = bool)]
    /// # struct BookHotel { number: u32 }
    /// # fn example(cx: &mut StateCx, flight: BookFlight, hotel: BookHotel, ticket: Ticket<bool>) {
    /// cx.ask("flights", flight, 1.mins()).and("hotels", hotel).with_context(ticket);
    /// # }
    /// ```
    ///
    /// Each request is [emitted](Cx::emit) like any event. After `timeout`, which is at most 90 days, the missing
    /// answers count as timeouts. If the service does not subscribe to the request's topic, the attempt fails.
    ///
    /// The handled event pauses its key in the same cases as for `emit`, and also if:
    /// - No handler in the plan takes the answers to all of the ask's request types, or one call makes more than 1,000
    ///   asks.
    /// - A request [has an ID](crate::event::Event::with_id).
    /// - The request's topic is stored in an external broker.
    pub fn ask<R: Request>(&mut self, service: &str, request: R, timeout: Duration) -> Ask<'_> {
        self.ask_all(service, [request], timeout)
    }

    /// Scatter-gather: like [`ask`](Self::ask), but sends many requests, whose answers return as one event. If there
    /// are no requests, that event arrives immediately.
    ///
    /// The requests' keys and payloads count toward the 1 MiB that one call may emit. Once the call has emitted
    /// 128 KiB, its remaining requests are published after the commit, and so after its other events.
    pub fn ask_all<R: Request>(
        &mut self,
        service: &str,
        requests: impl IntoIterator<Item = R>,
        timeout: Duration,
    ) -> Ask<'_> {
        let cx = &mut self.cx;
        let mut requests = requests.into_iter().peekable();
        let first_type = requests.peek().map_or(R::TYPE, |first| first.type_of().name);
        cx.emitted.begin_ask::<R>(first_type, timeout, &cx.metadata, &cx.context);
        Ask { cx }.and_all(service, requests)
    }
}

/// An ask that a handler has [started](StateCx::ask). You can add more requests and a context to it.
#[derive(Debug)]
pub struct Ask<'a> {
    cx: &'a mut Cx,
}

impl Ask<'_> {
    /// Adds a request, which may have another type and go to another service.
    pub fn and<R: Request>(self, service: &str, request: R) -> Self {
        self.and_all(service, [request])
    }

    /// Adds many requests.
    pub fn and_all<R: Request>(self, service: &str, requests: impl IntoIterator<Item = R>) -> Self {
        let Cx { context, metadata, emitted, .. } = &mut *self.cx;
        emitted.push_requests(service, requests, metadata, context);
        self
    }

    /// Attaches a value that [returns with the answers](crate::answers::Answers::context), such as a ticket. The handled
    /// event pauses its key if it cannot be encoded as JSON, or exceeds 64 KiB.
    pub fn with_context(self, context: impl Serialize) -> Self {
        self.cx.emitted.set_ask_context(&context);
        self
    }
}
