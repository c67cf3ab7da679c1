//! `/v1/supervisors`: the supervision trees of services.

use tidings_api::routes::{ListSupervisors, RestartService, ShowSupervisors};
use tidings_api::{Empty, RestartInfo, SupervisorInfo};

use crate::api::{Api, ApiResult, Call, ok, ok_for};
use crate::params::group;

pub(crate) async fn list(api: Api, call: Call<ListSupervisors>) -> ApiResult<Vec<SupervisorInfo>> {
    ok_for(&call.request.identity(), api.admin().services().supervision_tree(None).await?)
}

pub(crate) async fn show(api: Api, call: Call<ShowSupervisors>) -> ApiResult<Vec<SupervisorInfo>> {
    let name = group(call.path.service)?;
    ok_for(&call.request.identity(), api.admin().services().supervision_tree(Some(&name)).await?)
}

pub(crate) async fn restart(api: Api, call: Call<RestartService>) -> ApiResult<RestartInfo> {
    let name = group(call.path.service)?;
    let Empty {} = api.read_json(call.request).await?;
    ok(&api.admin().services().restart(&name).await?)
}
