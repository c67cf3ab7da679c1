//! `/v1/topics` and `/v1/topics/{topic}`: list, show, create, change, remove.

use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use serde::Deserialize;
use tidings_config::quantity::{parse_duration, parse_size, show_duration, show_size};
use tidings_types::name::TopicName;
use tidings_types::retention::{FOREVER, TopicRetention};

use crate::api::{Api, ApiResult, json, ok};
use crate::params::{DryRun, PathParams, QueryParams, topic};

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
    age: Option<Age>,
    bytes: Option<Size>,
    overrun: Option<Overrun>,
}

/// A duration, `forever`, or `default`.
#[derive(Deserialize)]
#[serde(try_from = "String")]
struct Age(Option<Duration>);

impl TryFrom<String> for Age {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        match text.as_str() {
            "default" => Ok(Self(None)),
            "forever" => Ok(Self(Some(FOREVER))),
            text => match parse_duration(text)
                .map_err(|why| format!("age {why}, nor `forever` or `default`"))?
            {
                age if age < AGE_MIN => {
                    Err(format!("age must be at least {}", show_duration(AGE_MIN)))
                }
                age => Ok(Self(Some(age))),
            },
        }
    }
}

/// A size, or `default`.
#[derive(Deserialize)]
#[serde(try_from = "String")]
struct Size(Option<u64>);

impl TryFrom<String> for Size {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        if text == "default" {
            return Ok(Self(None));
        }
        match parse_size(&text).map_err(|why| format!("bytes {why}, nor `default`"))? {
            n_bytes if n_bytes < BYTES_MIN => Err(format!(
                "bytes must be at least {}; `default` removes the limit",
                show_size(BYTES_MIN)
            )),
            n_bytes => Ok(Self(Some(n_bytes))),
        }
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
    let change = |retention: &mut TopicRetention| {
        retention.age = age.map_or(retention.age, |Age(age)| age);
        retention.bytes = bytes.map_or(retention.bytes, |Size(bytes)| bytes);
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
