//! `/v1/groups`: list, show, pause, resume and seek groups, and retry or give up their events.

use axum::extract::{Request, State};
use serde::{Deserialize, Serialize};
use tidings_admin::{GroupRemoval, RetrySelection, SeekTo};
use tidings_api::{RetryInfo, RetryingEventInfo};
use tidings_types::name::TopicName;
use tidings_types::offset::{EventPosition, Offset};

use crate::api::dead_letters::{EventRef, event_positions, wrong_shape};
use crate::api::topics::parse_bytes;
use crate::api::{Api, ApiResult, ok};
use crate::error_codes;
use crate::limits::DEAD_LETTERS_MAX;
use crate::params::{DryRun, PathParams, QueryParams, group, null_as_default, topic};
use crate::problem::Problem;
use crate::time_spec::TimeSpec;

pub(crate) async fn list(State(api): State<Api>) -> ApiResult {
    ok(&api.admin().groups().await?)
}

pub(crate) async fn show(
    State(api): State<Api>,
    PathParams(name): PathParams<String>,
) -> ApiResult {
    ok(&api.admin().group(&group(name)?).await?)
}

/// Limits that are missing stay as they are.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Limits {
    state_bytes: Option<String>,
    dead_letter_bytes: Option<String>,
}

/// Changes the limits of a group.
pub(crate) async fn change(
    State(api): State<Api>,
    PathParams(name): PathParams<String>,
    request: Request,
) -> ApiResult {
    let (name, limits): (_, Limits) = (group(name)?, api.read_json(request).await?);
    let parse = |field, text: Option<String>| text.map(|it| parse_bytes(field, &it)).transpose();
    let dead_letter_bytes = parse("dead_letter_bytes", limits.dead_letter_bytes)?;
    if let Some(n_bytes) = parse("state_bytes", limits.state_bytes)? {
        api.admin().limit_state(&name, n_bytes).await?;
    }
    if let Some(n_bytes) = dead_letter_bytes {
        api.admin().limit_dead_letters(&name, n_bytes).await?;
    }
    ok(&api.admin().group(&name).await?)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RemoveQuery {
    #[serde(default)]
    delete_state: bool,
    #[serde(default)]
    dry_run: bool,
}

/// Removes a group that no node runs.
pub(crate) async fn remove(
    State(api): State<Api>,
    PathParams(name): PathParams<String>,
    QueryParams(RemoveQuery { delete_state, dry_run }): QueryParams<RemoveQuery>,
) -> ApiResult {
    ok(&api.admin().remove_group(&group(name)?, GroupRemoval { delete_state, dry_run }).await?)
}

/// Makes a group without members stop reading a topic.
pub(crate) async fn unsubscribe(
    State(api): State<Api>,
    PathParams((name, topic_name)): PathParams<(String, String)>,
    QueryParams(DryRun { dry_run }): QueryParams<DryRun>,
) -> ApiResult {
    ok(&api.admin().unsubscribe(&group(name)?, &topic(topic_name)?, dry_run).await?)
}

/// Stops delivery to a group until it is resumed.
pub(crate) async fn pause(
    State(api): State<Api>,
    PathParams(name): PathParams<String>,
    request: Request,
) -> ApiResult {
    let name = group(name)?;
    api.read_empty(request).await?;
    ok(&api.admin().pause(&name).await?)
}

/// Resumes a paused group.
pub(crate) async fn resume(
    State(api): State<Api>,
    PathParams(name): PathParams<String>,
    request: Request,
) -> ApiResult {
    let name = group(name)?;
    api.read_empty(request).await?;
    ok(&api.admin().resume(&name).await?)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Forget {
    #[serde(rename = "type")]
    kind: String,
    #[serde(default, deserialize_with = "null_as_default")]
    dry_run: bool,
}

/// Makes a group forget an event type that no running node handles.
pub(crate) async fn forget(
    State(api): State<Api>,
    PathParams(name): PathParams<String>,
    request: Request,
) -> ApiResult {
    let name = group(name)?;
    let Forget { kind, dry_run } = api.read_json(request).await?;
    ok(&api.admin().forget_type(&name, &kind, dry_run).await?)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Seek {
    topic: TopicName,
    to: SeekPosition,
    #[serde(default, deserialize_with = "null_as_default")]
    keep_state: bool,
    #[serde(default, deserialize_with = "null_as_default")]
    dry_run: bool,
}

/// An offset, `start`, `end`, or a time.
#[derive(Deserialize)]
#[serde(untagged)]
enum SeekPosition {
    Offset(u64),
    Word(String),
}

/// Moves a group's position on a topic.
pub(crate) async fn seek(
    State(api): State<Api>,
    PathParams(name): PathParams<String>,
    request: Request,
) -> ApiResult {
    let name = group(name)?;
    let Seek { topic, to: position, keep_state, dry_run } = api.read_json(request).await?;
    let to = seek_target(position, api.handle().wall_ms())?;
    ok(&match keep_state {
        true => api.admin().seek_keeping_state(&name, &topic, to, dry_run).await?,
        false => api.admin().seek(&name, &topic, to, dry_run).await?,
    })
}

fn seek_target(position: SeekPosition, now_ms: u64) -> Result<SeekTo, Problem> {
    match position {
        SeekPosition::Offset(offset) => Ok(SeekTo::Offset(Offset::new(offset))),
        SeekPosition::Word(word) if word == "start" => Ok(SeekTo::Start),
        SeekPosition::Word(word) if word == "end" => Ok(SeekTo::End),
        SeekPosition::Word(word) => match TimeSpec::try_from(word) {
            Ok(time) => Ok(SeekTo::Time(time.past_ms(now_ms))),
            Err(why) => {
                let detail = format!("`to` must be an offset, \"start\", \"end\" or a time: {why}");
                Err(Problem::new(error_codes::WRONG_SHAPE, detail))
            }
        },
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DeadLetterRequest {
    topic: TopicName,
    #[serde(default, deserialize_with = "null_as_default")]
    partition: u32,
    offset: u64,
    reason: String,
}

/// Makes an event a dead letter now.
pub(crate) async fn dead_letter(
    State(api): State<Api>,
    PathParams(name): PathParams<String>,
    request: Request,
) -> ApiResult {
    let name = group(name)?;
    let DeadLetterRequest { topic, partition, offset, reason } = api.read_json(request).await?;
    let position = EventPosition::new(partition, offset);
    ok(&api.admin().add_dead_letter(&name, &topic, position, &reason).await?)
}

#[derive(Serialize)]
struct RetryingList {
    events: Vec<RetryingEventInfo>,
    more: usize,
}

/// Lists the events of a group that failed and have another attempt scheduled, or are paused.
pub(crate) async fn retrying(
    State(api): State<Api>,
    PathParams(name): PathParams<String>,
) -> ApiResult {
    let (events, n_all) = api.admin().retrying(&group(name)?, DEAD_LETTERS_MAX).await?;
    let more = n_all - events.len();
    ok(&RetryingList { events, more })
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RetryRequest {
    #[serde(default, deserialize_with = "null_as_default")]
    events: Vec<EventRef>,
    #[serde(default, deserialize_with = "null_as_default")]
    all: bool,
}

/// Retries failed events now.
pub(crate) async fn retry(
    State(api): State<Api>,
    PathParams(name): PathParams<String>,
    request: Request,
) -> ApiResult {
    let name = group(name)?;
    let events = retry_selection(api.read_json(request).await?)?;
    let retried = api.admin().retry_now(&name, events).await?;
    ok(&RetryInfo { retried })
}

fn retry_selection(RetryRequest { events, all }: RetryRequest) -> Result<RetrySelection, Problem> {
    match (events.is_empty(), all) {
        (true, true) => Ok(RetrySelection::All),
        (false, false) => Ok(RetrySelection::These(event_positions(events))),
        _ => Err(wrong_shape(r#"{"all": true} or {"events": [{"topic", "offset"}]}"#)),
    }
}
