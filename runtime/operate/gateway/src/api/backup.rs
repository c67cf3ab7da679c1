//! `/v1/backup`: the state, the rows and the events that `tidings backup` copies.
//!
//! The node keeps nothing between requests, so a backup can go on at another node, and a slow or dead client
//! holds back nothing.

use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use serde::Deserialize;
use tidings_node::handle::CommitMark;
use tidings_types::id::TopicId;
use tidings_types::layout::entry::Checksum;
use tidings_types::offset::{LogIndex, Offset};

use crate::api::{Api, ApiResult};
use crate::error_codes;
use crate::params::QueryParams;
use crate::problem::Problem;

/// The mark of an earlier state.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Since {
    index: Option<u64>,
    timeline: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Events {
    cluster: String,
    topic: u32,
    from: u64,
    end: u64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Rows {
    cluster: String,
    /// In base64url without padding.
    #[serde(default)]
    start: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Entries {
    cluster: String,
    first: u64,
    last: u64,
}

pub(crate) async fn state(
    State(api): State<Api>,
    QueryParams(Since { index, timeline }): QueryParams<Since>,
) -> ApiResult {
    let timeline = timeline.map(Checksum::new);
    let since = index.map(|index| CommitMark { index: LogIndex::new(index), timeline });
    Ok(binary(api.handle().export_state(since).await?.into()))
}

pub(crate) async fn events(
    State(api): State<Api>,
    QueryParams(wanted): QueryParams<Events>,
) -> ApiResult {
    demand_cluster(&api, &wanted.cluster)?;
    let events = Offset::new(wanted.from)..Offset::new(wanted.end);
    Ok(binary(api.handle().reader().export(TopicId::new(wanted.topic), events).await?))
}

pub(crate) async fn rows(
    State(api): State<Api>,
    QueryParams(wanted): QueryParams<Rows>,
) -> ApiResult {
    demand_cluster(&api, &wanted.cluster)?;
    let start = URL_SAFE_NO_PAD.decode(wanted.start).map_err(|error| {
        Problem::new(error_codes::BAD_QUERY, format!("start is not base64url: {error}"))
    })?;
    Ok(binary(api.handle().reader().export_rows(start.into()).await?.into()))
}

pub(crate) async fn entries(
    State(api): State<Api>,
    QueryParams(wanted): QueryParams<Entries>,
) -> ApiResult {
    demand_cluster(&api, &wanted.cluster)?;
    let indexes = LogIndex::new(wanted.first)..=LogIndex::new(wanted.last);
    Ok(binary(api.handle().reader().export_entries(indexes).await?.into()))
}

fn demand_cluster(api: &Api, cluster: &str) -> Result<(), Problem> {
    let own = api.handle().cluster_id();
    if cluster != own {
        let detail = format!("this node belongs to another cluster, {own}");
        return Err(Problem::new(error_codes::COMMAND_REFUSED, detail));
    }
    Ok(())
}

fn binary(bytes: Bytes) -> Response {
    ([(CONTENT_TYPE, "application/octet-stream")], bytes).into_response()
}
