//! Replying later: a handler returns a [`Ticket`] in place of its reply, and a later handler answers that ticket.
//!
//! ```
//! # use tidings::prelude::*;
//! #[derive(Event, Serialize, Deserialize)]
//! #[event(topic = "carts", type = "cart.checkout.v1", key = customer, reply = u64)]
//! struct Checkout { customer: String }
//!
//! #[derive(Event, Serialize, Deserialize)]
//! #[event(topic = "orders", type = "order.placed.v1", key = customer)]
//! struct OrderPlaced { customer: String, ticket: Ticket<u64> }
//!
//! # struct Carts;
//! # impl Carts {
//! async fn checkout(&mut self, request: Checkout, cx: &mut Cx) -> Handled<Ticket<u64>> {
//!     let ticket = cx.ticket_for(["orders"], 10.mins());
//!     cx.emit(OrderPlaced { customer: request.customer, ticket });
//!     Ok(ticket)
//! }
//! # }
//! # struct Orders;
//! # impl Orders {
//!
//! // In the service `orders`:
//! async fn placed(&mut self, order: OrderPlaced, cx: &mut Cx) -> Handled {
//!     cx.reply_to(order.ticket, 4711);
//!     Ok(())
//! }
//! # }
//! # impl Service for Carts {
//! #     const NAME: &'static str = "carts";
//! #     fn plan(plan: Plan<Self>) -> Plan<Self> { plan.on(Self::checkout) }
//! # }
//! # impl Service for Orders {
//! #     const NAME: &'static str = "orders";
//! #     fn plan(plan: Plan<Self>) -> Plan<Self> { plan.on(Self::placed) }
//! # }
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() {
//! #     let node = tidings::testkit::TestNode::builder().service(|| Carts).service(|| Orders).start().await;
//! #     assert_eq!(node.ask("carts", Checkout { customer: "ada".to_owned() }).await, 4711);
//! # }
//! ```

use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tidings_types::ticket::{self, VOID_TICKET};

use crate::codec::DecodeError;

/// A reply token for an open request whose reply has type `T`. It comes from [`Cx::ticket`](crate::cx::Cx::ticket), and
/// [`Cx::reply_to`](crate::cx::Cx::reply_to) answers it.
///
/// You can put it in an event or a state, where it is a JSON string that services in every language accept. It is not a
/// secret, because only the services that it names can answer it.
///
/// If nobody asked for a reply, the ticket is *void*, as is the default ticket. Answering a void ticket does nothing.
pub struct Ticket<T> {
    /// `None` if it is void.
    pub(crate) request: Option<ticket::Ticket>,
    reply: PhantomData<fn(T)>,
}

impl<T> Ticket<T> {
    pub(crate) const fn new(request: Option<ticket::Ticket>) -> Self {
        Self { request, reply: PhantomData }
    }

    /// Whether the ticket is void, meaning that nobody asked for a reply.
    pub const fn is_void(&self) -> bool {
        self.request.is_none()
    }

    /// The time at which its request expires; `None` if it is void, or its string contains no time.
    pub fn deadline(&self) -> Option<SystemTime> {
        SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(self.request?.deadline_ms?))
    }
}

impl<T> Clone for Ticket<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for Ticket<T> {}

impl<T> Default for Ticket<T> {
    fn default() -> Self {
        Self::new(None)
    }
}

impl<T> PartialEq for Ticket<T> {
    fn eq(&self, other: &Self) -> bool {
        self.request == other.request
    }
}

impl<T> Eq for Ticket<T> {}

impl<T> fmt::Display for Ticket<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.request {
            Some(request) => write!(f, "{request}"),
            None => f.write_str(VOID_TICKET),
        }
    }
}

impl<T> fmt::Debug for Ticket<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Ticket({self})")
    }
}

impl<T> FromStr for Ticket<T> {
    type Err = DecodeError;

    fn from_str(text: &str) -> Result<Self, DecodeError> {
        ticket::Ticket::parse(text).map(Self::new).map_err(DecodeError::new)
    }
}

impl<T> Serialize for Ticket<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de, T> Deserialize<'de> for Ticket<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        ticket::Ticket::parse(&text).map(Self::new).map_err(D::Error::custom)
    }
}

impl<T> JsonSchema for Ticket<T> {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "Ticket".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        // The sample lets tidings make up a valid event, with which it finds the key field.
        json_schema!({ "type": "string", "x-samples": [VOID_TICKET] })
    }
}

/// The result of a handler that answers some requests at once, and others later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply<T> {
    /// The reply.
    Now(T),
    /// The request stays open until this ticket is answered or expires.
    Later(Ticket<T>),
}

/// The result of [`Cx::reply_to`](crate::cx::Cx::reply_to).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplyStatus {
    /// The reply is committed if the handler call succeeds. It reaches the caller unless the ticket is void, has an
    /// earlier answer, or expires before that commit.
    Sent,
    /// The ticket's deadline has passed, so the reply is dropped. The handler's other work is still committed.
    Expired,
}
