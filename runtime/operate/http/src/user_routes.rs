//! Runs users' routes on the application's threads.
//!
//! Blocking code in them therefore delays nothing else. A request runs to its end even if its
//! client disconnects: a handler cancelled between two steps would lose the second step. Its errors
//! are returned as problems.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::Router;
use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::map_response;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http_body_util::channel::{Channel, Sender};
use http_body_util::{BodyExt, Limited};
use hyper::body::{Frame, SizeHint};
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use tidings_actors::telemetry::spans::Parent;
use tidings_api::error_codes;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Sleep, sleep, timeout};

use crate::error_response::ErrorResponse;
use crate::limits::{
    BODY_TIMEOUT, USER_ANSWER_BYTES_MAX, USER_ERROR_BYTES_MAX, USER_REQUESTS_MAX, USER_TIMEOUT,
};

/// Chunks of a streamed response that are buffered between the user's thread and the connection.
const PIECES_MAX: usize = 4;

/// The users' router and the runtime that it runs on.
#[derive(Debug)]
pub(crate) struct UserRoutes {
    routes: TowerToHyperService<Router>,
    threads: Handle,
    free: Arc<Semaphore>,
}

impl UserRoutes {
    pub(crate) fn new(routes: Router, threads: Handle) -> Self {
        let free = Arc::new(Semaphore::new(USER_REQUESTS_MAX));
        // axum refuses a route layer on a router without routes.
        let routes = if routes.has_routes() {
            routes.route_layer(map_response(mark_routed))
        } else {
            routes
        };
        Self { routes: TowerToHyperService::new(routes), threads, free }
    }

    /// Starts a request on the application's runtime and waits for the start of its response.
    pub(crate) async fn answer(&self, request: Request) -> Response {
        let Ok(permit) = Arc::clone(&self.free).try_acquire_owned() else {
            let detail = format!("{USER_REQUESTS_MAX} requests to services are already running");
            return ErrorResponse::new(error_codes::TOO_MANY_REQUESTS, detail).into_response();
        };
        let request = request.map(|body| Body::new(DeadlineBody::new(body)));
        let task = self.threads.spawn(run(self.routes.clone(), request, permit));
        match timeout(USER_TIMEOUT, task).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) if error.is_panic() => ErrorResponse::new(
                error_codes::DEFECT,
                "service panicked while handling the request",
            )
            .into_response(),
            Ok(Err(_)) => ErrorResponse::new(error_codes::DEFECT, "service threads have stopped")
                .into_response(),
            Err(_) => {
                let detail = format!("service did not respond within {USER_TIMEOUT:?}");
                ErrorResponse::new(error_codes::SERVICE_SLOW, detail).into_response()
            }
        }
    }
}

/// Marks the response of a route. A path without a route also gets an empty 404.
#[derive(Clone, Copy)]
struct IsRouted;

async fn mark_routed(mut response: Response) -> Response {
    response.extensions_mut().insert(IsRouted);
    response
}

/// Runs the handler to its end, on the application's runtime.
async fn run(
    routes: TowerToHyperService<Router>,
    request: Request,
    permit: OwnedSemaphorePermit,
) -> Response {
    let Ok(response) = trace_parent(&request).around(pin!(routes.call(request))).await;
    let response = as_problem(response).await;
    let (parts, body) = response.into_parts();
    let body = if is_short(&body, USER_ANSWER_BYTES_MAX) {
        // Collected here, because the body's code is the user's and may block.
        match body.collect().await {
            Ok(whole) => Body::from(whole.to_bytes()),
            Err(error) => {
                let detail = format!("service failed while sending its response: {error}");
                return ErrorResponse::new(error_codes::DEFECT, detail).into_response();
            }
        }
    } else {
        let (pieces, streamed) = Channel::new(PIECES_MAX);
        Handle::current().spawn(pump(body, pieces, permit));
        Body::new(streamed)
    };
    Response::from_parts(parts, body)
}

fn is_short(body: &Body, bytes_max: usize) -> bool {
    body.size_hint().upper().is_some_and(|n_bytes| n_bytes <= bytes_max as u64)
}

/// Forwards a streamed response until it ends or the client disconnects.
async fn pump(
    mut body: Body,
    mut pieces: Sender<Bytes, axum::Error>,
    _permit: OwnedSemaphorePermit,
) {
    while let Some(piece) = body.frame().await {
        match piece {
            Ok(piece) => {
                if pieces.send(piece).await.is_err() {
                    return;
                }
            }
            Err(error) => return pieces.abort(error),
        }
    }
}

/// Converts a service's plain errors to problems: axum's own errors for missing routes and bad
/// extractors, and errors in plain text. Errors with another content type are left as they are.
async fn as_problem(response: Response) -> Response {
    let status = response.status();
    let is_error = status.is_client_error() || status.is_server_error();
    if !is_error || !is_bare(response.headers()) {
        return response;
    }
    let (mut parts, body) = response.into_parts();
    let text = match Limited::new(body, USER_ERROR_BYTES_MAX).collect().await {
        Ok(whole) => String::from_utf8_lossy(&whole.to_bytes()).into_owned(),
        Err(_) => String::new(),
    };
    let is_empty = text.trim().is_empty();
    let is_routed = parts.extensions.get::<IsRouted>().is_some();
    let problem = match status.canonical_reason() {
        // This is how axum responds to an unknown route: no handler ran.
        _ if is_empty && !is_routed && status == StatusCode::NOT_FOUND => ErrorResponse::new(
            error_codes::NO_ROUTE,
            "neither the node nor a service has this path",
        ),
        Some(reason) if is_empty => ErrorResponse::of_service(status, reason.to_lowercase()),
        _ => ErrorResponse::of_service(status, text),
    };
    let problem = problem.into_response();
    // Keep the service's other headers, such as `allow` or `retry-after`.
    parts.headers.remove(header::CONTENT_LENGTH);
    let mut response = problem;
    for (name, value) in parts.headers.iter().filter(|(name, _)| *name != header::CONTENT_TYPE) {
        response.headers_mut().insert(name, value.clone());
    }
    response
}

fn is_bare(headers: &HeaderMap) -> bool {
    match headers.get(header::CONTENT_TYPE) {
        None => true,
        Some(value) => value.as_bytes().to_ascii_lowercase().starts_with(b"text/plain"),
    }
}

/// A request body that fails when it does not arrive in time.
struct DeadlineBody {
    body: Body,
    // Created on the first wait: most bodies never need it.
    deadline: Option<Pin<Box<Sleep>>>,
}

impl DeadlineBody {
    fn new(body: Body) -> Self {
        Self { body, deadline: None }
    }
}

impl HttpBody for DeadlineBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        ctx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(ctx) {
            return Poll::Ready(frame);
        }
        let deadline = self.deadline.get_or_insert_with(|| Box::pin(sleep(BODY_TIMEOUT)));
        ready!(deadline.as_mut().poll(ctx));
        let slow = format!("body did not arrive within {BODY_TIMEOUT:?}");
        Poll::Ready(Some(Err(axum::Error::new(slow))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// The span that the headers of a request name as its parent.
pub(crate) fn trace_parent(request: &Request) -> Parent {
    Parent::of_request(|name| request.headers().get(name)?.to_str().ok())
}

#[cfg(test)]
mod tests {
    use axum::extract::{Json, Query};
    use axum::http::StatusCode;
    use axum::routing::{get, post};
    use serde_json::{Value, json};

    use super::*;

    fn user_routes() -> UserRoutes {
        #[derive(serde::Deserialize)]
        struct Page {
            page: u32,
        }
        let routes = Router::new()
            .route("/good", get(|| async { "good" }))
            .route("/json", post(|Json(body): Json<Value>| async move { Json(body) }))
            .route("/page", get(|Query(page): Query<Page>| async move { page.page.to_string() }))
            .route("/taken", get(|| async { (StatusCode::CONFLICT, "name is taken") }))
            .route("/own", get(|| async { (StatusCode::CONFLICT, Json(json!({"own": 1}))) }))
            .route("/panic", get(panics))
            .route("/never", get(std::future::pending::<()>))
            .route("/large", get(|| async { "x".repeat(3 * USER_ANSWER_BYTES_MAX) }));
        UserRoutes::new(routes, Handle::current())
    }

    async fn panics() -> &'static str {
        panic!("a defect of the service")
    }

    async fn ask(request: axum::http::request::Builder, body: &'static str) -> (u16, Bytes) {
        let response = user_routes().answer(request.body(Body::from(body)).unwrap()).await;
        let is_problem = response
            .headers()
            .get(header::CONTENT_TYPE)
            .is_some_and(|value| value == crate::error_response::PROBLEM_JSON);
        let status = response.status().as_u16();
        assert!(status < 400 || is_problem || status == 409, "{status} is not a problem");
        (status, response.into_body().collect().await.unwrap().to_bytes())
    }

    async fn problem(path: &str) -> Value {
        let (status, body) = ask(Request::get(path), "").await;
        let body: Value = serde_json::from_slice(&body).unwrap();
        assert_eq!(body["status"], status);
        body
    }

    #[tokio::test]
    async fn answers_come_back_whole() {
        assert_eq!(ask(Request::get("/good"), "").await, (200, Bytes::from("good")));
        let (status, body) = ask(Request::get("/large"), "").await;
        assert_eq!((status, body.len()), (200, 3 * USER_ANSWER_BYTES_MAX));
        let request = Request::post("/json").header("content-type", "application/json");
        assert_eq!(ask(request, "[1]").await, (200, Bytes::from("[1]")));
        // An error with its own content type is passed through.
        assert_eq!(ask(Request::get("/own"), "").await, (409, Bytes::from(r#"{"own":1}"#)));
    }

    /// Every failure of a service reaches the client as a problem.
    #[tokio::test(start_paused = true)]
    async fn errors_are_problems() {
        assert_eq!(problem("/nothing").await["status"], 404);
        assert_eq!(problem("/json").await["status"], 405);
        assert_eq!(problem("/page?page=x").await["status"], 400);
        let taken = problem("/taken").await;
        assert_eq!((&taken["detail"], &taken["retry"]), (&json!("name is taken"), &json!("never")));
        let panicked = problem("/panic").await;
        assert_eq!((&panicked["status"], &panicked["code"]), (&json!(500), &json!("T0217")));
        assert_eq!(problem("/never").await["status"], 504);
        let request = Request::post("/json").header("content-type", "application/json");
        assert_eq!(ask(request, "{").await.0, 400);
        assert_eq!(ask(Request::post("/json"), "{}").await.0, 415);
    }
}
