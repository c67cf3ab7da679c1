//! The answers to an [ask](crate::cx::StateCx::ask), which return to the asking key as one event.
//!
//! The event itself contains neither requests nor replies. A handler reads them from the store, so an ask can have
//! thousands.

use std::fmt;
use std::marker::PhantomData;
use std::sync::{Arc, OnceLock};

use serde::de::DeserializeOwned;
use thiserror::Error;
use tidings_actors::cluster::ReadStateError;
use tidings_types::answer;
use tidings_types::ask::{AnswerItem, AnswersPage, AnswersQuery, EndedAsk};
use tokio::sync::OnceCell;

use crate::codec::Json;
use crate::context::ServiceContext;
use crate::event::{Event, EventType, decode_as};
use crate::failure::{Failure, Handled};
use crate::publish::Request;

/// The event that completes an ask: either all its requests were answered, or it timed out. `T` is the request type, or
/// a tuple of up to eight request types.
///
/// ```
/// # use tidings::prelude::*;
/// # #[derive(Event, Serialize, Deserialize)]
/// # #[event(topic = "stock", type = "stock.reserve.v1", key = sku, reply = bool)]
/// # struct Reserve { sku: String }
/// # #[derive(Event, Serialize, Deserialize)]
/// # #[event(topic = "stock", type = "stock.release.v1", key = sku)]
/// # struct Release { sku: String }
/// # struct Orders;
/// # impl Orders {
/// async fn reserved(&mut self, skus: &mut Vec<String>, answers: Answers<Reserve>, cx: &mut StateCx) -> Handled {
///     for Answer { request, outcome, .. } in answers.all().await? {
///         match outcome {
///             Ok(true) if answers.is_late() => cx.emit(Release { sku: request.sku }),
///             Ok(true) => skus.push(request.sku),
///             Ok(false) | Err(_) => {}
///         }
///     }
///     Ok(())
/// }
/// # }
/// # impl Stateful for Orders { type State = Vec<String>; }
/// # fn plan(plan: Plan<Orders>) -> Plan<Orders> { plan.on(Orders::reserved) }
/// ```
///
/// One handler must take all types of an ask, and each type can have one such handler in a service. It is an ordinary
/// event for its key in the topic `tidings.timers.SERVICE`. By default it is retried for a day, and then pauses its
/// key. A [reaction](crate::plan::Plan::on_dead_letter) can read the answers too.
///
/// An answer that arrives after the timeout triggers this handler again, in an event that [is late](Self::is_late).
///
/// # Errors of the reads
/// These errors end the call, even if the handler ignores them:
/// - The store cannot be read. The event is retried without using up an attempt.
/// - The ask has a request whose type is not in `T`, because another release sent it. The attempt fails.
/// - The ask no longer exists, a request does not fit its type, or the handler reads a type that is not in `T`. The
///   event becomes a dead letter, or [pauses its key](crate::handler::HandlerExt::on_max_attempts).
///
/// A context that does not match its type has the last of these effects only if the handler returns the error.
pub struct Answers<T> {
    ended: EndedAsk,
    /// The worker sets it before a handler gets the value.
    reader: Option<Reader>,
    /// The first page, which has the context. Most asks have no other page.
    first_page: OnceCell<AnswersPage>,
    requests: PhantomData<fn() -> T>,
}

/// The way from a handler call to the store.
pub(crate) struct Reader {
    pub(crate) context: Arc<ServiceContext>,
    /// The first read that has failed, which ends the call.
    pub(crate) failure: Arc<OnceLock<Failure>>,
    /// Whether the handler takes the answers to the requests with this wire name.
    pub(crate) has_type: fn(&str) -> bool,
}

impl Reader {
    /// Ends the call with its first failure, and returns that for the handler.
    fn fail(&self, failure: Failure) -> Failure {
        self.failure.get_or_init(|| failure).copy_for_event()
    }
}

/// One request of an ask, with its outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Answer<R: Request> {
    /// The request's zero-based index in its ask.
    pub index: usize,
    /// The service that was asked.
    pub service: String,
    /// The request.
    pub request: R,
    /// Its reply, or why it has none.
    pub outcome: Result<R::Reply, NoAnswer>,
}

/// Why a request of an ask has no reply.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum NoAnswer {
    /// The handler skipped the request or only observes it, or the service has no handler for its type.
    #[error("the request was settled without a reply")]
    NoReply,
    /// The request was dead-lettered. Contains the handler's last error.
    #[error("the request has become a dead letter: {0}")]
    DeadLetter(String),
    /// The workflow run that the request started or signalled failed with this error.
    #[error("the request failed: {0}")]
    Failed(String),
    /// The ask timed out first. The request will still be handled, and its answer will arrive as a late answer.
    #[error("the request was not answered in time")]
    Timeout,
    /// The handler took a ticket, and nobody answered it before its deadline.
    #[error("the ticket of the request has expired")]
    Expired,
    /// The request, or the workflow run that it started, was cancelled.
    #[error("the request was cancelled")]
    Cancelled,
    /// No answer will come, for example because the service has left the topic.
    #[error("the answer to the request is unavailable")]
    Unavailable,
    /// The handler succeeded, but its reply is not a valid [`Event::Reply`] for the request.
    #[error("the reply does not match the request's reply type")]
    Undecodable,
}

impl<T> Answers<T> {
    pub(crate) fn new(ended: EndedAsk) -> Self {
        Self { ended, reader: None, first_page: OnceCell::new(), requests: PhantomData }
    }

    pub(crate) fn set_reader(&mut self, reader: Reader) {
        self.reader = Some(reader);
    }

    /// The key that asked.
    pub fn key(&self) -> &str {
        &self.ended.key
    }

    /// The ID of the ask, as `tidings state get` shows it. Its late answers have the same ID.
    pub const fn ask_id(&self) -> u64 {
        self.ended.ask
    }

    /// Whether this event contains only answers that arrived after the timeout. An earlier event reported these
    /// requests as [`NoAnswer::Timeout`], so the handler may need to compensate for them.
    pub const fn is_late(&self) -> bool {
        self.ended.late.is_some()
    }

    /// The number of its answers, of all types and including those of erased keys.
    pub fn len(&self) -> usize {
        self.ended.late.as_ref().map_or(self.ended.requests as usize, ExactSizeIterator::len)
    }

    /// Whether the ask had no requests.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The value that the asker [attached](crate::cx::Ask::with_context). Late answers have it too. Without a context,
    /// an `Option` is `None`.
    ///
    /// # Errors
    /// See [`Answers`].
    pub async fn context<C: DeserializeOwned>(&self) -> Handled<C> {
        let json: &[u8] = &self.first_page().await?.context;
        Json::decode(if json.is_empty() { b"null".as_slice() } else { json }).map_err(|error| {
            let reason = if json.is_empty() {
                "the ask has none; attach one with `with_context`"
            } else {
                error.reason.as_str()
            };
            Failure::unstorable(format!("the context of the ask cannot be decoded: {reason}"))
        })
    }

    /// The answers to requests of type `R`, in request order. Late answers are in arrival order. A request whose key
    /// was erased is omitted.
    ///
    /// # Errors
    /// See [`Answers`].
    pub async fn of<R: Request>(&self) -> Handled<Vec<Answer<R>>> {
        let mut pages = self.pages_of::<R>();
        let mut answers = Vec::new();
        while let Some(page) = pages.next_page().await? {
            answers.extend(page);
        }
        Ok(answers)
    }

    /// Like [`of`](Self::of), in pages of up to 1,000 answers or about 256 KiB.
    pub const fn pages_of<R: Request>(&self) -> Pages<'_, T, R> {
        Pages { answers: self, next: Some(0), request: PhantomData }
    }

    async fn first_page(&self) -> Handled<&AnswersPage> {
        self.first_page.get_or_try_init(|| self.read(0)).await
    }

    async fn page(&self, from: u32) -> Handled<AnswersPage> {
        let page =
            if from == 0 { self.first_page().await?.clone() } else { self.read(from).await? };
        let reader = self.reader();
        let unlisted = page
            .items
            .iter()
            .filter_map(|item| item.request.as_ref())
            .find(|asked| !(reader.has_type)(&asked.kind));
        if let Some(asked) = unlisted {
            // The retry may go to a process of the release that has asked.
            let reason = format!("this handler does not accept answers to {}", asked.kind);
            return Err(reader.fail(Failure::retryable(reason)));
        }
        Ok(page)
    }

    fn reader(&self) -> &Reader {
        self.reader.as_ref().expect("the worker has set the reader")
    }

    async fn read(&self, from: u32) -> Handled<AnswersPage> {
        let reader = self.reader();
        read_page(&reader.context, &self.ended, from).await.map_err(|failure| reader.fail(failure))
    }
}

/// Reads one page of an ended ask's answers.
pub(crate) async fn read_page(
    context: &ServiceContext,
    ended: &EndedAsk,
    from: u32,
) -> Handled<AnswersPage> {
    let query = AnswersQuery { ask: ended.ask, late: ended.late.clone(), from };
    let page = context.publisher().handle.read_answers(context.group.clone(), query).await;
    page.map_err(|error| {
        let reason = format!("the answers cannot be read: {error}");
        match error {
            ReadStateError::AskGone => Failure::unstorable(reason),
            _ => Failure::unavailable(reason),
        }
    })
}

impl<T: Requests> Answers<T> {
    /// Whether every request got a reply in time. It is false after any [`NoAnswer`], if an asked key was erased, and
    /// for [late](Self::is_late) answers.
    ///
    /// # Errors
    /// See [`Answers`].
    pub async fn have_all_replied(&self) -> Handled<bool> {
        if self.is_late() {
            return Ok(false);
        }
        let has_reply = |item: &AnswerItem| match (&item.request, &item.answer) {
            (Some(request), Some(answer::Answer::Replied(json))) => {
                !T::is_undecodable(&request.kind, json)
            }
            _ => false,
        };
        let mut next = Some(0);
        while let Some(from) = next {
            let page = self.page(from).await?;
            if !page.items.iter().all(has_reply) {
                return Ok(false);
            }
            next = page.next;
        }
        Ok(true)
    }
}

impl<R: Request> Answers<R> {
    /// The answers, as [`of`](Self::of) returns them for its only type.
    ///
    /// # Errors
    /// See [`Answers`].
    pub async fn all(&self) -> Handled<Vec<Answer<R>>> {
        self.of().await
    }

    /// Like [`all`](Self::all), in pages of up to 1,000 answers or about 256 KiB.
    pub const fn pages(&self) -> Pages<'_, R, R> {
        self.pages_of()
    }
}

impl<T> fmt::Debug for Answers<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Answers").field("ended", &self.ended).finish_non_exhaustive()
    }
}

/// Reads the answers to the requests of the type `R`, one page at a time.
#[derive(Debug)]
#[must_use = "pages are read only with `next_page().await`"]
pub struct Pages<'a, T, R> {
    answers: &'a Answers<T>,
    /// The start of the next page; `None` after the last page.
    next: Option<u32>,
    request: PhantomData<fn() -> R>,
}

impl<T, R: Request> Pages<'_, T, R> {
    /// Returns the next page, which is never empty, or `None` after the last answer.
    ///
    /// # Errors
    /// See [`Answers`].
    pub async fn next_page(&mut self) -> Handled<Option<Vec<Answer<R>>>> {
        let reader = self.answers.reader();
        if !(reader.has_type)(R::TYPE) {
            let reason = format!(
                "the handler reads the answers to {}, but its `Answers` lacks that type",
                R::TYPE
            );
            return Err(reader.fail(Failure::unstorable(reason)));
        }
        while let Some(from) = self.next {
            let page = self.answers.page(from).await?;
            let typed = page.items.into_iter().filter_map(|item| decode::<R>(item).transpose());
            let answers = typed.collect::<Handled<Vec<_>>>();
            let answers = answers.map_err(|failure| reader.fail(failure))?;
            self.next = page.next;
            if !answers.is_empty() {
                return Ok(Some(answers));
            }
        }
        Ok(None)
    }
}

/// Decodes an item; `None` if its request is erased or has another type.
fn decode<R: Request>(item: AnswerItem) -> Handled<Option<Answer<R>>> {
    let Some(asked) = item.request.filter(|asked| is_version_of::<R>(&asked.kind)) else {
        return Ok(None);
    };
    let index = item.idx as usize;
    let request = decode_as::<R>(&asked.kind, &asked.payload)
        .map_err(|error| Failure::unstorable(format!("request {index} of the ask: {error}")))?;
    let outcome = match item.answer {
        Some(answer::Answer::Replied(json)) => {
            Json::decode(json.as_bytes()).map_err(|_| NoAnswer::Undecodable)
        }
        Some(answer::Answer::NoReply) => Err(NoAnswer::NoReply),
        Some(answer::Answer::DeadLetter(error)) => Err(NoAnswer::DeadLetter(error.to_string())),
        Some(answer::Answer::Failed(error)) => Err(NoAnswer::Failed(error.to_string())),
        Some(answer::Answer::Expired) => Err(NoAnswer::Expired),
        Some(answer::Answer::Cancelled) => Err(NoAnswer::Cancelled),
        Some(answer::Answer::Unavailable) => Err(NoAnswer::Unavailable),
        None => Err(NoAnswer::Timeout),
    };
    Ok(Some(Answer { index, service: asked.group, request, outcome }))
}

fn is_version_of<E: Event>(kind: &str) -> bool {
    EventType::of::<E>().versions().any(|version| version.name == kind)
}

/// The types of the requests whose [`Answers`] one handler takes: a [`Request`], or a tuple of up to eight. Do not
/// implement it yourself.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is neither a request nor a tuple of requests",
    note = "an event becomes a request with `#[event(…, reply = Type)]`"
)]
pub trait Requests: 'static {
    /// The types, of which there is at least one.
    #[doc(hidden)]
    fn event_types() -> Vec<EventType>;

    /// Whether `kind` is one of the types, or one of their earlier versions.
    #[doc(hidden)]
    fn has_type(kind: &str) -> bool;

    /// Whether `kind` is one of the types, and `json` is no reply to that type.
    #[doc(hidden)]
    fn is_undecodable(kind: &str, json: &str) -> bool;
}

impl<R: Request> Requests for R {
    fn event_types() -> Vec<EventType> {
        vec![EventType::of::<R>()]
    }

    fn has_type(kind: &str) -> bool {
        is_version_of::<R>(kind)
    }

    fn is_undecodable(kind: &str, json: &str) -> bool {
        is_version_of::<R>(kind) && Json::decode::<R::Reply>(json.as_bytes()).is_err()
    }
}

macro_rules! tuple_of_requests {
    ($($request:ident),+) => {
        impl<$($request: Request),+> Requests for ($($request,)+) {
            fn event_types() -> Vec<EventType> {
                vec![$(EventType::of::<$request>()),+]
            }

            fn has_type(kind: &str) -> bool {
                $(is_version_of::<$request>(kind))||+
            }

            fn is_undecodable(kind: &str, json: &str) -> bool {
                $(<$request as Requests>::is_undecodable(kind, json))||+
            }
        }
    };
}

tuple_of_requests!(A, B);
tuple_of_requests!(A, B, C);
tuple_of_requests!(A, B, C, D);
tuple_of_requests!(A, B, C, D, E);
tuple_of_requests!(A, B, C, D, E, F);
tuple_of_requests!(A, B, C, D, E, F, G);
tuple_of_requests!(A, B, C, D, E, F, G, H);
