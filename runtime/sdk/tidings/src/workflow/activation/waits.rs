//! Sleeps, receives and asks: each replays its record, finishes now, or suspends the run.

use std::mem;
use std::time::Duration;

use futures_util::future::join_all;
use tidings_actors::cluster::{BoxFuture, CancelError, CancelTarget};
use tidings_types::seam::millis;
use tidings_types::workflow::{
    AskResult, Operation, Outcome, Record, SIGNALS_MAX, Signal, WAKE_TIMER, Wait, token,
};

use super::{Activation, Ending, unfit};
use crate::answers::NoAnswer;
use crate::codec::DecodeError;
use crate::cx::Cx;
use crate::event::EventType;
use crate::failure::{Failure, Handled};
use crate::outgoing::Outgoing;
use crate::workflow::ask_result::outcome_of;
use crate::workflow::journal::{new_record, value_of};
use crate::workflow::routing::Trigger;
use crate::workflow::spec::has_version;
use crate::workflow::table::json_text;

/// The signals that one activation receives. A run then commits, so that a full buffer exceeds no limit of an event.
const RECEIVED_MAX: usize = 32;
/// The children that are cancelled at the same time.
const FORWARDED_MAX: usize = 16;
/// The latest deadline, which every language can represent.
const DEADLINE_MS_MAX: u64 = 99_999_999_999_999;

/// Selects the signals that a `receive` takes.
pub(crate) struct SignalFilter<'a> {
    pub(crate) types: Vec<EventType>,
    pub(crate) accepts: &'a (dyn Fn(&Signal) -> Result<bool, DecodeError> + Sync),
}

/// When a `receive` gives up.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Deadline {
    After(Duration),
    /// It also rules out the signals that were sent later.
    At {
        time_ms: u64,
    },
}

/// An ask without its request type.
pub(crate) struct NewAsk {
    pub(crate) name: String,
    pub(crate) service: String,
    pub(crate) requests: Vec<Box<dyn Outgoing + Send>>,
    pub(crate) timeout: Duration,
}

/// A wait without a record.
struct Unfinished {
    wait: Wait,
    /// Whether the run was suspended here, so that the waking event may finish it.
    was_open: bool,
}

/// A signal that a `receive` accepts.
struct Match {
    signal: Signal,
    /// Its name in the buffer; `None` for the waking event.
    place: Option<String>,
}

// The boxes keep this code out of users' crates.
impl Activation {
    pub(crate) fn sleep(&mut self, name: &str, until_ms: u64) -> Handled<Record> {
        self.replay().is_shielded = false;
        if let Some(record) = self.enter(name, Operation::Sleep)? {
            return Ok(record);
        }
        let unfinished = self.reach(name, Operation::Sleep, Some(until_ms))?;
        self.wait_for_timer(unfinished, Outcome::Succeeded)
    }

    pub(crate) fn receive<'a>(
        &'a mut self,
        name: &'a str,
        filter: SignalFilter<'a>,
        deadline: Option<Deadline>,
    ) -> BoxFuture<'a, Handled<Record>> {
        Box::pin(async move {
            self.replay().is_shielded = false;
            if let Some(record) = self.enter(name, Operation::Receive)? {
                return Ok(record);
            }
            let spec = self.store.spec_of(&self.run)?;
            if let Some(unknown) = filter.types.iter().find(|it| spec.signal(it.name).is_none()) {
                return Err(Failure::unstorable(format!(
                    "{name:?} waits for {}, which the workflow does not declare; add it with `.receives::<Type>()`",
                    unknown.name
                )));
            }
            let until_ms = deadline.map(|deadline| match deadline {
                Deadline::After(timeout) => self.deadline_ms(timeout),
                Deadline::At { time_ms } => time_ms,
            });
            let mut unfinished = self.reach(name, Operation::Receive, until_ms)?;
            unfinished.wait.types = filter.types.iter().map(|it| it.name.to_owned()).collect();
            let is_absolute = matches!(deadline, Some(Deadline::At { .. }));
            let sent_by_ms = unfinished.wait.until_ms.filter(|_| is_absolute).unwrap_or(u64::MAX);
            let found = self.find_signal(name, &filter, sent_by_ms).await?;
            // A signal that is not taken may still become a dead letter, so the run must not advance in its event.
            if unfinished.was_open
                && matches!(self.trigger, Trigger::Signal(_))
                && found.as_ref().is_none_or(|found| found.place.is_some())
            {
                if found.is_some() {
                    self.store.fire_by(WAKE_TIMER, self.store.now_ms());
                }
                let until_ms = unfinished.wait.until_ms;
                return Err(self.suspend_at(unfinished, until_ms));
            }
            let Some(found) = found else {
                return self.wait_for_timer(unfinished, Outcome::TimedOut);
            };
            if self.n_received >= RECEIVED_MAX {
                return Err(self.suspend_at(unfinished, Some(self.store.now_ms())));
            }
            Ok(self.take_signal(unfinished.wait, found))
        })
    }

    pub(crate) fn ask<'a>(&'a mut self, ask: &'a NewAsk) -> BoxFuture<'a, Handled<Record>> {
        Box::pin(async move {
            let name = &ask.name;
            let keys_hash = ask.keys_hash();
            if let Some(record) = self.enter(name, Operation::Ask)? {
                if record.input_hash.as_ref().is_some_and(|recorded| *recorded != keys_hash) {
                    return Err(ask.changed_requests());
                }
                return Ok(record);
            }
            if ask.requests.is_empty() && self.run.wait.as_ref().is_none_or(|it| it.name != *name) {
                return Ok(new_record(name.clone(), Operation::Ask, self.store.now_ms()));
            }
            let until_ms = self.deadline_ms(ask.timeout);
            let mut unfinished = self.reach(name, Operation::Ask, Some(until_ms))?;
            let started_ms = unfinished.wait.started_ms;
            let token =
                token(&format!("{}\n{name}\n{started_ms}\n{keys_hash}", self.replay().key_prefix));
            let must_cancel = self.replay().must_cancel();
            if !unfinished.was_open {
                if must_cancel {
                    return Ok(self.finish(self.record(unfinished.wait, Outcome::Cancelled)));
                }
                self.send(ask, token, &mut unfinished.wait)?;
            } else if unfinished.wait.token.as_ref() != Some(&token) {
                return Err(ask.changed_requests());
            } else if let Trigger::Answers(results) = &mut self.trigger {
                let results = mem::take(results);
                return Ok(self.take_answers(unfinished.wait, keys_hash, &results));
            } else if must_cancel {
                // The ask stays open, so that a compensation never overlaps the work that it undoes.
                self.cancel_children(ask, &token, &unfinished.wait).await?;
            }
            Err(self.suspend_at(unfinished, None))
        })
    }

    pub(crate) fn deadline_ms(&self, delay: Duration) -> u64 {
        self.store.now_ms().saturating_add(millis(delay))
    }

    /// Returns the run's open wait with its original deadline, or begins a new wait.
    fn reach(&mut self, name: &str, kind: Operation, until_ms: Option<u64>) -> Handled<Unfinished> {
        if let Some(wait) = self.run.wait.take_if(|open| open.name == name) {
            self.replay().is_before_open_wait = false;
            return Ok(Unfinished { wait, was_open: true });
        }
        self.check_reached_open_wait(&format!("the new wait {name:?}"))?;
        let wait = Wait {
            name: name.to_owned(),
            kind,
            started_ms: self.store.now_ms(),
            until_ms: until_ms.map(|until_ms| until_ms.min(DEADLINE_MS_MAX)),
            types: Vec::new(),
            service: None,
            token: None,
        };
        Ok(Unfinished { wait, was_open: false })
    }

    /// Only the timer's event ends a wait, never a clock, so that all attempts agree.
    fn wait_for_timer(&mut self, unfinished: Unfinished, when_due: Outcome) -> Handled<Record> {
        let until_ms = unfinished.wait.until_ms;
        if unfinished.was_open
            && let Trigger::Timer { due_ms } = self.trigger
            && until_ms.is_some_and(|until_ms| due_ms >= until_ms)
        {
            return Ok(self.finish(self.record(unfinished.wait, when_due)));
        }
        if self.replay().must_cancel() {
            return Ok(self.finish(self.record(unfinished.wait, Outcome::Cancelled)));
        }
        Err(self.suspend_at(unfinished, until_ms))
    }

    fn suspend_at(&mut self, unfinished: Unfinished, wake_ms: Option<u64>) -> Failure {
        // An open wait's timer may have fired already. Replacing it would let later signals overtake the timeout.
        if !unfinished.was_open || self.store.timer_due_ms(WAKE_TIMER).is_none() {
            let now_ms = self.store.now_ms();
            self.store.set_timer(WAKE_TIMER, wake_ms.map(|wake_ms| wake_ms.max(now_ms)));
        }
        self.run.wait = Some(unfinished.wait);
        self.suspend(Ending::Waiting)
    }

    fn record(&self, wait: Wait, outcome: Outcome) -> Record {
        let duration_ms = self.store.now_ms().saturating_sub(wait.started_ms);
        Record { outcome, duration_ms, ..new_record(wait.name, wait.kind, wait.started_ms) }
    }

    fn finish(&mut self, record: Record) -> Record {
        self.finished.push(record.clone());
        record
    }

    /// Finds the oldest matching signal.
    async fn find_signal(
        &self,
        name: &str,
        filter: &SignalFilter<'_>,
        sent_by_ms: u64,
    ) -> Handled<Option<Match>> {
        let run_token = token(&self.run.id);
        let is_match = |signal: &Signal| -> Handled<bool> {
            Ok(signal.run.as_ref().is_none_or(|target| *target == run_token)
                && signal.arrived_ms <= sent_by_ms
                && filter.types.iter().any(|&it| has_version(it, &signal.event_type))
                && (filter.accepts)(signal).map_err(|error| unfit(name, &error.reason))?)
        };
        let mut buffered = self.store.signals().cursor();
        while let Some((place, signal)) = buffered.next().await? {
            if is_match(&signal)? {
                return Ok(Some(Match { signal, place: Some(place) }));
            }
        }
        match &self.trigger {
            Trigger::Signal(signal) if is_match(signal)? => {
                Ok(Some(Match { signal: Signal::clone(signal), place: None }))
            }
            _ => Ok(None),
        }
    }

    fn take_signal(&mut self, wait: Wait, Match { signal, place }: Match) -> Record {
        match place {
            Some(place) => self.store.signals().remove(place),
            None => self.trigger = Trigger::Nothing,
        }
        self.n_received += 1;
        self.run.signal_tickets.extend(signal.ticket.clone());
        if self.run.signal_tickets.len() as u64 > SIGNALS_MAX {
            let oldest = self.run.signal_tickets.remove(0);
            self.store.fail(&oldest, "the run received this signal, but has not replied to it");
        }
        self.finish(Record {
            value: value_of(signal.json.as_bytes()),
            event_type: Some(signal.event_type),
            ticket: signal.ticket,
            ..self.record(wait, Outcome::Succeeded)
        })
    }

    fn send(&mut self, ask: &NewAsk, token: String, wait: &mut Wait) -> Handled {
        let event_type = ask.requests.first().expect("an empty ask is not sent").event_type().name;
        let mut specs = self.store.specs.iter();
        if ask.service == self.store.cx.service()
            && specs.any(|spec| spec.starts_with(event_type) || spec.signal(event_type).is_some())
            && ask.keys().contains(&self.key)
        {
            return Err(Failure::unstorable(format!(
                "{:?} asks a workflow of the run's own service and key, which would deadlock; give the child \
                 another key",
                ask.name
            )));
        }
        let Cx { emitted, metadata, context, .. } = self.store.event_cx();
        emitted.ask_for_workflow(
            &ask.service,
            &ask.requests,
            ask.timeout,
            &token,
            metadata,
            context,
        );
        wait.types = vec![event_type.to_owned()];
        wait.service = Some(ask.service.clone());
        wait.token = Some(token);
        Ok(())
    }

    fn take_answers(&mut self, wait: Wait, keys_hash: String, results: &[AskResult]) -> Record {
        let failures: Vec<_> = results.iter().filter_map(|it| outcome_of(it).err()).collect();
        // Only a stored cancellation counts, because an earlier attempt may not have seen a pending one.
        let is_cancelling = self.run.cancellation.is_some() && self.replay().must_cancel();
        let outcome = if failures.is_empty() {
            Outcome::Succeeded
        } else if is_cancelling && failures.contains(&NoAnswer::Cancelled) {
            Outcome::Cancelled
        } else {
            Outcome::Failed
        };
        let value = value_of(json_text(&results).as_bytes());
        self.finish(Record { value, input_hash: Some(keys_hash), ..self.record(wait, outcome) })
    }

    async fn cancel_children(&self, ask: &NewAsk, token: &str, wait: &Wait) -> Handled {
        let service = wait.service.as_ref().unwrap_or(&ask.service);
        let mut keys = ask.keys();
        keys.sort_unstable();
        keys.dedup();
        for keys in keys.chunks(FORWARDED_MAX) {
            let mut cancelling = Vec::new();
            for key in keys {
                let target = CancelTarget::Parent { key: key.clone(), token: token.to_owned() };
                cancelling.push(self.store.cx.publisher().cancel_except(service, target, None));
            }
            for cancelled in join_all(cancelling).await {
                match cancelled {
                    // A child that cannot be cancelled runs to its end.
                    Ok(_)
                    | Err(
                        CancelError::NotFound { .. }
                        | CancelError::Forbidden { .. }
                        | CancelError::NotCancellable { .. }
                        | CancelError::EmptyKey
                        | CancelError::AtBroker { .. }
                        | CancelError::TooManyPending { .. },
                    ) => {}
                    Err(outage) => return Err(Failure::unavailable(outage)),
                }
            }
        }
        Ok(())
    }
}

impl NewAsk {
    /// The rule error for a replay whose requests would get each other's replies.
    pub(crate) fn changed_requests(&self) -> Failure {
        Failure::unstorable(format!(
            "the ask {:?} was sent with other request keys, or in another order; sort the requests, create new keys \
             with `wf.uuid`, and guard a deploy's change with `patched`",
            self.name
        ))
    }

    fn keys_hash(&self) -> String {
        let mut hash = token(&self.keys().join("\n"));
        hash.truncate(16);
        hash
    }

    fn keys(&self) -> Vec<String> {
        let mut keys = Vec::new();
        for request in &self.requests {
            let mut key = String::new();
            request.write_key(&mut key);
            keys.push(key);
        }
        keys
    }
}
