//! `POST /v1/services/{service}/cancellations`: cancel an event, a workflow run, or all work of a key.

use tidings_actors::cluster::{
    CancelError, CancelOutcome, CancelRequest, CancelTarget, SparedEvent,
};
use tidings_actors::error::CommandError;
use tidings_api::routes::CancelEvents;
use tidings_api::{CancellationOutcome, CancellationRequest, CancelledInfo, error_codes};
use tidings_types::credential::Role;
use tidings_types::limits::INSTANCE_WAITS_MAX;
use tidings_types::name::TopicName;
use tidings_types::offset::Offset;
use tidings_types::quota::Quota;

use crate::api::{Api, ApiResult, Call, ok};
use crate::caller::Action;
use crate::consumer::wrong;
use crate::params::{field, group};
use crate::problem::Problem;

pub(crate) async fn cancel(api: Api, call: Call<CancelEvents>) -> ApiResult<CancelledInfo> {
    let name = group(call.path.service)?;
    let caller = call.request.caller();
    let identity = call.request.identity();
    let audit = call.request.audit().map(Box::new);
    let mut body: CancellationRequest = api.read_json(call.request).await?;
    let except = body
        .except
        .take()
        .map(|it| SparedEvent { topic: it.topic, offset: Offset::new(it.offset) });
    let is_forced = body.force.unwrap_or(false);
    let target = target(body)?;
    let is_operator = match identity.role() {
        // Only a handler spares its own event. Its rights must not depend on whether it has a credential.
        _ if except.is_some() => false,
        Role::Admin => true,
        Role::Team => {
            caller.check(api.handle(), Action::Consume(name.clone(), Vec::new())).await.is_ok()
        }
        _ => false,
    };
    if is_forced && !is_operator {
        let detail = format!(
            "only an operator of {name} can force a cancellation, because that skips the compensation; omit `force`"
        );
        return Err(Problem::new(error_codes::FORBIDDEN, detail));
    }
    let reserve =
        |name| api.handle().quotas().reservation(name, Quota::WaitingCalls, INSTANCE_WAITS_MAX);
    let mut held = caller.credential().map(reserve);
    if let Some(held) = &mut held {
        held.grow(1)?;
    }
    let request = CancelRequest {
        group: name,
        target,
        except,
        by: identity.name,
        is_operator,
        is_forced,
        audit,
    };
    let node = api.handle().clone();
    // The work goes on if the client disconnects, and so must its part of the caller's quota.
    let cancelling = api.handle().core().spawn(async move {
        let result = node.cluster().cancel(request).await;
        drop(held);
        result
    });
    let done = cancelling.await.map_err(|_| CommandError::Unknown)?.map_err(problem)?;
    ok(&CancelledInfo {
        outcome: match done.outcome {
            CancelOutcome::Cancelled => CancellationOutcome::Cancelled,
            CancelOutcome::Cancelling => CancellationOutcome::Cancelling,
            CancelOutcome::TooLate => CancellationOutcome::TooLate,
            CancelOutcome::OutboxBehind => CancellationOutcome::OutboxBehind,
        },
        cancelled: done.count,
        was_running: done.was_running,
        refused: done.refused,
        in_other_cells: done.in_other_cells,
        may_continue: done.may_continue,
        is_outbox_behind: done.is_outbox_behind,
    })
}

fn target(body: CancellationRequest) -> Result<CancelTarget, Problem> {
    let CancellationRequest { topic, offset, id, key, run, parent, .. } = body;
    if run.is_some() || parent.is_some() {
        let names_event = topic.is_some() || offset.is_some() || id.is_some();
        return match (key.filter(|_| !names_event), run, parent) {
            (Some(key), Some(id), None) => Ok(CancelTarget::Run { key, id }),
            (Some(key), None, Some(token)) => Ok(CancelTarget::Parent { key, token }),
            _ => Err(wrong("specify key with either run or parent, and omit topic, offset and id")),
        };
    }
    let topic: Option<TopicName> =
        topic.map(|name| field(error_codes::WRONG_SHAPE, "topic", name)).transpose()?;
    match (topic, offset, id, key) {
        (Some(topic), Some(offset), None, None) => {
            Ok(CancelTarget::Offset { topic, offset: Offset::new(offset) })
        }
        (Some(topic), None, Some(id), None) => Ok(CancelTarget::Id { topic, id }),
        (topic, None, None, Some(key)) => Ok(CancelTarget::Key { topic, key }),
        _ => Err(wrong("specify topic and offset, or topic and id, or key with or without topic")),
    }
}

fn problem(error: CancelError) -> Problem {
    let code = match error {
        CancelError::NotFound { .. } => error_codes::NOT_FOUND,
        CancelError::Forbidden { .. } => error_codes::FORBIDDEN,
        CancelError::NotCancellable { .. } => error_codes::NOT_CANCELLABLE,
        CancelError::EmptyKey => error_codes::WRONG_SHAPE,
        CancelError::AtBroker { .. }
        | CancelError::PartOfRun { .. }
        | CancelError::TooManyPending { .. } => error_codes::COMMAND_REFUSED,
        CancelError::OwnerUnavailable { .. } => error_codes::CELL_OUTCOME_UNKNOWN,
        _ => error_codes::COMMAND_UNKNOWN,
    };
    Problem::new(code, error.to_string())
}
