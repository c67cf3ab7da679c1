//! A key's signal buffer, which holds the signals that no `receive` has taken yet.

use tidings_types::layout::headers;
use tidings_types::workflow::{
    MOVED_SIGNALS_BYTES_MAX, RUN_HEADER, Run, RunState, SIGNAL_BYTES_MAX, SIGNALS_MAX,
    SIGNALS_TIMER, Signal, UNRECEIVED_PREFIX, token,
};

use crate::changes::{ExpiredSignal, SLICE_BYTES};
use crate::error::{EngineError, Result, unreadable};
use crate::journal::Journal;
use crate::runs::{Runs, StartEvent};
use crate::table::{COUNTS, SIGNALS, decode, json_text};

/// Events of one key can share a transaction, so they take turns among this many entries to count their dropped signals.
const COUNT_ENTRIES: u64 = 251;
/// Bounds what an expired signal adds to an ack besides its payload.
const EXPIRED_OVERHEAD_BYTES: usize = 5 << 10;

/// What becomes of a buffered signal when its key's open run ends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Stay,
    /// It becomes a leftover for the queued runs.
    PassOn,
    /// It starts the next run.
    Start,
    Drop,
}

impl Runs<'_> {
    /// Buffers the handled signal for `run`, or for a run that has yet to start.
    pub(crate) async fn buffer(&mut self, signal: &Signal, run: Option<&Run>) -> Result {
        if let Some(reason) = self.why_unbufferable(signal, run).await? {
            return Err(EngineError::DeadLetter(reason));
        }
        if let Some(expires_ms) = signal.expires_ms {
            self.fire_by(SIGNALS_TIMER, expires_ms);
        }
        let place = SIGNALS.next_name(self.view()).await?;
        self.store_signal(place, signal);
        Ok(())
    }

    /// Whether a signal with this one's ID is buffered, or was received by its `run`.
    pub(crate) async fn is_duplicate(&self, signal: &Signal, run: Option<&Run>) -> Result<bool> {
        let hash = signal.hash();
        if let Some(run) = run
            && (run.earlier_signals.contains(&hash)
                || Journal::read(self.view(), run).await?.signals.contains(&hash))
        {
            return Ok(true);
        }
        let id = json_text(&signal.id);
        let mut buffer = SIGNALS.cursor();
        while let Some((place, entry)) = buffer.next_entry(self.view()).await? {
            // Searching is much cheaper than decoding.
            if str::from_utf8(&entry.json).is_ok_and(|json| json.contains(&id)) {
                let other: Signal = decode(&place, &entry)?;
                if other.hash() == hash && other.run == signal.run {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Skips the handled signal, and counts it for operators.
    pub(crate) fn drop_late(&mut self, signal: &Signal, cause: &str) {
        let reason = format!("the signal arrived too late: {cause}");
        match &signal.ticket {
            Some(ticket) => self.fail(ticket, &reason),
            None => self.changes.skip_reason = Some(reason),
        }
        self.count_unreceived();
    }

    pub(crate) async fn why_unbufferable(
        &self,
        signal: &Signal,
        run: Option<&Run>,
    ) -> Result<Option<String>> {
        let receiver =
            || run.map_or_else(|| "a run that has not started".to_owned(), Run::to_string);
        let n_bytes = json_text(signal).len();
        if n_bytes > SIGNAL_BYTES_MAX {
            return Ok(Some(format!(
                "the signal for {} has {n_bytes} bytes, and a buffered signal may have {SIGNAL_BYTES_MAX}; \
                 redrive it once the run is waiting for it",
                receiver()
            )));
        }
        if SIGNALS.n_stored(self.view()).await? >= SIGNALS_MAX {
            return Ok(Some(format!(
                "the signal buffer of {} is full, with {SIGNALS_MAX} signals; redrive this signal once the run \
                 has received some",
                receiver()
            )));
        }
        Ok(None)
    }

    /// Decides what becomes of the signals that the open run leaves at its end, including the `handled` one. Returns the
    /// run that one of them starts.
    pub(super) async fn pass_signals_on(
        &mut self,
        run: &mut Run,
        queued: Option<&Run>,
        mut handled: Option<Signal>,
    ) -> Result<Option<Run>> {
        let mut started = None;
        let mut n_moved_bytes = 0;
        let mut buffer = SIGNALS.cursor();
        loop {
            let (place, mut signal) = match buffer.next(self.view()).await? {
                Some((place, signal)) => (Some(place), signal),
                None => match handled.take() {
                    Some(signal) => (None, signal),
                    None => return Ok(started),
                },
            };
            let mut fate = self.fate_of(&signal, run, queued);
            if fate == Fate::Start && started.is_some() {
                fate = Fate::Stay;
            }
            // The handled signal has yet to be stored.
            if fate == Fate::PassOn || (fate == Fate::Stay && place.is_none()) {
                n_moved_bytes += json_text(&signal).len();
                if n_moved_bytes > MOVED_SIGNALS_BYTES_MAX {
                    fate = Fate::Drop;
                }
            }
            if fate == Fate::PassOn {
                signal.left_ms = Some(self.cx.now_ms);
                signal.expires_ms = None;
            }
            match (fate, place) {
                (Fate::Stay, Some(_)) => {}
                (Fate::Drop, place) => self.drop_unreceived(run, place, &signal),
                (Fate::Start, place) => {
                    self.remove_signal(place);
                    started = self.run_of(signal);
                }
                (Fate::PassOn, Some(place)) => self.store_signal(place, &signal),
                (Fate::Stay | Fate::PassOn, None) => {
                    let place = SIGNALS.next_name(self.view()).await?;
                    self.store_signal(place, &signal);
                }
            }
        }
    }

    fn fate_of(&self, signal: &Signal, ended: &Run, queued: Option<&Run>) -> Fate {
        if let Some(target) = &signal.run {
            return if *target == token(&ended.id) { Fate::Drop } else { Fate::Stay };
        }
        if signal.expires_ms.is_some() && !self.may_receive(ended, signal) {
            return Fate::Stay;
        }
        if signal.start.is_some() {
            return if ended.state == RunState::Cancelled { Fate::Drop } else { Fate::Start };
        }
        match (queued, signal.left_ms) {
            (Some(_), None) => Fate::PassOn,
            (Some(next), Some(left_ms)) if next.started_ms <= left_ms => Fate::Stay,
            _ => Fate::Drop,
        }
    }

    /// The run that a signal starts, if its type is a start type.
    fn run_of(&self, signal: Signal) -> Option<Run> {
        let Signal { topic, id, event_type: kind, json, ticket, start, .. } = signal;
        let run = self.new_run(StartEvent { topic, id, kind, json, starter: start? });
        Some(Run { tickets: Vec::from_iter(ticket), ..run })
    }

    /// Drops the signals that were addressed to a queued run which has been cancelled.
    pub(super) async fn drop_addressed(&mut self, run: &mut Run) -> Result {
        let run_token = Some(token(&run.id));
        let mut buffer = SIGNALS.cursor();
        while let Some((place, signal)) = buffer.next(self.view()).await? {
            if signal.run == run_token {
                self.drop_unreceived(run, Some(place), &signal);
            }
        }
        Ok(())
    }

    fn drop_unreceived(&mut self, run: &mut Run, place: Option<String>, signal: &Signal) {
        self.remove_signal(place);
        if let Some(ticket) = &signal.ticket {
            self.fail(ticket, "the run finished without receiving this signal");
        }
        *run.n_unreceived.get_or_insert(0) += 1;
        self.count_unreceived();
    }

    fn count_unreceived(&mut self) {
        self.changes.n_unreceived += 1;
        let name = format!("{UNRECEIVED_PREFIX}{}", self.cx.position.offset.get() % COUNT_ENTRIES);
        COUNTS.insert(&mut self.changes.entries, name, &self.changes.n_unreceived);
    }

    fn remove_signal(&mut self, place: Option<String>) {
        if let Some(place) = place {
            SIGNALS.remove(&mut self.changes.entries, place);
        }
    }

    fn store_signal(&mut self, place: String, signal: &Signal) {
        let is_passed_on = signal.left_ms.is_some() || signal.start.is_some();
        SIGNALS.insert_versioned(&mut self.changes.entries, place, signal, is_passed_on);
    }

    /// Dead-letters the early signals whose run has not started in time.
    pub(crate) async fn expire_signals(&mut self, now_ms: u64) -> Result {
        let open = self.open_run().await?;
        let mut n_bytes = 0;
        let mut signals = SIGNALS.cursor();
        while let Some((place, mut signal)) = signals.next(self.view()).await? {
            let Some(expires_ms) = signal.expires_ms.take() else { continue };
            if expires_ms > now_ms || n_bytes >= SLICE_BYTES {
                self.fire_by(SIGNALS_TIMER, expires_ms.max(now_ms));
                break;
            }
            n_bytes += json_text(&signal).len() + EXPIRED_OVERHEAD_BYTES;
            if self.has_run(&signal, open.as_ref()).await? {
                SIGNALS.insert(&mut self.changes.entries, place, &signal);
            } else {
                SIGNALS.remove(&mut self.changes.entries, place);
                self.dead_letter(signal)?;
            }
        }
        Ok(())
    }

    async fn has_run(&self, signal: &Signal, open: Option<&Run>) -> Result<bool> {
        if let Some(open) = open
            && signal.run.as_ref().is_none_or(|target| *target == token(&open.id))
        {
            return Ok(self.may_receive(open, signal));
        }
        let Some(target) = &signal.run else { return Ok(false) };
        Ok(self.other_run(target).await?.is_some_and(|run| run.state == RunState::Queued))
    }

    /// Whether the run's workflow declares the signal's type, or is unknown. Failing for a missing workflow would block
    /// the timer that terminates its run.
    fn may_receive(&self, run: &Run, signal: &Signal) -> bool {
        self.cx.find_spec(&run.workflow).is_none_or(|spec| spec.receives(&signal.event_type))
    }

    fn dead_letter(&mut self, signal: Signal) -> Result {
        let error = format!(
            "no run started within an hour of this signal from the topic {}; start the run, and then redrive the signal",
            signal.topic
        );
        if let Some(ticket) = &signal.ticket {
            self.fail(ticket, &error);
        }
        let headers = headers::encode(signal.run.iter().map(|run| (RUN_HEADER, run.as_str())))
            .map_err(|error| unreadable(&signal.id, error))?;
        self.changes.dead_letters.push(ExpiredSignal { error, signal, headers });
        Ok(())
    }
}
