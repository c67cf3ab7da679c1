//! Monitoring: `/livez`, `/readyz`, `/metrics`, `/v1/status` and `/v1/problems`.

use axum::extract::State;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Serialize};
use tidings_api::CheckInfo;
use tidings_node::handle::NodeHandle;

use crate::api::{Api, ApiResult, json, ok};
use crate::error_codes;
use crate::limits::SCRAPE_TIMEOUT;
use crate::params::{PathParams, QueryParams};
use crate::problem::Problem;

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Fails if only a new process can help. Also `/startupz`: the node answers only after it has read its log.
pub(crate) async fn live(State(api): State<Api>) -> ApiResult {
    liveness(api.handle())
}

pub(crate) fn liveness(process: &NodeHandle) -> ApiResult {
    match process.not_live() {
        Some(reason) => Err(Problem::new(error_codes::NOT_LIVE, reason)),
        None => Ok("live\n".into_response()),
    }
}

#[derive(Serialize)]
struct Ready {
    ready: bool,
    checks: Vec<CheckInfo>,
}

#[derive(Deserialize)]
pub(crate) struct ReadyQuery {
    verbose: Option<String>,
}

/// Whether the node accepts work; `?verbose` lists every check.
pub(crate) async fn ready(
    State(api): State<Api>,
    QueryParams(how): QueryParams<ReadyQuery>,
) -> ApiResult {
    readiness(api.admin().checks(), &how)
}

pub(crate) fn readiness(checks: Vec<CheckInfo>, how: &ReadyQuery) -> ApiResult {
    let ready = checks.iter().all(|check| check.ok);
    if how.verbose.is_some() {
        let status = if ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        return Ok(json(status, &Ready { ready, checks }));
    }
    if ready {
        return Ok("ready\n".into_response());
    }
    Err(Problem::new(error_codes::NOT_READY, failing(&checks)))
}

fn failing(checks: &[CheckInfo]) -> String {
    let failing = checks.iter().filter(|check| !check.ok);
    let words = failing.map(|check| format!("{}: {}", check.check, check.detail));
    words.collect::<Vec<_>>().join("; ")
}

pub(crate) async fn metrics(State(api): State<Api>) -> ApiResult {
    api.admin().refresh_gauges(SCRAPE_TIMEOUT).await;
    Ok(metrics_response(api.admin().metrics()))
}

pub(crate) fn metrics_response(text: String) -> Response {
    ([(header::CONTENT_TYPE, HeaderValue::from_static(OPEN_METRICS))], text).into_response()
}

pub(crate) async fn status(State(api): State<Api>) -> ApiResult {
    ok(&api.admin().status().await?)
}

/// Explains an error code.
pub(crate) async fn problem(PathParams(code): PathParams<String>) -> ApiResult {
    match error_codes::find(&code) {
        Some(row) => ok(row),
        None => Err(Problem::new(error_codes::NOT_FOUND, "there is no such code")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_missing_is_named() {
        let check = |check: &str, ok, detail: &str| CheckInfo {
            is_degraded: false,
            check: check.to_owned(),
            ok,
            detail: detail.to_owned(),
        };
        let checks =
            [check("a", true, "x"), check("leader", false, "none"), check("b", false, "y")];
        assert_eq!(failing(&checks), "leader: none; b: y");
    }
}
