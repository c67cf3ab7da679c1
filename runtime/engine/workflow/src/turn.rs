//! A turn: how far one call of a run's function has come, and what that means for the run.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use serde_json::value::RawValue;
use tidings_types::layout::acks::cut_message;
use tidings_types::layout::reply::ReplyBody;
use tidings_types::limits::{REPLY_BYTES_MAX, STEP_RESULT_BYTES_MAX, TRANSACTION_BYTES_MAX};
use tidings_types::step::{Step, StepResult};
use tidings_types::workflow::{
    Cancellation, Expiry, Operation, Outcome, Record, Run, RunState, SIGNALS_MAX, Signal, Value,
    WAKE_TIMER, Wait, keys_hash,
};

use crate::activation::{Activation, SignalPlace, Trigger, ask_token, is_for, record_of_wait};
use crate::changes::{Changes, Children};
use crate::context::Context;
use crate::error::{EngineError, Result};
use crate::journal::Journal;
use crate::runs::{CANCELLED, Runs};
use crate::table::{SIGNALS, json_text};

/// The latest deadline, which every language can represent.
const DEADLINE_MS_MAX: u64 = 99_999_999_999_999;
/// The keys of an ask that one event cancels, so that its ack is not delayed for long.
const CANCELLED_KEYS_MAX: usize = 128;

/// What a function has done beyond the records of its activation.
#[derive(Debug)]
pub struct Turn {
    pub finished: Vec<Finished>,
    pub replies: Vec<SignalReply>,
    /// Whether the function has seen the run's cancellation.
    pub has_raised_cancellation: bool,
    pub ending: Ending,
}

/// A newly finished operation.
#[derive(Debug)]
pub enum Finished {
    /// One of the event's recorded steps. The journal also gets those that a turn leaves out, so that a rollback does not
    /// repeat them.
    Step {
        name: String,
    },
    Once {
        name: String,
        json: String,
    },
    Received {
        name: String,
        signal: SignalPlace,
    },
    TimedOut {
        name: String,
    },
    /// A wait that has raised the run's cancellation.
    Cancelled {
        name: String,
        kind: Operation,
    },
}

/// The reply to a received signal.
#[derive(Debug)]
pub struct SignalReply {
    pub ticket: String,
    pub json: String,
}

/// Where the function has stopped. Values are JSON.
#[derive(Debug)]
pub enum Ending {
    Waiting(NewWait),
    /// With the next generation's input.
    Continued(String),
    Completed(String),
    Failed(String),
    /// With the place at which the function saw it.
    Cancelled(Option<String>),
}

/// The unfinished wait at which the function has stopped. If the run is waiting there already, it keeps its deadline.
#[derive(Debug)]
pub struct NewWait {
    pub name: String,
    pub kind: Operation,
    pub end: Option<WaitEnd>,
    /// The event types that it receives, or the request types that it asks.
    pub types: Vec<String>,
    /// Whether a signal matches, which the function has left for its next activation.
    pub is_ready: bool,
    /// The service that it asks.
    pub service: Option<String>,
    /// The keys of its requests, in order.
    pub keys: Vec<String>,
    /// Whether the ask passes the run's cancellation on to its requests. It stays open, so that a compensation never
    /// overlaps the work that it undoes.
    pub cancels_requests: bool,
}

/// The end of a sleep, or a timeout.
#[derive(Clone, Copy, Debug)]
pub enum WaitEnd {
    After { delay_ms: u64 },
    At { time_ms: u64 },
}

/// A run's new records while a turn is applied.
struct Progress {
    /// Its `wait` is taken once a record ends it.
    run: Run,
    /// The handled signal, until a `receive` takes it.
    signal: Option<Signal>,
    /// Whether the function could not see the buffered signals.
    has_hidden_buffer: bool,
    journal: Journal,
    records: Vec<Record>,
}

impl Activation {
    /// Applies the function's turn to its run.
    ///
    /// # Errors
    /// If a read fails, if the turn breaks a rule, or if the handled signal is neither received nor buffered.
    pub async fn finish(self, cx: Context<'_>, turn: Turn) -> Result<Changes> {
        let ended = self.ended_wait(cx).await?;
        let has_timed_out = self.has_timed_out();
        let Self { run, trigger, changes, .. } = self;
        let mut runs = Runs { cx, changes };
        let mut progress = runs.progress(run, trigger).await?;
        if let Some(record) = ended {
            progress.run.wait = None;
            progress.records.push(record);
        }
        runs.apply(progress, turn, has_timed_out).await?;
        Ok(runs.changes)
    }
}

impl Runs<'_> {
    /// Ends a run without calling its function. Its timeline keeps the wait or the steps at which it stopped.
    pub(crate) async fn terminate(&mut self, run: Run, trigger: Trigger) -> Result {
        let mut progress = self.progress(run, trigger).await?;
        if self.cx.has_steps {
            for step in self.cx.reader.steps().await? {
                let is_open_wait =
                    progress.run.wait.as_ref().is_some_and(|wait| wait.name == step.name);
                if !is_open_wait && !progress.journal.has(&step.name) {
                    progress.records.push(record_of_step(step));
                }
            }
        }
        self.end(progress, Ending::Cancelled(None)).await
    }

    async fn progress(&self, run: Run, trigger: Trigger) -> Result<Progress> {
        let has_hidden_buffer = trigger.hides_buffer();
        let signal = if let Trigger::Signal { signal, .. } = trigger { Some(signal) } else { None };
        let journal = Journal::read(self.view(), &run).await?;
        Ok(Progress { run, signal, has_hidden_buffer, journal, records: Vec::new() })
    }

    async fn apply(&mut self, mut progress: Progress, turn: Turn, has_timed_out: bool) -> Result {
        let Turn { finished, replies, has_raised_cancellation, mut ending } = turn;
        let mut steps = self.finished_steps(&finished).await?;
        for operation in finished {
            let record = match operation {
                Finished::Step { name } => {
                    record_of_step(steps.remove(&name).ok_or_else(|| {
                        EngineError::Pause(format!("the step {name:?} has no recorded outcome"))
                    })?)
                }
                Finished::Once { name, json } => {
                    check_size(&format!("the result of {name:?}"), &json, STEP_RESULT_BYTES_MAX)?;
                    let value = Value::of_json(json);
                    Record { value, ..Record::new(name, Operation::Once, self.cx.now_ms) }
                }
                Finished::Received { name, signal } => {
                    self.receive(&mut progress, name, signal).await?
                }
                Finished::TimedOut { name } if has_timed_out => {
                    self.end_wait(&mut progress.run, name, Operation::Receive, Outcome::TimedOut)?
                }
                Finished::TimedOut { name } => {
                    return Err(EngineError::Pause(format!("{name:?} has not timed out")));
                }
                Finished::Cancelled { name, kind } => {
                    self.end_wait(&mut progress.run, name, kind, Outcome::Cancelled)?
                }
            };
            progress.records.push(record);
        }
        steps.retain(|name, _| !progress.journal.has(name));
        let mut unreached: Vec<_> = steps.into_values().map(record_of_step).collect();
        unreached.sort_by_key(|record| record.started_ms);
        progress.records.append(&mut unreached);

        let run = &mut progress.run;
        for SignalReply { ticket, json } in replies {
            if let Some(idx) = run.signal_tickets.iter().position(|open| *open == ticket) {
                check_size("the reply to a signal", &json, REPLY_BYTES_MAX)?;
                run.signal_tickets.remove(idx);
                self.answer(&ticket, ReplyBody::Json(json.into()));
            }
        }
        if has_raised_cancellation {
            run.cancellation = Some(Cancellation::Raised);
        }
        // Otherwise a loop that swallows its cancellation would run forever.
        if matches!(ending, Ending::Continued(_)) && run.cancellation == Some(Cancellation::Raised)
        {
            ending = Ending::Cancelled(None);
        }
        self.end(progress, ending).await
    }

    async fn finished_steps(&self, finished: &[Finished]) -> Result<BTreeMap<String, Step>> {
        let mut steps = BTreeMap::new();
        if self.cx.has_steps || finished.iter().any(|done| matches!(done, Finished::Step { .. })) {
            for step in self.cx.reader.steps().await? {
                if step.result.is_finished() {
                    steps.insert(step.name.clone(), step);
                }
            }
        }
        Ok(steps)
    }

    async fn receive(
        &mut self,
        progress: &mut Progress,
        name: String,
        place: SignalPlace,
    ) -> Result<Record> {
        let run = &mut progress.run;
        let signal = match place {
            SignalPlace::Event => progress.signal.take(),
            SignalPlace::Buffered(entry) => {
                let signal = SIGNALS.get(self.view(), &entry).await?;
                SIGNALS.remove(&mut self.changes.entries, entry);
                signal
            }
        };
        let Some(signal) = signal.filter(|signal| is_for(run, signal)) else {
            return Err(EngineError::Pause(format!("the signal of {name:?} is not available")));
        };
        run.signal_tickets.extend(signal.ticket.clone());
        if run.signal_tickets.len() as u64 > SIGNALS_MAX {
            let oldest = run.signal_tickets.remove(0);
            self.fail(&oldest, "the run received this signal, but has not replied to it");
        }
        Ok(Record {
            value: Value::of_json(signal.json),
            event_type: Some(signal.event_type),
            ticket: signal.ticket,
            ..self.end_wait(run, name, Operation::Receive, Outcome::Succeeded)?
        })
    }

    /// The record of the open wait, or of one that has ended as soon as it began.
    fn end_wait(
        &self,
        run: &mut Run,
        name: String,
        kind: Operation,
        outcome: Outcome,
    ) -> Result<Record> {
        Ok(match take_wait(run, &name, kind)? {
            Some(wait) => record_of_wait(self.cx, &wait, outcome),
            None => Record { outcome, ..Record::new(name, kind, self.cx.now_ms) },
        })
    }

    async fn end(&mut self, progress: Progress, ending: Ending) -> Result {
        let Progress { mut run, signal, has_hidden_buffer, mut journal, mut records } = progress;
        // Cancelling must remain a way out for a run whose function no longer reaches its wait.
        if matches!(ending, Ending::Cancelled(_))
            && let Some(wait) = run.wait.take()
        {
            records.insert(0, record_of_wait(self.cx, &wait, Outcome::Cancelled));
        }
        if !matches!(ending, Ending::Waiting(_)) {
            check_no_open_wait(&run, "its end")?;
        }
        if !matches!(ending, Ending::Continued(_)) {
            journal.append(self.cx.reader, &mut self.changes, &mut run, records).await?;
        }
        match ending {
            Ending::Waiting(mut wait) => {
                // A run that has outgrown its journal can still end.
                journal.check_limits()?;
                if journal.has(&wait.name) {
                    let name = wait.name;
                    return Err(EngineError::Pause(format!("the name {name:?} is used twice")));
                }
                if has_hidden_buffer && wait.kind == Operation::Receive {
                    wait.is_ready |= SIGNALS.n_stored(self.view()).await? > 0;
                }
                self.suspend(&mut run, wait)?;
                self.save(&run);
            }
            Ending::Continued(input) => self.begin_generation(&mut run, input).await?,
            Ending::Completed(json) => {
                check_size("the result", &json, REPLY_BYTES_MAX)?;
                run.state = RunState::Completed;
                run.result =
                    serde_json::from_str::<Option<Box<RawValue>>>(&json).map_err(|error| {
                        EngineError::Pause(format!("the result is no JSON: {error}"))
                    })?;
            }
            Ending::Failed(error) => {
                run.state = RunState::Failed;
                run.error = Some(cut_message(&error).to_owned());
            }
            Ending::Cancelled(error) => {
                run.state = RunState::Cancelled;
                run.error = Some(cut_message(error.as_deref().unwrap_or(CANCELLED)).to_owned());
            }
        }
        let is_open = run.state == RunState::Open;
        match signal {
            Some(signal) if is_open => self.buffer(&signal, Some(&run)).await?,
            Some(signal) => self.fail_unreceived(&signal),
            None => {}
        }
        if is_open { Ok(()) } else { self.finish_open(&mut run).await }
    }

    fn suspend(&mut self, run: &mut Run, mut new: NewWait) -> Result {
        let now_ms = self.cx.now_ms;
        let open = take_wait(run, &new.name, new.kind)?;
        let was_open = open.is_some();
        let until_ms = new.end.map(|end| match end {
            WaitEnd::After { delay_ms } => now_ms.saturating_add(delay_ms).min(DEADLINE_MS_MAX),
            WaitEnd::At { time_ms } => time_ms.min(DEADLINE_MS_MAX),
        });
        let mut wait = open.unwrap_or_else(|| Wait {
            name: new.name.clone(),
            kind: new.kind,
            started_ms: now_ms,
            until_ms,
            types: Vec::new(),
            service: None,
            token: None,
            n_cancelled_keys: None,
        });
        let mut wake_ms = if new.is_ready { Some(now_ms) } else { wait.until_ms };
        match new.kind {
            Operation::Receive => {
                self.check_declared(run, &new)?;
                wait.types = mem::take(&mut new.types);
            }
            Operation::Ask => {
                self.ask(run, &mut wait, new)?;
                // An ask has its own timeout, so the timer only continues its cancellation.
                wake_ms = wait.n_cancelled_keys.map(|_| now_ms);
            }
            _ => {}
        }
        // An open wait's timer may have fired already. Replacing it would let later signals overtake the timeout.
        if !was_open || self.timer_due_ms(WAKE_TIMER).is_none() {
            self.set_timer(WAKE_TIMER, wake_ms.map(|wake_ms| wake_ms.max(now_ms)));
        }
        run.wait = Some(wait);
        Ok(())
    }

    fn check_declared(&self, run: &Run, receive: &NewWait) -> Result {
        let spec = self.cx.spec_of(run)?;
        match receive.types.iter().find(|kind| !spec.receives(kind)) {
            Some(unknown) => Err(EngineError::Pause(format!(
                "{:?} waits for {unknown}, which the workflow does not declare; add it with `receives`",
                receive.name
            ))),
            None => Ok(()),
        }
    }

    /// Sends a new ask, or checks that the function has repeated the open one.
    fn ask(&mut self, run: &Run, wait: &mut Wait, ask: NewWait) -> Result {
        let NewWait { name, types, service, keys, cancels_requests, .. } = ask;
        let token = ask_token(run, wait, &keys_hash(&keys));
        match &wait.token {
            Some(sent) if *sent != token => {
                return Err(EngineError::Pause(changed_ask(&name)));
            }
            Some(_) if cancels_requests || wait.n_cancelled_keys.is_some() => {
                let all = BTreeSet::from_iter(keys);
                let n_before = wait.n_cancelled_keys.unwrap_or(0);
                let n_after = n_before + CANCELLED_KEYS_MAX;
                wait.n_cancelled_keys = (n_after < all.len()).then_some(n_after);
                let keys = all.into_iter().skip(n_before).take(CANCELLED_KEYS_MAX).collect();
                let service = wait.service.clone().unwrap_or_default();
                self.changes.cancelled = Some(Children { service, token, keys });
            }
            Some(_) => {}
            None => {
                let is_own_type = |kind: &String| {
                    self.cx.specs.iter().any(|spec| spec.starts_with(kind) || spec.receives(kind))
                };
                if service.as_deref() == Some(self.cx.service)
                    && types.iter().any(is_own_type)
                    && keys.contains(&self.cx.key())
                {
                    return Err(EngineError::Pause(format!(
                        "{name:?} asks a workflow of the run's own service and key, which would deadlock; give the \
                         child another key"
                    )));
                }
                self.changes.ask_token = Some(token.clone());
                wait.token = Some(token);
                wait.service = service;
                wait.types = types;
            }
        }
        Ok(())
    }

    async fn begin_generation(&mut self, run: &mut Run, input: String) -> Result {
        check_size("the next input", &input, TRANSACTION_BYTES_MAX)?;
        let now_ms = self.cx.now_ms;
        if run.has_journal {
            self.add_expiry(run, Expiry::Journal, now_ms).await?;
        }
        // The run may have started with an earlier version of the type.
        let spec = self.cx.spec_of(run)?;
        if run.workflow != spec.start_type() {
            run.workflow = spec.start_type().to_owned();
            run.topic.clone_from(&spec.topic);
        }
        run.generation += 1;
        run.has_journal = false;
        run.tail.clear();
        run.input = Value::Json(input);
        self.set_timer(WAKE_TIMER, Some(now_ms));
        self.save_unstarted(run).await
    }
}

impl Finished {
    pub fn name(&self) -> &str {
        match self {
            Self::Step { name }
            | Self::Once { name, .. }
            | Self::Received { name, .. }
            | Self::TimedOut { name }
            | Self::Cancelled { name, .. } => name,
        }
    }

    pub const fn kind(&self) -> Operation {
        match self {
            Self::Step { .. } => Operation::Step,
            Self::Once { .. } => Operation::Once,
            Self::Received { .. } | Self::TimedOut { .. } => Operation::Receive,
            Self::Cancelled { kind, .. } => *kind,
        }
    }
}

/// The error for a replay whose requests would get each other's replies.
pub fn changed_ask(name: &str) -> String {
    format!(
        "the ask {name:?} was sent with other request keys, or in another order; sort the requests, create new keys \
         with `wf.uuid`, and guard a deploy's change with `patched`"
    )
}

/// Takes the run's open wait, which the function has reached. Returns `None` if the run has none, so this wait is new.
fn take_wait(run: &mut Run, name: &str, kind: Operation) -> Result<Option<Wait>> {
    let open = run.wait.take_if(|open| open.name == name && open.kind == kind);
    check_no_open_wait(run, &format!("the new wait {name:?}"))?;
    Ok(open)
}

fn check_no_open_wait(run: &Run, place: &str) -> Result {
    run.wait.as_ref().map_or(Ok(()), |open| Err(EngineError::Pause(open.missed_at(place))))
}

fn check_size(subject: &str, json: &str, n_bytes_max: usize) -> Result {
    if json.len() > n_bytes_max {
        return Err(EngineError::Pause(format!(
            "{subject} has {} bytes, and the limit is {n_bytes_max}; store it elsewhere, and pass a reference",
            json.len()
        )));
    }
    Ok(())
}

/// An unfinished step counts as cancelled.
fn record_of_step(step: Step) -> Record {
    let error = step.result.error().map(|text| Value::Json(json_text(&text)));
    let (outcome, value) = match &step.result {
        StepResult::Value(json) => {
            (Outcome::Succeeded, Value::of_json(String::from_utf8_lossy(json).into_owned()))
        }
        StepResult::Failed(_) => (Outcome::Failed, error),
        _ => (Outcome::Cancelled, error),
    };
    let is_unknown = step.history.is_outcome_unknown || !step.result.is_finished();
    Record {
        outcome,
        value,
        duration_ms: step.duration_ms,
        input_hash: step.input_hash.map(|hash| format!("{hash:016x}")),
        outcome_unknown: outcome != Outcome::Succeeded && is_unknown,
        ..Record::new(step.name, Operation::Step, step.started_ms)
    }
}
