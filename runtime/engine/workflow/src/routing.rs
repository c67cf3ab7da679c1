//! Decides what a start, a signal, a timer or an ask's answers mean for a key's runs.

use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use tidings_api::payload::is_tombstone;
use tidings_types::ask::{AnswersQuery, EndedAsk};
use tidings_types::layout::reply::caller_of;
use tidings_types::timer::FiredTimer;
use tidings_types::workflow::{
    CANCEL_TIMER_PREFIX, Cancellation, EARLY_SIGNAL_KEPT_MS, EXPIRY_TIMER, Operation,
    PARENT_HEADER, RUN_HEADER, Run, RunState, SIGNALS_TIMER, Signal, TERMINATE_TIMER_PREFIX, Value,
    WAKE_TIMER, WORKFLOW_ANSWERS_TYPE, WORKFLOW_TIMER_TYPE, WorkflowSpec, token,
};

use crate::activation::{Activation, Trigger};
use crate::changes::Changes;
use crate::context::Context;
use crate::error::{EngineError, Result};
use crate::runs::Runs;
use crate::table::json_text;

/// What remains to be done for an event.
#[derive(Debug)]
pub enum Routed {
    /// No function needs to run.
    Done(Box<Changes>),
    Activate(Box<Activation>),
}

/// An open run, and the reason to call its function.
struct Waking {
    run: Run,
    trigger: Trigger,
    is_cancel_pending: bool,
    /// Whether the run ends as cancelled without running code.
    must_terminate: bool,
}

/// Finds the run that an event concerns, and does all that needs no call of its function.
///
/// # Errors
/// What happens to the event instead.
pub async fn route(cx: Context<'_>) -> Result<Routed> {
    let mut runs = Runs { cx, changes: Changes::default() };
    let waking = match cx.event.kind() {
        WORKFLOW_TIMER_TYPE => runs.route_timer().await?,
        WORKFLOW_ANSWERS_TYPE => runs.route_answers().await?,
        kind => match cx.find_spec(kind) {
            Some(spec) => runs.route_start(spec).await?,
            None => runs.route_signal().await?,
        },
    };
    let Some(Waking { mut run, trigger, is_cancel_pending, must_terminate }) = waking else {
        return Ok(Routed::Done(Box::new(runs.changes)));
    };
    if must_terminate {
        runs.terminate(run, trigger).await?;
        return Ok(Routed::Done(Box::new(runs.changes)));
    }
    cx.spec_of(&run)?;
    // An earlier attempt may not have seen a pending cancellation, so only a stored one decides an ask's outcome.
    let was_cancelling = run.cancellation == Some(Cancellation::Requested);
    if is_cancel_pending {
        run.cancellation.get_or_insert(Cancellation::Requested);
    }
    let activation = Activation { run, trigger, was_cancelling, changes: runs.changes };
    Ok(Routed::Activate(Box::new(activation)))
}

impl Runs<'_> {
    async fn route_start(&mut self, spec: &WorkflowSpec) -> Result<Option<Waking>> {
        let mut run = self.new_run()?;
        let run_token = token(&run.id);
        let mut open = self.open_run().await?;
        let same = match open.take_if(|open| open.id == run.id) {
            Some(open) => Some(open),
            None => self.other_run(&run_token).await?,
        };
        if let Some(same) = same {
            if self.has_released_id(&same) {
                self.make_way(&run_token).await?;
            } else if spec.starts_with(&same.workflow) {
                self.join(same);
            } else {
                return Err(EngineError::DeadLetter(format!(
                    "this event's ID already belongs to {same}; start each run with its own ID"
                )));
            }
            return Ok(None);
        }
        if let Some(open) = &open
            && spec.skips_starts
        {
            self.skip(&format!("the start was skipped, because {open} is still open"))?;
            return Ok(None);
        }
        run.tickets.extend(self.take_ticket());
        let Some(open) = open else { return Ok(Some(self.wake(run, Trigger::Nothing))) };
        self.enqueue(run, &open).await?;
        Ok(None)
    }

    async fn route_signal(&mut self) -> Result<Option<Waking>> {
        let mut signal = self.new_signal()?;
        let open = self.open_run().await?;
        let run = match &signal.run {
            Some(target) if open.as_ref().is_none_or(|open| token(&open.id) != *target) => {
                self.other_run(target).await?.filter(|run| !self.has_released_id(run))
            }
            _ => open,
        };
        let is_addressed = signal.run.is_some();
        match run {
            Some(run) if run.finished_ms.is_some() => {
                self.skip(&format!("the signal arrived too late: {run} has finished"))?;
            }
            // This comes first, because the run's workflow may no longer exist.
            Some(run) if self.is_pending(TERMINATE_TIMER_PREFIX, &run) => {
                if run.state == RunState::Open {
                    let trigger = Trigger::Signal { signal, is_bufferable: false };
                    return Ok(Some(self.wake(run, trigger)));
                }
                self.skip(&format!("the signal arrived too late: {run} is being terminated"))?;
            }
            Some(run) if self.cx.spec_of(&run)?.receives(&signal.event_type) => {
                return self.deliver(signal, run).await;
            }
            Some(run) if is_addressed || self.has_history().await? => {
                return Err(EngineError::DeadLetter(format!(
                    "{run} does not receive {}; declare that type with `receives`, or signal another run",
                    signal.event_type
                )));
            }
            None if !is_addressed && self.has_history().await? => {
                self.skip("the signal arrived too late: its key's last run has finished")?;
            }
            _ => {
                signal.expires_ms = Some(self.cx.now_ms + EARLY_SIGNAL_KEPT_MS);
                self.buffer(&signal, None).await?;
            }
        }
        Ok(None)
    }

    /// Passes a signal to an open or queued run that receives its type.
    async fn deliver(&mut self, signal: Signal, run: Run) -> Result<Option<Waking>> {
        if signal.run.is_none()
            && has_just_left_queue(&run)
            && Some(signal.arrived_ms) <= run.dequeued_ms
        {
            self.skip(
                "the signal arrived too late: the run that was open when it was sent has finished",
            )?;
            return Ok(None);
        }
        let versions = self.cx.spec_of(&run)?.signal_versions(&signal.event_type);
        if let Some(wait) = &run.wait
            && wait.kind == Operation::Receive
            && wait.types.iter().any(|awaited| versions.contains(awaited))
        {
            if self.why_unbufferable(&signal, Some(&run)).await?.is_none() {
                return Ok(Some(self.wake(run, Trigger::Signal { signal, is_bufferable: true })));
            }
            // The signal is taken now or becomes a dead letter, so nothing else may advance the run in its event. It
            // must not overtake a backlog either, for which the timer is set early.
            if self
                .timer_due_ms(WAKE_TIMER)
                .is_none_or(|due_ms| wait.until_ms.is_some_and(|until_ms| due_ms >= until_ms))
            {
                let waking = self.wake(run, Trigger::Signal { signal, is_bufferable: false });
                let is_cancel_pending = waking.is_cancel_pending && self.cx.has_steps;
                return Ok(Some(Waking { is_cancel_pending, ..waking }));
            }
        }
        self.buffer(&signal, Some(&run)).await?;
        Ok(None)
    }

    async fn route_timer(&mut self) -> Result<Option<Waking>> {
        let FiredTimer { name, due_ms, .. } = self.decode_payload()?;
        // This process's clock may lag behind the leader's.
        let now_ms = self.cx.now_ms.max(due_ms);
        match name.as_str() {
            EXPIRY_TIMER => self.expire(now_ms).await?,
            SIGNALS_TIMER => self.expire_signals(now_ms).await?,
            WAKE_TIMER => {
                let open = self.open_run().await?;
                return Ok(open.map(|run| self.wake(run, Trigger::Timer { due_ms })));
            }
            _ => return self.route_cancellation(&name).await,
        }
        Ok(None)
    }

    async fn route_cancellation(&mut self, timer: &str) -> Result<Option<Waking>> {
        let forced = timer.strip_prefix(TERMINATE_TIMER_PREFIX);
        let Some(target) = forced.or(timer.strip_prefix(CANCEL_TIMER_PREFIX)) else {
            return Err(EngineError::Retry(format!(
                "this version does not know the timer {timer}"
            )));
        };
        self.cancel_queued(target).await?;
        if self.changes.is_partial {
            return Ok(None);
        }
        let Some(run) = self.open_run().await?.filter(|run| is_target(run, target)) else {
            return Ok(None);
        };
        if forced.is_none() && run.cancellation == Some(Cancellation::Raised) {
            return Ok(None);
        }
        let mut waking = self.wake(run, Trigger::Nothing);
        waking.is_cancel_pending = true;
        waking.must_terminate |= forced.is_some() || has_just_left_queue(&waking.run);
        Ok(Some(waking))
    }

    async fn route_answers(&mut self) -> Result<Option<Waking>> {
        let stale = || EngineError::Skip("no run is waiting for these answers anymore".to_owned());
        let EndedAsk { ask, late, .. } = self.decode_payload()?;
        if late.is_some() {
            return Err(stale());
        }
        let run = self.open_run().await?.ok_or_else(stale)?;
        let awaited = run.wait.as_ref().and_then(|wait| wait.token.as_ref()).ok_or_else(stale)?;
        let context = json_text(awaited);
        let mut waking = self.wake(run, Trigger::Nothing);
        // Termination must work even if the answers are unreadable.
        if !waking.must_terminate {
            let first = self.cx.reader.answers(AnswersQuery { ask, late: None, from: 0 }).await?;
            if first.context != context.as_bytes() {
                return Err(stale());
            }
            waking.trigger = Trigger::Answers { ask, first };
        }
        Ok(Some(waking))
    }

    /// Adds the cancellations whose own events are still behind this one.
    fn wake(&self, run: Run, trigger: Trigger) -> Waking {
        let was_cancelled_in_queue = has_just_left_queue(&run) && run.cancellation.is_some();
        Waking {
            is_cancel_pending: self.is_pending(CANCEL_TIMER_PREFIX, &run),
            must_terminate: self.is_pending(TERMINATE_TIMER_PREFIX, &run) || was_cancelled_in_queue,
            run,
            trigger,
        }
    }

    /// Whether the key has a timer with this prefix that targets the run.
    fn is_pending(&self, prefix: &str, run: &Run) -> bool {
        let mut targets = self.cx.timers.iter().filter_map(|timer| timer.name.strip_prefix(prefix));
        targets.any(|target| is_target(run, target))
    }

    fn new_run(&self) -> Result<Run> {
        let Context { original_service, topic, event, now_ms, .. } = self.cx;
        Ok(Run {
            id: event.id().to_owned(),
            workflow: event.kind().to_owned(),
            topic: topic.to_owned(),
            // A restore repeats a start with another time, which must not change its idempotency keys.
            seed: token(&[original_service, &self.cx.key(), event.id(), event.kind()].join("\n")),
            state: RunState::Open,
            input: Value::Json(self.published_json()?),
            started_ms: now_ms,
            dequeued_ms: None,
            finished_ms: None,
            parent: event.header(PARENT_HEADER).map(str::to_owned),
            caller: Some(caller_of(event)),
            tickets: Vec::new(),
            signal_tickets: Vec::new(),
            generation: 0,
            has_journal: false,
            tail: Vec::new(),
            wait: None,
            cancellation: None,
            result: None,
            error: None,
        })
    }

    fn new_signal(&mut self) -> Result<Signal> {
        let Context { topic, position, event, .. } = self.cx;
        Ok(Signal {
            topic: topic.to_owned(),
            offset: position.offset.get(),
            id: event.id().to_owned(),
            event_type: event.kind().to_owned(),
            json: self.published_json()?,
            arrived_ms: event.time_ms,
            run: event.header(RUN_HEADER).filter(|run| !run.is_empty()).map(str::to_owned),
            ticket: self.take_ticket(),
            expires_ms: None,
        })
    }

    /// The payload of a start or a signal. One that no run can take is settled, because pausing its key would also stop
    /// the open run.
    fn published_json(&self) -> Result<String> {
        let event = self.cx.event;
        if is_tombstone(event.payload(), event.headers()) {
            let reason = "the event is a tombstone, which workflows do not accept";
            return Err(EngineError::Skip(reason.to_owned()));
        }
        if event.key().is_empty() {
            let reason = "the event has no key, but a workflow needs one";
            return Err(EngineError::DeadLetter(reason.to_owned()));
        }
        Ok(self.decode_payload::<Box<RawValue>>()?.get().to_owned())
    }

    fn decode_payload<T: DeserializeOwned>(&self) -> Result<T> {
        serde_json::from_slice(self.cx.event.payload()).map_err(|error| {
            let reason = format!("a workflow's events must be JSON: {error}");
            if self.cx.has_steps {
                EngineError::Pause(reason)
            } else {
                EngineError::DeadLetter(reason)
            }
        })
    }
}

fn is_target(run: &Run, target: &str) -> bool {
    run.parent.as_deref() == Some(target) || token(&run.id) == target
}

/// Whether a run was queued, and no activation of it has committed yet.
const fn has_just_left_queue(run: &Run) -> bool {
    run.dequeued_ms.is_some() && run.generation == 0 && run.wait.is_none()
}
