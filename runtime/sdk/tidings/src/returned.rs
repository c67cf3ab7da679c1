//! Which values a handler may return for its event.
//!
//! Other crates can neither name nor implement these traits. Authors meet them only in the messages of the compiler.

use serde::Serialize;
use serde_json::Value;
use tidings_types::ticket;

use crate::codec::{EncodeError, to_json};
use crate::reply::{Reply, Ticket};

/// What a handler has returned to a caller that has asked.
pub enum Returned {
    Nothing,
    /// The reply, as JSON.
    Now(Result<Vec<u8>, EncodeError>),
    /// A ticket; `None` if it is void.
    Later(Option<ticket::Ticket>),
}

/// Encodes a handler's return value. It only runs if a caller is waiting for the reply.
pub(crate) type LazyReply = Box<dyn FnOnce() -> Returned + Send>;

/// Erases the type of a handler's return value.
pub(crate) type Encoder<R> = fn(R) -> LazyReply;

/// The [`Encoder`] for a handler that owes a `T`.
pub(crate) fn lazy_reply<T, R: ReplyOf<T>>(value: R) -> LazyReply {
    Box::new(move || value.returned())
}

/// The [`Encoder`] for a handler that only acknowledges its event.
pub(crate) fn no_reply<R>(_: R) -> LazyReply {
    Box::new(|| Returned::Nothing)
}

/// Stands for the reply of a catch-all, whose events declare none.
pub enum AnyReply {}

/// Stands for the reply of a handler [without a reply](crate::handler::HandlerExt::without_reply).
pub enum NoReply {}

/// A value that the handler of an event with the reply type `T` may return.
#[diagnostic::on_unimplemented(
    message = "this handler returns `Handled<{Self}>`, but the reply to its event is `{T}`",
    label = "wrong or missing reply",
    note = "return `Handled<{T}>`, or `Handled<Ticket<{T}>>` to reply later, or `Handled<Reply<{T}>>` for both",
    note = "an event names the type of its reply with `#[event(…, reply = Type)]`",
    note = "a service that only watches a request returns `Handled`, and has `plan.on(Self::method.without_reply())`"
)]
pub trait ReplyOf<T>: Send + 'static {
    fn returned(self) -> Returned;
}

impl<T: Serialize + Send + 'static> ReplyOf<T> for T {
    fn returned(self) -> Returned {
        Returned::Now(to_json(&self))
    }
}

impl<T: Serialize + 'static> ReplyOf<T> for Ticket<T> {
    fn returned(self) -> Returned {
        Returned::Later(self.request)
    }
}

impl<T: Serialize + Send + 'static> ReplyOf<T> for Reply<T> {
    fn returned(self) -> Returned {
        match self {
            Self::Now(value) => Returned::Now(to_json(&value)),
            Self::Later(ticket) => Returned::Later(ticket.request),
        }
    }
}

impl ReplyOf<NoReply> for () {
    fn returned(self) -> Returned {
        Returned::Nothing
    }
}

impl ReplyOf<AnyReply> for () {
    fn returned(self) -> Returned {
        Returned::Nothing
    }
}

impl ReplyOf<AnyReply> for Value {
    fn returned(self) -> Returned {
        Returned::Now(to_json(&self))
    }
}

impl ReplyOf<AnyReply> for Reply<Value> {
    fn returned(self) -> Returned {
        <Self as ReplyOf<Value>>::returned(self)
    }
}

/// A value that the handler of a batch of events with the reply type `T` may return.
#[diagnostic::on_unimplemented(
    message = "this handler of batches returns `Handled<{Self}>`, but the reply to each event is `{T}`",
    label = "wrong or missing replies",
    note = "return `Handled<Vec<{T}>>` with the replies in the order of the events; `Ticket<{T}>` and `Reply<{T}>` work too",
    note = "a service that only watches a request returns `Handled`, and has `plan.on(Self::method.without_reply())`"
)]
pub trait RepliesOf<T>: Send + 'static {
    type Item: ReplyOf<T>;

    /// The replies to a batch of `n_events`.
    fn into_items(self, n_events: usize) -> Vec<Self::Item>;
}

#[diagnostic::do_not_recommend]
impl<T, R: ReplyOf<T>> RepliesOf<T> for Vec<R> {
    type Item = R;

    fn into_items(self, _: usize) -> Self {
        self
    }
}

#[diagnostic::do_not_recommend]
impl<T> RepliesOf<T> for ()
where
    (): ReplyOf<T>,
{
    type Item = ();

    fn into_items(self, n_events: usize) -> Vec<()> {
        vec![(); n_events]
    }
}

/// Whether a handler answers its events, which have the reply type `T`.
pub trait Role<T> {
    /// The reply that the handler owes.
    type Owed;
}

/// The role of a handler unless its plan chooses another.
pub enum Replying {}

/// The role of a handler [without a reply](crate::handler::HandlerExt::without_reply).
pub enum Watching {}

impl<T> Role<T> for Replying {
    type Owed = T;
}

impl<T> Role<T> for Watching {
    type Owed = NoReply;
}
