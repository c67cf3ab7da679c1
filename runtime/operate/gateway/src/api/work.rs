//! Shows what runs, waits and is done: `GET /v1/services/{service}/work` and `GET /v1/topics/{topic}/results`.

use std::collections::BTreeSet;

use tidings_api::routes::{ListResults, ListWork};
use tidings_api::{EventResultsInfo, WorkList, error_codes};
use tidings_types::offset::Offset;

use crate::api::{Api, ApiResult, Call, ok, ok_cleared, ok_for};
use crate::params::{group, page_limit, topic};
use crate::problem::Problem;

/// The events in each part of a list of work.
const WORK_EVENTS_DEFAULT: usize = 50;
const WORK_EVENTS_MAX: usize = 500;
/// The most events whose results one request shows.
const RESULT_EVENTS_MAX: usize = 200;

pub(crate) async fn list(api: Api, call: Call<ListWork>) -> ApiResult<WorkList> {
    let name = group(call.path.service)?;
    let limit = page_limit(call.query.limit, WORK_EVENTS_DEFAULT, WORK_EVENTS_MAX)?;
    let identity = call.request.identity();
    let list = api.admin().work().list(&name, call.query.state, limit).await?;
    match identity.clear_group(&name) {
        Ok(clearance) => ok_cleared(clearance, &list),
        Err(_) => ok_for(&identity, list),
    }
}

pub(crate) async fn results(api: Api, call: Call<ListResults>) -> ApiResult<Vec<EventResultsInfo>> {
    let name = topic(call.path.topic)?;
    let offsets = offsets(&call.query.offsets.unwrap_or_default())?;
    ok(&api.admin().deliveries().results(&name, offsets).await?)
}

fn offsets(list: &str) -> Result<BTreeSet<Offset>, Problem> {
    let parsed = list.split_terminator(',').map(|text| text.parse().ok().map(Offset::new));
    let offsets: Option<BTreeSet<_>> = parsed.collect();
    offsets.filter(|offsets| offsets.len() <= RESULT_EVENTS_MAX).ok_or_else(|| {
        let detail =
            format!("`offsets` takes at most {RESULT_EVENTS_MAX} offsets, separated by commas");
        Problem::new(error_codes::BAD_QUERY, detail)
    })
}
