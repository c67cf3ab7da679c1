//! The files in the binary: the OpenAPI document and the dashboard.

use serde_json::Value;
use tidings_api::routes::{Dashboard, DashboardFile, DescribeApi, ToDashboard};

use crate::api::{Api, ApiResult, Call, description, untyped};
use crate::ui;

/// The OpenAPI document, which `cargo openapi` generates from `tidings-api`.
pub(crate) const OPENAPI: &str = include_str!("../../openapi.json");

pub(crate) async fn openapi(_: Api, _: Call<DescribeApi>) -> ApiResult<Value> {
    description(OPENAPI)
}

pub(crate) async fn to_dashboard(_: Api, _: Call<ToDashboard>) -> ApiResult {
    untyped(ui::redirect())
}

pub(crate) async fn dashboard(_: Api, call: Call<Dashboard>) -> ApiResult {
    untyped(ui::file(ui::INDEX, call.request.http.headers())?)
}

pub(crate) async fn dashboard_file(_: Api, call: Call<DashboardFile>) -> ApiResult {
    untyped(ui::file(&call.path.file, call.request.http.headers())?)
}
