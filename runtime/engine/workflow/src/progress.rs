//! Applies a function's turn to its run: appends its records, and suspends or ends the run.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use serde_json::value::RawValue;
use tidings_types::layout::acks::cut_message;
use tidings_types::layout::reply::ReplyBody;
use tidings_types::limits::{REPLY_BYTES_MAX, STEP_RESULT_BYTES_MAX, TRANSACTION_BYTES_MAX};
use tidings_types::step::{Step, StepResult};
use tidings_types::workflow::{
    Cancellation, EARLIER_SIGNALS_MAX, Expiry, Operation, Outcome, Record, Run, RunState,
    SIGNALS_MAX, Signal, Value, WAKE_TIMER, token,
};

use crate::activation::{Activation, SignalPlace, Trigger, is_for};
use crate::changes::Changes;
use crate::context::Context;
use crate::error::{EngineError, Result};
use crate::journal::Journal;
use crate::runs::{CANCELLED, Runs};
use crate::table::{SIGNALS, json_text};
use crate::turn::{Ending, Finished, SignalReply, Turn};
use crate::waits::{NewWait, OpenWaits, record_of_wait};

/// A run while a turn is applied.
struct Progress {
    /// Its waits are in `open` meanwhile.
    run: Run,
    open: OpenWaits,
    /// The names of the receives that time out unless a signal matches.
    timed_out: Vec<String>,
    /// The handled signal, until a `receive` takes it.
    signal: Option<Signal>,
    /// Whether the function could not see the buffered signals.
    has_hidden_buffer: bool,
    journal: Journal,
    /// The new records.
    records: Vec<Record>,
    /// Their names.
    ended: BTreeSet<String>,
}

impl Activation {
    /// Applies the function's turn to its run.
    ///
    /// # Errors
    /// If a read fails, if the turn breaks a rule, or if the handled signal is neither received nor buffered.
    pub async fn finish(self, cx: Context<'_>, turn: Turn) -> Result<Changes> {
        let ended = self.ended_waits(cx).await?;
        let timed_out = self.run.awaited().filter(|wait| self.has_timed_out(wait));
        let timed_out = timed_out.map(|wait| wait.name.clone()).collect();
        let Self { run, trigger, changes } = self;
        let mut runs = Runs { cx, changes };
        let mut progress = Progress { timed_out, ..runs.progress(run, trigger).await? };
        for record in ended {
            progress.open.take(&record.name, record.kind)?;
            progress.ended.insert(record.name.clone());
            progress.records.push(record);
        }
        runs.apply(progress, turn).await?;
        Ok(runs.changes)
    }
}

impl Runs<'_> {
    /// Ends a run without calling its function. Its timeline keeps the waits or the steps at which it stopped.
    pub(crate) async fn terminate(&mut self, run: Run, trigger: Trigger) -> Result {
        let mut progress = self.progress(run, trigger).await?;
        if self.cx.has_steps {
            for step in self.cx.reader.steps().await? {
                if !progress.open.has(&step.name) && !progress.journal.has(&step.name) {
                    progress.records.push(record_of_step(step));
                }
            }
        }
        self.end(progress, Ending::Cancelled(None)).await
    }

    async fn progress(&self, mut run: Run, trigger: Trigger) -> Result<Progress> {
        let journal = Journal::read(self.view(), &run).await?;
        Ok(Progress {
            open: OpenWaits::take_from(&mut run, &journal.losers),
            run,
            timed_out: Vec::new(),
            has_hidden_buffer: trigger.hides_buffer(),
            signal: if let Trigger::Signal { signal, .. } = trigger { Some(*signal) } else { None },
            journal,
            records: Vec::new(),
            ended: BTreeSet::new(),
        })
    }

    async fn apply(&mut self, mut progress: Progress, turn: Turn) -> Result {
        let Turn { finished, steps, replies, has_raised_cancellation, mut ending } = turn;
        let mut steps = self.finished_steps(&finished, steps).await?;
        progress.run.has_patch |= steps.values().any(Step::is_patch);
        for operation in finished {
            let record = self.record_of(operation, &mut progress, &mut steps).await?;
            progress.ended.insert(record.name.clone());
            progress.records.push(record);
        }
        steps.retain(|name, _| !progress.journal.has(name));
        for step in steps.into_values() {
            let is_later =
                |record: &Record| record.kind == Operation::Step && record.end_ms() > step.end_ms();
            let idx = progress.records.iter().position(is_later).unwrap_or(progress.records.len());
            progress.records.insert(idx, record_of_step(step));
        }
        date_by_steps(&mut progress.run, &mut progress.records, self.cx.now_ms);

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

    /// The event's finished steps. They are read unless the turn's `copies` are all of them.
    async fn finished_steps(
        &self,
        finished: &[Finished],
        copies: Vec<Step>,
    ) -> Result<BTreeMap<String, Step>> {
        let mut steps: BTreeMap<_, _> =
            copies.into_iter().map(|step| (step.name.clone(), step)).collect();
        let lacks_copy =
            |done: &Finished| matches!(done, Finished::Step { name } if !steps.contains_key(name));
        if self.cx.has_steps || finished.iter().any(lacks_copy) {
            for step in self.cx.reader.steps().await? {
                if step.result.is_finished() {
                    steps.insert(step.name.clone(), step);
                }
            }
        }
        steps.retain(|_, step| step.result.is_finished());
        Ok(steps)
    }

    async fn record_of(
        &mut self,
        operation: Finished,
        progress: &mut Progress,
        steps: &mut BTreeMap<String, Step>,
    ) -> Result<Record> {
        let now_ms = self.cx.now_ms;
        match operation {
            Finished::Step { name } => steps.remove(&name).map(record_of_step).ok_or_else(|| {
                EngineError::Pause(format!("the step {name:?} has no recorded outcome"))
            }),
            Finished::Once { name, json } => {
                check_size(&format!("the result of {name:?}"), &json, STEP_RESULT_BYTES_MAX)?;
                let value = Value::of_json(json);
                Ok(Record { value, ..Record::new(name, Operation::Once, now_ms) })
            }
            Finished::Received { name, signal } => self.receive(progress, name, signal).await,
            Finished::TimedOut { name } if progress.timed_out.contains(&name) => {
                self.end_wait(progress, name, Operation::Receive, Outcome::TimedOut)
            }
            Finished::TimedOut { name } => {
                Err(EngineError::Pause(format!("{name:?} has not timed out")))
            }
            Finished::Selected { name, winner, losers } => {
                check_unfinished(progress, &losers)?;
                let mut left = self.detach(&progress.run, &mut progress.open, losers)?;
                left.retain(|wait| !progress.journal.losers.contains_key(&wait.name));
                let value = Some(Value::Json(json_text(&winner)));
                Ok(Record { value, left, ..Record::new(name, Operation::Select, now_ms) })
            }
            Finished::Cancelled { name, kind } => {
                if kind == Operation::Select {
                    progress.open.cancel_select();
                }
                self.end_wait(progress, name, kind, Outcome::Cancelled)
            }
        }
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
        let Some(signal) = signal.filter(|signal| is_for(&token(&run.id), signal)) else {
            return Err(EngineError::Pause(format!("the signal of {name:?} is not available")));
        };
        run.signal_tickets.extend(signal.ticket.clone());
        if run.signal_tickets.len() as u64 > SIGNALS_MAX {
            let oldest = run.signal_tickets.remove(0);
            self.fail(&oldest, "the run received this signal, but has not replied to it");
        }
        Ok(Record {
            signal_hash: Some(signal.hash()),
            value: Value::of_json(signal.json),
            event_type: Some(signal.event_type),
            ticket: signal.ticket,
            ..self.end_wait(progress, name, Operation::Receive, Outcome::Succeeded)?
        })
    }

    /// The record of an open wait, or of one that has ended as soon as it began.
    fn end_wait(
        &mut self,
        progress: &mut Progress,
        name: String,
        kind: Operation,
        outcome: Outcome,
    ) -> Result<Record> {
        let Some(wait) = progress.open.take(&name, kind)? else {
            return Ok(Record { outcome, ..Record::new(name, kind, self.cx.now_ms) });
        };
        self.changes.asks.retain(|sent| sent.name != name);
        Ok(record_of_wait(self.cx, &wait, outcome))
    }

    async fn end(&mut self, progress: Progress, ending: Ending) -> Result {
        match &ending {
            Ending::Waiting(branches) => check_unfinished(&progress, branches)?,
            // Cancelling must remain a way out for a run whose function no longer reaches its wait.
            Ending::Cancelled(_) => {}
            _ => progress.open.check_reached("its end")?,
        }
        let Progress {
            mut run, mut open, signal, has_hidden_buffer, mut journal, mut records, ..
        } = progress;
        let cancels_children = matches!(ending, Ending::Failed(_) | Ending::Cancelled(_));
        if cancels_children {
            records.extend(self.cut_short(&mut open));
        }
        let mut next_input = None;
        match ending {
            Ending::Waiting(mut branches) => {
                if has_hidden_buffer && SIGNALS.n_stored(self.view()).await? > 0 {
                    for branch in &mut branches {
                        branch.is_ready |= branch.kind == Operation::Receive;
                    }
                }
                self.suspend(&mut run, open, branches)?;
            }
            Ending::Continued(input) => next_input = Some(input),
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
        if let Some(input) = next_input {
            run.earlier_signals.append(&mut journal.signals);
            run.earlier_signals.extend(records.into_iter().filter_map(|it| it.signal_hash));
            self.begin_generation(&mut run, input).await?;
        } else {
            journal.append(self.cx.reader, &mut self.changes, &mut run, records).await?;
        }
        if run.state != RunState::Open {
            if cancels_children && !journal.unanswered.is_empty() {
                self.add_expiry(&run, Expiry::Children { n_cancelled: 0 }, self.cx.now_ms).await?;
            }
            return self.finish_open(run, signal).await;
        }
        if run.wait.is_some() {
            // A run that has outgrown its journal can still end.
            journal.check_limits()?;
            self.save(&run);
        }
        match signal {
            Some(signal) => self.buffer(&signal, Some(&run)).await,
            None => Ok(()),
        }
    }

    /// The records of the waits that a run's failure or cancellation ends. An ask of this turn is not sent.
    fn cut_short(&mut self, open: &mut OpenWaits) -> Vec<Record> {
        let unsent = mem::take(&mut self.changes.asks);
        let mut records = Vec::new();
        for wait in open.take_cut_short() {
            let mut record = record_of_wait(self.cx, &wait, Outcome::Cancelled);
            if wait.keys.is_some() && unsent.iter().all(|ask| ask.name != wait.name) {
                record.left.push(wait);
            }
            records.push(record);
        }
        records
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
        run.loser_due_ms = None;
        run.step_keys.clear();
        run.has_patch = false;
        run.is_restart = false;
        run.earlier_signals.drain(..run.earlier_signals.len().saturating_sub(EARLIER_SIGNALS_MAX));
        run.input = Value::Json(input);
        self.set_timer(WAKE_TIMER, Some(now_ms));
        self.save_unstarted(run).await
    }
}

/// Moves what has got the time of the turn's end before the steps that followed it.
fn date_by_steps(run: &mut Run, records: &mut [Record], now_ms: u64) {
    let is_step = |record: &Record| record.kind == Operation::Step;
    let first_ms = records.iter().filter(|it| is_step(it)).map(|it| it.started_ms).min();
    let (Some(mut time_ms), Some(last)) = (first_ms, records.iter().rposition(is_step)) else {
        return;
    };
    if run.dequeued_ms.is_none() {
        run.started_ms = run.started_ms.min(time_ms);
    }
    for record in records.iter_mut().take(last) {
        if is_step(record) {
            time_ms = record.end_ms();
        } else if record.started_ms == now_ms {
            record.started_ms = time_ms.min(now_ms);
        }
    }
}

/// Fails if one of these waits has a record, or shares its name with another.
fn check_unfinished(progress: &Progress, waits: &[NewWait]) -> Result {
    let mut names = BTreeSet::new();
    for NewWait { name, .. } in waits {
        if progress.journal.has(name) || progress.ended.contains(name) || !names.insert(name) {
            return Err(EngineError::Pause(format!("the name {name:?} is used twice")));
        }
    }
    Ok(())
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
