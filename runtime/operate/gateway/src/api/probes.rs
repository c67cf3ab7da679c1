//! Monitoring: `/livez`, `/readyz`, `/metrics`, `/v1/status` and `/v1/problems`.

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use tidings_api::routes::{ExplainCode, Metrics, Readyz, ShowStatus};
use tidings_api::{CheckInfo, Endpoint, ErrorCodeInfo, ReadinessInfo, ReadyQuery, StatusInfo};

use crate::api::{Api, ApiResult, Call, json, ok, ok_for, untyped};
use crate::error_codes;
use crate::limits::SCRAPE_TIMEOUT;
use crate::problem::Problem;

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Fails if only a new process can help. Also `/startupz`: the node answers only after it has read its log.
pub(crate) async fn live(api: Api, _: Call<impl Endpoint>) -> ApiResult {
    liveness(api.handle().not_live())
}

pub(crate) fn liveness(not_live: Option<String>) -> ApiResult {
    match not_live {
        Some(reason) => Err(Problem::new(error_codes::NOT_LIVE, reason)),
        None => untyped("live\n"),
    }
}

pub(crate) async fn ready(api: Api, call: Call<Readyz>) -> ApiResult {
    readiness(api.admin().checks(), &call.query)
}

pub(crate) fn readiness(checks: Vec<CheckInfo>, how: &ReadyQuery) -> ApiResult {
    let ready = checks.iter().all(|check| check.ok);
    if how.verbose.is_some() {
        let status = if ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        return untyped(json(status, &ReadinessInfo { ready, checks })?);
    }
    if ready {
        return untyped("ready\n");
    }
    Err(Problem::new(error_codes::NOT_READY, failing(&checks)))
}

fn failing(checks: &[CheckInfo]) -> String {
    let failing = checks.iter().filter(|check| !check.ok);
    let words = failing.map(|check| format!("{}: {}", check.check, check.detail));
    words.collect::<Vec<_>>().join("; ")
}

pub(crate) async fn metrics(api: Api, _: Call<Metrics>) -> ApiResult {
    api.admin().refresh_gauges(SCRAPE_TIMEOUT).await;
    untyped(metrics_response(api.admin().metrics()))
}

pub(crate) fn metrics_response(text: String) -> Response {
    ([(header::CONTENT_TYPE, HeaderValue::from_static(OPEN_METRICS))], text).into_response()
}

pub(crate) async fn status(api: Api, call: Call<ShowStatus>) -> ApiResult<StatusInfo> {
    ok_for(&call.request.identity(), api.admin().status().await?)
}

pub(crate) async fn problem(_: Api, call: Call<ExplainCode>) -> ApiResult<ErrorCodeInfo> {
    let missing = || Problem::new(error_codes::NOT_FOUND, "there is no such code");
    let row = error_codes::find(&call.path.code).ok_or_else(missing)?;
    let [code, title, retry, help] =
        [row.code, row.title, row.retry.as_str(), row.help].map(str::to_owned);
    ok(&ErrorCodeInfo { code, status: row.status, title, retry, help })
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
