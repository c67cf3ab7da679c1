//! The server of a service instance: probes, metrics and users' routes. It has no `/v1` and no dashboard.

use std::sync::Arc;

use axum::Router;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use tidings_actors::cluster::BoxFuture;
use tidings_actors::instance::handle::InstanceHandle;
use tidings_api::routes::Route;
use tidings_api::{ReadyQuery, error_codes};

use crate::error_response::ErrorResponse;
use crate::probes;
use crate::responder::{Client, Responder};
use crate::routers::{Routers, check_permit, is_own};
use crate::server::{self, BindError, RunningServer, ServerOptions};

/// Serves the probes, the metrics and the users' routes of an instance until `shutdown`. They are open to everybody
/// who reaches the port.
///
/// # Errors
/// If an address cannot be listened on, or the certificate cannot be used.
pub fn serve(
    options: &ServerOptions,
    instance: &InstanceHandle,
    user_routes: Router,
    shutdown: BoxFuture<'static, ()>,
) -> Result<RunningServer, BindError> {
    let own = router(instance.clone());
    let routers = Routers::new(own, user_routes, instance.services_runtime().clone());
    server::start(options, instance.core(), Arc::new(InstanceResponder { routers }), shutdown)
}

struct InstanceResponder {
    routers: Routers,
}

impl Responder for InstanceResponder {
    fn answer<'a>(&'a self, request: Request, client: Client<'a>) -> BoxFuture<'a, Response> {
        Box::pin(async move {
            let path = request.uri().path();
            match check_permit(path, client) {
                Err(refusal) => refusal.into_response(),
                Ok(()) if is_own(path, client.audience) => self.routers.answer_own(request).await,
                Ok(()) => self.routers.answer_users(request).await,
            }
        })
    }
}

fn router(instance: InstanceHandle) -> Router {
    let not_found = async || {
        let detail =
            "this process is a service instance; the API and the dashboard are on the nodes";
        ErrorResponse::new(error_codes::NOT_FOUND, detail)
    };
    Router::new()
        .route(Route::Livez.pattern(), get(live))
        .route(Route::Startupz.pattern(), get(live))
        .route(Route::Readyz.pattern(), get(ready))
        .route(Route::Metrics.pattern(), get(metrics))
        .fallback(not_found)
        .with_state(instance)
}

async fn live(State(instance): State<InstanceHandle>) -> Response {
    probes::liveness(instance.not_live())
}

async fn ready(
    State(instance): State<InstanceHandle>,
    query: Result<Query<ReadyQuery>, QueryRejection>,
) -> Response {
    match query {
        Ok(Query(query)) => probes::readiness(instance.checks(), &query),
        Err(error) => ErrorResponse::new(error_codes::BAD_QUERY, error.body_text()).into_response(),
    }
}

async fn metrics(State(instance): State<InstanceHandle>) -> Response {
    probes::metrics(instance.encode_metrics() + "# EOF\n")
}
