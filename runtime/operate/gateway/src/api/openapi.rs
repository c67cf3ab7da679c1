//! `GET /v1/openapi.json`: the description of this API, in OpenAPI 3.1.

use std::sync::LazyLock;

use axum::http::{Method, header};
use axum::response::IntoResponse;
use serde_json::Value;

use crate::error_codes;
use crate::problem::Problem;

/// It is written by hand. A test of the route table checks that it has every route.
pub(crate) const DOCUMENT: &str = include_str!("../../openapi.json");

pub(crate) async fn document() -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "application/json")], DOCUMENT)
}

/// Refuses a query if the operation with this path pattern takes none: a command must not ignore a `dry_run` or a
/// `topic`. The other operations refuse unknown parameters when they parse their query.
pub(crate) fn check_query(
    method: &Method,
    pattern: &str,
    query: Option<&str>,
) -> Result<(), Problem> {
    static PARSED: LazyLock<Value> =
        LazyLock::new(|| serde_json::from_str(DOCUMENT).expect("a test parses the document"));
    let Some(query) = query.filter(|query| !query.is_empty()) else { return Ok(()) };
    let Some(path) = PARSED.get("paths").and_then(|paths| paths.get(pattern)) else {
        return Ok(());
    };
    let Some(operation) = path.get(method.as_str().to_lowercase()) else { return Ok(()) };
    let lists = [path, operation].into_iter().filter_map(|it| it.get("parameters")?.as_array());
    if lists.flatten().any(|parameter| parameter.get("in").is_some_and(|place| place == "query")) {
        return Ok(());
    }
    let name: String = query.chars().take_while(|it| !matches!(it, '=' | '&')).take(80).collect();
    let detail =
        format!("unknown parameter `{name}`: {method} {pattern} takes no query; nothing was done");
    Err(Problem::new(error_codes::BAD_QUERY, detail))
}
