//! The whole system: `/v1/live`, `/v1/nodes`, `/v1/history` and `/v1/incidents`.

use std::collections::BTreeSet;

use axum::http::StatusCode;
use tidings_api::error_codes;
use tidings_api::routes::{
    ContinueWithout, DrainNode, ListIncidents, ListInstances, ListNodes, RemoveNodes, ShowHistory,
    Watch,
};
use tidings_api::{
    Empty, HistoryInfo, IncidentInfo, InstanceInfo, LostNodes, NodeAction, NodeChangeInfo,
    NodeInfo, NodeRemoval,
};
use tidings_types::id::NodeId;

use crate::api::{Api, ApiResult, Call, json, ok, ok_for, untyped};
use crate::limits::LIVE_VIEWERS_MAX;
use crate::live::EVENT_STREAM_HEADERS;
use crate::problem::Problem;

pub(crate) async fn live(api: Api, call: Call<Watch>) -> ApiResult {
    let Some(body) = api.live().stream(call.request.caller(), call.request.identity()) else {
        let detail = format!(
            "too many clients are watching this node, which serves at most {LIVE_VIEWERS_MAX} and reserves some slots \
             for other credentials; close a dashboard"
        );
        return Err(Problem::new(error_codes::TOO_MANY_REQUESTS, detail));
    };
    untyped((EVENT_STREAM_HEADERS, body))
}

pub(crate) async fn nodes(api: Api, call: Call<ListNodes>) -> ApiResult<Vec<NodeInfo>> {
    ok_for(&call.request.identity(), api.admin().cluster().nodes().await?)
}

pub(crate) async fn drain(api: Api, call: Call<DrainNode>) -> ApiResult<NodeChangeInfo> {
    let node = call.path.node.parse().map_err(|why| Problem::new(error_codes::BAD_PATH, why))?;
    let Empty {} = api.read_json(call.request).await?;
    api.admin().cluster().drain_node(node).await?;
    let started = NodeChangeInfo { nodes: vec![node.to_string()], done: NodeAction::Draining };
    json(StatusCode::ACCEPTED, &started)
}

pub(crate) async fn remove(api: Api, call: Call<RemoveNodes>) -> ApiResult<NodeChangeInfo> {
    let NodeRemoval { nodes, successor, dry_run } = api.read_json(call.request).await?;
    let nodes = node_ids(&nodes)?;
    let successor = successor.as_deref().map(node_id).transpose()?;
    let names = nodes.iter().map(ToString::to_string).collect();
    api.admin().cluster().remove_nodes(nodes, successor, dry_run).await?;
    let done = if dry_run { NodeAction::Checked } else { NodeAction::Removed };
    ok(&NodeChangeInfo { nodes: names, done })
}

pub(crate) async fn continue_without(
    api: Api,
    call: Call<ContinueWithout>,
) -> ApiResult<NodeChangeInfo> {
    let LostNodes { nodes } = api.read_json(call.request).await?;
    let waiting = api.admin().cluster().continue_without(node_ids(&nodes)?).await?;
    ok(&NodeChangeInfo {
        nodes: waiting.iter().map(ToString::to_string).collect(),
        done: NodeAction::Continued,
    })
}

pub(crate) async fn instances(api: Api, call: Call<ListInstances>) -> ApiResult<Vec<InstanceInfo>> {
    ok_for(&call.request.identity(), api.admin().cluster().instances().await?)
}

pub(crate) async fn history(api: Api, _: Call<ShowHistory>) -> ApiResult<HistoryInfo> {
    ok(&api.admin().health().history())
}

pub(crate) async fn incidents(api: Api, call: Call<ListIncidents>) -> ApiResult<Vec<IncidentInfo>> {
    ok_for(&call.request.identity(), api.admin().health().incidents().await)
}

/// Parses the names of at least one node. A node that is named twice counts once.
fn node_ids(names: &[String]) -> Result<Vec<NodeId>, Problem> {
    if names.is_empty() {
        return Err(Problem::new(error_codes::WRONG_SHAPE, "nodes must name at least one node"));
    }
    let ids: BTreeSet<_> = names.iter().map(|name| node_id(name)).collect::<Result<_, _>>()?;
    Ok(ids.into_iter().collect())
}

fn node_id(name: &str) -> Result<NodeId, Problem> {
    name.parse().map_err(|why: String| Problem::new(error_codes::WRONG_SHAPE, why))
}
