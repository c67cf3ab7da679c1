//! Monitoring: `/livez`, `/readyz`, `/metrics`, `/v1/status` and `/v1/problems`.

use tidings_api::error_codes;
use tidings_api::routes::{ExplainCode, Metrics, Readyz, ShowStatus};
use tidings_api::{Endpoint, ErrorCodeInfo, StatusInfo};
use tidings_http::probes;

use crate::api::{Api, ApiResult, Call, ok, ok_for, untyped};
use crate::limits::SCRAPE_TIMEOUT;
use crate::problem::Problem;

/// Fails if only a new process can help. Also `/startupz`: the node answers only after it has read its log.
pub(crate) async fn live(api: Api, _: Call<impl Endpoint>) -> ApiResult {
    untyped(probes::liveness(api.handle().not_live()))
}

pub(crate) async fn ready(api: Api, call: Call<Readyz>) -> ApiResult {
    untyped(probes::readiness(api.admin().health().checks(), &call.query))
}

pub(crate) async fn metrics(api: Api, _: Call<Metrics>) -> ApiResult {
    api.admin().gauges().refresh(SCRAPE_TIMEOUT).await;
    untyped(probes::metrics(api.admin().gauges().metrics()))
}

pub(crate) async fn status(api: Api, call: Call<ShowStatus>) -> ApiResult<StatusInfo> {
    ok_for(&call.request.identity(), api.admin().health().status().await?)
}

pub(crate) async fn problem(_: Api, call: Call<ExplainCode>) -> ApiResult<ErrorCodeInfo> {
    let missing = || Problem::new(error_codes::NOT_FOUND, "there is no such code");
    let row = error_codes::find(&call.path.code).ok_or_else(missing)?;
    let [code, title, help] = [row.code, row.title, row.help].map(str::to_owned);
    ok(&ErrorCodeInfo { code, status: row.status, title, retry: row.retry.into(), help })
}
