//! A key's runs while one event is handled: the open run, the queue, and the callers that wait for them.
//!
//! All changes commit with the event's ack. [`tidings_types::workflow`] describes the stored format.

mod expiry;
mod signals;

use std::mem;
use std::sync::Arc;

use tidings_types::derived_id::timer_token;
use tidings_types::layout::reply::ReplyBody;
use tidings_types::layout::reply::caller_of;
use tidings_types::layout::row::RowTimer;
use tidings_types::limits::REQUEST_OPEN_MAX;
use tidings_types::ticket::Ticket;
use tidings_types::workflow::{
    Cancellation, Expiry, FAILED_MAP, JOURNAL_MAP, OPEN_RUN_ENTRY, OPEN_RUN_MAP, QUEUE_MAP,
    QUEUED_RUNS_MAX, QueuedRun, RUN_KEPT_MS, RUNS_MAP, Run, RunState, WAKE_TIMER, token,
};

use crate::cx::Cx;
use crate::failure::{Failure, Handled};
use crate::returned::Returned;
use crate::workflow::journal::{Entries, Journal};
use crate::workflow::once_cx::OnceCx;
use crate::workflow::spec::WorkflowSpec;
use crate::workflow::table::{Table, corrupted};

/// The part of an ack or checkpoint that one kind of bulk work may fill.
pub(crate) const SLICE_BYTES: usize = 512 << 10;
pub(super) const CANCELLED: &str = "the run was cancelled";
/// The callers that can wait for one run.
const TICKETS_MAX: usize = 64;
/// The queued runs that one cancellation ends at once. The others end when their turn comes.
const CANCELLED_AT_ONCE_MAX: usize = 16;

pub(crate) struct RunStore {
    pub(crate) cx: OnceCx,
    /// The journal chunks that are not stored yet.
    pub(crate) chunks: Entries,
    pub(super) specs: Arc<[WorkflowSpec]>,
    /// The handled event's ticket, once it is taken.
    own_ticket: Option<Ticket>,
}

/// Whether bulk work has fitted into one ack.
#[derive(PartialEq, Eq)]
pub(super) enum Slice {
    Last,
    /// Only maps were written, and the event must return after they are stored.
    Partial,
}

impl RunStore {
    pub(crate) fn new(cx: OnceCx, specs: Arc<[WorkflowSpec]>) -> Self {
        Self { cx, chunks: Entries::new(), specs, own_ticket: None }
    }

    pub(super) fn event_cx(&mut self) -> &mut Cx {
        &mut self.cx
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.cx.publisher().wall_ms()
    }

    /// Fails if this instance lacks the run's workflow. The retry may reach another version.
    pub(crate) fn spec_of(&self, run: &Run) -> Handled<&WorkflowSpec> {
        self.specs.iter().find(|spec| spec.starts_with(&run.workflow)).ok_or_else(|| {
            Failure::retryable(format!(
                "{} needs a workflow that this instance lacks; deploy it again, or force-cancel the run",
                describe(run)
            ))
        })
    }

    pub(super) fn journal(&self, run: &Run) -> Journal {
        Journal::new(self.cx.raw_map(JOURNAL_MAP), run)
    }

    pub(super) async fn open_run(&self) -> Handled<Option<Run>> {
        self.open().get(OPEN_RUN_ENTRY).await
    }

    /// The queued or finished run with this token.
    pub(super) async fn other_run(&self, run_token: &str) -> Handled<Option<Run>> {
        self.others().get(run_token).await
    }

    /// Returns about how many bytes the write adds to the ack.
    pub(super) fn save(&self, run: &Run) -> usize {
        if run.state == RunState::Open {
            self.open().insert(OPEN_RUN_ENTRY, run)
        } else {
            self.others().insert(token(&run.id), run)
        }
    }

    /// Saves a run whose generation has not begun, with an input of any size.
    pub(super) async fn save_unstarted(&mut self, run: &mut Run) -> Handled {
        let mut journal = self.journal(run);
        journal.append(run, Vec::new()).await?;
        journal.check_limits()?;
        self.chunks = journal.take_chunks();
        self.save(run);
        Ok(())
    }

    pub(super) async fn enqueue(&mut self, mut run: Run, open: &Run) -> Handled {
        if self.queue().raw.len().await? >= QUEUED_RUNS_MAX {
            return Err(Failure::fatal(format!(
                "{QUEUED_RUNS_MAX} runs are already queued behind {}; redrive this event once the queue is shorter",
                describe(open)
            )));
        }
        run.state = RunState::Queued;
        self.queue().push(&QueuedRun { run: token(&run.id), parent: run.parent.clone() }).await?;
        self.save_unstarted(&mut run).await
    }

    /// Gives the caller of a repeated start the existing run's result, now or when it finishes.
    pub(super) fn join(&mut self, mut run: Run) {
        let Some(ticket) = self.take_ticket() else { return };
        let caller = caller_of(&self.cx.delivery.event);
        if !caller.is_empty() && run.caller.as_ref().is_some_and(|starter| *starter != caller) {
            return self.fail(&ticket, "this ID belongs to another caller's run; use another ID");
        }
        if let Some(result) = result_of(&run) {
            return self.answer(&ticket, result);
        }
        let now_ms = self.now_ms();
        run.tickets.retain(|other| {
            *other != ticket && other.parse().is_ok_and(|it: Ticket| !it.is_expired(now_ms))
        });
        if run.tickets.len() >= TICKETS_MAX {
            let error = format!(
                "{TICKETS_MAX} callers are already waiting for {}; fetch its result with a run handle",
                describe(&run)
            );
            return self.fail(&ticket, &error);
        }
        run.tickets.push(ticket);
        self.save(&run);
    }

    /// Ends the open run, whose outcome is already set, and opens the next one.
    pub(super) async fn finish_open(&mut self, run: &mut Run) -> Handled {
        self.drop_signals(run, true).await?;
        self.archive(run).await?;
        let Some((place, queued)) = self.queue().first().await? else {
            self.open().remove(OPEN_RUN_ENTRY);
            self.set_timer(WAKE_TIMER, None);
            return Ok(());
        };
        let mut next = self.queued_run(&queued).await?;
        self.queue().remove(place);
        self.others().remove(queued.run);
        next.state = RunState::Open;
        next.dequeued_ms = Some(self.now_ms());
        self.save(&next);
        self.set_timer(WAKE_TIMER, next.dequeued_ms);
        Ok(())
    }

    /// Cancels the queued runs that have this token or this parent.
    pub(super) async fn cancel_queued(&mut self, target: &str) -> Handled<Slice> {
        let mut ending = Vec::new();
        let mut n_bytes = 0;
        let mut queue = self.queue().cursor();
        while let Some((place, queued)) = queue.next().await? {
            if queued.run != target && queued.parent.as_deref() != Some(target) {
                continue;
            }
            let mut run = self.queued_run(&queued).await?;
            if ending.len() < CANCELLED_AT_ONCE_MAX {
                ending.push((place, run));
            } else if run.cancellation.is_none() && n_bytes < SLICE_BYTES {
                run.cancellation = Some(Cancellation::Requested);
                n_bytes += self.save(&run);
            } else if n_bytes >= SLICE_BYTES {
                break;
            }
        }
        if n_bytes > 0 {
            return Ok(Slice::Partial);
        }
        for (place, mut run) in ending {
            self.queue().remove(place);
            run.state = RunState::Cancelled;
            run.error = Some(CANCELLED.to_owned());
            self.drop_signals(&run, false).await?;
            self.archive(&mut run).await?;
        }
        Ok(Slice::Last)
    }

    /// Answers a finished run's callers, and keeps it for a day.
    async fn archive(&mut self, run: &mut Run) -> Handled {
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
        let now_ms = self.now_ms();
        run.finished_ms = Some(now_ms);
        run.wait = None;
        self.save(run);
        if run.state == RunState::Failed {
            self.failed().insert(token(&run.id), &());
        }
        self.add_expiry(run, Expiry::Run, now_ms + RUN_KEPT_MS).await
    }

    async fn queued_run(&self, queued: &QueuedRun) -> Handled<Run> {
        self.other_run(&queued.run).await?.ok_or_else(|| corrupted(&queued.run, "it is missing"))
    }

    /// Keeps the handled request open, and returns its ticket; `None` if nobody has asked.
    pub(super) fn take_ticket(&mut self) -> Option<String> {
        let ticket = self.cx.ticket::<()>(REQUEST_OPEN_MAX).request?;
        let Cx { emitted, metadata, context, .. } = self.event_cx();
        emitted.reply(|| Returned::Later(Some(ticket)), metadata, context);
        self.own_ticket = Some(ticket);
        Some(ticket.to_string())
    }

    pub(super) fn answer(&mut self, ticket: &str, body: ReplyBody) {
        let Ok(ticket) = ticket.parse::<Ticket>() else { return };
        let is_own = self.own_ticket == Some(ticket);
        let Cx { emitted, metadata, context, .. } = self.event_cx();
        if is_own {
            emitted.answer(body, metadata, context);
        } else {
            emitted.answer_ticket(Some(ticket), body, metadata, context);
        }
    }

    pub(super) fn fail(&mut self, ticket: &str, error: &str) {
        self.answer(ticket, ReplyBody::Failed(error.into()));
    }

    /// Skips the handled event. A request is acked instead, so that its caller learns the reason.
    pub(super) fn skip(&mut self, reason: &str) -> Handled {
        let ticket = self.take_ticket().ok_or_else(|| Failure::skip(reason))?;
        self.fail(&ticket, reason);
        Ok(())
    }

    pub(super) fn timer_due_ms(&self, name: &str) -> Option<u64> {
        self.cx.row.timers.iter().find(|timer| timer.name == name).map(|timer| timer.due_ms)
    }

    /// Sets a reserved timer, or cancels it with `None`.
    pub(super) fn set_timer(&mut self, name: &str, due_ms: Option<u64>) {
        self.cx.row.take_timer(name);
        if let Some(due_ms) = due_ms {
            let token = timer_token(
                self.cx.context.original_name(),
                self.cx.topic(),
                &self.cx.delivery.event,
            );
            self.cx.row.timers.push(RowTimer { due_ms, token, name: name.to_owned() });
        }
    }

    /// Sets a timer unless it fires by then anyway. Replacing a due timer again and again would starve it.
    pub(super) fn fire_by(&mut self, name: &str, due_ms: u64) {
        if self.timer_due_ms(name).is_none_or(|set_ms| set_ms > due_ms) {
            self.set_timer(name, Some(due_ms));
        }
    }

    fn open(&self) -> Table<Run> {
        Table::new(self.cx.raw_map(OPEN_RUN_MAP))
    }

    fn others(&self) -> Table<Run> {
        Table::new(self.cx.raw_map(RUNS_MAP))
    }

    fn queue(&self) -> Table<QueuedRun> {
        Table::new(self.cx.raw_map(QUEUE_MAP))
    }

    fn failed(&self) -> Table<()> {
        Table::new(self.cx.raw_map(FAILED_MAP))
    }
}

/// Names a run in an error.
pub(crate) fn describe(run: &Run) -> String {
    format!("run {:?} of workflow {}", run.id, run.workflow)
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
