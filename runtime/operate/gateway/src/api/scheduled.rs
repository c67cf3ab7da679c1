//! `/v1/scheduled`: list and cancel events that are appended to their topic later.

use axum::extract::State;
use serde::{Deserialize, Serialize};
use tidings_admin::error::FindError;
use tidings_api::{CancelInfo, ScheduledEventInfo};

use crate::api::{Api, ApiResult, ok};
use crate::error_codes;
use crate::params::{PathParams, QueryParams, topic};
use crate::problem::Problem;

const LIMIT_DEFAULT: usize = 100;
const LIMIT_MAX: usize = 1_000;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Query {
    topic: Option<String>,
    #[serde(default = "limit_default")]
    limit: usize,
}

const fn limit_default() -> usize {
    LIMIT_DEFAULT
}

#[derive(Serialize)]
struct ScheduledList {
    events: Vec<ScheduledEventInfo>,
    /// Events that are not in `events`.
    more: u64,
}

/// Lists scheduled events, the next event first.
pub(crate) async fn list(
    State(api): State<Api>,
    QueryParams(Query { topic: name, limit }): QueryParams<Query>,
) -> ApiResult {
    if !(1..=LIMIT_MAX).contains(&limit) {
        let detail = format!("limit {limit} is not 1 to {LIMIT_MAX}");
        return Err(Problem::new(error_codes::BAD_QUERY, detail));
    }
    let name = name.map(topic).transpose()?;
    let (events, n_all) = api.admin().scheduled(name.as_ref(), limit).await?;
    let more = n_all - events.len() as u64;
    ok(&ScheduledList { events, more })
}

/// Selects among events with the same id.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct CancelQuery {
    topic: Option<String>,
    source: Option<String>,
}

/// Cancels a scheduled event.
pub(crate) async fn cancel(
    State(api): State<Api>,
    PathParams(id): PathParams<String>,
    QueryParams(query): QueryParams<CancelQuery>,
) -> ApiResult {
    let name = query.topic.map(topic).transpose()?;
    match api.admin().cancel_scheduled(&id, name.as_ref(), query.source.as_deref()).await? {
        0 => Err(FindError::NotFound { what: format!("scheduled event {id}") }.into()),
        cancelled => ok(&CancelInfo { cancelled }),
    }
}
