//! An activation's sleeps, receives and asks: each replays its record, finishes now, or suspends the run.
//!
//! An error from a method here ends the activation, and the function never sees it. The function only sees failures
//! that are part of a finished record.

mod signals;

use std::collections::{BTreeMap, BTreeSet};
use std::slice;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tidings_types::seam::millis;
use tidings_types::workflow::{BRANCHES_MAX, Operation, Outcome, Record, Value, keys_hash};
use tidings_workflow::{Finished, NewWait, WaitEnd, changed_ask};

use crate::failure::{Failure, Handled, StepFailed};
use crate::map::raw::RawMap;
use crate::outgoing::Outgoing;
use crate::step::call::CallSteps;
use crate::step::replay::Replay;
use crate::workflow::new_ask::NewAsk;

pub(super) use signals::SignalFilter;
use signals::Signals;

const CANCELLED: &str = "the run was cancelled";

/// The part of an activation that its handles share, so that they need not borrow the workflow's context.
pub(crate) struct Waits {
    pub(crate) steps: Arc<CallSteps>,
    signals: Signals,
    /// The lock is never held across an await.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The waits at which the run has stopped, by name.
    awaited: BTreeMap<String, AwaitedBefore>,
    /// The asks that have been sent, or will be with this turn.
    sent: BTreeSet<String>,
    new_asks: BTreeMap<String, NewAsk>,
    /// The finished operations, except steps.
    records: BTreeMap<String, Record>,
    /// The operation that has begun and not returned.
    entered: Option<String>,
    /// Set by a wait or by `continue_as_new`. It overrides whatever the function does afterwards.
    suspension: Option<Suspension>,
}

#[derive(Clone, Copy)]
struct AwaitedBefore {
    until_ms: Option<u64>,
    has_timed_out: bool,
}

/// Why a function stops before its end.
pub(crate) enum Suspension {
    Waiting(Vec<NewWait>),
    /// With the next generation's input.
    Continued(String),
}

/// What all handles have.
pub(super) struct Handle {
    pub(super) waits: Arc<Waits>,
    pub(super) name: String,
    /// Whether it has been awaited, alone or as a branch.
    has_begun: AtomicBool,
}

/// A handle without its types.
pub(super) struct Wait<'a> {
    pub(super) handle: &'a Handle,
    pub(super) kind: WaitKind<'a>,
}

pub(super) enum WaitKind<'a> {
    Sleep(WaitEnd),
    Receive { filter: &'a dyn SignalFilter, end: Option<WaitEnd> },
    Ask(&'a Requests),
}

/// What an ask sends.
pub(super) struct Requests {
    pub(super) service: String,
    pub(super) timeout: Duration,
    pub(super) keys: Vec<String>,
    first_type: Option<&'static str>,
    /// Empty once they are sent.
    unsent: Mutex<Vec<Box<dyn Outgoing + Send>>>,
}

/// How a wait stands.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    Finished,
    /// A signal matches, but the run must commit first.
    Ready,
    Unfinished,
}

impl Waits {
    pub(super) fn new(
        steps: Arc<CallSteps>,
        engine: &tidings_workflow::Activation,
        signal_map: RawMap,
    ) -> Self {
        let mut state = State::default();
        let run = engine.run();
        for wait in run.awaited() {
            let has_timed_out = engine.has_timed_out(wait);
            state.awaited.insert(
                wait.name.clone(),
                AwaitedBefore { until_ms: wait.until_ms, has_timed_out },
            );
        }
        let asks = run.awaited().chain(&run.losing_asks).filter(|it| it.kind == Operation::Ask);
        state.sent.extend(asks.map(|ask| ask.name.clone()));
        Self {
            steps,
            signals: Signals::new(engine.candidates(), signal_map),
            state: Mutex::new(state),
        }
    }

    pub(super) fn replay(&self) -> MutexGuard<'_, Replay> {
        self.steps.replay().expect("an activation's steps belong to a run")
    }

    pub(super) fn add_record(&self, record: Record) {
        self.state.lock().records.insert(record.name.clone(), record);
    }

    pub(super) fn record(&self, name: &str) -> Option<Record> {
        self.state.lock().records.get(name).cloned()
    }

    pub(super) fn take_suspension(&self) -> Option<Suspension> {
        self.state.lock().suspension.take()
    }

    pub(crate) fn is_waiting(&self) -> bool {
        matches!(self.state.lock().suspension, Some(Suspension::Waiting(_)))
    }

    pub(crate) fn take_new_asks(&self) -> BTreeMap<String, NewAsk> {
        std::mem::take(&mut self.state.lock().new_asks)
    }

    /// Fails if the activation has ended, or if the function has abandoned an operation.
    pub(super) fn check_running(&self) -> Handled {
        if let Some(reason) = self.steps.active.suspension() {
            return Err(reason);
        }
        self.state.lock().entered.as_deref().map_or(Ok(()), |name| Err(raced(name)))
    }

    /// Begins an operation, which ends with [`leave`](Self::leave).
    pub(super) fn enter(&self, name: &str) -> Handled {
        self.check_running()?;
        self.steps.check_none_dropped()?;
        self.replay().unhandled.clear();
        self.state.lock().entered = Some(name.to_owned());
        Ok(())
    }

    /// Returns an operation's value to the function. After an error it never returns, and the function is dropped.
    pub(super) async fn leave<T>(&self, result: Handled<T>) -> T {
        match self.try_leave(result) {
            Some(value) => value,
            None => match self.steps.active.stop_handler().await {},
        }
    }

    /// After an error the function runs on until its next await, but has no further effect.
    pub(super) fn try_leave<T>(&self, result: Handled<T>) -> Option<T> {
        self.state.lock().entered = None;
        result.map_err(|reason| self.steps.active.suspend(reason)).ok()
    }

    pub(super) fn suspend(&self, suspension: Suspension) -> Failure {
        self.state.lock().suspension = Some(suspension);
        Failure::retryable("the run is suspended")
    }

    /// Pauses a run whose function has combined its suspended wait with another future.
    pub(crate) fn reject_race(&self) {
        let waiting =
            self.state.lock().suspension.take_if(|it| matches!(it, Suspension::Waiting(_)));
        if let Some(Suspension::Waiting(branches)) = waiting {
            self.steps.active.suspend(raced(branches.first().map_or("", |wait| &wait.name)));
        }
    }

    /// Fails if the function has arrived at `place` without passing the run's open wait.
    pub(super) fn check_reached_open_wait(&self, place: &str) -> Handled {
        self.replay()
            .open_wait
            .as_ref()
            .map_or(Ok(()), |open| Err(Failure::diverged(open.missed_at(place))))
    }

    /// Notes that the function is about to see an operation's recorded failure, and returns that failure.
    pub(super) fn raise(&self, failed: StepFailed, cause: Failure) -> Failure {
        self.replay().note_failure_seen(&failed);
        let message = cause.to_string();
        Failure::of_step(failed, Some(cause)).with_message(message)
    }

    /// Fails if a sleep, a receive or a `select` was cancelled. Unlike other errors here, this one is for the function.
    pub(super) fn raise_if_cancelled(&self, record: &Record) -> Handled {
        if record.outcome != Outcome::Cancelled {
            return Ok(());
        }
        let failed = StepFailed {
            name: record.name.clone(),
            text: CANCELLED.to_owned(),
            is_outcome_unknown: false,
            is_cancelled: true,
        };
        Err(self.raise(failed, format!("{CANCELLED} at {:?}", record.name).into()))
    }

    /// Returns once each of these waits has its record.
    pub(super) async fn join(&self, branches: &[Wait<'_>]) -> Handled {
        let Some(first) = branches.first() else { return Ok(()) };
        self.begin(&first.handle.name, branches)?;
        self.reach(branches);
        let mut unfinished = Vec::new();
        for wait in branches {
            match self.try_finish(wait).await? {
                Standing::Finished => {}
                standing => unfinished.push((wait, standing)),
            }
        }
        if unfinished.is_empty() {
            return Ok(());
        }
        self.suspend_unless_cancelled(&unfinished)?;
        for (wait, _) in unfinished {
            self.finish_cancelled(&wait.handle.name, wait.operation());
        }
        Ok(())
    }

    /// Returns the record of a race between these waits. Its winner has a record too.
    pub(super) async fn select(&self, name: &str, branches: &[Wait<'_>]) -> Handled<Record> {
        self.begin(name, branches)?;
        self.steps.use_name(name, Operation::Select)?;
        if let Some(record) = self.record(name) {
            return Ok(record);
        }
        self.reach(branches);
        self.check_reached_open_wait(&format!("the new `select` {name:?}"))?;
        let mut unfinished = Vec::new();
        for wait in branches {
            let is_deferred = unfinished.iter().any(|&(_, standing)| standing == Standing::Ready);
            let standing = match self.outcome(&wait.handle.name) {
                Some(Outcome::Cancelled) if self.replay().must_cancel() => continue,
                Some(_) if is_deferred => continue,
                None if is_deferred => Standing::Unfinished,
                _ => self.try_finish(wait).await?,
            };
            if standing == Standing::Finished {
                let losers = branches.iter().filter(|it| self.outcome(&it.handle.name).is_none());
                let losers = losers.map(|loser| self.new_wait(loser)).collect();
                return Ok(self.finish_select(name, &wait.handle.name, losers));
            }
            unfinished.push((wait, standing));
        }
        self.suspend_unless_cancelled(&unfinished)?;
        Ok(self.finish_cancelled(name, Operation::Select))
    }

    /// Records a `select`'s winner, and returns that record.
    pub(super) fn finish_select(&self, name: &str, winner: &str, losers: Vec<NewWait>) -> Record {
        let value = Some(Value::Json(serde_json::Value::from(winner).to_string()));
        let record = Record { value, ..Record::new(name.to_owned(), Operation::Select, 0) };
        self.finish(
            Finished::Selected { name: name.to_owned(), winner: winner.to_owned(), losers },
            record,
        )
    }

    /// Returns once an ask has ended. If it is open, it cancels its requests first.
    pub(super) fn cancel(&self, ask: &Wait<'_>) -> Handled {
        let name = &ask.handle.name;
        self.begin(name, slice::from_ref(ask))?;
        self.reach(slice::from_ref(ask));
        if self.outcome(name).is_none() && !self.is_sent(name) {
            self.withdraw(ask);
        }
        if self.outcome(name).is_some() {
            return Ok(());
        }
        self.check_reached_open_wait(&format!("the cancellation of {name:?}"))?;
        let wait = NewWait { cancels_requests: true, ..self.new_wait(ask) };
        Err(self.suspend(Suspension::Waiting(vec![wait])))
    }

    /// Lets an ask that was never sent end as cancelled. Each replay does the same, so the turn gets no record.
    fn withdraw(&self, ask: &Wait<'_>) {
        let WaitKind::Ask(requests) = ask.kind else { return };
        let results = vec![serde_json::json!({"outcome": "cancelled"}); requests.keys.len()];
        let value = Some(Value::Json(serde_json::Value::from(results).to_string()));
        let record = Record::new(ask.handle.name.clone(), Operation::Ask, 0);
        self.add_record(Record { outcome: Outcome::Failed, value, ..record });
    }

    /// Enters the operation that awaits these branches.
    fn begin(&self, name: &str, branches: &[Wait<'_>]) -> Handled {
        self.reject_race();
        if branches.len() > BRANCHES_MAX {
            return Err(Failure::unstorable(format!(
                "{name:?} has {} branches, and the limit is {BRANCHES_MAX}; use `ask_all` for many requests",
                branches.len()
            )));
        }
        if branches.iter().any(|wait| wait.operation() != Operation::Ask) {
            self.replay().is_shielded = false;
        }
        self.enter(name)?;
        for wait in branches {
            if !wait.handle.has_begun.swap(true, Ordering::Relaxed) {
                self.steps.use_name(&wait.handle.name, wait.operation())?;
            }
            if let WaitKind::Ask(requests) = wait.kind {
                self.check_requests(&wait.handle.name, requests)?;
            }
        }
        Ok(())
    }

    /// Fails if a recorded ask had other requests. One without requests has finished at once.
    fn check_requests(&self, name: &str, requests: &Requests) -> Handled {
        let mut state = self.state.lock();
        if requests.keys.is_empty() && !state.sent.contains(name) {
            state
                .records
                .entry(name.to_owned())
                .or_insert_with(|| Record::new(name.to_owned(), Operation::Ask, 0));
        }
        match state.records.get(name).and_then(|record| record.input_hash.as_ref()) {
            Some(recorded) if *recorded != keys_hash(&requests.keys) => {
                Err(Failure::diverged(changed_ask(name)))
            }
            _ => Ok(()),
        }
    }

    /// Notes that the function has reached the run's open wait, if that is one of these.
    fn reach(&self, branches: &[Wait<'_>]) {
        let was_awaited =
            |wait: &Wait<'_>| self.state.lock().awaited.contains_key(&wait.handle.name);
        if branches.iter().any(was_awaited) {
            self.replay().open_wait = None;
        }
    }

    async fn try_finish(&self, wait: &Wait<'_>) -> Handled<Standing> {
        let name = &wait.handle.name;
        if self.outcome(name).is_some() {
            return Ok(Standing::Finished);
        }
        self.check_reached_open_wait(&format!("the new wait {name:?}"))?;
        let WaitKind::Receive { filter, end } = wait.kind else { return Ok(Standing::Unfinished) };
        let before = self.state.lock().awaited.get(name).copied();
        // A deadline at a fixed time also rules out the signals that were sent later.
        let sent_by_ms = match (end, before) {
            (Some(WaitEnd::At { .. }), Some(before)) => before.until_ms.unwrap_or(u64::MAX),
            (Some(WaitEnd::At { time_ms }), None) => time_ms,
            _ => u64::MAX,
        };
        let mut record = Record::new(name.clone(), Operation::Receive, 0);
        let finished = match self.signals.find(name, filter, sent_by_ms).await? {
            Some(idx) => {
                let Some(candidate) = self.signals.take(idx) else { return Ok(Standing::Ready) };
                record.value = Value::of_json(candidate.signal.json);
                record.event_type = Some(candidate.signal.event_type);
                record.ticket = candidate.signal.ticket;
                Finished::Received { name: name.clone(), signal: candidate.place }
            }
            None if before.is_some_and(|before| before.has_timed_out) => {
                record.outcome = Outcome::TimedOut;
                Finished::TimedOut { name: name.clone() }
            }
            None => return Ok(Standing::Unfinished),
        };
        self.finish(finished, record);
        Ok(Standing::Finished)
    }

    /// Suspends the run at these waits. A cancelled run only waits for its open asks, and for a signal that matches.
    fn suspend_unless_cancelled(&self, unfinished: &[(&Wait<'_>, Standing)]) -> Handled {
        let must_cancel = self.replay().must_cancel();
        let mut branches = Vec::new();
        for &(wait, standing) in unfinished {
            let is_ready = standing == Standing::Ready;
            let cancels_requests = must_cancel && self.is_sent(&wait.handle.name);
            if !must_cancel || is_ready || cancels_requests {
                branches.push(NewWait { is_ready, cancels_requests, ..self.new_wait(wait) });
            }
        }
        if branches.is_empty() { Ok(()) } else { Err(self.suspend(Suspension::Waiting(branches))) }
    }

    /// Describes a wait to the engine. A new ask hands over its requests.
    fn new_wait(&self, wait: &Wait<'_>) -> NewWait {
        let name = &wait.handle.name;
        let mut new = NewWait {
            name: name.clone(),
            kind: wait.operation(),
            end: None,
            types: Vec::new(),
            is_ready: false,
            service: None,
            keys: Vec::new(),
            cancels_requests: false,
        };
        match wait.kind {
            WaitKind::Sleep(end) => new.end = Some(end),
            WaitKind::Receive { filter, end } => {
                new.end = end;
                new.types = filter.types().iter().map(|kind| kind.name.to_owned()).collect();
            }
            WaitKind::Ask(Requests { service, timeout, keys, first_type, unsent }) => {
                new.end = Some(WaitEnd::After { delay_ms: millis(*timeout) });
                new.types.extend(first_type.map(str::to_owned));
                new.service = Some(service.clone());
                new.keys.clone_from(keys);
                let mut state = self.state.lock();
                if state.sent.insert(name.clone()) {
                    let requests = std::mem::take(&mut *unsent.lock());
                    state.new_asks.insert(
                        name.clone(),
                        NewAsk { service: service.clone(), requests, timeout: *timeout },
                    );
                }
            }
        }
        new
    }

    fn finish_cancelled(&self, name: &str, kind: Operation) -> Record {
        let record =
            Record { outcome: Outcome::Cancelled, ..Record::new(name.to_owned(), kind, 0) };
        self.finish(Finished::Cancelled { name: name.to_owned(), kind }, record)
    }

    /// Adds an operation to the turn. `record` is what the function sees of it.
    fn finish(&self, finished: Finished, record: Record) -> Record {
        self.replay().finished.push(finished);
        self.add_record(record.clone());
        record
    }

    fn outcome(&self, name: &str) -> Option<Outcome> {
        self.state.lock().records.get(name).map(|record| record.outcome)
    }

    fn is_sent(&self, name: &str) -> bool {
        self.state.lock().sent.contains(name)
    }
}

impl Handle {
    pub(super) fn new(waits: &Arc<Waits>, name: String) -> Self {
        Self { waits: Arc::clone(waits), name, has_begun: AtomicBool::new(false) }
    }

    /// The record of a wait that has finished. Without one, this never returns.
    pub(super) async fn record(&self) -> Record {
        let missing =
            || Failure::diverged(format!("{:?} has won a `select`, but has no record", self.name));
        self.waits.leave(self.waits.record(&self.name).ok_or_else(missing)).await
    }
}

impl Wait<'_> {
    const fn operation(&self) -> Operation {
        match self.kind {
            WaitKind::Sleep(_) => Operation::Sleep,
            WaitKind::Receive { .. } => Operation::Receive,
            WaitKind::Ask(_) => Operation::Ask,
        }
    }
}

impl Requests {
    pub(super) fn new(
        service: &str,
        requests: Vec<Box<dyn Outgoing + Send>>,
        timeout: Duration,
    ) -> Self {
        let mut keys = Vec::new();
        for request in &requests {
            let mut key = String::new();
            request.write_key(&mut key);
            keys.push(key);
        }
        let first_type = requests.first().map(|request| request.event_type().name);
        Self {
            service: service.to_owned(),
            timeout,
            keys,
            first_type,
            unsent: Mutex::new(requests),
        }
    }
}

/// The error for a recorded value that a deploy can no longer decode.
pub(crate) fn unfit(name: &str, reason: &str) -> Failure {
    Failure::diverged(format!(
        "the recorded value of {name:?} does not match its type: {reason}; deploy a type that can read it"
    ))
}

fn raced(name: &str) -> Failure {
    Failure::unstorable(format!(
        "the function awaits {name:?} together with a timer or another future, which a replay cannot repeat; use the \
         wait's own `timeout`, `wf.select` or `wf.join`"
    ))
}
