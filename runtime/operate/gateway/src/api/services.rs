//! `/v1/services`: the supervision trees of services.

use axum::extract::{Request, State};

use crate::api::{Api, ApiResult, ok};
use crate::params::{PathParams, group};

pub(crate) async fn list(State(api): State<Api>) -> ApiResult {
    ok(&api.admin().services())
}

/// The service that runs for a group, on this node or else on another node.
pub(crate) async fn show(
    State(api): State<Api>,
    PathParams(name): PathParams<String>,
) -> ApiResult {
    let name = group(name)?;
    ok(&api.admin().find_service(&name).await?)
}

/// Restarts a service on all nodes that run it.
pub(crate) async fn restart(
    State(api): State<Api>,
    PathParams(name): PathParams<String>,
    request: Request,
) -> ApiResult {
    let name = group(name)?;
    api.read_empty(request).await?;
    ok(&api.admin().restart_service(&name).await?)
}
