//! `/v1/groups/{group}/state`: read, list, set and remove the state of keys, or reset all of it.
//!
//! A key is a query parameter, because clients and proxies take `.` and `..` out of a path, even if they are escaped.

use axum::extract::{Request, State};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::value::RawValue;
use tidings_admin::StateQuery;
use tidings_api::{KeyStatePage, TimerPage};
use tidings_types::name::TopicName;
use tidings_types::offset::Offset;

use crate::api::{Api, ApiResult, ok};
use crate::error_codes;
use crate::limits::{PAGE_KEYS_DEFAULT, PAGE_KEYS_MAX};
use crate::params::{PathParams, QueryParams, group, null_as_default};
use crate::problem::Problem;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ReadQuery {
    key: String,
    after: Option<String>,
    /// The cluster that has given out `after`.
    cluster: Option<String>,
}

/// Shows the state and the timers of a key.
pub(crate) async fn show(
    State(api): State<Api>,
    PathParams(name): PathParams<String>,
    QueryParams(ReadQuery { key, after, cluster }): QueryParams<ReadQuery>,
) -> ApiResult {
    let after = after.as_deref().map(event).transpose()?;
    if let Some((topic, offset)) = &after
        && cluster.is_some()
    {
        api.admin().check_seen(topic, offset.checked_plus(1).unwrap_or(*offset), cluster).await?;
    }
    ok(&api.admin().key_state(&group(name)?, &key, after).await?)
}

fn event(text: &str) -> Result<(TopicName, Offset), Problem> {
    let parsed = text.split_once('@').and_then(|(topic, offset)| {
        Some((TopicName::new(topic).ok()?, Offset::new(offset.parse().ok()?)))
    });
    parsed.ok_or_else(|| bad_query("`after` must be TOPIC@OFFSET"))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct KeyQuery {
    key: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewState {
    state: Box<RawValue>,
    version: Option<u32>,
}

/// Replaces the state of a key.
pub(crate) async fn set(
    State(api): State<Api>,
    PathParams(name): PathParams<String>,
    QueryParams(KeyQuery { key }): QueryParams<KeyQuery>,
    request: Request,
) -> ApiResult {
    let name = group(name)?;
    let NewState { state, version } = api.read_json(request).await?;
    ok(&api.admin().set_state(&name, &key, (state.get(), version)).await?)
}

/// Removes the state and the timers of a key.
pub(crate) async fn remove(
    State(api): State<Api>,
    PathParams(name): PathParams<String>,
    QueryParams(KeyQuery { key }): QueryParams<KeyQuery>,
) -> ApiResult {
    ok(&api.admin().remove_state(&group(name)?, &key).await?)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ListQuery {
    #[serde(default)]
    prefix: String,
    #[serde(default)]
    cursor: String,
    limit: Option<usize>,
}

impl ListQuery {
    fn checked(self) -> Result<StateQuery, Problem> {
        let limit = self.limit.unwrap_or(PAGE_KEYS_DEFAULT);
        if !(1..=PAGE_KEYS_MAX).contains(&limit) {
            return Err(bad_query(format!("`limit` is {limit}; choose 1 to {PAGE_KEYS_MAX}")));
        }
        let cursor = URL_SAFE_NO_PAD.decode(self.cursor);
        let cursor = cursor.map_err(|_| bad_query("`cursor` is not the cursor of a response"))?;
        Ok(StateQuery { prefix: self.prefix.into(), cursor: cursor.into(), limit })
    }
}

fn cursor_text(cursor: Option<Bytes>) -> Option<String> {
    cursor.map(|cursor| URL_SAFE_NO_PAD.encode(cursor))
}

/// Lists keys with their states.
pub(crate) async fn keys(
    State(api): State<Api>,
    PathParams(name): PathParams<String>,
    QueryParams(query): QueryParams<ListQuery>,
) -> ApiResult {
    let (keys, cursor) = api.admin().key_states(&group(name)?, query.checked()?).await?;
    ok(&KeyStatePage { keys, cursor: cursor_text(cursor) })
}

/// Lists the timers that have not fired.
pub(crate) async fn timers(
    State(api): State<Api>,
    PathParams(name): PathParams<String>,
    QueryParams(query): QueryParams<ListQuery>,
) -> ApiResult {
    let (timers, cursor) = api.admin().timers(&group(name)?, query.checked()?).await?;
    ok(&TimerPage { timers, cursor: cursor_text(cursor) })
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Reset {
    #[serde(default, deserialize_with = "null_as_default")]
    dry_run: bool,
}

/// Deletes all state of a group, and delivers all retained events again.
pub(crate) async fn reset(
    State(api): State<Api>,
    PathParams(name): PathParams<String>,
    request: Request,
) -> ApiResult {
    let name = group(name)?;
    let Reset { dry_run } = api.read_json(request).await?;
    ok(&api.admin().reset_state(&name, dry_run).await?)
}

fn bad_query(detail: impl Into<String>) -> Problem {
    Problem::new(error_codes::BAD_QUERY, detail)
}
