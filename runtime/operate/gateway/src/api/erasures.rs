//! `/v1/erasures`: erase keys, and list the erasures that are not wiped yet.
//!
//! The keys are in the body, because proxies log URLs.

use axum::http::StatusCode;
use tidings_api::routes::{Erase, ListErasures};
use tidings_api::{EraseInfo, ErasureList};

use crate::api::{Api, ApiResult, Call, json, ok};

pub(crate) async fn erase(api: Api, call: Call<Erase>) -> ApiResult<EraseInfo> {
    let audit = call.request.audit();
    let info = api.admin().erasures().erase(api.read_json(call.request).await?, audit).await?;
    json(if info.cursor.is_some() { StatusCode::ACCEPTED } else { StatusCode::OK }, &info)
}

pub(crate) async fn list(api: Api, call: Call<ListErasures>) -> ApiResult<ErasureList> {
    match call.query.cell {
        Some(cell) => ok(&api.admin().erasures().pending_in(cell, call.query.id).await?),
        None => ok(&api.admin().erasures().pending(call.query.id).await?),
    }
}
