//! The frames of a socket. A frame is a head on one line of JSON, then a line feed and the body.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::fields::null_as_default;
use crate::open_enum::open_enum;

/// The head of a client's frame. It contains `id` and `op`, or `id` and `path`, or only `cancel`. Unknown fields are
/// ignored, so that a newer client can add hints.
#[derive(Clone, Debug, Default, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ClientFrameHead {
    /// Identifies the request among the socket's open requests. The response repeats it.
    pub id: Option<i64>,
    /// The operation of a native frame.
    pub op: Option<FrameOp>,
    /// Whether a successful response may wait briefly for the socket's next write.
    #[serde(default, deserialize_with = "null_as_default")]
    pub lazy: bool,
    /// With `publish`: the topic.
    pub topic: Option<String>,
    /// With `publish`: whether the body has one event per line.
    #[serde(default, deserialize_with = "null_as_default")]
    pub batch: bool,
    /// With `publish`: the W3C trace context.
    pub traceparent: Option<String>,
    pub tracestate: Option<String>,
    /// With `publish`: the service whose reply to wait for.
    pub reply_from: Option<String>,
    /// With `reply_from`: how long to wait, at most 30,000 ms.
    pub wait_ms: Option<u64>,
    /// With any other `op`: the service, as in the path of a lease request.
    pub service: Option<String>,
    /// The path and query of a generic request.
    pub path: Option<String>,
    /// With `path`: the HTTP method, `POST` by default.
    pub method: Option<String>,
    /// With `path`: the HTTP headers.
    pub headers: Option<BTreeMap<String, String>>,
    /// The `id` of the request or subscription to cancel.
    pub cancel: Option<i64>,
}

/// The operation of a native frame. Its body and response are those of the HTTP route with the same name. `subscribe`
/// takes a lease request, and the node then pushes lease responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum FrameOp {
    Publish,
    Subscribe,
    Report,
    OpenSteps,
    RecordStep,
}

/// The head of a node's frame. It contains `id` and `status`, or `push`, or `notice`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeFrameHead {
    /// The request that this frame answers, or the subscription that it ends.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<i64>,
    /// The HTTP status of the response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
    /// The `id` of a subscription. The body is a lease response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub push: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub notice: Option<NoticeKind>,
}

open_enum! {
    /// An unsolicited notice from a node. Ignore unknown notices.
    pub enum NoticeKind {
        /// The node will stop, so subscribe at another node. The body is empty.
        Draining = "draining",
        /// An event was cancelled, so interrupt its handler. The body is a `CancelNotice`.
        Cancel = "cancel",
        /// The URLs of the cluster's nodes, at the start and after each change. The body is a `NodesNotice`.
        Nodes = "nodes",
    }
}

/// The body of a `nodes` notice. Only a client that uses a node's own address gets it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodesNotice {
    /// The cluster's ID, as in the header `tidings-cluster`.
    pub cluster: String,
    pub urls: Vec<String>,
}

/// The body of a `cancel` notice.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CancelNotice {
    /// The service, as in the subscription.
    pub service: String,
    pub token: String,
}
