//! `/v1/scheduled`: list and cancel events that are appended to their topic later.

use tidings_actors::cluster::CancelOutcome;
use tidings_admin::ScheduledSelection;
use tidings_admin::error::FindError;
use tidings_api::error_codes;
use tidings_api::routes::{CancelScheduled, ListScheduled};
use tidings_api::{CancelInfo, CancellationOutcome, ScheduledList};

use crate::api::{Api, ApiResult, Call, ok, ok_for};
use crate::caller::Action;
use crate::params::topic;
use crate::problem::Problem;

const LIMIT_DEFAULT: usize = 100;
const LIMIT_MAX: usize = 1_000;

pub(crate) async fn list(api: Api, call: Call<ListScheduled>) -> ApiResult<ScheduledList> {
    let limit = call.query.limit.unwrap_or(LIMIT_DEFAULT);
    if !(1..=LIMIT_MAX).contains(&limit) {
        let detail = format!("limit {limit} is not between 1 and {LIMIT_MAX}");
        return Err(Problem::new(error_codes::BAD_QUERY, detail));
    }
    let name = call.query.topic.map(topic).transpose()?;
    let (events, n_all) = api.admin().events().scheduled(name.as_ref(), limit).await?;
    let more = n_all - events.len() as u64;
    ok_for(&call.request.identity(), ScheduledList { events, more })
}

pub(crate) async fn cancel(api: Api, call: Call<CancelScheduled>) -> ApiResult<CancelInfo> {
    let id = call.path.id;
    let name = call.query.topic.map(topic).transpose()?;
    let caller = call.request.caller();
    let identity = call.request.identity();
    if let Some(name) = &name {
        caller.check(api.handle(), Action::Publish(name.clone())).await?;
    }
    // The owner of a topic may cancel the events of all its publishers.
    let is_owner = name.as_ref().is_some_and(|name| identity.can_operate_topic(name));
    let credential = caller.credential().filter(|_| !is_owner);
    let audit = call.request.audit();
    let selection = ScheduledSelection {
        id: id.clone(),
        topic: name,
        source: call.query.source,
        credential: credential.cloned(),
    };
    let cancelled = api.admin().events().cancel_selected(selection, audit).await?;
    if cancelled.outcome == CancelOutcome::TooLate {
        let of = credential.map(|name| format!(" of the credential {name}")).unwrap_or_default();
        return Err(FindError::NotFound { what: format!("scheduled event {id}{of}") }.into());
    }
    let outcome = if cancelled.count > 0 {
        CancellationOutcome::Cancelled
    } else {
        CancellationOutcome::OutboxBehind
    };
    ok(&CancelInfo {
        outcome,
        cancelled: cancelled.count,
        is_outbox_behind: cancelled.is_outbox_behind,
    })
}
