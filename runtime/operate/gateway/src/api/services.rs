//! `/v1/services`: the supervision trees of services.

use tidings_api::routes::{ListServices, RestartService, ShowService};
use tidings_api::{Empty, RestartInfo, ServiceInfo};

use crate::api::{Api, ApiResult, Call, ok, ok_for};
use crate::params::group;

pub(crate) async fn list(api: Api, call: Call<ListServices>) -> ApiResult<Vec<ServiceInfo>> {
    ok_for(&call.request.identity(), api.admin().services().supervision_tree(None).await?)
}

pub(crate) async fn show(api: Api, call: Call<ShowService>) -> ApiResult<Vec<ServiceInfo>> {
    let name = group(call.path.group)?;
    ok_for(&call.request.identity(), api.admin().services().supervision_tree(Some(&name)).await?)
}

pub(crate) async fn restart(api: Api, call: Call<RestartService>) -> ApiResult<RestartInfo> {
    let name = group(call.path.group)?;
    let Empty {} = api.read_json(call.request).await?;
    ok(&api.admin().services().restart(&name).await?)
}
