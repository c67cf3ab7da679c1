//! `/v1/cells`: list all cells, move partitions between them, and retire one.

use axum::http::StatusCode;
use tidings_api::routes::{AbortMoves, ListCells, MovePartitions, RetireCell};
use tidings_api::{CellList, Empty, MoveInfo, MovesInfo, RetirementInfo};

use crate::api::{Api, ApiResult, Call, json, ok, ok_for};

pub(crate) async fn list(api: Api, call: Call<ListCells>) -> ApiResult<CellList> {
    ok_for(&call.request.identity(), api.admin().cells().list().await?)
}

pub(crate) async fn move_partitions(api: Api, call: Call<MovePartitions>) -> ApiResult<MovesInfo> {
    let audit = call.request.audit();
    let info =
        api.admin().cells().move_partitions(api.read_json(call.request).await?, audit).await?;
    let goes_on = !info.dry_run && !info.moves.is_empty();
    json(if goes_on { StatusCode::ACCEPTED } else { StatusCode::OK }, &info)
}

pub(crate) async fn abort(api: Api, call: Call<AbortMoves>) -> ApiResult<Vec<MoveInfo>> {
    let audit = call.request.audit();
    let Empty {} = api.read_json(call.request).await?;
    ok(&api.admin().cells().abort_moves(audit).await?)
}

pub(crate) async fn retire(api: Api, call: Call<RetireCell>) -> ApiResult<RetirementInfo> {
    let audit = call.request.audit();
    ok(&api.admin().cells().retire(api.read_json(call.request).await?, audit).await?)
}
