//! Which node answers a request: this node, this node once it is up to date, or the leader.

use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use axum::routing::MethodRouter;
use tidings_api::error_codes;

use crate::api::Api;
use crate::caller::Caller;
use crate::forward::{IsForwarded, read_response, write_request};
use crate::limits::COMMAND_BYTES_MAX;
use crate::problem::Problem;

/// The node that answers the requests of a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AnsweredBy {
    /// The node that gets the request.
    AnyNode,
    /// The node that gets the request, once it has applied everything that was committed before.
    UpToDateNode,
    /// The leader, which alone knows which events are being delivered.
    Leader,
}

impl AnsweredBy {
    pub(crate) fn wrap(self, methods: MethodRouter<Api>, api: &Api) -> MethodRouter<Api> {
        match self {
            Self::AnyNode => methods,
            Self::UpToDateNode => methods.route_layer(from_fn_with_state(api.clone(), catch_up)),
            Self::Leader => methods.route_layer(from_fn_with_state(api.clone(), ask_leader)),
        }
    }
}

async fn catch_up(
    State(api): State<Api>,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    api.handle().catch_up().await?;
    Ok(next.run(request).await)
}

async fn ask_leader(
    State(api): State<Api>,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    if api.handle().is_leader() {
        // A leader that was suspended may have been replaced, and finds out here.
        api.handle().catch_up().await?;
        if api.handle().is_leader() {
            return Ok(next.run(request).await);
        }
    }
    if request.extensions().get::<IsForwarded>().is_some() {
        let detail = "leadership has just changed; nothing was done";
        return Err(Problem::new(error_codes::NOT_PROPOSED, detail));
    }
    let (parts, body) = request.into_parts();
    let body = api.read_body(&Caller::of(&parts.extensions), body, COMMAND_BYTES_MAX).await?;
    match api.handle().forward_http(write_request(&parts, &body.bytes)).await? {
        // This node has become the leader.
        None => Ok(next.run(Request::from_parts(parts, body.bytes.clone().into())).await),
        Some(response) => read_response(response),
    }
}
