//! `/v1/backup`: the state, the rows and the events that `tidings backup` copies.
//!
//! The node keeps nothing between requests, so a backup can go on at another node, and a slow or dead client
//! holds back nothing.

use std::convert::Infallible;

use axum::body::Body;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::poll_fn;
use tidings_api::error_codes;
use tidings_api::routes::{
    ExportEntries, ExportEvents, ExportRetractions, ExportRows, ExportState, RecordBackup,
};
use tidings_api::{BINARY, Empty, EmptyResult, ExportStateQuery};
use tidings_node::handle::backup::StateStream;
use tidings_types::id::TopicId;
use tidings_types::layout::entry::Checksum;
use tidings_types::layout::entry::CommitMark;
use tidings_types::offset::{LogIndex, Offset};

use crate::api::{Api, ApiResult, Call, cleared, ok};
use crate::identity::Clearance;
use crate::problem::Problem;

pub(crate) async fn state(api: Api, call: Call<ExportState>) -> ApiResult {
    let clearance = call.request.identity().clear_all()?;
    let ExportStateQuery { index, timeline } = call.query;
    let timeline = timeline.map(Checksum::new);
    let since = index.map(|index| CommitMark { index: LogIndex::new(index), timeline });
    let StateStream { n_bytes, mut chunks } = api.handle().export_state(since).await?;
    let body = Body::from_stream(poll_fn(move |cx| chunks.poll_recv(cx)).map(Ok::<_, Infallible>));
    // With the length, the client cannot take an interrupted export for a complete one.
    let headers = [(CONTENT_TYPE, BINARY.to_owned()), (CONTENT_LENGTH, n_bytes.to_string())];
    cleared(clearance, (headers, body))
}

pub(crate) async fn record(api: Api, call: Call<RecordBackup>) -> ApiResult<EmptyResult> {
    let Empty {} = api.read_json(call.request).await?;
    api.handle().record_backup();
    ok(&EmptyResult {})
}

pub(crate) async fn events(api: Api, call: Call<ExportEvents>) -> ApiResult {
    let clearance = call.request.identity().clear_all()?;
    demand_cluster(&api, &call.query.cluster)?;
    let events = Offset::new(call.query.from)..Offset::new(call.query.end);
    let topic = TopicId::new(call.query.topic);
    let end = events.end;
    // A topic may have been removed since the backup has read the state.
    let exists = || {
        api.handle().read_state(move |state| match state.topic(topic) {
            Some(found) => end <= found.end,
            None => state.topics().was_removed(topic),
        })
    };
    if !exists().await? {
        api.handle().catch_up().await?;
    }
    if !exists().await? || events.is_empty() {
        let detail = format!("{topic} has never had the offsets from {} until {end}", events.start);
        return Err(Problem::new(error_codes::BAD_QUERY, detail));
    }
    binary(clearance, api.handle().reader().export(topic, events).await?)
}

pub(crate) async fn rows(api: Api, call: Call<ExportRows>) -> ApiResult {
    let clearance = call.request.identity().clear_all()?;
    demand_cluster(&api, &call.query.cluster)?;
    let start = URL_SAFE_NO_PAD.decode(call.query.start).map_err(|error| {
        Problem::new(error_codes::BAD_QUERY, format!("start is not base64url: {error}"))
    })?;
    binary(clearance, api.handle().reader().export_rows(start.into()).await?.into())
}

pub(crate) async fn entries(api: Api, call: Call<ExportEntries>) -> ApiResult {
    let clearance = call.request.identity().clear_all()?;
    demand_cluster(&api, &call.query.cluster)?;
    let indexes = LogIndex::new(call.query.first)..=LogIndex::new(call.query.last);
    binary(clearance, api.handle().reader().export_entries(indexes).await?.into())
}

pub(crate) async fn retractions(api: Api, call: Call<ExportRetractions>) -> ApiResult {
    let clearance = call.request.identity().clear_all()?;
    binary(clearance, api.handle().export_retractions().await?.into())
}

fn demand_cluster(api: &Api, cluster: &str) -> Result<(), Problem> {
    let own = api.handle().cluster_id();
    if cluster != own {
        let detail = format!("this node belongs to another cluster, {own}");
        return Err(Problem::new(error_codes::COMMAND_REFUSED, detail));
    }
    Ok(())
}

fn binary(clearance: Clearance, bytes: Bytes) -> ApiResult {
    cleared(clearance, ([(CONTENT_TYPE, BINARY)], bytes))
}
