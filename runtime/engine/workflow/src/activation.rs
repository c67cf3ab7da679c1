//! An activation: what a run's function needs for one call, from its top to its first unfinished wait.

use tidings_core::worker_batches::entry_view::NameRange;
use tidings_types::layout::entries::EntryWrites;
use tidings_types::workflow::{Operation, Outcome, Record, Run, Signal, Value, Wait, token};

use crate::answers::Answered;
use crate::changes::Changes;
use crate::context::{Context, PageReader};
use crate::error::Result;
use crate::journal::{Journal, pages_from, read_value};
use crate::table::{SIGNALS, View, decode};
use crate::waits::record_of_wait;

/// What a record or a signal adds to a page besides its value.
const ITEM_OVERHEAD_BYTES: usize = 256;

/// An open run whose function must be called. It ends with [`finish`](Self::finish).
#[derive(Debug)]
pub struct Activation {
    /// Its `cancellation` includes a pending one.
    pub(crate) run: Run,
    pub(crate) trigger: Trigger,
    /// What routing has changed.
    pub(crate) changes: Changes,
}

/// What the waking event offers to the run's waits.
#[derive(Debug)]
pub(crate) enum Trigger {
    Nothing,
    Timer { due_ms: u64 },
    Signal { signal: Box<Signal>, is_bufferable: bool },
    Answers(Box<Answered>),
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

/// The signals that an activation's run may receive.
#[derive(Debug)]
pub struct Candidates {
    run_token: String,
    has_buffer: bool,
    /// The handled event, if it is a signal.
    handled: Option<Signal>,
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
    pub(crate) fn of(signal: Signal, is_bufferable: bool) -> Self {
        Self::Signal { signal: Box::new(signal), is_bufferable }
    }

    pub(crate) fn signal(&self) -> Option<&Signal> {
        if let Self::Signal { signal, .. } = self { Some(signal) } else { None }
    }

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

    /// Whether this is an awaited `receive` that times out unless a signal matches.
    pub fn has_timed_out(&self, wait: &Wait) -> bool {
        wait.kind == Operation::Receive && self.is_due(wait)
    }

    /// The function's argument, as JSON.
    ///
    /// # Errors
    /// If a read fails.
    pub async fn input(&self, cx: Context<'_>) -> Result<String> {
        read_value(self.view(cx), &self.run, self.run.input.clone()).await
    }

    /// The finished operations, oldest first, with inline values. They include the sleeps and the ask that end now.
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
                items.extend(self.ended_waits(cx).await?);
                return Ok(Page { items, next: None });
            }
            place = RecordPlace { page: place.page + 1, idx: 0 };
        }
    }

    pub fn candidates(&self) -> Candidates {
        Candidates {
            run_token: token(&self.run.id),
            has_buffer: !self.trigger.hides_buffer(),
            handled: self.trigger.signal().cloned(),
        }
    }

    /// The records of the waits that end without the function.
    pub(crate) async fn ended_waits(&self, cx: Context<'_>) -> Result<Vec<Record>> {
        let mut records = self.overdue_losers(cx).await?;
        for wait in self.run.awaited() {
            if wait.kind == Operation::Sleep && self.is_due(wait) {
                records.push(record_of_wait(cx, wait, Outcome::Succeeded));
            }
        }
        if let Trigger::Answers(answered) = &self.trigger {
            records.push(answered.record(cx, &self.run).await?);
        }
        Ok(records)
    }

    /// A sleep that has lost a `select` has no timer, so it ends once the run has seen a later time of the cluster. That
    /// time must be the same in every attempt, and must not come from a publisher's clock.
    async fn overdue_losers(&self, cx: Context<'_>) -> Result<Vec<Record>> {
        let event_ms = match self.trigger {
            Trigger::Timer { due_ms } => due_ms,
            Trigger::Answers(_) => cx.event.time_ms,
            Trigger::Nothing | Trigger::Signal { .. } => 0,
        };
        let now_ms = self.run.awaited().map(|wait| wait.started_ms).fold(event_ms, u64::max);
        let mut records = Vec::new();
        if self.run.loser_due_ms.is_none_or(|due_ms| due_ms > now_ms) {
            return Ok(records);
        }
        for wait in Journal::read(self.view(cx), &self.run).await?.losers.into_values() {
            if wait.kind == Operation::Sleep
                && let Some(until_ms) = wait.until_ms.filter(|&until_ms| until_ms <= now_ms)
                && self.run.awaited().all(|awaited| awaited.name != wait.name)
            {
                let duration_ms = until_ms.saturating_sub(wait.started_ms);
                records
                    .push(Record { duration_ms, ..record_of_wait(cx, &wait, Outcome::Succeeded) });
            }
        }
        Ok(records)
    }

    /// Whether the event is the timer of this wait's deadline.
    fn is_due(&self, wait: &Wait) -> bool {
        matches!((&self.trigger, wait.until_ms), (Trigger::Timer { due_ms }, Some(until_ms)) if *due_ms >= until_ms)
    }

    fn view<'a>(&'a self, cx: Context<'a>) -> View<'a> {
        View { reader: cx.reader, writes: &self.changes.entries }
    }
}

impl Candidates {
    /// The signals from this place on, oldest first.
    ///
    /// # Errors
    /// If a read fails.
    pub async fn page(
        &self,
        reader: &dyn PageReader,
        from: SignalPlace,
        n_bytes_wanted: usize,
    ) -> Result<Page<Candidate, SignalPlace>> {
        let mut items = Vec::new();
        if let SignalPlace::Buffered(from) = from
            && self.has_buffer
        {
            let no_writes = EntryWrites::default();
            let mut n_bytes = 0;
            let mut buffer = SIGNALS.cursor_in(NameRange { from: Some(from), ..NameRange::ALL });
            while let Some((name, entry)) = buffer.next_under(reader, &no_writes).await? {
                let signal: Signal = decode(&name, &entry)?;
                let place = SignalPlace::Buffered(name);
                if n_bytes >= n_bytes_wanted {
                    return Ok(Page { items, next: Some(place) });
                }
                if is_for(&self.run_token, &signal) {
                    n_bytes += signal.json.len() + ITEM_OVERHEAD_BYTES;
                    items.push(Candidate { place, signal });
                }
            }
        }
        items.extend(
            self.handled.clone().map(|signal| Candidate { place: SignalPlace::Event, signal }),
        );
        Ok(Page { items, next: None })
    }
}

/// Whether a buffered signal is addressed to this run, or to none.
pub(crate) fn is_for(run_token: &str, signal: &Signal) -> bool {
    signal.run.as_ref().is_none_or(|target| target == run_token)
}
