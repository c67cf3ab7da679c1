//! The workflows in a client's plan, and the handlers that they need for signals, timers and answers.

use std::collections::BTreeSet;

use tidings_actors::service::OnMaxAttempts;
use tidings_api::{HandlerWorkflowRequest, PlanRequest};
use tidings_node::http_consumers::{Plan, PlannedHandler};
use tidings_types::credential::TopicPattern;
use tidings_types::effect::Refused;
use tidings_types::filter::EventFilter;
use tidings_types::limits::GROUP_TYPES_MAX;
use tidings_types::workflow::{
    DeclaredWorkflow, RETENTION_MS, Retention, WORKFLOW_ANSWERS_TYPE, WORKFLOW_TIMER_TYPE,
    WorkflowSpec, n_workflow_filters,
};

use crate::consumer::{check_mistakes, within, wrong};
use crate::problem::Problem;

/// Adds the workflows to a plan that has one handler for each in `options`.
pub(super) fn add_workflows(plan: &mut Plan, options: &PlanRequest) -> Result<(), Problem> {
    let mut specs = Vec::new();
    for handler in &options.handlers {
        let Some(workflow) = &handler.workflow else { continue };
        let (Some(topic), Some(kind)) = (&handler.topic, &handler.kind) else {
            return Err(wrong("a workflow's start handler needs a topic and a type"));
        };
        let receives = workflow.receives.iter().map(|signal| filter(&signal.topic, &signal.kind));
        let receives = receives.collect::<Result<_, _>>()?;
        plan.workflows.push(DeclaredWorkflow { start: filter(topic, kind)?, receives });
        specs.push(spec(topic, kind, workflow)?);
    }
    let stores_runs = plan.handles(WORKFLOW_TIMER_TYPE);
    if specs.is_empty() {
        let is_wrong = stores_runs && plan.state_version.is_none();
        return check_mistakes(&[(is_wrong, "a workflow timer handler needs plan.state_version")]);
    }
    if n_workflow_filters(&plan.workflows) > GROUP_TYPES_MAX {
        return Err(Refused::TooManyTypes.into());
    }
    check_mistakes(&[
        (
            plan.is_broadcast || plan.handlers.iter().any(|handler| handler.is_batched),
            "a service with broadcast or batch handlers cannot have workflows; move the workflow to its own service",
        ),
        (plan.state_version.is_none(), "a workflow needs plan.state_version"),
    ])?;
    if stores_runs {
        return check_own_handlers(plan);
    }
    plan.workflow_specs = specs;
    add_handlers(plan, options)
}

fn filter(topic: &str, kind: &str) -> Result<EventFilter, Problem> {
    match topic.parse::<TopicPattern>() {
        Ok(topic) => Ok(EventFilter::new(topic, kind)),
        Err(error) => Err(wrong(format!("workflow: {error}"))),
    }
}

fn spec(
    topic: &str,
    kind: &str,
    workflow: &HandlerWorkflowRequest,
) -> Result<WorkflowSpec, Problem> {
    let default = Retention::default();
    let keep_for_ms = workflow.keep_for_ms.unwrap_or(default.keep_for_ms);
    let keep_failed_for_ms = workflow.keep_failed_for_ms.unwrap_or(default.keep_failed_for_ms);
    Ok(WorkflowSpec {
        topic: topic.to_owned(),
        starts: vec![kind.to_owned()],
        signals: workflow.receives.iter().map(|signal| vec![signal.kind.clone()]).collect(),
        skips_starts: workflow.skip_if_running,
        retention: Retention {
            keep_for_ms: within("keep_for_ms", keep_for_ms, RETENTION_MS)?,
            keep_failed_for_ms: within("keep_failed_for_ms", keep_failed_for_ms, RETENTION_MS)?,
        },
    })
}

/// Signals, timers and answers can wake any of the workflows, so their handlers get the most patient options.
fn add_handlers(plan: &mut Plan, options: &PlanRequest) -> Result<(), Problem> {
    let mut shared: Option<PlannedHandler> = None;
    for (start, request) in plan.handlers.iter_mut().zip(&options.handlers) {
        if request.workflow.is_none() {
            continue;
        }
        let last_resort = *start.policy.on_max_attempts.get_or_insert(OnMaxAttempts::PauseKey);
        start.is_routed = true;
        let shared = shared.get_or_insert_with(|| start.clone());
        check_mistakes(&[
            (
                last_resort != OnMaxAttempts::PauseKey,
                "a workflow pauses its key instead of dead-lettering; omit on_max_attempts",
            ),
            (
                start.policy.retry != shared.policy.retry,
                "a service's workflows must share one retry policy",
            ),
        ])?;
        shared.policy.wait_limit = shared.policy.wait_limit.max(start.policy.wait_limit);
        shared.max_silence = shared.max_silence.max(start.max_silence);
        shared.priority = shared.priority.max(start.priority);
    }
    let mut shared = shared.expect("the plan has a workflow");
    shared.is_cancellable = false;
    let signals: BTreeSet<_> = (plan.workflows.iter())
        // A workflow may receive its own start type, which already has its handler.
        .flat_map(|workflow| workflow.receives.iter().filter(|signal| **signal != workflow.start))
        .map(|signal| (Some(signal.topic.clone()), signal.kind().to_owned()))
        .collect();
    let fired = [WORKFLOW_TIMER_TYPE, WORKFLOW_ANSWERS_TYPE].map(|kind| (None, kind.to_owned()));
    let mut added = Vec::new();
    for (topic, kind) in signals.into_iter().chain(fired) {
        let mut handler = PlannedHandler {
            topics: topic.into_iter().collect(),
            types: [kind.clone()].into(),
            ..shared.clone()
        };
        // A plan names a signal's handler only to ask for its dead letters.
        let n_before = plan.handlers.len();
        plan.handlers.retain(|own| {
            own.is_routed
                || !own.policy.reacts
                || own.types != handler.types
                || own.topics != handler.topics
        });
        handler.policy.reacts = plan.handlers.len() < n_before;
        if plan.handles(&kind) {
            return Err(wrong(format!(
                "{kind} wakes a workflow, so it cannot have another handler; the node adds its handler"
            )));
        }
        added.push(handler);
    }
    plan.handlers.append(&mut added);
    Ok(())
}

/// A client that stores its runs itself needs a handler for each of their events.
fn check_own_handlers(plan: &Plan) -> Result<(), Problem> {
    if !plan.handles(WORKFLOW_ANSWERS_TYPE) {
        return Err(wrong(format!(
            "a plan that stores its runs needs a handler for {WORKFLOW_ANSWERS_TYPE}"
        )));
    }
    for signal in plan.workflows.iter().flat_map(|workflow| workflow.receives.iter()) {
        let is_its_handler = |handler: &PlannedHandler| {
            handler.types.contains(signal.kind()) && handler.topics.contains(&signal.topic)
        };
        if !plan.handlers.iter().any(is_its_handler) {
            return Err(wrong(format!("the plan needs a handler for the signal {signal}")));
        }
    }
    Ok(())
}
