//! Watches a key from outside its handlers, and relays its updates to browsers.

use std::collections::VecDeque;
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use futures_util::stream::{self, Stream, StreamExt};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tidings_actors::cluster::{ReadStateError, WatchQuery};
use tidings_types::watch::{self, News};
use tokio::time::sleep;

use crate::codec::{EncodeError, Json};
use crate::history::{Change, History, WatchPosition};
use crate::query::entries::KeyReader;
use crate::query::history::HistoryReader;
use crate::query::{StateError, group_of, read_failed};
use crate::service::Service;
use crate::state::Stateful;

/// How long one request waits for updates. A response to a browser notices a shutdown after this time.
const WAIT: Duration = Duration::from_secs(2);
/// The pause before a failed request is repeated.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// The updates of one key, from [`KeyReader::watch`] or [`HistoryReader::watch`]. It resumes by itself after any
/// failover, and holds at most one page of updates however slowly you read.
///
/// A route can return it, as server-sent events whose data are the states and the changes as JSON:
///
/// ```no_run
/// # use tidings::prelude::*;
/// # use tidings::axum::{extract::{Path, State}, http::HeaderMap, response::IntoResponse};
/// const BIDS: History<u64> = History::new();
///
/// async fn live<Auctions: Service + Stateful>(
///     State(publisher): State<Publisher>,
///     Path(lot): Path<String>,
///     headers: HeaderMap,
/// ) -> impl IntoResponse {
///     publisher.key::<Auctions>(lot).history(BIDS).watch().resume(&headers)
/// }
/// ```
#[derive(Debug)]
#[must_use = "a watch reads nothing until you ask for its next update"]
pub struct Watch<S, C = NoChange> {
    reader: HistoryReader<S, C>,
    with_changes: bool,
    /// The position of the last update that was received.
    after: Option<WatchPosition>,
    received: VecDeque<watch::Update>,
}

/// News about a watched key, whose state has the type `T`. A state is `None` while the key has none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Update<T, C = NoChange> {
    /// The latest state. It includes all changes before it.
    State(Option<T>, WatchPosition),
    /// The next change in the key's history.
    Change(Change<C>),
    /// The latest state, for a watcher whose next change was trimmed, deleted, erased or restored away.
    Reset(Option<T>, WatchPosition),
}

/// The changes of a [`Watch`] that only gets states.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NoChange {}

impl<S: Service + Stateful> KeyReader<S> {
    /// Watches this key's state. The first update is the current state, and each later one is newer. States that are
    /// replaced before you read them are skipped.
    pub fn watch(&self) -> Watch<S> {
        Watch { with_changes: false, ..self.history(History::new()).watch() }
    }
}

impl<S: Service + Stateful, C: Serialize + DeserializeOwned + Send + 'static> HistoryReader<S, C> {
    /// Watches this history. The first update is the current state. Then each change comes once and in order, and after
    /// the newest change comes the state again, if it differs.
    pub fn watch(&self) -> Watch<S, C> {
        Watch {
            reader: self.key.history(self.history),
            with_changes: true,
            after: None,
            received: VecDeque::new(),
        }
    }
}

impl<S: Service + Stateful, C: Serialize + DeserializeOwned + Send + 'static> Watch<S, C> {
    /// Continues after an earlier update or change, instead of beginning with the current state.
    pub fn after(mut self, position: WatchPosition) -> Self {
        self.after = Some(position);
        self.received.clear();
        self
    }

    /// Continues after the `last-event-id` with which a browser reconnects, if the request has a valid one.
    pub fn resume(self, request: &HeaderMap) -> Self {
        match request.get("last-event-id").and_then(|id| id.to_str().ok()?.parse().ok()) {
            Some(position) => self.after(position),
            None => self,
        }
    }

    /// Waits for the next update, for as long as the cluster takes to come back. If you drop the future, no update is
    /// lost.
    ///
    /// # Errors
    /// - [`StateError::Read`] if the service is not stateful, this instance's credential does not name it, or this
    ///   process has stopped.
    /// - [`StateError::Unreadable`] or [`StateError::UnreadableChange`], until a newer process watches.
    pub async fn next(&mut self) -> Result<Update<S::State, C>, StateError> {
        loop {
            if let Some(update) = self.next_within_wait().await? {
                return Ok(update);
            }
        }
    }

    /// The updates as a stream, which ends after its first error.
    pub fn into_stream(self) -> impl Stream<Item = Result<Update<S::State, C>, StateError>> + Send {
        stream::try_unfold(self, |mut watch| async { Ok(Some((watch.next().await?, watch))) })
    }

    async fn next_within_wait(&mut self) -> Result<Option<Update<S::State, C>>, StateError> {
        if self.received.is_empty() {
            self.receive().await?;
        }
        let update = self.received.front().map(|update| self.decode(update)).transpose()?;
        self.received.pop_front();
        Ok(update)
    }

    async fn receive(&mut self) -> Result<(), StateError> {
        let KeyReader { publisher, key, .. } = &self.reader.key;
        let query = WatchQuery {
            group: group_of::<S>()?,
            key: key.clone(),
            after: self.after,
            with_changes: self.with_changes,
        };
        match publisher.handle.watch(query, WAIT).await {
            Ok(updates) => {
                self.after = updates.last().map(|update| update.position).or(self.after);
                self.received = updates.into();
            }
            Err(ReadStateError::Unavailable { .. } | ReadStateError::OwnerUnavailable { .. })
                if publisher.handle.is_running() =>
            {
                sleep(RETRY_AFTER).await;
            }
            Err(error) => return Err(read_failed::<S>(error)),
        }
        Ok(())
    }

    fn decode(
        &self,
        &watch::Update { position, ref news }: &watch::Update,
    ) -> Result<Update<S::State, C>, StateError> {
        let KeyReader { publisher, key, .. } = &self.reader.key;
        Ok(match news {
            News::State(state) => {
                Update::State(publisher.decode_stored::<S>(key, state.clone())?, position)
            }
            News::Reset(state) => {
                Update::Reset(publisher.decode_stored::<S>(key, state.clone())?, position)
            }
            News::Change(change) => Update::Change(self.reader.decode(change, position)?),
        })
    }

    /// The next server-sent event, or a comment that keeps the connection open. `None` ends the response.
    async fn next_event(&mut self) -> Option<String> {
        // An endless response would delay the shutdown. The browser resumes at another process.
        if self.reader.key.publisher.handle.condition().is_draining() {
            return None;
        }
        let event = match self.next_within_wait().await {
            Ok(Some(update)) => update.to_sse().map_err(|error| error.to_string()),
            Ok(None) => Ok(":\n\n".to_owned()),
            Err(error) => Err(error.to_string()),
        };
        // The texts of errors may quote the state.
        if event.is_err() {
            tracing::warn!(service = S::NAME, "a watch has ended, because its key cannot be read");
        }
        event.ok()
    }
}

impl<S: Service + Stateful, C: Serialize + DeserializeOwned + Send + 'static> IntoResponse
    for Watch<S, C>
{
    fn into_response(self) -> Response {
        let events =
            stream::unfold(self, |mut watch| async { Some((watch.next_event().await?, watch)) });
        let headers = [
            (header::CONTENT_TYPE, "text/event-stream"),
            (header::CACHE_CONTROL, "no-store"),
            // Otherwise nginx holds events back until its buffer is full.
            (header::HeaderName::from_static("x-accel-buffering"), "no"),
        ];
        (headers, Body::from_stream(events.map(Ok::<_, std::convert::Infallible>))).into_response()
    }
}

impl<T, C> Update<T, C> {
    /// Where a watch [continues](Watch::after) to get the updates after this one.
    pub const fn position(&self) -> WatchPosition {
        match self {
            Self::State(_, position) | Self::Reset(_, position) => *position,
            Self::Change(change) => change.position,
        }
    }
}

impl<T: Serialize + DeserializeOwned, C: Serialize + DeserializeOwned> Update<T, C> {
    /// This update as a server-sent event. Its name is `state`, `change` or `reset`, its ID is the position, and its data
    /// is the state or the change as JSON.
    ///
    /// # Errors
    /// If the value cannot be encoded.
    pub fn to_sse(&self) -> Result<String, EncodeError> {
        let mut json = Vec::new();
        let kind = match self {
            Self::State(state, _) => Json::encode(state, &mut json).map(|()| "state"),
            Self::Reset(state, _) => Json::encode(state, &mut json).map(|()| "reset"),
            Self::Change(change) => Json::encode(&change.value, &mut json).map(|()| "change"),
        }?;
        // A raw value can have line breaks between its tokens, which would end the field.
        let data = String::from_utf8_lossy(&json).replace(['\r', '\n'], " ");
        Ok(format!("event: {kind}\nid: {}\ndata: {data}\n\n", self.position()))
    }
}
