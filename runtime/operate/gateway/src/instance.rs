//! The own routes of a service instance: probes and metrics. It has no `/v1` and no dashboard.

use axum::Router;
use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use axum::routing::get;
use tidings_actors::instance::handle::InstanceHandle;
use tidings_api::routes::Route;

use crate::api::ApiResult;
use crate::api::probes::{liveness, metrics_response, readiness};
use crate::error_codes;
use crate::params::query;
use crate::problem::Problem;

pub(crate) fn router(instance: InstanceHandle) -> Router {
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

async fn live(State(instance): State<InstanceHandle>) -> ApiResult {
    liveness(instance.not_live())
}

async fn ready(State(instance): State<InstanceHandle>, uri: Uri) -> ApiResult {
    readiness(instance.checks(), &query(&uri)?)
}

async fn metrics(State(instance): State<InstanceHandle>) -> Response {
    metrics_response(instance.encode_metrics() + "# EOF\n")
}
