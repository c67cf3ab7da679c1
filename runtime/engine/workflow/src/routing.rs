//! Decides what a start, a signal, a timer or an ask's answers mean for a key's runs.

use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use tidings_api::payload::is_tombstone;
use tidings_types::ask::{AnswersQuery, EndedAsk};
use tidings_types::derived_id::event_identity;
use tidings_types::layout::reply::caller_of;
use tidings_types::timer::FiredTimer;
use tidings_types::workflow::{
    CANCEL_TIMER_PREFIX, Cancellation, EARLY_SIGNAL_KEPT_MS, EXPIRY_TIMER, Operation,
    PARENT_HEADER, RUN_HEADER, Restart, Run, RunState, SIGNALS_TIMER, Signal, Starter,
    TERMINATE_TIMER_PREFIX, WAKE_TIMER, WORKFLOW_ANSWERS_TYPE, WORKFLOW_TIMER_TYPE, Wait,
    WorkflowSpec, token,
};

use crate::activation::{Activation, Trigger};
use crate::answers::Answered;
use crate::changes::Changes;
use crate::context::Context;
use crate::error::{EngineError, Result};
use crate::journal::Journal;
use crate::runs::{Runs, StartEvent};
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
            Some(spec) if !spec.receives(kind) || runs.addressee().is_none() => {
                runs.route_start(spec).await?
            }
            _ => runs.route_signal().await?,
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
    if is_cancel_pending {
        run.cancellation.get_or_insert(Cancellation::Requested);
    }
    let activation = Activation { run, trigger, changes: runs.changes };
    Ok(Routed::Activate(Box::new(activation)))
}

impl Runs<'_> {
    async fn route_start(&mut self, spec: &WorkflowSpec) -> Result<Option<Waking>> {
        let mut run = self.new_run(self.start_event()?);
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
        if let Some(open) = &open {
            let is_own = spec.starts_with(&open.workflow);
            if is_own && spec.receives(&run.workflow) {
                return self.route_signal().await;
            }
            if spec.skips_starts && is_own {
                self.skip(&format!("the start was skipped, because {open} is still open"))?;
                return Ok(None);
            }
            if spec.skips_starts && self.has_queued(spec).await? {
                self.skip("the start was skipped, because a run of its workflow is queued")?;
                return Ok(None);
            }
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
                self.drop_late(&signal, &format!("{run} has finished"));
            }
            // This comes first, because the run's workflow may no longer exist.
            Some(run) if self.is_pending(TERMINATE_TIMER_PREFIX, &run) => {
                if run.state == RunState::Open {
                    return Ok(Some(self.wake(run, Trigger::of(signal, false))));
                }
                self.drop_late(&signal, &format!("{run} is being terminated"));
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
                self.drop_late(&signal, "its key's last run has finished");
            }
            _ if self.is_duplicate(&signal, None).await? => {
                self.skip("a signal with this ID is already buffered")?;
            }
            _ => {
                signal.expires_ms = Some(self.cx.now_ms + EARLY_SIGNAL_KEPT_MS);
                self.buffer(&signal, None).await?;
            }
        }
        Ok(None)
    }

    /// Passes a signal to an open or queued run that receives its type.
    async fn deliver(&mut self, mut signal: Signal, run: Run) -> Result<Option<Waking>> {
        // An event with steps has already been received, by an attempt that may not have checked this.
        if !self.cx.has_steps && self.is_duplicate(&signal, Some(&run)).await? {
            self.skip(&format!("{run} already has a signal with this ID"))?;
            return Ok(None);
        }
        // It was sent while an earlier run was open.
        if signal.run.is_none() && signal.start.is_none() && has_just_left_queue(&run) {
            signal.left_ms = run.dequeued_ms.filter(|&left_ms| signal.arrived_ms <= left_ms);
        }
        let versions = self.cx.spec_of(&run)?.signal_versions(&signal.event_type);
        let is_awaited = run.awaited().any(|wait| {
            wait.kind == Operation::Receive && wait.types.iter().any(|it| versions.contains(it))
        });
        if is_awaited {
            if self.why_unbufferable(&signal, Some(&run)).await?.is_none() {
                return Ok(Some(self.wake(run, Trigger::of(signal, true))));
            }
            // The signal is taken now or becomes a dead letter, so nothing else may advance the run in its event. It
            // must not overtake a backlog either, for which the timer is set early.
            let until_ms = run.awaited().filter_map(|wait| wait.until_ms).min();
            if self
                .timer_due_ms(WAKE_TIMER)
                .is_none_or(|due_ms| until_ms.is_some_and(|until_ms| due_ms >= until_ms))
            {
                let waking = self.wake(run, Trigger::of(signal, false));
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
            _ => match Restart::of_timer(&name) {
                Some(restart) => self.restart(&restart).await?,
                None => return self.route_cancellation(&name).await,
            },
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
        self.cancel_queued(target, forced.is_some()).await?;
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
        waking.must_terminate |= forced.is_some() || has_nothing_to_undo(&waking.run);
        Ok(Some(waking))
    }

    async fn route_answers(&mut self) -> Result<Option<Waking>> {
        let stale = || EngineError::Skip("no run is waiting for these answers anymore".to_owned());
        let EndedAsk { ask, late, .. } = self.decode_payload()?;
        if late.is_some() {
            return Err(stale());
        }
        let run = self.open_run().await?.ok_or_else(stale)?;
        if run.awaited().chain(&run.losing_asks).all(|wait| wait.token.is_none()) {
            return Err(stale());
        }
        let mut waking = self.wake(run, Trigger::Nothing);
        // Termination must work even if the answers are unreadable.
        if waking.must_terminate {
            return Ok(Some(waking));
        }
        let first = self.cx.reader.answers(AnswersQuery { ask, late: None, from: 0 }).await?;
        let is_answered = |wait: &Wait| {
            wait.token.as_ref().is_some_and(|token| first.context == json_text(token).as_bytes())
        };
        let run = &mut waking.run;
        let awaited = run.awaited().find(|wait| is_answered(wait)).cloned();
        if let Some(wait) = awaited {
            // An earlier attempt may not have seen a pending cancellation, so only a stored one decides the outcome.
            let is_cancelling = run.cancellation == Some(Cancellation::Requested);
            waking.trigger =
                Trigger::Answers(Box::new(Answered { wait, ask, first, is_cancelling }));
            return Ok(Some(waking));
        }
        let idx = run.losing_asks.iter().position(is_answered).ok_or_else(stale)?;
        let wait = run.losing_asks.remove(idx);
        let record =
            Answered { wait, ask, first, is_cancelling: false }.record(self.cx, run).await?;
        let mut journal = Journal::read(self.view(), run).await?;
        journal.append(self.cx.reader, &mut self.changes, run, vec![record]).await?;
        self.save(run);
        Ok(None)
    }

    /// Adds the cancellations whose own events are still behind this one.
    fn wake(&self, run: Run, trigger: Trigger) -> Waking {
        let was_cancelled_in_queue = has_nothing_to_undo(&run) && run.cancellation.is_some();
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

    fn start_event(&self) -> Result<StartEvent> {
        let Context { topic, event, .. } = self.cx;
        Ok(StartEvent {
            topic: topic.to_owned(),
            id: event.id().to_owned(),
            kind: event.kind().to_owned(),
            json: self.published_json()?,
            starter: self.starter(),
        })
    }

    fn starter(&self) -> Starter {
        let event = self.cx.event;
        Starter {
            origin: format!("{:032x}", u128::from_le_bytes(event_identity(event).0)),
            caller: caller_of(event),
            parent: event.header(PARENT_HEADER).map(str::to_owned),
        }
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
            run: self.addressee(),
            ticket: self.take_ticket(),
            expires_ms: None,
            left_ms: None,
            start: self.may_start().then(|| self.starter()),
        })
    }

    /// The token of the only run that may receive the handled event.
    fn addressee(&self) -> Option<String> {
        self.cx.event.header(RUN_HEADER).filter(|run| !run.is_empty()).map(str::to_owned)
    }

    fn may_start(&self) -> bool {
        self.cx.find_spec(self.cx.event.kind()).is_some() && self.addressee().is_none()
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

const fn has_nothing_to_undo(run: &Run) -> bool {
    has_just_left_queue(run) && !run.is_restart
}

/// Whether a run was queued, and no activation of it has committed yet.
const fn has_just_left_queue(run: &Run) -> bool {
    run.dequeued_ms.is_some() && run.generation == 0 && run.wait.is_none()
}
