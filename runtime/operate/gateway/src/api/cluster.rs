//! The whole system: `/v1/live`, `/v1/nodes`, `/v1/history` and `/v1/incidents`.

use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::IntoResponse;
use serde::{Deserialize, Serialize};
use tidings_types::id::NodeId;

use crate::api::{Api, ApiResult, json, ok};
use crate::error_codes;
use crate::limits::LIVE_VIEWERS_MAX;
use crate::params::{PathParams, null_as_default};
use crate::problem::Problem;

/// Topics, groups, nodes and problems, once a second, as server-sent events.
pub(crate) async fn live(State(api): State<Api>) -> ApiResult {
    let Some(body) = api.live().stream() else {
        let detail = format!("{LIVE_VIEWERS_MAX} clients are already watching this node");
        return Err(Problem::new(error_codes::TOO_MANY_REQUESTS, detail));
    };
    let headers = [
        (header::CONTENT_TYPE, HeaderValue::from_static("text/event-stream")),
        (header::CACHE_CONTROL, HeaderValue::from_static("no-store")),
    ];
    Ok((StatusCode::OK, headers, body).into_response())
}

pub(crate) async fn nodes(State(api): State<Api>) -> ApiResult {
    ok(&api.admin().nodes().await?)
}

/// Lets a node finish its events and hand over.
pub(crate) async fn drain(
    State(api): State<Api>,
    PathParams(name): PathParams<NodeName>,
    request: Request,
) -> ApiResult {
    api.read_empty(request).await?;
    api.admin().drain_node(name.0).await?;
    let started = Done { nodes: vec![name.0.to_string()], done: "draining" };
    Ok(json(StatusCode::ACCEPTED, &started))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Removal {
    nodes: Vec<NodeName>,
    /// Takes over a vote.
    successor: Option<NodeName>,
    #[serde(default, deserialize_with = "null_as_default")]
    dry_run: bool,
}

/// Removes nodes from the cluster for good.
pub(crate) async fn remove(State(api): State<Api>, request: Request) -> ApiResult {
    let Removal { nodes, successor, dry_run } = api.read_json(request).await?;
    let nodes: Vec<NodeId> = nodes.into_iter().map(|name| name.0).collect();
    let names = nodes.iter().map(ToString::to_string).collect();
    api.admin().remove_nodes(nodes, successor.map(|name| name.0), dry_run).await?;
    let done = if dry_run { "checked" } else { "removed" };
    ok(&Done { nodes: names, done })
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LostNodes {
    nodes: Vec<NodeName>,
}

/// Lets nodes that have cut off the end of their log vote without these nodes.
pub(crate) async fn continue_without(State(api): State<Api>, request: Request) -> ApiResult {
    let LostNodes { nodes } = api.read_json(request).await?;
    let waiting = api.admin().continue_without(nodes.iter().map(|name| name.0).collect()).await?;
    ok(&Done { nodes: waiting.iter().map(ToString::to_string).collect(), done: "continued" })
}

#[derive(Serialize)]
struct Done {
    nodes: Vec<String>,
    done: &'static str,
}

/// A node by its name, such as `n2`.
#[derive(Clone, Copy, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct NodeName(NodeId);

impl TryFrom<String> for NodeName {
    type Error = String;

    fn try_from(name: String) -> Result<Self, String> {
        name.parse().map(Self)
    }
}

pub(crate) async fn instances(State(api): State<Api>) -> ApiResult {
    ok(&api.admin().instances().await?)
}

pub(crate) async fn history(State(api): State<Api>) -> ApiResult {
    ok(&api.admin().history())
}

pub(crate) async fn incidents(State(api): State<Api>) -> ApiResult {
    ok(&api.admin().incidents().await)
}
