//! `/v1/topics` and `/v1/topics/{topic}`: list, show, create, change, remove.

use axum::extract::{Request, State};
use axum::http::StatusCode;
use serde::Deserialize;
use tidings_types::name::TopicName;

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

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Change {
    overrun: Overrun,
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
    request: Request,
) -> ApiResult {
    let (name, Change { overrun }) = (topic(name)?, api.read_json(request).await?);
    ok(&api.admin().set_drops(&name, overrun == Overrun::Drop).await?)
}

pub(crate) async fn remove(
    State(api): State<Api>,
    PathParams(name): PathParams<String>,
    QueryParams(DryRun { dry_run }): QueryParams<DryRun>,
) -> ApiResult {
    ok(&api.admin().remove_topic(&topic(name)?, dry_run).await?)
}
