//! The messages of a socket: one line of JSON, which is the head, and then the body.
//!
//! ```text
//!   client ─▶ node   {"id":7,"method":"POST","path":"/v1/…","headers":{"name":"value"},"lazy":true}\nBODY
//!                    {"cancel":7}
//!   node ─▶ client   {"id":7,"status":200}\nBODY
//!                    {"notice":"draining"}\n
//! ```

use std::collections::BTreeMap;

use axum::http::header::{AUTHORIZATION, CONTENT_TYPE, HOST};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri};
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tidings_api::{JSON, error_codes};
use tidings_http::limits::HEAD_BYTES_MAX;
use tidings_node::http_consumers::Notice;

use crate::limits::SOCKET_HEADERS_MAX;
use crate::problem::Problem;

/// Capacity for the head of a message to a client.
const SENT_HEAD_BYTES: usize = 48;

/// The number by which a client tells its requests on one socket apart.
pub(crate) type RequestId = i64;

/// A message from a client.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ClientMessage<'a> {
    Request { head: RequestHead, body: &'a [u8] },
    Cancel(RequestId),
}

/// The head of a request, whose texts are not checked yet.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RequestHead {
    pub(crate) id: RequestId,
    /// Whether a successful response may wait for the next write.
    pub(crate) is_lazy: bool,
    method: Option<String>,
    path: String,
    headers: BTreeMap<String, String>,
}

/// Why a message cannot be answered, so that its socket closes.
#[derive(Debug, Error)]
pub(crate) enum BadHead {
    #[error("the head of a message exceeds {HEAD_BYTES_MAX} bytes")]
    TooLong,
    #[error("invalid head: {0}")]
    NotJson(#[from] serde_json::Error),
    #[error("a head needs either id and path, or cancel")]
    WrongFields,
}

/// The fields of all heads from a client. Other fields are ignored, so that a newer client can add hints.
#[derive(Deserialize)]
struct Fields {
    id: Option<RequestId>,
    method: Option<String>,
    path: Option<String>,
    headers: Option<BTreeMap<String, String>>,
    #[serde(default)]
    lazy: bool,
    cancel: Option<RequestId>,
}

impl<'a> ClientMessage<'a> {
    pub(crate) fn parse(message: &'a [u8]) -> Result<Self, BadHead> {
        let mut parts = message.splitn(2, |&byte| byte == b'\n');
        let head = parts.next().unwrap_or_default();
        let body = parts.next().unwrap_or_default();
        if head.len() > HEAD_BYTES_MAX {
            return Err(BadHead::TooLong);
        }
        let Fields { id, method, path, headers, lazy, cancel } = serde_json::from_slice(head)?;
        match (id, path, cancel) {
            (Some(id), Some(path), None) => {
                let headers = headers.unwrap_or_default();
                let head = RequestHead { id, is_lazy: lazy, method, path, headers };
                Ok(Self::Request { head, body })
            }
            (None, None, Some(id)) => Ok(Self::Cancel(id)),
            _ => Err(BadHead::WrongFields),
        }
    }
}

impl RequestHead {
    /// The head of a request that the node makes in the name of the client.
    pub(super) const fn post(path: String) -> Self {
        Self { id: 0, is_lazy: false, method: None, path, headers: BTreeMap::new() }
    }

    /// The HTTP request that the head stands for. `inherited` are the headers that come from the upgrade.
    pub(crate) fn into_request(self, inherited: &HeaderMap) -> Result<Request<()>, Problem> {
        let invalid = |detail: &str| Problem::new(error_codes::NOT_FOR_SOCKET, detail);
        if !self.path.starts_with("/v1/") {
            return Err(invalid("the path must begin with /v1/"));
        }
        if self.headers.len() > SOCKET_HEADERS_MAX {
            return Err(invalid(&format!("the head has more than {SOCKET_HEADERS_MAX} headers")));
        }
        let mut request = Request::new(());
        let method = self.method.map_or(Ok(Method::POST), |method| method.parse());
        *request.method_mut() = method.map_err(|_| invalid("the method is invalid"))?;
        *request.uri_mut() = Uri::try_from(self.path)
            .map_err(|error| invalid(&format!("the path is invalid: {error}")))?;
        let headers = request.headers_mut();
        headers.clone_from(inherited);
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(JSON));
        for (name, value) in self.headers {
            let name = HeaderName::try_from(name)
                .map_err(|_| invalid("the name of a header is invalid"))?;
            if name == AUTHORIZATION || name == HOST {
                return Err(invalid(&format!("only the upgrade can have the header {name}")));
            }
            let value = HeaderValue::try_from(value)
                .map_err(|_| invalid(&format!("the value of the header {name} is invalid")))?;
            headers.insert(name, value);
        }
        Ok(request)
    }
}

pub(super) fn encode_response(id: RequestId, status: StatusCode, body: &[u8]) -> Vec<u8> {
    #[derive(Serialize)]
    struct Head {
        id: RequestId,
        status: u16,
    }
    encode(&Head { id, status: status.as_u16() }, body)
}

pub(super) fn encode_notice(notice: &Notice) -> Vec<u8> {
    #[derive(Serialize)]
    struct Head {
        notice: &'static str,
    }
    let body = match notice {
        Notice::Draining => Vec::new(),
        _ => serde_json::to_vec(notice).expect("a notice has only texts and numbers"),
    };
    encode(&Head { notice: notice.name() }, &body)
}

fn encode(head: &impl Serialize, body: &[u8]) -> Vec<u8> {
    let mut message = Vec::with_capacity(SENT_HEAD_BYTES + body.len());
    serde_json::to_writer(&mut message, head).expect("a head has only texts and numbers");
    message.push(b'\n');
    message.extend_from_slice(body);
    message
}
