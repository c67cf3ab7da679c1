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

/// A response whose body is a `T`.
pub(crate) struct Reply<T>(Response, PhantomData<T>);

pub(crate) type ApiResult<T = ()> = Result<Reply<T>, Problem>;

impl<T> Reply<T> {
    fn new(response: impl IntoResponse) -> Self {
        Self(response.into_response(), PhantomData)
    }

    /// Forbids caches to keep it.
    pub(super) fn uncached(mut self) -> Self {
        self.0.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        self
    }

    /// Says where the caller should ask next.
    pub(super) fn with_location(mut self, location: HeaderValue) -> Self {
        self.0.headers_mut().insert(header::LOCATION, location);
        self
    }
}

impl<T> IntoResponse for Reply<T> {
    fn into_response(self) -> Response {
        self.0
    }
}

pub(super) fn ok<T: Serialize + NoData>(value: &T) -> ApiResult<T> {
    json(StatusCode::OK, value)
}

pub(super) fn json<T: Serialize + NoData>(status: StatusCode, value: &T) -> ApiResult<T> {
    Ok(Reply::new(encode(status, value)))
}

/// Responds without the data that the caller may not read.
pub(super) fn ok_for<T: Serialize + Redact>(identity: &Identity, value: T) -> ApiResult<T> {
    Ok(Reply::new(encode(StatusCode::OK, &value.shown_to(identity))))
}

/// Responds with data that the caller may read.
pub(super) fn ok_cleared<T: Serialize>(clearance: Clearance, value: &T) -> ApiResult<T> {
    cleared(clearance, encode(StatusCode::OK, value))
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

fn encode(status: StatusCode, value: &impl Serialize) -> Response {
    let body = serde_json::to_vec(value).expect("what a node shows is always JSON");
    (status, [(header::CONTENT_TYPE, HeaderValue::from_static(JSON))], body).into_response()
}
