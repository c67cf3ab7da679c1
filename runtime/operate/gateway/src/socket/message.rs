//! The messages of a socket: one line of JSON, which is the head, and then the body.
//!
//! ```text
//!   client ─▶ node   {"id":7,"method":"POST","path":"/v1/…","headers":{"name":"value"},"lazy":true}\nBODY
//!                    {"id":7,"op":"report","service":"mail"}\nBODY
//!                    {"cancel":7}
//!   node ─▶ client   {"id":7,"status":200}\nBODY
//!                    {"push":7}\nBODY
//!                    {"notice":"draining"}\n
//! ```

use std::collections::BTreeMap;

use axum::http::header::{AUTHORIZATION, CONTENT_TYPE, HOST};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri};
use thiserror::Error;
use tidings_api::routes::Route;
use tidings_api::{
    CancelNotice, ClientFrameHead, FrameOp, JSON, NodeFrameHead, NoticeKind, PublishQuery,
    error_codes,
};
use tidings_http::limits::HEAD_BYTES_MAX;
use tidings_node::http_consumers::Notice;

use crate::api::publish::PublishOptions;
use crate::event_request::TraceContext;
use crate::limits::SOCKET_HEADERS_MAX;
use crate::params::PublishFormat;
use crate::problem::Problem;

/// Capacity for the head of a message to a client.
const SENT_HEAD_BYTES: usize = 48;

/// The number by which a client tells its requests on one socket apart.
pub(crate) type RequestId = i64;

/// A message from a client.
#[derive(Debug)]
pub(crate) enum ClientMessage<'a> {
    Request {
        id: RequestId,
        /// Whether a successful response may wait for the next write.
        is_lazy: bool,
        head: Head,
        body: &'a [u8],
    },
    Cancel(RequestId),
}

/// The head of a request, whose texts are not checked yet.
#[derive(Debug)]
pub(crate) enum Head {
    Native(NativeHead),
    Generic(GenericHead),
}

#[derive(Debug)]
pub(crate) struct NativeHead {
    pub(crate) op: FrameOp,
    /// The topic of a publish, and otherwise the service.
    pub(crate) name: String,
    pub(crate) options: PublishOptions,
}

#[derive(Debug)]
pub(crate) struct GenericHead {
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
    #[error("a head needs either id and op, id and path, or cancel")]
    WrongFields,
    #[error("a head with op cannot have headers; use path instead")]
    NativeHeaders,
}

impl<'a> ClientMessage<'a> {
    pub(crate) fn parse(message: &'a [u8]) -> Result<Self, BadHead> {
        let mut parts = message.splitn(2, |&byte| byte == b'\n');
        let head = parts.next().unwrap_or_default();
        let body = parts.next().unwrap_or_default();
        if head.len() > HEAD_BYTES_MAX {
            return Err(BadHead::TooLong);
        }
        let mut fields: ClientFrameHead = serde_json::from_slice(head)?;
        let is_lazy = fields.lazy;
        let (id, head) = match (fields.id, fields.op, fields.path.take(), fields.cancel) {
            // Ignoring a header, such as a retry's age, could store an event twice.
            (_, Some(_), ..) if fields.headers.as_ref().is_some_and(|it| !it.is_empty()) => {
                return Err(BadHead::NativeHeaders);
            }
            (Some(id), Some(op), None, None) => (id, Head::Native(NativeHead::new(op, fields))),
            (Some(id), None, Some(path), None) => {
                let headers = fields.headers.unwrap_or_default();
                (id, Head::Generic(GenericHead { method: fields.method, path, headers }))
            }
            (None, None, None, Some(id)) => return Ok(Self::Cancel(id)),
            _ => return Err(BadHead::WrongFields),
        };
        Ok(Self::Request { id, is_lazy, head, body })
    }
}

impl NativeHead {
    fn new(op: FrameOp, fields: ClientFrameHead) -> Self {
        let name = if op == FrameOp::Publish { fields.topic } else { fields.service };
        let options = PublishOptions {
            format: if fields.batch { PublishFormat::Lines } else { PublishFormat::One },
            query: PublishQuery { reply_from: fields.reply_from, wait_ms: fields.wait_ms },
            trace: TraceContext::new(fields.traceparent, fields.tracestate),
        };
        Self { op, name: name.unwrap_or_default(), options }
    }

    /// The route whose permission and metrics label the frame shares.
    pub(super) const fn route(&self) -> Route {
        match self.op {
            FrameOp::Publish => Route::Publish,
            FrameOp::Subscribe => Route::Lease,
            FrameOp::Report => Route::Report,
            FrameOp::OpenSteps => Route::OpenSteps,
            FrameOp::RecordStep => Route::RecordStep,
        }
    }
}

impl GenericHead {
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
            let name =
                HeaderName::try_from(name).map_err(|_| invalid("a header name is invalid"))?;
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
    encode(
        &NodeFrameHead { id: Some(id), status: Some(status.as_u16()), ..Default::default() },
        body,
    )
}

pub(super) fn encode_push(id: RequestId, body: &[u8]) -> Vec<u8> {
    encode(&NodeFrameHead { push: Some(id), ..Default::default() }, body)
}

pub(super) fn encode_notice(notice: Notice) -> Vec<u8> {
    let (kind, body) = match notice {
        Notice::Draining => (NoticeKind::Draining, Vec::new()),
        Notice::Cancel { service, token } => {
            let body = CancelNotice { service, token: token.to_string() };
            (NoticeKind::Cancel, serde_json::to_vec(&body).expect("a notice has only texts"))
        }
        Notice::Nodes(body) => {
            (NoticeKind::Nodes, serde_json::to_vec(&body).expect("a notice has only texts"))
        }
    };
    encode(&NodeFrameHead { notice: Some(kind), ..Default::default() }, &body)
}

fn encode(head: &NodeFrameHead, body: &[u8]) -> Vec<u8> {
    let mut message = Vec::with_capacity(SENT_HEAD_BYTES + body.len());
    serde_json::to_writer(&mut message, head).expect("a head has only texts and numbers");
    message.push(b'\n');
    message.extend_from_slice(body);
    message
}
