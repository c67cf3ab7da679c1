//! Watchers of a key: the stream `/v1/services/{service}/state/watch`, and the long poll `…/state/updates`.
//!
//! A stream reads the store only when its connection has room. So a slow client has nothing queued: it is just further
//! behind in the history.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use tidings_actors::cluster::{self, ReadStateError};
use tidings_api::routes::{WaitForUpdates, WatchKey};
use tidings_api::{UpdateInfo, UpdatePage, WatchQuery, error_codes};
use tidings_core::Leader;
use tidings_types::limits::WAITING_WATCHERS_MAX;
use tidings_types::name::GroupName;
use tidings_types::quota::Quota;
use tidings_types::watch::Update;
use tidings_types::watch::WATCH_WAIT;
use tokio::time::Instant;

use crate::api::{Api, ApiResult, Call, cleared, ok_cleared};
use crate::caller::Caller;
use crate::identity::Identity;
use crate::limits::{UNCOUNTED_BYTES_MAX, WATCH_MEMORY_WAIT};
use crate::live::EVENT_STREAM_HEADERS;
use crate::memory_pool::PoolMemory;
use crate::params::group;
use crate::problem::Problem;

/// Begins each stream. Browsers would otherwise wait 3 s before they reconnect.
const RETRY_FIELD: &str = "retry: 500\n\n";
/// Keeps proxies from closing a quiet stream.
const HEARTBEAT: &str = ":\n\n";

/// One client of the stream.
struct Watcher {
    api: Api,
    caller: Caller,
    identity: Identity,
    query: cluster::WatchQuery,
}

pub(crate) async fn updates(api: Api, call: Call<WaitForUpdates>) -> ApiResult<UpdatePage> {
    let group = group(call.path.service)?;
    let clearance = call.request.identity().clear_group(&group)?;
    let caller = call.request.caller();
    let node = api.handle();
    let mut quota = caller
        .credential()
        .map(|name| node.quotas().reservation(name, Quota::Watchers, WAITING_WATCHERS_MAX));
    if let Some(quota) = &mut quota {
        quota.grow(1)?;
    }
    let waiting = caller.until_revoked(node, node.watch(checked(group, call.query)?, WATCH_WAIT));
    let updates = tokio::select! {
        updates = waiting => updates??,
        () = api.live().closed() => return Err(Problem::new(error_codes::NOT_PROPOSED, "this node is shutting down")),
    };
    // The credential may have lost the service during the wait.
    if !caller.is_still(&call.request.identity(), node) {
        return ok_cleared(clearance, &UpdatePage { updates: Vec::new() });
    }
    ok_cleared(clearance, &UpdatePage { updates: updates.iter().map(UpdateInfo::from).collect() })
}

pub(crate) async fn stream(api: Api, call: Call<WatchKey>) -> ApiResult {
    let group = group(call.path.service)?;
    let identity = call.request.identity();
    let clearance = identity.clear_group(&group)?;
    let mut query = call.query;
    if let Some(id) = call.request.http.headers().get("last-event-id").filter(|id| !id.is_empty()) {
        query.after = Some(String::from_utf8_lossy(id.as_bytes()).into_owned());
    }
    let query = checked(group, query)?;
    // This read finds mistakes while there can still be an error status, and brings the node up to date.
    let body = match api.handle().watch(query.clone(), Duration::ZERO).await {
        Ok(_) => {
            let watcher = Watcher { api, caller: call.request.caller(), identity, query };
            let events = stream::unfold(watcher, |mut watcher| async {
                Some((watcher.next_events().await?, watcher))
            });
            Body::from_stream(
                stream::iter([RETRY_FIELD.into()]).chain(events).map(Ok::<_, Infallible>),
            )
        }
        // A browser never reconnects after an error status.
        Err(
            error @ (ReadStateError::Unavailable { .. } | ReadStateError::OwnerUnavailable { .. }),
        ) => format!(": {}\n{RETRY_FIELD}", on_one_line(&error.to_string())).into(),
        Err(error) => return Err(error.into()),
    };
    cleared(clearance, (EVENT_STREAM_HEADERS, body))
}

fn checked(
    group: GroupName,
    WatchQuery { key, after, only_state }: WatchQuery,
) -> Result<cluster::WatchQuery, Problem> {
    let after = after.filter(|text| !text.is_empty()).map(|text| text.parse()).transpose();
    let after =
        after.map_err(|error| Problem::new(error_codes::BAD_QUERY, format!("`after`: {error}")))?;
    Ok(cluster::WatchQuery { group, key, after, with_changes: !only_state })
}

impl Watcher {
    /// The next events. `None` ends the stream, and the client resumes, perhaps at another node.
    async fn next_events(&mut self) -> Option<Bytes> {
        let mut reserved: Option<PoolMemory> = None;
        loop {
            let node = self.api.handle();
            let updates = tokio::select! {
                updates = node.watch_again(self.query.clone(), WATCH_WAIT) => updates.ok()?,
                () = self.api.live().closed() => return None,
            };
            if !self.caller.is_still(&self.identity, node) {
                return None;
            }
            let Some(position) = updates.last().map(|update| update.position) else {
                // A node that is cut off would look like a quiet key.
                return (node.condition().leader() != Leader::Unknown).then(|| HEARTBEAT.into());
            };
            let events = Bytes::from(updates.iter().map(event_of).collect::<String>());
            let n_bytes = events.len();
            let pool = self.api.watchers();
            let events = if n_bytes <= UNCOUNTED_BYTES_MAX {
                events
            } else if let Some(memory) =
                reserved.take().or_else(|| pool.try_take(self.caller.credential(), n_bytes))
            {
                memory.held_by(events)
            } else {
                drop((updates, events));
                let deadline = Instant::now() + WATCH_MEMORY_WAIT;
                reserved = Some(pool.take(self.caller.credential(), n_bytes, deadline).await.ok()?);
                continue;
            };
            self.query.after = Some(position);
            return Some(events);
        }
    }
}

fn event_of(update: &Update) -> String {
    let info = UpdateInfo::from(update);
    let json = serde_json::to_string(&info).expect("what a node shows is always JSON");
    format!("event: {}\nid: {}\ndata: {}\n\n", info.kind, info.position, on_one_line(&json))
}

/// A line break would end the field. JSON has them only between its tokens.
fn on_one_line(text: &str) -> String {
    text.replace(['\r', '\n'], " ")
}
