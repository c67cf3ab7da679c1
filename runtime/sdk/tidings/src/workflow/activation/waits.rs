//! Sleeps, receives and asks: each replays its record, finishes now, or suspends the run.

use std::mem;

use tidings_actors::cluster::BoxFuture;
use tidings_types::seam::millis;
use tidings_types::workflow::{Operation, Outcome, Record, Signal, Value, Wait, keys_hash};
use tidings_workflow::{Candidate, Finished, NewWait, WaitEnd};

use super::{Activation, Ending, unfit};
use crate::codec::DecodeError;
use crate::event::EventType;
use crate::failure::Handled;
use crate::workflow::new_ask::NewAsk;
use crate::workflow::spec::has_version;

/// The signals that one activation receives. A run then commits, so that a full buffer exceeds no limit of an event.
const RECEIVED_MAX: usize = 32;
/// The size of the signals that a `receive` reads at once.
const SIGNAL_PAGE_BYTES: usize = 256 << 10;

/// Selects the signals that a `receive` takes.
pub(crate) struct SignalFilter<'a> {
    pub(crate) types: Vec<EventType>,
    pub(crate) accepts: &'a (dyn Fn(&Signal) -> Result<bool, DecodeError> + Sync),
}

// The boxes keep this code out of users' crates.
impl Activation {
    pub(crate) fn sleep(&mut self, name: &str, end: WaitEnd) -> Handled<Record> {
        self.replay().is_shielded = false;
        if let Some(record) = self.enter(name, Operation::Sleep)? {
            self.take_open_wait(name);
            return Ok(record);
        }
        self.reach(name)?;
        self.cancel_or_suspend(new_wait(name, Operation::Sleep, Some(end)))
    }

    /// An `end` at a fixed time also rules out the signals that were sent later.
    pub(crate) fn receive<'a>(
        &'a mut self,
        name: &'a str,
        filter: SignalFilter<'a>,
        end: Option<WaitEnd>,
    ) -> BoxFuture<'a, Handled<Record>> {
        Box::pin(async move {
            self.replay().is_shielded = false;
            if let Some(record) = self.enter(name, Operation::Receive)? {
                return Ok(record);
            }
            let open = self.reach(name)?;
            let sent_by_ms = match (end, &open) {
                (Some(WaitEnd::At { .. }), Some(open)) => open.until_ms.unwrap_or(u64::MAX),
                (Some(WaitEnd::At { time_ms }), None) => time_ms,
                _ => u64::MAX,
            };
            let mut wait = new_wait(name, Operation::Receive, end);
            wait.types = filter.types.iter().map(|kind| kind.name.to_owned()).collect();
            match self.find_signal(name, &filter, sent_by_ms).await? {
                Some(idx) if self.n_received < RECEIVED_MAX => Ok(self.take_signal(name, idx)),
                Some(_) => Err(self.suspend(Ending::Waiting(NewWait { is_ready: true, ..wait }))),
                None if open.is_some() && self.engine.has_timed_out() => {
                    self.finished.push(Finished::TimedOut { name: wait.name });
                    Ok(self.new_record(name, Operation::Receive, Outcome::TimedOut))
                }
                None => self.cancel_or_suspend(wait),
            }
        })
    }

    /// If the run is suspended, it takes the requests out of `ask`.
    pub(crate) fn ask(&mut self, ask: &mut NewAsk) -> Handled<Record> {
        let name = ask.name.clone();
        let keys = ask.keys();
        if let Some(record) = self.enter(&name, Operation::Ask)? {
            if record.input_hash.as_ref().is_some_and(|recorded| *recorded != keys_hash(&keys)) {
                return Err(ask.changed_requests());
            }
            self.take_open_wait(&name);
            return Ok(record);
        }
        if keys.is_empty() && self.open_wait.as_ref().is_none_or(|open| open.name != name) {
            return Ok(self.new_record(&name, Operation::Ask, Outcome::Succeeded));
        }
        let was_open = self.reach(&name)?.is_some();
        let end = WaitEnd::After { delay_ms: millis(ask.timeout) };
        let first_type = ask.requests.first().map(|request| request.event_type().name.to_owned());
        let wait = NewWait {
            types: first_type.into_iter().collect(),
            service: Some(ask.service.clone()),
            keys,
            cancels_requests: self.replay().must_cancel(),
            ..new_wait(&name, Operation::Ask, Some(end))
        };
        if was_open {
            return Err(self.suspend(Ending::Waiting(wait)));
        }
        if !wait.cancels_requests {
            let requests = mem::take(&mut ask.requests);
            let service = ask.service.clone();
            *self.new_ask.get_mut() =
                Some(NewAsk { name, service, requests, timeout: ask.timeout });
        }
        self.cancel_or_suspend(wait)
    }

    /// Notes that the function has reached the run's open wait, if that has this name.
    fn take_open_wait(&mut self, name: &str) -> Option<Wait> {
        let open = self.open_wait.take_if(|open| open.name == name)?;
        self.replay().is_before_open_wait = false;
        Some(open)
    }

    /// Begins a wait without a record. Returns the open wait, or `None` for a new one.
    fn reach(&mut self, name: &str) -> Handled<Option<Wait>> {
        let open = self.take_open_wait(name);
        self.check_reached_open_wait(&format!("the new wait {name:?}"))?;
        Ok(open)
    }

    fn cancel_or_suspend(&mut self, wait: NewWait) -> Handled<Record> {
        if !self.replay().must_cancel() {
            return Err(self.suspend(Ending::Waiting(wait)));
        }
        let record = self.new_record(&wait.name, wait.kind, Outcome::Cancelled);
        self.finished.push(Finished::Cancelled { name: wait.name, kind: wait.kind });
        Ok(record)
    }

    /// Finds the oldest matching signal, and returns its index among those that were read.
    async fn find_signal(
        &mut self,
        name: &str,
        filter: &SignalFilter<'_>,
        sent_by_ms: u64,
    ) -> Handled<Option<usize>> {
        let mut n_checked = 0;
        loop {
            for (idx, Candidate { signal, .. }) in self.signals.iter().enumerate().skip(n_checked) {
                if signal.arrived_ms <= sent_by_ms
                    && filter.types.iter().any(|&kind| has_version(kind, &signal.event_type))
                    && (filter.accepts)(signal).map_err(|error| unfit(name, &error.reason))?
                {
                    return Ok(Some(idx));
                }
            }
            n_checked = self.signals.len();
            let Some(from) = self.next_signals.clone() else { return Ok(None) };
            let page = self.engine.signals(self.host.context(), from, SIGNAL_PAGE_BYTES).await;
            let mut page = page.map_err(|error| self.host.fail(error))?;
            self.signals.append(&mut page.items);
            self.next_signals = page.next;
        }
    }

    fn take_signal(&mut self, name: &str, idx: usize) -> Record {
        let Candidate { place, signal } = self.signals.remove(idx);
        self.n_received += 1;
        self.finished.push(Finished::Received { name: name.to_owned(), signal: place });
        Record {
            value: Value::of_json(signal.json),
            event_type: Some(signal.event_type),
            ticket: signal.ticket,
            ..self.new_record(name, Operation::Receive, Outcome::Succeeded)
        }
    }
}

fn new_wait(name: &str, kind: Operation, end: Option<WaitEnd>) -> NewWait {
    NewWait {
        name: name.to_owned(),
        kind,
        end,
        types: Vec::new(),
        is_ready: false,
        service: None,
        keys: Vec::new(),
        cancels_requests: false,
    }
}
