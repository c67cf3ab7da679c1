//! Gives a request to the own routes of the process or to users' routes, and responds even after a panic.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::task::Poll;

use axum::Router;
use axum::extract::Request;
use axum::http::Method;
use axum::response::{IntoResponse, Response};
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use tidings_api::error_codes;
use tidings_api::routes::Route;
use tokio::runtime::Handle;

use crate::error_response::ErrorResponse;
use crate::responder::{Audience, Client};
use crate::user_routes::{UserRoutes, trace_parent};

/// First path segments that are reserved for the process. All other segments belong to users' routes.
const RESERVED: [&str; 6] = ["v1", "ui", "metrics", "livez", "readyz", "startupz"];

/// Routes that are answered even if the process has no capacity for more clients: they say why.
const MONITORING: [Route; 5] =
    [Route::Livez, Route::Readyz, Route::Startupz, Route::Metrics, Route::ShowStatus];

/// The own routes of a process, and users' routes.
#[derive(Debug)]
pub struct Routers {
    own: TowerToHyperService<Router>,
    users: UserRoutes,
}

impl Routers {
    /// Joins both kinds of routes. Users' routes run on `services_runtime`.
    pub fn new(own: Router, users: Router, services_runtime: Handle) -> Self {
        Self { own: TowerToHyperService::new(own), users: UserRoutes::new(users, services_runtime) }
    }

    /// The own routes, for requests that do not come from a connection.
    pub const fn own(&self) -> &TowerToHyperService<Router> {
        &self.own
    }

    /// Answers a request with users' routes, on the application's runtime.
    pub async fn answer_users(&self, request: Request) -> Response {
        self.users.answer(request).await
    }

    /// Answers a request with the own routes, on the caller's task.
    pub async fn answer_own(&self, request: Request) -> Response {
        let answer = |request: Request| async move {
            let Ok(response) = self.own.call(request).await;
            response
        };
        answer_guarded(request, answer).await
    }
}

/// Lets a handler of the process answer a request within the trace of its caller, and responds even if it panics.
pub async fn answer_guarded<F: Future<Output = Response>>(
    request: Request,
    answer: impl FnOnce(Request) -> F,
) -> Response {
    let may_have_stored = request.method() == Method::POST;
    match unless_panic(trace_parent(&request).around(pin!(answer(request)))).await {
        Some(response) => response,
        None if may_have_stored => panicked_change().into_response(),
        None => ErrorResponse::new(error_codes::DEFECT, "panic while handling the request")
            .into_response(),
    }
}

/// The error for a request that panicked, and may have changed something.
pub fn panicked_change() -> ErrorResponse {
    let detail = "node panicked on this request; it may have been carried out";
    ErrorResponse::new(error_codes::NO_ANSWER, detail)
}

/// Whether a path is closed to users' routes.
pub fn is_reserved(path: &str) -> bool {
    let first = path.trim_start_matches('/').split('/').next().unwrap_or_default();
    RESERVED.contains(&first)
}

/// Whether the own routes of the process answer a request.
pub fn is_own(path: &str, audience: Audience) -> bool {
    audience == Audience::Operators && is_reserved(path)
}

/// Checks that the process has capacity for a request.
///
/// # Errors
/// If the client has no permit, and asks for anything but monitoring.
pub fn check_permit(path: &str, client: Client<'_>) -> Result<(), ErrorResponse> {
    let is_monitoring =
        || is_own(path, client.audience) && MONITORING.map(Route::pattern).contains(&path);
    if client.has_permit || is_monitoring() {
        return Ok(());
    }
    let detail = "the process has no free connection or file descriptor for another client";
    Err(ErrorResponse::new(error_codes::TOO_MANY_REQUESTS, detail))
}

/// Awaits a future, and returns `None` if it panics. It is not polled again, so its inconsistent state is never seen.
pub async fn unless_panic<T>(future: impl Future<Output = T>) -> Option<T> {
    let mut future = pin!(future);
    std::future::poll_fn(|ctx| {
        let polled = catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(ctx)));
        match polled {
            Ok(poll) => poll.map(Some),
            Err(_) => Poll::Ready(None),
        }
    })
    .await
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use axum::routing::post;

    use super::*;

    /// A panic in our code gets a response too, which after a POST does not claim "not stored".
    #[tokio::test]
    async fn panics_are_answered() {
        async fn panics() -> &'static str {
            tokio::task::yield_now().await;
            panic!("a defect")
        }
        let own = Router::new().route("/", post(panics).get(panics));
        let routers = Routers::new(own, Router::new(), Handle::current());
        for (request, status) in [(Request::post("/"), 504), (Request::get("/"), 500)] {
            let response = routers.answer_own(request.body(Body::empty()).unwrap()).await;
            assert_eq!(response.status(), status);
        }
    }
}
