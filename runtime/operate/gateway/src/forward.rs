//! Carries a request to another node, and its response back.
//!
//! A request for another node goes over the link between the nodes, which needs no token and no table
//! of HTTP addresses. That node never sends it on.

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{Extensions, HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use serde::{Deserialize, Serialize};
use tidings_actors::instance::Secret;
use tidings_api::{AuditRecord, JSON, error_codes};
use tidings_node::handle::NodeHandle;
use tidings_types::codec::{decode, encode};
use tidings_types::id::NodeId;

use crate::caller::Caller;
use crate::identity::Identity;
use crate::limits::FORWARDED_BYTES_MAX;
use crate::problem::Problem;

/// The headers that travel with a request. Without its user agent, the host would take a client for another one.
const FORWARDED_HEADERS: [&str; 2] = ["content-type", "user-agent"];

/// Marks a request that another node has sent to this node.
#[derive(Clone, Copy)]
pub(crate) struct IsForwarded;

/// The head of a request whose handler may send it to the node that hosts its client.
pub(crate) struct Forwardable(RequestHead);

impl Forwardable {
    /// Copies the head of a request; `None` if the request comes from another node.
    pub(crate) fn of(request: &Request) -> Option<Self> {
        let head = || {
            RequestHead::new(
                request.method(),
                request.uri(),
                request.headers(),
                request.extensions(),
            )
        };
        request.extensions().get::<IsForwarded>().is_none().then(head).map(Self)
    }

    /// Sends the request to a node, and returns its response; `None` if that node cannot be reached, or is unavailable.
    pub(crate) async fn send(
        &self,
        node: &NodeHandle,
        to: NodeId,
        body: &impl Serialize,
    ) -> Option<Response> {
        let request = join(&self.0, &serde_json::to_vec(body).expect("it was read from JSON"));
        let response = read_response(node.forward_http_to(to, request).await.ok()?).ok()?;
        (response.status() != StatusCode::SERVICE_UNAVAILABLE).then_some(response)
    }
}

pub(crate) fn write_request(parts: &Parts, body: &[u8]) -> Bytes {
    join(&RequestHead::new(&parts.method, &parts.uri, &parts.headers, &parts.extensions), body)
}

/// Encodes an authorized caller's POST with a JSON body.
pub(crate) fn write_post(uri: String, caller: &Caller, identity: &Identity, body: &[u8]) -> Bytes {
    let head = RequestHead {
        method: Method::POST.to_string(),
        uri,
        headers: vec![("content-type".to_owned(), JSON.to_owned())],
        credential: caller.secret().map(Secret::expose),
        identity: identity.clone(),
        audit: None,
    };
    join(&head, body)
}

pub(crate) fn read_response(response: Bytes) -> Result<Response, Problem> {
    let read = split::<ResponseHead>(response).and_then(|(head, body)| head.response(body));
    let detail = "the other node's response is invalid";
    read.ok_or_else(|| Problem::new(error_codes::COMMAND_UNKNOWN, detail))
}

/// Answers a request that another node has sent to this node.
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
                "response of more than {FORWARDED_BYTES_MAX} bytes cannot be forwarded; send the request directly to \
                 the leader"
            );
            let problem = Problem::new(error_codes::DEFECT, detail).into_response();
            let (parts, body) = problem.into_parts();
            let body = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
            (ResponseHead::new(parts.status, &parts.headers), body)
        }
    };
    join(&head, &body).into()
}

#[derive(Serialize, Deserialize)]
struct RequestHead {
    method: String,
    /// Path and query.
    uri: String,
    /// Names and values, of those in [`FORWARDED_HEADERS`].
    headers: Vec<(String, String)>,
    /// The secret of the caller's credential, so that the other node can check the actions in the body.
    credential: Option<String>,
    /// The identity of the caller. The node that got the request has checked its role. The other node redacts the data
    /// in the response.
    identity: Identity,
    /// The audit record of a change, as JSON, for the other cells that carry it out.
    audit: Option<String>,
}

impl RequestHead {
    fn new(method: &Method, uri: &Uri, headers: &HeaderMap, extensions: &Extensions) -> Self {
        let credential = Caller::of(extensions).secret().map(Secret::expose);
        let identity = Identity::of(extensions);
        let method = method.to_string();
        let uri = uri.to_string();
        let text =
            |name: &str| Some((name.to_owned(), headers.get(name)?.to_str().ok()?.to_owned()));
        let headers = FORWARDED_HEADERS.into_iter().filter_map(text).collect();
        let audit = extensions.get::<AuditRecord>().and_then(|it| serde_json::to_string(it).ok());
        Self { method, uri, headers, credential, identity, audit }
    }

    fn request(self, body: Bytes) -> Option<Request> {
        let Self { method, uri, headers, credential, identity, audit } = self;
        let mut request = Request::builder().method(method.as_str()).uri(uri);
        for (name, value) in headers {
            request = request.header(name, value);
        }
        if let Some(secret) = credential {
            request = request.extension(Caller::Service(secret.parse().ok()?));
        }
        if let Some(json) = audit {
            request = request.extension(serde_json::from_str::<AuditRecord>(&json).ok()?);
        }
        request.extension(identity).extension(IsForwarded).body(Body::from(body)).ok()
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

        async fn echo(headers: HeaderMap, uri: Uri, body: String) -> Response {
            let kind = headers["content-type"].to_str().unwrap().to_owned();
            (StatusCode::CREATED, [("x-kind", kind)], format!("{uri} {body}")).into_response()
        }
        let ours = TowerToHyperService::new(Router::new().route("/v1/{group}", post(echo)));
        let head = RequestHead {
            method: "POST".to_owned(),
            uri: "/v1/mail?a=b".to_owned(),
            headers: vec![("content-type".to_owned(), "application/json".to_owned())],
            credential: None,
            identity: Identity::default(),
            audit: None,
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
