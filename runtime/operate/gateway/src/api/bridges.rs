//! Lists the bridges to other brokers, and retries their rejected messages. Bridges are paused and resumed as groups.

use tidings_actors::status::retries::RetryError;
use tidings_api::routes::{ListBridges, RetryRejected};
use tidings_api::{BridgeInfo, RetryRejectedInfo, RetryRejectedRequest, error_codes};

use crate::api::{Api, ApiResult, Call, ok, ok_for};
use crate::params::group;
use crate::problem::Problem;

pub(crate) async fn list(api: Api, call: Call<ListBridges>) -> ApiResult<Vec<BridgeInfo>> {
    ok_for(&call.request.identity(), api.admin().bridges().list().await?)
}

pub(crate) async fn retry(api: Api, call: Call<RetryRejected>) -> ApiResult<RetryRejectedInfo> {
    let name = group(call.path.service)?;
    let request: RetryRejectedRequest = api.read_json(call.request).await?;
    let retried = api.admin().bridges().retry_rejected(&name, request).await.map_err(|error| {
        let code = match error {
            RetryError::NoReader => error_codes::NOT_FOUND,
            RetryError::Failed(_) => error_codes::COMMAND_REFUSED,
            RetryError::Unknown => error_codes::COMMAND_UNKNOWN,
        };
        Problem::new(code, format!("{name}: {error}"))
    });
    ok(&retried?)
}
