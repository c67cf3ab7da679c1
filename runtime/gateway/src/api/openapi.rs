//! `GET /v1/openapi.json`: the description of this API, in OpenAPI 3.1.

use axum::http::header;
use axum::response::IntoResponse;

/// It is written by hand. A test of the route table checks that it has every route.
pub(crate) const DOCUMENT: &str = include_str!("../../openapi.json");

pub(crate) async fn document() -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "application/json")], DOCUMENT)
}
