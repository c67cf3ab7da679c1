//! `/v1/bridges`: lists bridges to other brokers. They are paused and resumed as groups.

use tidings_api::BridgeInfo;
use tidings_api::routes::ListBridges;

use crate::api::{Api, ApiResult, Call, ok_for};

pub(crate) async fn list(api: Api, call: Call<ListBridges>) -> ApiResult<Vec<BridgeInfo>> {
    ok_for(&call.request.identity(), api.admin().bridges().list().await?)
}
