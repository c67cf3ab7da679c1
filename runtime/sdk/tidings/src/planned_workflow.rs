//! The workflows in a plan, and the handlers that they need for starts, signals, timers and answers.

use std::any::TypeId;
use std::sync::Arc;

use tidings_actors::service::{HandlerPolicy, OnMaxAttempts};
use tidings_types::ask::EndedAsk;
use tidings_types::filter::{EventFilter, EventFilters};
use tidings_types::name::TIMER_TOPIC_PREFIX;
use tidings_types::seam::millis;
use tidings_types::timer::FiredTimer;
use tidings_types::workflow::{
    DeclaredWorkflow, RETENTION_MS, Retention, WORKFLOW_ANSWERS_TYPE, WORKFLOW_TIMER_TYPE,
    WorkflowSpec,
};

use crate::erased::{
    ErasedHandler, ErasedSingle, ErasedWorkflows, WorkflowEvent, WorkflowFn, erase_workflow,
};
use crate::event::{Event, EventType};
use crate::handler::{Handler, HandlerOption, WithOption, WithWorkflowOption, WorkflowOption};
use crate::planned_handler::PlannedHandler;
use crate::received::versions_of;
use crate::workflow::Workflow;
use crate::workflow::spec::{IfRunning, InputType};

/// A workflow with its options.
pub struct PlannedWorkflow {
    start: InputType,
    signals: Vec<InputType>,
    if_running: IfRunning,
    retention: Retention,
    is_cancellable: bool,
    options: Vec<HandlerOption>,
    service_type: TypeId,
    function: WorkflowFn,
}

/// A [`Method`](crate::handler::Method) with the arguments `A` that is a workflow of `S`. Other crates can neither name
/// nor implement it.
#[diagnostic::on_unimplemented(
    message = "this is not a workflow of `{S}`",
    label = "wrong signature",
    note = "a workflow is `async fn name(&mut self, event: E, wf: &mut Workflow) -> Handled<T>`",
    note = "`T` is the event's `reply` type, and a workflow reaches its key's state through `wf.once`"
)]
pub trait PlannableWorkflow<S, A> {
    fn planned(self) -> PlannedWorkflow;
}

impl<S: 'static, F, Service, E: Event> PlannableWorkflow<S, (Service, E, &mut Workflow)> for F
where
    F: for<'a> Handler<'a, S, E, Workflow, Reply = E::Reply>,
{
    fn planned(self) -> PlannedWorkflow {
        PlannedWorkflow {
            start: InputType::of::<E>(),
            signals: Vec::new(),
            if_running: IfRunning::Queue,
            retention: Retention::default(),
            is_cancellable: true,
            options: Vec::new(),
            service_type: TypeId::of::<S>(),
            function: erase_workflow(self),
        }
    }
}

impl<S, H: PlannableWorkflow<S, A>, A> PlannableWorkflow<S, WithOption<A>> for WithOption<H> {
    fn planned(self) -> PlannedWorkflow {
        let mut planned = self.handler.planned();
        planned.options.push(self.option);
        planned
    }
}

impl<S, H: PlannableWorkflow<S, A>, A> PlannableWorkflow<S, WithWorkflowOption<A>>
    for WithWorkflowOption<H>
{
    fn planned(self) -> PlannedWorkflow {
        let mut planned = self.workflow.planned();
        match self.option {
            WorkflowOption::Receives(signal) => planned.signals.push(signal),
            WorkflowOption::IfRunning(if_running) => planned.if_running = if_running,
            WorkflowOption::KeepFor(time) => planned.retention.keep_for_ms = millis(time),
            WorkflowOption::KeepFailedFor(time) => {
                planned.retention.keep_failed_for_ms = millis(time);
            }
            WorkflowOption::NotCancellable => planned.is_cancellable = false,
        }
        planned
    }
}

impl PlannedWorkflow {
    /// What the node learns about it, for each version of its start type.
    pub(crate) fn declared(&self) -> impl Iterator<Item = DeclaredWorkflow> {
        let filters = |input: &InputType| {
            versions_of(input.event_type)
                .filter_map(|it| Some(EventFilter::new(it.topic.parse().ok()?, it.name)))
        };
        let receives: EventFilters = self.signals.iter().flat_map(filters).collect();
        filters(&self.start)
            .map(move |start| DeclaredWorkflow { start, receives: receives.clone() })
    }

    /// Its signals, except its own start type, which already has a handler.
    fn other_signals(&self) -> impl Iterator<Item = &InputType> {
        self.signals.iter().filter(|signal| signal.event_type.id != self.start.event_type.id)
    }

    fn spec(&self) -> WorkflowSpec {
        let versions = |input: &InputType| {
            versions_of(input.event_type).map(|version| version.name.to_owned()).collect()
        };
        WorkflowSpec {
            topic: self.start.event_type.topic.to_owned(),
            starts: versions(&self.start),
            signals: self.signals.iter().map(versions).collect(),
            skips_starts: self.if_running == IfRunning::Skip,
            retention: self.retention,
        }
    }
}

/// Adds the handlers that a service's workflows need to its ordinary ones. An error explains the plan's mistake.
pub(crate) fn add_handlers(
    workflows: &[PlannedWorkflow],
    handlers: &mut Vec<PlannedHandler>,
) -> Result<(), String> {
    let Some(first) = workflows.first() else { return Ok(()) };
    let functions = workflows.iter().map(|it| (it.start.event_type.name, Arc::clone(&it.function)));
    let erased = Arc::new(ErasedWorkflows {
        specs: workflows.iter().map(PlannedWorkflow::spec).collect(),
        functions: functions.collect(),
        service_type: first.service_type,
    });
    let new_handler = |event_type: EventType, kind: WorkflowEvent| {
        let handler = ErasedSingle::Workflow(Arc::clone(&erased), kind);
        PlannedHandler::new(versions_of(event_type).collect(), ErasedHandler::Single(handler))
            .with_option(HandlerOption::OnMaxAttempts(OnMaxAttempts::PauseKey))
    };

    let mut policies = Vec::new();
    let mut priority = None;
    for workflow in workflows {
        check_type(&workflow.start, handlers)?;
        let Retention { keep_for_ms, keep_failed_for_ms } = workflow.retention;
        if !RETENTION_MS.contains(&keep_for_ms) || !RETENTION_MS.contains(&keep_failed_for_ms) {
            return Err(
                "`keep_for` and `keep_failed_for` must be 10 minutes to 365 days".to_owned()
            );
        }
        let kind = WorkflowEvent::Published(workflow.start.check);
        let mut handler = new_handler(workflow.start.event_type, kind);
        handler.is_cancellable = workflow.is_cancellable;
        let handler = workflow.options.iter().cloned().fold(handler, PlannedHandler::with_option);
        policies.push(handler.policy);
        priority = priority.max(Some(handler.priority));
        handlers.push(handler);
    }
    let policy = shared_policy(&policies)?;
    let new_shared = |event_type: EventType, kind: WorkflowEvent| {
        let mut handler = new_handler(event_type, kind);
        handler.policy = policy;
        handler.priority = priority.unwrap_or_default();
        handler
    };

    let mut signal_types = Vec::new();
    for signal in workflows.iter().flat_map(PlannedWorkflow::other_signals) {
        if !signal_types.contains(&signal.event_type.id) {
            signal_types.push(signal.event_type.id);
            check_type(signal, handlers)?;
            handlers.push(new_shared(signal.event_type, WorkflowEvent::Published(signal.check)));
        }
    }
    let timers = EventType::built_in::<FiredTimer>(TIMER_TOPIC_PREFIX, WORKFLOW_TIMER_TYPE);
    handlers.push(new_shared(timers, WorkflowEvent::Timer));
    let answers = EventType::built_in::<EndedAsk>(TIMER_TOPIC_PREFIX, WORKFLOW_ANSWERS_TYPE);
    handlers.push(new_shared(answers, WorkflowEvent::Answers));
    Ok(())
}

fn check_type(input: &InputType, handlers: &[PlannedHandler]) -> Result<(), String> {
    let name = input.event_type.name;
    if input.is_unordered {
        return Err(format!(
            "{name} has no key, so it cannot start or signal a workflow; replace `unordered` with `key = field`"
        ));
    }
    if handlers.iter().any(|handler| handler.handles(name)) {
        return Err(format!(
            "{name} starts or signals a workflow, and also has another handler; use a separate event type, or move \
             that handler to another service"
        ));
    }
    Ok(())
}

/// The policy for signals, timers and answers, which can wake any of the service's workflows.
fn shared_policy(policies: &[HandlerPolicy]) -> Result<HandlerPolicy, &'static str> {
    let mut shared = *policies.first().expect("the service has a workflow");
    for policy in policies {
        if policy.on_max_attempts != Some(OnMaxAttempts::PauseKey) {
            return Err(
                "a workflow pauses its key instead of dead-lettering; remove `on_max_attempts`, and return a \
                        fatal error to end a run",
            );
        }
        if policy.retry != shared.retry {
            return Err(
                "a service's workflows must share one `retry` policy; set the policy on their steps, or move \
                        one workflow to its own service",
            );
        }
        shared.timeout = shared.timeout.max(policy.timeout);
        shared.wait_limit = shared.wait_limit.max(policy.wait_limit);
    }
    Ok(shared)
}
