//! The own routes of a service instance: probes and metrics. It has no `/v1` and no dashboard.

use axum::Router;
use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use axum::routing::get;
use tidings_api::routes::Route;
use tidings_node::handle::NodeHandle;

use crate::api::ApiResult;
use crate::api::probes::{liveness, metrics_response, readiness};
use crate::error_codes;
use crate::params::query;
use crate::problem::Problem;

pub(crate) fn router(instance: NodeHandle) -> Router {
    let not_found = async || {
        let detail =
            "this process is a service instance; the API and the dashboard are on the nodes";
        Problem::new(error_codes::NOT_FOUND, detail)
    };
    Router::new()
        .route(Route::Livez.pattern(), get(live))
        .route(Route::Startupz.pattern(), get(live))
        .route(Route::Readyz.pattern(), get(ready))
        .route(Route::Metrics.pattern(), get(metrics))
        .fallback(not_found)
        .with_state(instance)
}

async fn live(State(instance): State<NodeHandle>) -> ApiResult {
    liveness(&instance)
}

async fn ready(State(instance): State<NodeHandle>, uri: Uri) -> ApiResult {
    readiness(instance.instance_checks(), &query(&uri)?)
}

async fn metrics(State(instance): State<NodeHandle>) -> Response {
    metrics_response(instance.reports().metrics() + "# EOF\n")
}
