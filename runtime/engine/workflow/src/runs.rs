//! A key's runs while one event is handled: the open run, the queue, and the callers that wait for them.

mod expiry;
mod restart;
mod signals;

use std::collections::BTreeMap;
use std::mem;

use tidings_types::layout::reply::{Reply, ReplyBody, caller_of};
use tidings_types::ticket::Ticket;
use tidings_types::workflow::{
    Cancellation, Expiry, OPEN_RUN_ENTRY, QUEUED_RUNS_MAX, QueuedRun, Run, RunState, Signal,
    Starter, Value, WAKE_TIMER, WorkflowSpec, token,
};

use crate::changes::{Changes, SLICE_BYTES};
use crate::context::Context;
use crate::error::{EngineError, Result, unreadable};
use crate::journal::Journal;
use crate::table::{FAILED, OPEN_RUN, OTHER_RUNS, QUEUE, View};

pub(crate) const CANCELLED: &str = "the run was cancelled";
/// The keys of an ask that one event cancels, so that its ack is not delayed for long.
pub(crate) const CANCELLED_KEYS_MAX: usize = 128;
/// The callers that can wait for one run.
const TICKETS_MAX: usize = 64;
/// The queued runs that one cancellation ends at once. The others end when their turn comes.
const CANCELLED_AT_ONCE_MAX: usize = 16;

pub(crate) struct Runs<'a> {
    pub(crate) cx: Context<'a>,
    pub(crate) changes: Changes,
}

/// The parts of an event from which a run begins.
pub(crate) struct StartEvent {
    pub(crate) topic: String,
    pub(crate) id: String,
    pub(crate) kind: String,
    pub(crate) json: String,
    pub(crate) starter: Starter,
}

impl Runs<'_> {
    pub(crate) fn view(&self) -> View<'_> {
        View { reader: self.cx.reader, writes: &self.changes.entries }
    }

    pub(crate) async fn open_run(&self) -> Result<Option<Run>> {
        OPEN_RUN.get(self.view(), OPEN_RUN_ENTRY).await
    }

    /// The queued or finished run with this token.
    pub(crate) async fn other_run(&self, run_token: &str) -> Result<Option<Run>> {
        OTHER_RUNS.get(self.view(), run_token).await
    }

    /// The open run that a start event begins.
    pub(crate) fn new_run(&self, start: StartEvent) -> Run {
        let StartEvent { topic, id, kind, json, starter } = start;
        let Context { original_service, now_ms, .. } = self.cx;
        Run {
            // A restore repeats a start with another time, which must not change its idempotency keys.
            seed: token(&[original_service, &self.cx.key(), &id, &kind].join("\n")),
            id,
            workflow: kind,
            topic,
            origin: starter.origin,
            state: RunState::Open,
            input: Value::Json(json),
            started_ms: now_ms,
            dequeued_ms: None,
            finished_ms: None,
            parent: starter.parent,
            caller: Some(starter.caller),
            tickets: Vec::new(),
            signal_tickets: Vec::new(),
            generation: 0,
            has_journal: false,
            tail: Vec::new(),
            wait: None,
            other_waits: Vec::new(),
            losing_asks: Vec::new(),
            loser_due_ms: None,
            earlier_signals: Vec::new(),
            step_keys: BTreeMap::new(),
            is_restart: false,
            restarted_as: None,
            has_patch: false,
            n_unreceived: None,
            cancellation: None,
            result: None,
            error: None,
        }
    }

    /// Whether a run of this workflow is queued.
    pub(crate) async fn has_queued(&self, spec: &WorkflowSpec) -> Result<bool> {
        let mut queue = QUEUE.cursor();
        while let Some((_, queued)) = queue.next(self.view()).await? {
            if queued.workflow.is_some_and(|workflow| spec.starts_with(&workflow)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns about how many bytes the write adds to the ack.
    pub(crate) fn save(&mut self, run: &Run) -> usize {
        let writes = &mut self.changes.entries;
        let n_bytes = if run.state == RunState::Open {
            OPEN_RUN.insert_versioned(writes, OPEN_RUN_ENTRY, run, run.needs_newer_reader())
        } else {
            OTHER_RUNS.insert_versioned(writes, token(&run.id), run, run.needs_newer_reader())
        };
        self.cx.event.key().len() + n_bytes
    }

    /// Saves a run whose generation has not begun, with an input of any size.
    pub(crate) async fn save_unstarted(&mut self, run: &mut Run) -> Result {
        let mut journal = Journal::read(self.view(), run).await?;
        journal.append(self.cx.reader, &mut self.changes, run, Vec::new()).await?;
        self.save(run);
        Ok(())
    }

    pub(crate) async fn enqueue(&mut self, mut run: Run, open: &Run) -> Result {
        if QUEUE.n_stored(self.view()).await? >= QUEUED_RUNS_MAX {
            return Err(EngineError::DeadLetter(format!(
                "{QUEUED_RUNS_MAX} runs are already queued behind {open}; redrive this event once the queue is shorter"
            )));
        }
        run.state = RunState::Queued;
        let place = QUEUE.next_name(self.view()).await?;
        let queued = QueuedRun {
            run: token(&run.id),
            parent: run.parent.clone(),
            workflow: Some(run.workflow.clone()),
        };
        QUEUE.insert(&mut self.changes.entries, place, &queued);
        self.save_unstarted(&mut run).await
    }

    /// Gives the caller of a repeated start the existing run's result, now or when it finishes.
    pub(crate) fn join(&mut self, mut run: Run) {
        let Some(ticket) = self.take_ticket() else { return };
        let caller = caller_of(self.cx.event);
        if !caller.is_empty() && run.caller.as_ref().is_some_and(|starter| *starter != caller) {
            return self.fail(&ticket, "this ID belongs to another caller's run; use another ID");
        }
        if let Some(result) = result_of(&run) {
            return self.answer(&ticket, result);
        }
        run.tickets.retain(|other| *other != ticket && self.unexpired(other).is_some());
        if run.tickets.len() >= TICKETS_MAX {
            let error = format!(
                "{TICKETS_MAX} callers are already waiting for {run}; fetch its result with a run handle"
            );
            return self.fail(&ticket, &error);
        }
        run.tickets.push(ticket);
        self.save(&run);
    }

    /// Ends the open run, whose outcome is already set, and opens the next one. `signal` is the handled event, if the run
    /// has not received it.
    pub(crate) async fn finish_open(&mut self, mut run: Run, signal: Option<Signal>) -> Result {
        let first = QUEUE.cursor().next(self.view()).await?;
        let mut queued = None;
        if let Some((place, first)) = first {
            queued = Some((place, self.queued_run(&first).await?));
        }
        let started =
            self.pass_signals_on(&mut run, queued.as_ref().map(|(_, next)| next), signal).await?;
        self.archive(&mut run).await?;
        match (started, queued) {
            (Some(next), _) => self.open(next).await,
            (None, Some((place, next))) => {
                QUEUE.remove(&mut self.changes.entries, place);
                OTHER_RUNS.remove(&mut self.changes.entries, token(&next.id));
                self.open(next).await
            }
            (None, None) => {
                OPEN_RUN.remove(&mut self.changes.entries, OPEN_RUN_ENTRY);
                self.set_timer(WAKE_TIMER, None);
                Ok(())
            }
        }
    }

    /// Makes a run the open one. A timer then calls its function.
    async fn open(&mut self, mut run: Run) -> Result {
        run.state = RunState::Open;
        run.dequeued_ms = Some(self.cx.now_ms);
        self.set_timer(WAKE_TIMER, run.dequeued_ms);
        self.save_unstarted(&mut run).await
    }

    /// Cancels the queued runs that have this token or this parent. It may need several checkpoints.
    pub(crate) async fn cancel_queued(&mut self, target: &str, is_forced: bool) -> Result {
        let mut ending = Vec::new();
        let mut n_bytes = 0;
        let mut queue = QUEUE.cursor();
        while n_bytes < SLICE_BYTES
            && let Some((place, queued)) = queue.next(self.view()).await?
        {
            if queued.run != target && queued.parent.as_deref() != Some(target) {
                continue;
            }
            let mut run = self.queued_run(&queued).await?;
            if ending.len() < CANCELLED_AT_ONCE_MAX && (is_forced || !run.is_restart) {
                ending.push((place, run));
            } else if run.cancellation.is_none() {
                run.cancellation = Some(Cancellation::Requested);
                n_bytes += self.save(&run);
            }
        }
        if n_bytes > 0 {
            self.changes.is_partial = true;
            return Ok(());
        }
        for (place, mut run) in ending {
            QUEUE.remove(&mut self.changes.entries, place);
            run.state = RunState::Cancelled;
            run.error = Some(CANCELLED.to_owned());
            self.drop_addressed(&mut run).await?;
            self.archive(&mut run).await?;
        }
        Ok(())
    }

    /// Answers a finished run's callers, and keeps it until it expires.
    async fn archive(&mut self, run: &mut Run) -> Result {
        let result = result_of(run).expect("the run has its outcome");
        let reply_bytes = run.result.as_ref().map_or(0, |json| json.get().len());
        for (idx, ticket) in mem::take(&mut run.tickets).iter().enumerate() {
            if idx * reply_bytes < SLICE_BYTES {
                self.answer(ticket, result.clone());
            } else {
                self.fail(ticket, "the run completed, but its result is too large for this many callers; ask again");
            }
        }
        for ticket in mem::take(&mut run.signal_tickets) {
            self.fail(&ticket, "the run finished without replying to this signal");
        }
        run.finished_ms = Some(self.cx.now_ms);
        run.earlier_signals.clear();
        self.save(run);
        let retention = self.retention_of(run);
        let mut kept_ms = retention.keep_for_ms;
        if run.state == RunState::Failed {
            FAILED.insert(&mut self.changes.entries, token(&run.id), &());
            kept_ms = kept_ms.max(retention.keep_failed_for_ms);
        }
        self.add_expiry(run, Expiry::Run, self.cx.now_ms + kept_ms).await
    }

    async fn queued_run(&self, queued: &QueuedRun) -> Result<Run> {
        self.other_run(&queued.run).await?.ok_or_else(|| unreadable(&queued.run, "it is missing"))
    }

    /// Keeps the handled request open, and returns its ticket; `None` if nobody has asked.
    pub(crate) fn take_ticket(&mut self) -> Option<String> {
        let ticket = self.cx.ticket?;
        self.changes.replies.push(Reply::Later { ticket, groups: Vec::new() });
        Some(ticket.to_string())
    }

    pub(crate) fn answer(&mut self, ticket: &str, body: ReplyBody) {
        if self.cx.ticket.is_some_and(|own| own.to_string() == ticket) {
            self.changes.replies.push(Reply::Now { position: self.cx.position, body });
        } else if let Some(ticket) = self.unexpired(ticket) {
            self.changes.replies.push(Reply::ToTicket { ticket, body });
        }
    }

    pub(crate) fn fail(&mut self, ticket: &str, error: &str) {
        self.answer(ticket, ReplyBody::Failed(error.into()));
    }

    /// Skips the handled event. A request is acked instead, so that its caller learns the reason.
    pub(crate) fn skip(&mut self, reason: &str) -> Result {
        let ticket = self.take_ticket().ok_or_else(|| EngineError::Skip(reason.to_owned()))?;
        self.fail(&ticket, reason);
        Ok(())
    }

    fn unexpired(&self, ticket: &str) -> Option<Ticket> {
        ticket.parse().ok().filter(|ticket: &Ticket| !ticket.is_expired(self.cx.now_ms))
    }

    pub(crate) fn timer_due_ms(&self, name: &str) -> Option<u64> {
        match self.changes.timers.get(name) {
            Some(&changed) => changed,
            None => {
                self.cx.timers.iter().find(|timer| timer.name == name).map(|timer| timer.due_ms)
            }
        }
    }

    /// Sets a reserved timer, or cancels it with `None`.
    pub(crate) fn set_timer(&mut self, name: &'static str, due_ms: Option<u64>) {
        self.changes.timers.insert(name, due_ms);
    }

    /// Sets a timer unless it fires by then anyway. Replacing a due timer again and again would starve it.
    pub(crate) fn fire_by(&mut self, name: &'static str, due_ms: u64) {
        if self.timer_due_ms(name).is_none_or(|set_ms| set_ms > due_ms) {
            self.set_timer(name, Some(due_ms));
        }
    }
}

/// What a run's callers receive; `None` until it has finished.
fn result_of(run: &Run) -> Option<ReplyBody> {
    match run.state {
        RunState::Queued | RunState::Open => None,
        RunState::Completed => {
            Some(ReplyBody::Json(run.result.as_ref().map_or("null", |json| json.get()).into()))
        }
        RunState::Failed => {
            Some(ReplyBody::Failed(run.error.as_deref().unwrap_or_default().into()))
        }
        RunState::Cancelled => Some(ReplyBody::Cancelled),
    }
}
