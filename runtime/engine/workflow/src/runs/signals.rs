//! A key's signal buffer, which holds the signals that no `receive` has taken yet.

use tidings_types::layout::headers;
use tidings_types::workflow::{
    RUN_HEADER, Run, RunState, SIGNAL_BYTES_MAX, SIGNALS_MAX, SIGNALS_TIMER, Signal, token,
};

use crate::changes::{ExpiredSignal, SLICE_BYTES};
use crate::error::{EngineError, Result, unreadable};
use crate::runs::Runs;
use crate::table::{SIGNALS, json_text};

/// Bounds what an expired signal adds to an ack besides its payload.
const EXPIRED_OVERHEAD_BYTES: usize = 5 << 10;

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
        SIGNALS.insert(&mut self.changes.entries, place, signal);
        Ok(())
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

    /// Removes the signals that a finished run could have received, so that they never reach the next run.
    pub(super) async fn drop_signals(&mut self, run: &Run, was_open: bool) -> Result {
        let run_token = token(&run.id);
        let mut signals = SIGNALS.cursor();
        while let Some((place, signal)) = signals.next(self.view()).await? {
            let is_its_own = match &signal.run {
                Some(target) => *target == run_token,
                None if !was_open => false,
                None => signal.expires_ms.is_none() || self.may_receive(run, &signal),
            };
            if is_its_own {
                SIGNALS.remove(&mut self.changes.entries, place);
                self.fail_unreceived(&signal);
            }
        }
        Ok(())
    }

    pub(crate) fn fail_unreceived(&mut self, signal: &Signal) {
        if let Some(ticket) = &signal.ticket {
            self.fail(ticket, "the run finished without receiving this signal");
        }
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
