//! `/v1/bridges`: lists bridges to other brokers. They are paused and resumed as groups.

use axum::extract::State;

use crate::api::{Api, ApiResult, ok};

pub(crate) async fn list(State(api): State<Api>) -> ApiResult {
    ok(&api.admin().bridges().await?)
}
