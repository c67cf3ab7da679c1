//! Tells clients why a request cannot succeed now: this node's disk is slow, or the cluster has stalled.

use axum::response::{IntoResponse, Response};
use tidings_api::error_codes;
use tidings_api::routes::Route;
use tidings_http::error_response::MissedCommit;
use tidings_node::handle::NodeHandle;

use crate::problem::Problem;
use crate::routes::needs_own_replica;

/// Sends a client to another node if this node's disk would make it wait.
pub(crate) fn check_disk(node: &NodeHandle, route: Route) -> Result<(), Problem> {
    if node.condition().is_disk_outlier() && needs_own_replica(route) {
        let detail =
            format!("the disk of {} is much slower than the other nodes' disks", node.id());
        return Err(Problem::new(error_codes::DISK_SLOW, detail));
    }
    Ok(())
}

/// Adds a stall's cause to the error of a request that timed out waiting for a leader or a commit.
pub(crate) fn explain_stall(node: &NodeHandle, mut response: Response) -> Response {
    if let Some(MissedCommit(error)) = response.extensions_mut().remove()
        && let Some(stall) = node.stall()
    {
        return error.explained_by(&stall.explanation()).into_response();
    }
    response
}
