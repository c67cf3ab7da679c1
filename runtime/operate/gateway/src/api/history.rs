//! `/v1/services/{service}/state/history`: the changes of a key, and its past states.

use tidings_actors::cluster::{self, ChangesReading, KeyQuery};
use tidings_api::routes::{ReadChanges, ShowPastState};
use tidings_api::{
    ChangeInfo, ChangePage, ChangesQuery, KeyHistoryInfo, PastStateInfo, error_codes,
};
use tidings_types::watch::WatchPosition;

use crate::api::{Api, ApiResult, Call, ok_cleared};
use crate::limits::{PAGE_KEYS_DEFAULT, PAGE_KEYS_MAX};
use crate::params::{group, page_limit};
use crate::problem::Problem;

pub(crate) async fn changes(api: Api, call: Call<ReadChanges>) -> ApiResult<ChangePage> {
    let group = group(call.path.service)?;
    let clearance = call.request.identity().clear_group(&group)?;
    let ChangesQuery { key, after, before, reverse, limit } = call.query;
    let query = cluster::ChangesQuery {
        group,
        key,
        after: after.unwrap_or_default(),
        before: before.unwrap_or(u64::MAX),
        is_reversed: reverse,
        limit: page_limit(limit, PAGE_KEYS_DEFAULT, PAGE_KEYS_MAX)?,
    };
    let ChangesReading { changes, has_more, kept } = api.handle().read_changes(query).await?;
    let changes =
        changes.iter().map(|change| ChangeInfo::new(change, WatchPosition::after(change)));
    let history = kept.map(|(first, last)| KeyHistoryInfo { first, last });
    ok_cleared(clearance, &ChangePage { changes: changes.collect(), more: has_more, history })
}

pub(crate) async fn past_state(api: Api, call: Call<ShowPastState>) -> ApiResult<PastStateInfo> {
    let group = group(call.path.service)?;
    let clearance = call.request.identity().clear_group(&group)?;
    let number = call.path.number.parse();
    let number = number
        .map_err(|_| Problem::new(error_codes::BAD_PATH, "expected the number of a change"))?;
    let state =
        api.handle().read_past_state(KeyQuery { group, key: call.query.key }, number).await?;
    ok_cleared(clearance, &PastStateInfo { state: state.as_ref().map(Into::into) })
}
