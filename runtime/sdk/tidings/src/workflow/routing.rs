//! Decides what a start, a signal, a timer or an ask's answers mean for a key's runs.

use tidings_types::ask::EndedAsk;
use tidings_types::layout::reply::caller_of;
use tidings_types::timer::FiredTimer;
use tidings_types::workflow::{
    AskResult, CANCEL_TIMER_PREFIX, Cancellation, EARLY_SIGNAL_KEPT_MS, EXPIRY_TIMER, Operation,
    PARENT_HEADER, RUN_HEADER, Run, RunState, SIGNALS_TIMER, Signal, TERMINATE_TIMER_PREFIX, Value,
    WAKE_TIMER, token,
};

use crate::answers::read_page;
use crate::codec::Json;
use crate::failure::{Failure, Handled};
use crate::workflow::ask_result::result_of;
use crate::workflow::spec::{IfRunning, has_version};
use crate::workflow::store::{RunStore, Slice, describe};
use crate::workflow::table::json_text;

/// What remains to be done for an event.
pub(crate) enum Routed {
    Ack,
    /// Stores the map writes so far, and handles the event again.
    Checkpoint,
    Activate(Box<Waking>),
}

/// An open run, and the reason to call its function.
pub(crate) struct Waking {
    pub(crate) run: Run,
    pub(super) trigger: Trigger,
    pub(super) is_cancel_pending: bool,
    /// Whether the run ends as cancelled without running code.
    pub(crate) must_terminate: bool,
}

/// What the waking event offers to the run's waits.
#[derive(Default)]
pub(super) enum Trigger {
    #[default]
    Nothing,
    Timer {
        due_ms: u64,
    },
    Signal(Box<Signal>),
    Answers(Vec<AskResult>),
}

impl RunStore {
    pub(crate) async fn route_start(&mut self) -> Handled<Routed> {
        let mut run = self.new_run();
        let mut open = self.open_run().await?;
        let same = match open.take_if(|open| open.id == run.id) {
            Some(open) => Some(open),
            None => self.other_run(&token(&run.id)).await?,
        };
        let spec = self.spec_of(&run)?;
        if let Some(same) = same {
            if !spec.starts_with(&same.workflow) {
                return Err(Failure::fatal(format!(
                    "this event's ID already belongs to {}; start each run with its own ID",
                    describe(&same)
                )));
            }
            self.join(same);
            return Ok(Routed::Ack);
        }
        if let Some(open) = open.as_ref().filter(|_| spec.if_running == IfRunning::Skip) {
            self.skip(&format!("the start was skipped, because {} is still open", describe(open)))?;
            return Ok(Routed::Ack);
        }
        run.tickets.extend(self.take_ticket());
        let Some(open) = open else {
            return Ok(Routed::Activate(self.wake(run, Trigger::Nothing)));
        };
        self.enqueue(run, &open).await?;
        Ok(Routed::Ack)
    }

    pub(crate) async fn route_signal(&mut self) -> Handled<Routed> {
        let mut signal = self.new_signal();
        let open = self.open_run().await?;
        let run = match &signal.run {
            Some(target) if open.as_ref().is_none_or(|open| token(&open.id) != *target) => {
                self.other_run(target).await?
            }
            _ => open,
        };
        let is_addressed = signal.run.is_some();
        match run {
            Some(run) if run.finished_ms.is_some() => {
                self.skip(&format!(
                    "the signal arrived too late: {} has finished",
                    describe(&run)
                ))?;
            }
            // This comes first, because the run's workflow may no longer exist.
            Some(run) if self.is_pending(TERMINATE_TIMER_PREFIX, &run) => {
                if run.state == RunState::Open {
                    return Ok(Routed::Activate(self.wake(run, Trigger::Signal(Box::new(signal)))));
                }
                self.skip(&format!(
                    "the signal arrived too late: {} is being terminated",
                    describe(&run)
                ))?;
            }
            Some(run) if self.receives(&run, &signal)? => return self.deliver(signal, run).await,
            Some(run) if is_addressed || self.has_history().await? => {
                return Err(Failure::fatal(format!(
                    "{} does not receive {}; declare that type with `receives`, or signal another run",
                    describe(&run),
                    signal.event_type
                )));
            }
            None if !is_addressed && self.has_history().await? => {
                self.skip("the signal arrived too late: its key's last run has finished")?;
            }
            _ => {
                signal.expires_ms = Some(self.now_ms() + EARLY_SIGNAL_KEPT_MS);
                self.buffer(&signal, None).await?;
            }
        }
        Ok(Routed::Ack)
    }

    /// Passes a signal to an open or queued run that receives its type.
    async fn deliver(&mut self, signal: Signal, run: Run) -> Handled<Routed> {
        if signal.run.is_none()
            && has_just_left_queue(&run)
            && Some(signal.arrived_ms) <= run.dequeued_ms
        {
            self.skip(
                "the signal arrived too late: the run that was open when it was sent has finished",
            )?;
            return Ok(Routed::Ack);
        }
        if let Some(declared) = self.spec_of(&run)?.signal(&signal.event_type)
            && let Some(wait) = &run.wait
            && wait.kind == Operation::Receive
            && wait.types.iter().any(|name| has_version(declared, name))
        {
            return Ok(Routed::Activate(self.wake(run, Trigger::Signal(Box::new(signal)))));
        }
        self.buffer(&signal, Some(&run)).await?;
        Ok(Routed::Ack)
    }

    pub(crate) async fn route_timer(&mut self) -> Handled<Routed> {
        let FiredTimer { name, due_ms, .. } = Json::decode(self.cx.delivery.event.payload())?;
        // This process's clock may lag behind the leader's.
        let now_ms = self.now_ms().max(due_ms);
        match name.as_str() {
            EXPIRY_TIMER => self.expire(now_ms).await?,
            SIGNALS_TIMER => self.expire_signals(now_ms).await?,
            WAKE_TIMER => {
                if let Some(run) = self.open_run().await? {
                    return Ok(Routed::Activate(self.wake(run, Trigger::Timer { due_ms })));
                }
            }
            _ => return self.route_cancellation(&name).await,
        }
        Ok(Routed::Ack)
    }

    async fn route_cancellation(&mut self, timer: &str) -> Handled<Routed> {
        let forced = timer.strip_prefix(TERMINATE_TIMER_PREFIX);
        let Some(target) = forced.or(timer.strip_prefix(CANCEL_TIMER_PREFIX)) else {
            return Err(Failure::retryable(format!(
                "this library does not know the timer {timer}"
            )));
        };
        if self.cancel_queued(target).await? == Slice::Partial {
            return Ok(Routed::Checkpoint);
        }
        let Some(run) = self.open_run().await?.filter(|run| is_target(run, target)) else {
            return Ok(Routed::Ack);
        };
        if forced.is_none() && run.cancellation == Some(Cancellation::Raised) {
            return Ok(Routed::Ack);
        }
        let mut waking = self.wake(run, Trigger::Nothing);
        waking.is_cancel_pending = true;
        waking.must_terminate |= forced.is_some() || has_just_left_queue(&waking.run);
        Ok(Routed::Activate(waking))
    }

    pub(crate) async fn route_answers(&mut self) -> Handled<Routed> {
        let stale = || Failure::skip("no run is waiting for these answers anymore");
        let ended: EndedAsk = Json::decode(self.cx.delivery.event.payload())?;
        if ended.late.is_some() {
            return Err(stale());
        }
        let run = self.open_run().await?.ok_or_else(stale)?;
        let awaited = run.wait.as_ref().and_then(|wait| wait.token.as_ref()).ok_or_else(stale)?;
        let context = json_text(awaited);
        let mut waking = self.wake(run, Trigger::Nothing);
        // Termination must work even if the answers are unreadable.
        if waking.must_terminate {
            return Ok(Routed::Activate(waking));
        }
        let mut results = Vec::new();
        let mut next = Some(0);
        while let Some(from) = next {
            let page = read_page(&self.cx.context, &ended, from).await?;
            if from == 0 && page.context != context.as_bytes() {
                return Err(stale());
            }
            for item in page.items {
                results.push(result_of(item.answer)?);
            }
            next = page.next;
        }
        waking.trigger = Trigger::Answers(results);
        Ok(Routed::Activate(waking))
    }

    /// Adds the cancellations whose own events are still behind this one.
    fn wake(&self, run: Run, trigger: Trigger) -> Box<Waking> {
        let was_cancelled_in_queue = has_just_left_queue(&run) && run.cancellation.is_some();
        Box::new(Waking {
            is_cancel_pending: self.is_pending(CANCEL_TIMER_PREFIX, &run),
            must_terminate: self.is_pending(TERMINATE_TIMER_PREFIX, &run) || was_cancelled_in_queue,
            run,
            trigger,
        })
    }

    /// Whether the key has a timer with this prefix that targets the run.
    fn is_pending(&self, prefix: &str, run: &Run) -> bool {
        let timers = self.cx.row.timers.iter();
        timers.filter_map(|it| it.name.strip_prefix(prefix)).any(|it| is_target(run, it))
    }

    fn new_run(&self) -> Run {
        let cx = &self.cx;
        let key = String::from_utf8_lossy(cx.key());
        Run {
            id: cx.event_id().to_owned(),
            workflow: cx.event_type().to_owned(),
            topic: cx.topic().to_owned(),
            // A restore repeats a start with another time, which must not change its idempotency keys.
            seed: token(
                &[cx.context.original_name(), &key, cx.event_id(), cx.event_type()].join("\n"),
            ),
            state: RunState::Open,
            input: Value::Json(self.payload()),
            started_ms: self.now_ms(),
            dequeued_ms: None,
            finished_ms: None,
            parent: cx.header(PARENT_HEADER).map(str::to_owned),
            caller: Some(caller_of(&cx.delivery.event)),
            tickets: Vec::new(),
            signal_tickets: Vec::new(),
            generation: 0,
            has_journal: false,
            tail: Vec::new(),
            wait: None,
            cancellation: None,
            result: None,
            error: None,
        }
    }

    fn new_signal(&mut self) -> Signal {
        Signal {
            topic: self.cx.topic().to_owned(),
            offset: self.cx.delivery.offset.get(),
            id: self.cx.event_id().to_owned(),
            event_type: self.cx.event_type().to_owned(),
            json: self.payload(),
            arrived_ms: self.cx.delivery.event.time_ms,
            run: self.cx.header(RUN_HEADER).map(str::to_owned),
            ticket: self.take_ticket(),
            expires_ms: None,
        }
    }

    /// The worker has checked that it is JSON.
    fn payload(&self) -> String {
        String::from_utf8_lossy(self.cx.delivery.event.payload()).into_owned()
    }
}

fn is_target(run: &Run, target: &str) -> bool {
    run.parent.as_deref() == Some(target) || token(&run.id) == target
}

/// Whether a run was queued, and no activation of it has committed yet.
const fn has_just_left_queue(run: &Run) -> bool {
    run.dequeued_ms.is_some() && run.generation == 0 && run.wait.is_none()
}
