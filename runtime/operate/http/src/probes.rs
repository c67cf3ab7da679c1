//! The responses of `/livez`, `/startupz`, `/readyz` and `/metrics`.

use axum::Json;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use tidings_api::{CheckInfo, ReadinessInfo, ReadyQuery, error_codes};

use crate::error_response::ErrorResponse;

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The response of `/livez` and `/startupz`. `not_live` is the reason why only a new process can help, if there is one.
pub fn liveness(not_live: Option<String>) -> Response {
    match not_live {
        Some(reason) => ErrorResponse::new(error_codes::NOT_LIVE, reason).into_response(),
        None => "live\n".into_response(),
    }
}

/// The response of `/readyz`, which succeeds if all checks do.
pub fn readiness(checks: Vec<CheckInfo>, query: &ReadyQuery) -> Response {
    let ready = checks.iter().all(|check| check.ok);
    if query.verbose.is_some() {
        let status = if ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        return (status, Json(ReadinessInfo { ready, checks })).into_response();
    }
    if ready {
        return "ready\n".into_response();
    }
    ErrorResponse::new(error_codes::NOT_READY, failing(&checks)).into_response()
}

/// The response of `/metrics`, with a text in the format OpenMetrics.
pub fn metrics(text: String) -> Response {
    ([(header::CONTENT_TYPE, HeaderValue::from_static(OPEN_METRICS))], text).into_response()
}

fn failing(checks: &[CheckInfo]) -> String {
    let failing = checks.iter().filter(|check| !check.ok);
    let words = failing.map(|check| format!("{}: {}", check.check, check.detail));
    words.collect::<Vec<_>>().join("; ")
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
