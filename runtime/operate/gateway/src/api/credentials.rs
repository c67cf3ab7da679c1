//! `/v1/credentials`: list, show, create, change, rotate, revoke.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use serde::Deserialize;
use tidings_api::IssuedCredential;
use tidings_types::credential::{Permissions, TopicPattern};
use tidings_types::name::{CredentialName, GroupName};

use crate::api::{Api, ApiResult, json, ok};
use crate::params::{PathParams, credential, null_as_default};

pub(crate) async fn list(State(api): State<Api>) -> ApiResult {
    ok(&api.admin().credentials().await?)
}

pub(crate) async fn show(
    State(api): State<Api>,
    PathParams(name): PathParams<String>,
) -> ApiResult {
    ok(&api.admin().credential(&credential(name)?).await?)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Create {
    name: CredentialName,
    #[serde(default, deserialize_with = "null_as_default")]
    consume: BTreeMap<GroupName, BTreeSet<TopicPattern>>,
    #[serde(default, deserialize_with = "null_as_default")]
    publish: BTreeSet<TopicPattern>,
    publish_rate: Option<NonZeroU32>,
}

pub(crate) async fn create(State(api): State<Api>, request: Request) -> ApiResult {
    let Create { name, consume, publish, publish_rate } = api.read_json(request).await?;
    let created = api
        .admin()
        .create_credential(&name, Permissions { consume, publish, publish_rate })
        .await?;
    with_secret(StatusCode::CREATED, &created)
}

/// `consume` and `publish` are required, so that a request cannot withdraw permissions by omission.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Replace {
    consume: BTreeMap<GroupName, BTreeSet<TopicPattern>>,
    publish: BTreeSet<TopicPattern>,
    publish_rate: Option<NonZeroU32>,
}

pub(crate) async fn set_permissions(
    State(api): State<Api>,
    PathParams(name): PathParams<String>,
    request: Request,
) -> ApiResult {
    let (name, Replace { consume, publish, publish_rate }) =
        (credential(name)?, api.read_json(request).await?);
    ok(&api.admin().set_permissions(&name, Permissions { consume, publish, publish_rate }).await?)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Rotate {
    keep_old_ms: u64,
}

pub(crate) async fn rotate(
    State(api): State<Api>,
    PathParams(name): PathParams<String>,
    request: Request,
) -> ApiResult {
    let (name, Rotate { keep_old_ms }) = (credential(name)?, api.read_json(request).await?);
    let rotated = api.admin().rotate_credential(&name, Duration::from_millis(keep_old_ms)).await?;
    with_secret(StatusCode::OK, &rotated)
}

pub(crate) async fn revoke(
    State(api): State<Api>,
    PathParams(name): PathParams<String>,
) -> ApiResult {
    ok(&api.admin().revoke_credential(&credential(name)?).await?)
}

/// A response that no cache may keep.
fn with_secret(status: StatusCode, issued: &IssuedCredential) -> ApiResult {
    let mut response = json(status, issued);
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(response)
}
