//! A key's signal buffer, which holds the signals that no `receive` has taken yet.

use tidings_types::event::NewEvent;
use tidings_types::layout::headers;
use tidings_types::workflow::{
    RUN_HEADER, Run, RunState, SIGNAL_BYTES_MAX, SIGNALS_MAP, SIGNALS_MAX, SIGNALS_TIMER, Signal,
    token,
};

use super::{RunStore, SLICE_BYTES, describe};
use crate::failure::{Failure, Handled};
use crate::workflow::table::{Table, json_text};

/// Bounds what an expired signal adds to an ack besides its payload.
const EXPIRED_OVERHEAD_BYTES: usize = 5 << 10;

impl RunStore {
    pub(crate) fn signals(&self) -> Table<Signal> {
        Table::new(self.cx.raw_map(SIGNALS_MAP))
    }

    /// Buffers the handled signal for `run`, or for a run that has yet to start.
    pub(crate) async fn buffer(&mut self, signal: &Signal, run: Option<&Run>) -> Handled {
        let receiver = || run.map_or_else(|| "a run that has not started".to_owned(), describe);
        let n_bytes = json_text(signal).len();
        if n_bytes > SIGNAL_BYTES_MAX {
            return Err(Failure::fatal(format!(
                "the signal for {} has {n_bytes} bytes, and a buffered signal may have {SIGNAL_BYTES_MAX}; \
                 redrive it once the run is waiting for it",
                receiver()
            )));
        }
        if self.signals().raw.len().await? >= SIGNALS_MAX {
            return Err(Failure::fatal(format!(
                "the signal buffer of {} is full, with {SIGNALS_MAX} signals; redrive this signal once the run \
                 has received some",
                receiver()
            )));
        }
        if let Some(expires_ms) = signal.expires_ms {
            self.fire_by(SIGNALS_TIMER, expires_ms);
        }
        self.signals().push(signal).await
    }

    /// Removes the signals that a finished run could have received, so that they never reach the next run.
    pub(super) async fn drop_signals(&mut self, run: &Run, was_open: bool) -> Handled {
        let run_token = token(&run.id);
        let mut signals = self.signals().cursor();
        while let Some((name, signal)) = signals.next().await? {
            let is_its_own = match &signal.run {
                Some(target) => *target == run_token,
                None if !was_open => false,
                None => signal.expires_ms.is_none() || self.receives(run, &signal).unwrap_or(true),
            };
            if is_its_own {
                self.signals().remove(name);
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
    pub(crate) async fn expire_signals(&mut self, now_ms: u64) -> Handled {
        let open = self.open_run().await?;
        let mut n_bytes = 0;
        let mut signals = self.signals().cursor();
        while let Some((name, mut signal)) = signals.next().await? {
            let Some(expires_ms) = signal.expires_ms.take() else { continue };
            if expires_ms > now_ms || n_bytes >= SLICE_BYTES {
                self.fire_by(SIGNALS_TIMER, expires_ms.max(now_ms));
                break;
            }
            n_bytes += json_text(&signal).len() + EXPIRED_OVERHEAD_BYTES;
            if self.has_run(&signal, open.as_ref()).await? {
                self.signals().insert(name, &signal);
            } else {
                self.signals().remove(name);
                self.dead_letter(&signal)?;
            }
        }
        Ok(())
    }

    async fn has_run(&self, signal: &Signal, open: Option<&Run>) -> Handled<bool> {
        if let Some(open) = open
            && signal.run.as_ref().is_none_or(|target| *target == token(&open.id))
        {
            // Failing for a missing workflow would block the timer that terminates its run.
            return Ok(self.receives(open, signal).unwrap_or(true));
        }
        let Some(target) = &signal.run else { return Ok(false) };
        Ok(self.other_run(target).await?.is_some_and(|run| run.state == RunState::Queued))
    }

    /// Whether the run's workflow has declared the signal's type.
    pub(crate) fn receives(&self, run: &Run, signal: &Signal) -> Handled<bool> {
        Ok(self.spec_of(run)?.signal(&signal.event_type).is_some())
    }

    fn dead_letter(&mut self, signal: &Signal) -> Handled {
        let error = format!(
            "no run started within an hour of this signal from the topic {}; start the run, and then redrive the signal",
            signal.topic
        );
        if let Some(ticket) = &signal.ticket {
            self.fail(ticket, &error);
        }
        let headers = headers::encode(signal.run.iter().map(|run| (RUN_HEADER, run.as_str())))?;
        let cx = self.event_cx();
        let event = NewEvent {
            id: &signal.id,
            kind: &signal.event_type,
            key: cx.metadata.key(),
            time_ms: signal.arrived_ms,
            headers: &headers,
            payload: signal.json.as_bytes(),
        };
        cx.emitted.dead_letter(cx.metadata.delivery.topic, &event, &error);
        Ok(())
    }
}
