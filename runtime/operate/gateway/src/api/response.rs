//! The only ways for a handler to make its response, so that no data leaves a route unredacted.
//!
//! | the type of the response | function | the compiler demands |
//! |---|---|---|
//! | has no data | [`ok`], [`json`] | that the type is listed as [`NoData`] |
//! | has some data | [`ok_for`] | that the type can [`Redact`] its data |
//! | is little else than data | [`ok_cleared`], [`cleared`] | a [`Clearance`] of the caller |
//!
//! The fields of a [`Reply`] are private to this module, and a route compiles only if its handler returns a `Reply`
//! of the type in the route table.

use std::marker::PhantomData;

use axum::body::Body;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use serde_json::Value;
use tidings_api::JSON;

use crate::identity::{Clearance, Identity};
use crate::problem::Problem;
use crate::redact::{NoData, Redact};

/// Enough for a lease with one small event, so that a job's responses are not reallocated.
const BODY_CAPACITY: usize = 1024;

/// A response whose body is a `T`.
pub(crate) struct Reply<T>(Content, PhantomData<T>);

/// An encoded response.
pub(crate) enum Content {
    /// It has no headers yet, because a socket needs none.
    Json {
        status: StatusCode,
        body: Vec<u8>,
    },
    Http(Response),
}

pub(crate) type ApiResult<T = ()> = Result<Reply<T>, Problem>;

impl<T> Reply<T> {
    fn new(response: impl IntoResponse) -> Self {
        Self(Content::Http(response.into_response()), PhantomData)
    }

    pub(crate) fn into_content(self) -> Content {
        self.0
    }

    /// Forbids caches to keep it.
    pub(super) fn uncached(self) -> Self {
        Self::new(([(header::CACHE_CONTROL, HeaderValue::from_static("no-store"))], self.0))
    }

    /// Says where the caller should ask next.
    pub(super) fn with_location(self, location: HeaderValue) -> Self {
        Self::new(([(header::LOCATION, location)], self.0))
    }
}

impl<T> IntoResponse for Reply<T> {
    fn into_response(self) -> Response {
        self.0.into_response()
    }
}

impl IntoResponse for Content {
    fn into_response(self) -> Response {
        match self {
            Self::Json { status, body } => {
                (status, [(header::CONTENT_TYPE, HeaderValue::from_static(JSON))], body)
                    .into_response()
            }
            Self::Http(response) => response,
        }
    }
}

pub(super) fn ok<T: Serialize + NoData>(value: &T) -> ApiResult<T> {
    json(StatusCode::OK, value)
}

pub(super) fn json<T: Serialize + NoData>(status: StatusCode, value: &T) -> ApiResult<T> {
    Ok(encode(status, value))
}

/// Responds without the data that the caller may not read.
pub(super) fn ok_for<T: Serialize + Redact>(identity: &Identity, value: T) -> ApiResult<T> {
    Ok(encode(StatusCode::OK, &value.shown_to(identity)))
}

/// Responds with data that the caller may read.
pub(super) fn ok_cleared<T: Serialize>(_: Clearance, value: &T) -> ApiResult<T> {
    Ok(encode(StatusCode::OK, value))
}

/// As [`ok_cleared`], for a response that is encoded already. The compiler cannot compare it with its route.
pub(super) fn cleared<T>(_: Clearance, response: impl IntoResponse) -> ApiResult<T> {
    Ok(Reply::new(response))
}

/// The response of a route that has no JSON type, such as a probe or a file of the dashboard.
pub(super) fn untyped(response: impl IntoResponse) -> ApiResult {
    Ok(Reply::new(response))
}

/// A description of the API or of the events, such as the OpenAPI document. It has only names and schemas.
pub(super) fn description(document: impl Into<Body>) -> ApiResult<Value> {
    let body: Body = document.into();
    Ok(Reply::new(([(header::CONTENT_TYPE, JSON)], body)))
}

fn encode<T: Serialize>(status: StatusCode, value: &T) -> Reply<T> {
    let mut body = Vec::with_capacity(BODY_CAPACITY);
    serde_json::to_writer(&mut body, value).expect("what a node shows is always JSON");
    Reply(Content::Json { status, body }, PhantomData)
}
