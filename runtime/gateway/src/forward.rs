//! Which node answers a request: this node, this node once it is up to date, or the leader.
//!
//! A request for the leader goes over the link between the nodes, which needs no token and no table
//! of HTTP addresses. The leader never sends it on.

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::MethodRouter;
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use serde::{Deserialize, Serialize};
use tidings_types::codec::{decode, encode};

use crate::api::Api;
use crate::error_codes;
use crate::limits::{COMMAND_BYTES_MAX, FORWARDED_BYTES_MAX};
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

/// Marks a request that another node has sent to this node as its leader.
#[derive(Clone, Copy)]
struct IsForwarded;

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
    let body = api.budget().read(body, COMMAND_BYTES_MAX).await?;
    let head = RequestHead {
        method: parts.method.to_string(),
        uri: parts.uri.to_string(),
        content_type: content_type(&parts.headers),
    };
    match api.handle().forward_http(join(&head, &body.bytes)).await? {
        // This node has become the leader.
        None => Ok(next.run(Request::from_parts(parts, body.bytes.clone().into())).await),
        Some(response) => {
            let unreadable =
                || Problem::new(error_codes::COMMAND_UNKNOWN, "the leader's response is invalid");
            let (head, body) = split::<ResponseHead>(response).ok_or_else(unreadable)?;
            Ok(head.response(body).ok_or_else(unreadable)?)
        }
    }
}

/// Answers a request that another node has sent to this node as its leader.
pub(crate) async fn answer(ours: TowerToHyperService<Router>, request: Bytes) -> Vec<u8> {
    let response = match split::<RequestHead>(request).and_then(|(head, body)| head.request(body)) {
        Some(request) => match ours.call(request).await {
            Ok(response) => response,
            Err(never) => match never {},
        },
        None => Problem::new(error_codes::BAD_PATH, "not a request").into_response(),
    };
    let (parts, body) = response.into_parts();
    let (head, body) = match Limited::new(body, FORWARDED_BYTES_MAX).collect().await {
        Ok(body) => (ResponseHead::new(parts.status, &parts.headers), body.to_bytes()),
        Err(_) => {
            let detail = format!(
                "response of more than {FORWARDED_BYTES_MAX} bytes cannot be forwarded; ask the \
                 leader itself"
            );
            let problem = Problem::new(error_codes::DEFECT, detail).into_response();
            let (parts, body) = problem.into_parts();
            let body = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
            (ResponseHead::new(parts.status, &parts.headers), body)
        }
    };
    join(&head, &body).into()
}

#[derive(Debug, Serialize, Deserialize)]
struct RequestHead {
    method: String,
    /// Path and query.
    uri: String,
    content_type: Option<String>,
}

impl RequestHead {
    fn request(self, body: Bytes) -> Option<Request> {
        let Self { method, uri, content_type } = self;
        let mut request = Request::builder().method(method.as_str()).uri(uri);
        if let Some(content_type) = content_type {
            request = request.header(header::CONTENT_TYPE, content_type);
        }
        request.extension(IsForwarded).body(Body::from(body)).ok()
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct ResponseHead {
    status: u16,
    /// Names and values.
    headers: Vec<(String, String)>,
}

impl ResponseHead {
    fn new(status: StatusCode, headers: &HeaderMap) -> Self {
        let text = |(name, value): (&HeaderName, &HeaderValue)| {
            Some((name.to_string(), value.to_str().ok()?.to_owned()))
        };
        Self { status: status.as_u16(), headers: headers.iter().filter_map(text).collect() }
    }

    fn response(self, body: Bytes) -> Option<Response> {
        let headers = self.headers.into_iter();
        let response = headers
            .fold(Response::builder().status(self.status), |it, (name, value)| {
                it.header(name, value)
            });
        response.body(Body::from(body)).ok()
    }
}

fn content_type(headers: &HeaderMap) -> Option<String> {
    headers.get(header::CONTENT_TYPE)?.to_str().ok().map(str::to_owned)
}

/// The length of the head (u32), the head and the body.
fn join(head: &impl Serialize, body: &[u8]) -> Bytes {
    let head = encode(head);
    let n_bytes = u32::try_from(head.len()).expect("a head is small");
    [&n_bytes.to_le_bytes()[..], &head, body].concat().into()
}

fn split<H: serde::de::DeserializeOwned>(mut bytes: Bytes) -> Option<(H, Bytes)> {
    let (&n_bytes, rest) = bytes.split_first_chunk()?;
    let n_bytes = usize::try_from(u32::from_le_bytes(n_bytes)).ok()?;
    let head = decode(rest.get(..n_bytes)?).ok()?;
    Some((head, bytes.split_off(size_of::<u32>() + n_bytes)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The leader's response must reach the client unchanged; other bytes are no request.
    #[tokio::test]
    async fn requests_and_responses_cross_the_link() {
        use axum::routing::post;

        async fn echo(headers: HeaderMap, uri: axum::http::Uri, body: String) -> Response {
            let kind = content_type(&headers).unwrap_or_default();
            (StatusCode::CREATED, [("x-kind", kind)], format!("{uri} {body}")).into_response()
        }
        let ours = TowerToHyperService::new(Router::new().route("/v1/{group}", post(echo)));
        let head = RequestHead {
            method: "POST".to_owned(),
            uri: "/v1/mail?a=b".to_owned(),
            content_type: Some("application/json".to_owned()),
        };
        let response = answer(ours.clone(), join(&head, b"{}")).await;
        let (head, body) = split::<ResponseHead>(response.into()).unwrap();
        assert_eq!(body, "/v1/mail?a=b {}");
        let response = head.response(body).unwrap();
        assert_eq!(response.status(), 201);
        assert_eq!(response.headers()["x-kind"], "application/json");

        for bytes in [&b""[..], b"\xff\xff\xff\xff", b"\x02\0\0\0ab"] {
            let response = answer(ours.clone(), Bytes::from_static(bytes)).await;
            assert_eq!(split::<ResponseHead>(response.into()).unwrap().0.status, 400);
        }
    }
}
