//! Workflow runs: `/v1/services/{service}/runs`, and the routes below `/v1/services/{service}/run`.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use tidings_actors::cluster::{RunLookupError, RunQuery};
use tidings_admin::{RunCursor, RunFilter};
use tidings_api::routes::{ListRuns, RestartRun, ResumeRun, ShowRun, WaitForRun};
use tidings_api::{
    RestartRunRequest, RestartedRunInfo, ResumedRunInfo, RunDetail, RunPage, RunPageQuery,
    RunResultInfo, RunResultQuery, RunSelector, RunStatus, error_codes,
};
use tidings_core::error::PublishError;
use tidings_types::codec;
use tidings_types::quota::Quota;

use crate::api::{Api, ApiResult, Call, ok, ok_cleared, ok_for};
use crate::consumer::wrong;
use crate::limits::{PAGE_KEYS_DEFAULT, PAGE_KEYS_MAX, REPLY_WAIT_MS_MAX, WAITING_REQUESTS_MAX};
use crate::params::{group, page_limit};
use crate::problem::Problem;

pub(crate) async fn list(api: Api, call: Call<ListRuns>) -> ApiResult<RunPage> {
    let name = group(call.path.service)?;
    let identity = call.request.identity();
    let (mut page, next) = api.admin().runs().list(&name, filter(call.query)?).await?;
    page.cursor = next.map(|cursor| URL_SAFE_NO_PAD.encode(codec::encode(&cursor)));
    match identity.clear_group(&name) {
        Ok(clearance) => ok_cleared(clearance, &page),
        Err(_) => ok_for(&identity, page),
    }
}

pub(crate) async fn show(api: Api, call: Call<ShowRun>) -> ApiResult<RunDetail> {
    let name = group(call.path.service)?;
    let identity = call.request.identity();
    let detail = api.admin().runs().show(&name, call.query).await?;
    match identity.clear_group(&name) {
        Ok(clearance) => ok_cleared(clearance, &detail),
        Err(_) => ok_for(&identity, detail),
    }
}

pub(crate) async fn resume(api: Api, call: Call<ResumeRun>) -> ApiResult<ResumedRunInfo> {
    let name = group(call.path.service)?;
    let audit = call.request.audit();
    let selector: RunSelector = api.read_json(call.request).await?;
    ok(&api.admin().runs().resume(&name, selector, audit).await?)
}

pub(crate) async fn restart(api: Api, call: Call<RestartRun>) -> ApiResult<RestartedRunInfo> {
    let name = group(call.path.service)?;
    let audit = call.request.audit();
    let request: RestartRunRequest = api.read_json(call.request).await?;
    let points = [request.from.is_some(), request.from_start, request.from_end];
    if points.into_iter().filter(|&is_given| is_given).count() != 1 {
        return Err(wrong("specify exactly one of from, from_start and from_end"));
    }
    ok(&api.admin().runs().restart(&name, request, audit).await?)
}

pub(crate) async fn result(api: Api, call: Call<WaitForRun>) -> ApiResult<RunResultInfo> {
    let node = api.handle();
    let caller = call.request.caller();
    let can_read_all = call.request.identity().can_read_all();
    let RunResultQuery { key, id, wait_ms } = call.query;
    let query = RunQuery {
        group: group(call.path.service)?,
        key,
        id,
        wait_ms: wait_ms.unwrap_or(0).min(REPLY_WAIT_MS_MAX),
        by: caller.credential().filter(|_| !can_read_all).cloned(),
    };
    let reserve =
        |name| node.quotas().reservation(name, Quota::WaitingRequests, WAITING_REQUESTS_MAX);
    let mut quota = caller.credential().map(reserve);
    if let Some(quota) = &mut quota {
        quota.grow(1)?;
    }
    let result = tokio::select! {
        biased;
        result = caller.until_revoked(node, node.run_result(query)) => result?,
        () = api.live().closed() => return Err(PublishError::Stopping.into()),
    };
    ok(&result.map_err(|error| {
        let code = match error {
            RunLookupError::NotFound { .. } => error_codes::NOT_FOUND,
            RunLookupError::Forbidden { .. } => error_codes::FORBIDDEN,
            _ => error_codes::NOT_PROPOSED,
        };
        Problem::new(code, error.to_string())
    })?)
}

fn filter(query: RunPageQuery) -> Result<RunFilter, Problem> {
    let RunPageQuery { status, workflow, prefix, key, cursor, limit } = query;
    let bad_query = |detail: String| Problem::new(error_codes::BAD_QUERY, detail);
    let limit = page_limit(limit, PAGE_KEYS_DEFAULT, PAGE_KEYS_MAX)?;
    let mut statuses = Vec::new();
    for word in status.unwrap_or_default().split_terminator(',') {
        match RunStatus::from(word) {
            _ if word == "open" => {
                statuses.extend(RunStatus::KNOWN.iter().filter(|it| !it.is_finished()).cloned());
            }
            RunStatus::Other(_) => {
                let known: Vec<_> = RunStatus::KNOWN.iter().map(RunStatus::as_str).collect();
                return Err(bad_query(format!(
                    "unknown status `{word:.40}`; choose open, {}",
                    known.join(", ")
                )));
            }
            status => statuses.push(status),
        }
    }
    let cursor = if cursor.is_empty() {
        RunCursor::default()
    } else {
        let decoded = URL_SAFE_NO_PAD.decode(cursor).ok().and_then(|it| codec::decode(&it).ok());
        decoded
            .ok_or_else(|| bad_query("`cursor` must come from a previous response".to_owned()))?
    };
    Ok(RunFilter {
        statuses,
        workflow: workflow.filter(|it| !it.is_empty()),
        prefix,
        key: key.filter(|it| !it.is_empty()),
        cursor,
        limit,
    })
}
