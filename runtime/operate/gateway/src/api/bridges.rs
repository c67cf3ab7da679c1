//! `/v1/bridges`: lists bridges to other brokers. They are paused and resumed as groups.

use tidings_api::BridgeInfo;
use tidings_api::routes::ListBridges;

use crate::api::{Api, ApiResult, Call, ok};

pub(crate) async fn list(api: Api, _: Call<ListBridges>) -> ApiResult<Vec<BridgeInfo>> {
    ok(&api.admin().bridges().await?)
}
