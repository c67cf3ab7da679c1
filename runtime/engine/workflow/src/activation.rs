//! An activation: what a run's function needs for one call, from its top to its first unfinished wait.

use std::mem;

use tidings_api::{AnswerInfo, AnswerOutcome};
use tidings_core::worker_batches::entry_view::NameRange;
use tidings_types::ask::{AnswersPage, AnswersQuery};
use tidings_types::workflow::{
    AskResult, Operation, Outcome, Record, Run, Signal, Value, Wait, keys_hash, token,
};

use crate::changes::Changes;
use crate::context::Context;
use crate::error::Result;
use crate::journal::{pages_from, read_value};
use crate::table::{SIGNALS, View, json_text};

/// What a record or a signal adds to a page besides its value.
const ITEM_OVERHEAD_BYTES: usize = 256;

/// An open run whose function must be called. It ends with [`finish`](Self::finish).
#[derive(Debug)]
pub struct Activation {
    /// Its `cancellation` includes a pending one.
    pub(crate) run: Run,
    pub(crate) trigger: Trigger,
    /// Whether the run had stored a cancellation, and not raised it.
    pub(crate) was_cancelling: bool,
    /// What routing has changed.
    pub(crate) changes: Changes,
}

/// What the waking event offers to the run's waits.
#[derive(Debug)]
pub(crate) enum Trigger {
    Nothing,
    Timer { due_ms: u64 },
    Signal { signal: Signal, is_bufferable: bool },
    Answers { ask: u64, first: AnswersPage },
}

/// Consecutive records or signals: at least one if any remain, and no more once they have the wanted size.
#[derive(Debug)]
pub struct Page<T, Place> {
    pub items: Vec<T>,
    /// Where the next page begins; `None` on the last page.
    pub next: Option<Place>,
}

/// A record's place in its journal. The default is the first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecordPlace {
    /// The tail counts as the last page.
    pub page: u64,
    pub idx: usize,
}

/// A signal that a `receive` may take.
#[derive(Clone, Debug)]
pub struct Candidate {
    pub place: SignalPlace,
    pub signal: Signal,
}

/// Where a signal is. The default is the start of the buffer.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SignalPlace {
    /// The name of its entry.
    Buffered(String),
    /// It is the handled event, which follows all buffered signals.
    Event,
}

impl Trigger {
    /// Whether the event is a signal that becomes a dead letter unless it is received, so no other may advance the run.
    pub(crate) const fn hides_buffer(&self) -> bool {
        matches!(self, Self::Signal { is_bufferable: false, .. })
    }
}

impl Default for SignalPlace {
    fn default() -> Self {
        Self::Buffered(String::new())
    }
}

impl Activation {
    /// The run, as of its last wait. Its values may be stored elsewhere.
    pub const fn run(&self) -> &Run {
        &self.run
    }

    /// Whether the open wait is a `receive` that times out unless a signal matches.
    pub fn has_timed_out(&self) -> bool {
        self.run.wait.as_ref().is_some_and(|wait| wait.kind == Operation::Receive) && self.is_due()
    }

    /// The function's argument, as JSON.
    ///
    /// # Errors
    /// If a read fails.
    pub async fn input(&self, cx: Context<'_>) -> Result<String> {
        read_value(self.view(cx), &self.run, self.run.input.clone()).await
    }

    /// The finished operations, oldest first, with inline values. They include an open sleep or ask that the event ends.
    ///
    /// # Errors
    /// If a read fails.
    pub async fn records(
        &self,
        cx: Context<'_>,
        mut place: RecordPlace,
        n_bytes_wanted: usize,
    ) -> Result<Page<Record, RecordPlace>> {
        let view = self.view(cx);
        let mut items = Vec::new();
        let mut n_bytes = 0;
        let mut pages = pages_from(&self.run, place.page);
        loop {
            let page = if self.run.has_journal { pages.next(view).await? } else { None };
            let is_tail = page.is_none();
            let records = page.map_or_else(|| self.run.tail.clone(), |(_, records)| records);
            for mut record in records.into_iter().skip(place.idx) {
                if let Some(value) = record.value.take() {
                    let json = read_value(view, &self.run, value).await?;
                    n_bytes += json.len();
                    record.value = Some(Value::Json(json));
                }
                items.push(record);
                place.idx += 1;
                n_bytes += ITEM_OVERHEAD_BYTES;
                if n_bytes >= n_bytes_wanted {
                    return Ok(Page { items, next: Some(place) });
                }
            }
            if is_tail {
                items.extend(self.ended_wait(cx).await?);
                return Ok(Page { items, next: None });
            }
            place = RecordPlace { page: place.page + 1, idx: 0 };
        }
    }

    /// The signals that the run may receive, oldest first.
    ///
    /// # Errors
    /// If a read fails.
    pub async fn signals(
        &self,
        cx: Context<'_>,
        from: SignalPlace,
        n_bytes_wanted: usize,
    ) -> Result<Page<Candidate, SignalPlace>> {
        let mut items = Vec::new();
        if let SignalPlace::Buffered(from) = from
            && !self.trigger.hides_buffer()
        {
            let mut n_bytes = 0;
            let mut buffer = SIGNALS.cursor_in(NameRange { from: Some(from), ..NameRange::ALL });
            while let Some((name, signal)) = buffer.next(self.view(cx)).await? {
                let place = SignalPlace::Buffered(name);
                if n_bytes >= n_bytes_wanted {
                    return Ok(Page { items, next: Some(place) });
                }
                if is_for(&self.run, &signal) {
                    n_bytes += signal.json.len() + ITEM_OVERHEAD_BYTES;
                    items.push(Candidate { place, signal });
                }
            }
        }
        if let Trigger::Signal { signal, .. } = &self.trigger {
            items.push(Candidate { place: SignalPlace::Event, signal: signal.clone() });
        }
        Ok(Page { items, next: None })
    }

    /// The record of the open sleep or ask, if the event ends it.
    pub(crate) async fn ended_wait(&self, cx: Context<'_>) -> Result<Option<Record>> {
        let Some(wait) = &self.run.wait else { return Ok(None) };
        match &self.trigger {
            Trigger::Answers { ask, first } => self.answered(cx, wait, *ask, first).await.map(Some),
            _ if wait.kind == Operation::Sleep && self.is_due() => {
                Ok(Some(record_of_wait(cx, wait, Outcome::Succeeded)))
            }
            _ => Ok(None),
        }
    }

    async fn answered(
        &self,
        cx: Context<'_>,
        wait: &Wait,
        ask: u64,
        first: &AnswersPage,
    ) -> Result<Record> {
        let mut results = Vec::new();
        let mut keys = Vec::new();
        let mut outcome = Outcome::Succeeded;
        let mut page = first.clone();
        loop {
            for item in mem::take(&mut page.items) {
                let answer = AnswerInfo::from(item);
                if answer.outcome == AnswerOutcome::Cancelled && self.was_cancelling {
                    outcome = Outcome::Cancelled;
                } else if answer.outcome != AnswerOutcome::Replied && outcome == Outcome::Succeeded
                {
                    outcome = Outcome::Failed;
                }
                keys.push(answer.key.unwrap_or_default());
                results.push(AskResult {
                    outcome: answer.outcome.to_string(),
                    reply: answer.reply.filter(|json| json.get() != "null"),
                    error: answer.error,
                });
            }
            let Some(from) = page.next else { break };
            page = cx.reader.answers(AnswersQuery { ask, late: None, from }).await?;
        }
        // An erasure or a schema may have changed the keys, and then a replay cannot check them.
        let hash = keys_hash(&keys);
        let has_own_keys = wait.token == Some(ask_token(&self.run, wait, &hash));
        Ok(Record {
            value: Some(Value::Json(json_text(&results))),
            input_hash: has_own_keys.then_some(hash),
            ..record_of_wait(cx, wait, outcome)
        })
    }

    /// Whether the event is the timer of the open wait's deadline.
    fn is_due(&self) -> bool {
        let until_ms = self.run.wait.as_ref().and_then(|wait| wait.until_ms);
        matches!((&self.trigger, until_ms), (Trigger::Timer { due_ms }, Some(until_ms)) if *due_ms >= until_ms)
    }

    fn view<'a>(&'a self, cx: Context<'a>) -> View<'a> {
        View { reader: cx.reader, writes: &self.changes.entries }
    }
}

/// Whether a buffered signal is addressed to this run, or to none.
pub(crate) fn is_for(run: &Run, signal: &Signal) -> bool {
    signal.run.as_ref().is_none_or(|target| *target == token(&run.id))
}

/// The record of an open wait that the handled event ends, however long its later steps are retried.
pub(crate) fn record_of_wait(cx: Context<'_>, wait: &Wait, outcome: Outcome) -> Record {
    Record {
        outcome,
        duration_ms: cx.now_ms.min(cx.event.time_ms).saturating_sub(wait.started_ms),
        ..Record::new(wait.name.clone(), wait.kind, wait.started_ms)
    }
}

/// The [token](Wait::token) of an ask whose requests' keys have this hash.
pub(crate) fn ask_token(run: &Run, wait: &Wait, keys_hash: &str) -> String {
    token(&format!("{}\n{}\n{}\n{keys_hash}", run.key_prefix(), wait.name, wait.started_ms))
}
