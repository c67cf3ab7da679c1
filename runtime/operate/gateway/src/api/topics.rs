//! `/v1/topics` and `/v1/topics/{topic}`: list, show, create, change, remove.

use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use serde::Deserialize;
use tidings_config::quantity::{parse_duration, parse_size, show_duration, show_size};
use tidings_types::name::TopicName;
use tidings_types::retention::{FOREVER, TopicRetention};

use crate::api::{Api, ApiResult, json, ok};
use crate::error_codes;
use crate::params::{DryRun, PathParams, QueryParams, topic};
use crate::problem::Problem;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Create {
    name: TopicName,
}

pub(crate) async fn list(State(api): State<Api>) -> ApiResult {
    ok(&api.admin().topics().await?)
}

pub(crate) async fn show(
    State(api): State<Api>,
    PathParams(name): PathParams<String>,
) -> ApiResult {
    ok(&api.admin().topic(&topic(name)?).await?)
}

/// Creates a topic: 201 if it is new, 200 if it already exists.
pub(crate) async fn create(State(api): State<Api>, request: Request) -> ApiResult {
    let Create { name } = api.read_json(request).await?;
    let is_new = api.admin().create_topic(name.clone()).await?;
    let status = if is_new { StatusCode::CREATED } else { StatusCode::OK };
    Ok(json(status, &api.admin().topic(&name).await?))
}

/// Shorter ages and smaller sizes are rather mistakes of the unit.
const AGE_MIN: Duration = Duration::from_secs(1);
const BYTES_MIN: u64 = 1 << 20;

/// Settings that are missing stay as they are.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Change {
    age: Option<String>,
    bytes: Option<String>,
    overrun: Option<Overrun>,
}

/// `None` for `default`.
fn parse_age(text: &str) -> Result<Option<Duration>, Problem> {
    let invalid = |why: String| {
        let detail = format!("age takes a duration, `forever` or `default`: {why}");
        Problem::new(error_codes::WRONG_SHAPE, detail)
    };
    match text {
        "default" => Ok(None),
        "forever" => Ok(Some(FOREVER)),
        text => match parse_duration(text).map_err(invalid)? {
            age if age < AGE_MIN => {
                Err(invalid(format!("it must be at least {}", show_duration(AGE_MIN))))
            }
            age => Ok(Some(age)),
        },
    }
}

/// `None` for `default`.
pub(super) fn parse_bytes(field: &str, text: &str) -> Result<Option<u64>, Problem> {
    let invalid = |why: String| {
        Problem::new(error_codes::WRONG_SHAPE, format!("{field} takes a size or `default`: {why}"))
    };
    match text {
        "default" => Ok(None),
        text => match parse_size(text).map_err(invalid)? {
            n_bytes if n_bytes < BYTES_MIN => {
                Err(invalid(format!("it must be at least {}", show_size(BYTES_MIN))))
            }
            n_bytes => Ok(Some(n_bytes)),
        },
    }
}

/// How retention treats events that a group has not settled.
#[derive(Deserialize, PartialEq)]
#[serde(rename_all = "snake_case")]
enum Overrun {
    Keep,
    Drop,
}

pub(crate) async fn change(
    State(api): State<Api>,
    PathParams(name): PathParams<String>,
    QueryParams(DryRun { dry_run }): QueryParams<DryRun>,
    request: Request,
) -> ApiResult {
    let (name, Change { age, bytes, overrun }) = (topic(name)?, api.read_json(request).await?);
    let age = age.as_deref().map(parse_age).transpose()?;
    let bytes = bytes.as_deref().map(|text| parse_bytes("bytes", text)).transpose()?;
    let change = |retention: &mut TopicRetention| {
        retention.age = age.unwrap_or(retention.age);
        retention.bytes = bytes.unwrap_or(retention.bytes);
        retention.drops = overrun.map_or(retention.drops, |overrun| overrun == Overrun::Drop);
    };
    ok(&api.admin().change_retention(&name, change, dry_run).await?)
}

pub(crate) async fn remove(
    State(api): State<Api>,
    PathParams(name): PathParams<String>,
    QueryParams(DryRun { dry_run }): QueryParams<DryRun>,
) -> ApiResult {
    ok(&api.admin().remove_topic(&topic(name)?, dry_run).await?)
}
