//! Records the activity of a node for its admin: attempts, pauses, incidents and syncs.
//!
//! The records are bounded and in memory. Attempts and pauses are known only while the node leads.

use std::time::Duration;

use parking_lot::Mutex;
use tidings_actors::telemetry::incidents::{IncidentKind, IncidentSink};
use tidings_api::AttemptOutcome;
use tidings_core::worker_batches::{Attempt, DeliveryResult, Outcomes};
use tidings_node::observer::Observer;
use tidings_node_core::{NodeNote, Notice, PauseReason};
use tidings_types::effect::{Effect, MissedTicket};
use tidings_types::event::NewEvent;
use tidings_types::id::{GroupId, NodeId, WorkerId};
use tidings_types::layout::acks::FailureClass;
use tidings_types::seam::Clock;
use tracing::{info, warn};

use crate::metrics::{AttemptMetrics, MissedTicketLabel, OutcomeLabel};
use crate::recorder::deliveries::{Deliveries, GroupRecord, Pause, PauseCause, operator_pause};
use crate::recorder::incidents::Incidents;
use crate::recorder::missed_tickets::{REASONS, reason_label};
use crate::recorder::recent_attempts::{AttemptRecord, RecentAttempts};
use crate::recorder::recent_durations::RecentDurations;

pub(crate) mod cycles;
pub(crate) mod deliveries;
pub(crate) mod emitted_duplicates;
pub(crate) mod incidents;
pub(crate) mod missed_tickets;
pub(crate) mod recent_attempts;
mod recent_durations;
pub(crate) mod recent_rate;
pub(crate) mod waiting_events;

/// The observer of a node. It exists before the node starts, so that it misses nothing, and is then
/// given to [`Admin::start`](crate::admin::Admin::start).
#[derive(Debug, Default)]
pub struct Recorder {
    pub(crate) deliveries: Mutex<Deliveries>,
    pub(crate) attempts: RecentAttempts,
    pub(crate) incidents: Incidents,
    /// The durations of recent syncs of the log.
    pub(crate) syncs: Mutex<RecentDurations>,
    pub(crate) metrics: AttemptMetrics,
}

impl IncidentSink for Recorder {
    fn incident(&self, at_ms: u64, kind: IncidentKind, group: Option<&str>, message: &str) {
        self.incidents.add(at_ms, kind, group, message);
    }

    fn crashed(&self, at_ms: u64, group: &str, message: &str, key_hashes: &[u64]) {
        self.incidents.add_quoting(at_ms, IncidentKind::Crash, Some(group), message, key_hashes);
    }
}

impl Observer for Recorder {
    fn note(&self, note: &NodeNote, clock: &dyn Clock, group_text: &dyn Fn(GroupId) -> String) {
        match note {
            NodeNote::Role { is_leader: false, .. } => self.deliveries.lock().leadership_lost(),
            NodeNote::Applied(effects) => {
                effects.iter().for_each(|effect| self.applied(effect, clock, group_text))
            }
            NodeNote::Delivery(Notice::Outcomes { group, member, worker, outcomes }) => {
                let attempts: Vec<_> = outcomes.attempts().collect();
                self.record_attempts(*group, *member, *worker, outcomes, &attempts, clock);
                let name = group_text(*group);
                self.count_attempts(&name, &attempts);
                self.deliveries.lock().of(*group).metric_label = name;
            }
            NodeNote::Delivery(Notice::Paused { group, reason }) => {
                self.paused(*group, &group_text(*group), reason, clock.wall_ms())
            }
            NodeNote::Delivery(Notice::Resumed { group, reason }) => {
                self.resumed(*group, &group_text(*group), reason, clock.wall_ms())
            }
            _ => {}
        }
    }

    fn relayed(&self, group: GroupId, event: &NewEvent<'_>, now: Duration) {
        self.deliveries.lock().of(group).cycles.note(event, now);
    }

    /// Forgets the recorded texts that may quote erased keys. The recent attempts and the names of ended steps stay,
    /// because they are shown only with their event.
    fn erased(&self, is_erased: &dyn Fn(u64) -> bool) {
        self.incidents.forget_error_texts(is_erased);
        for record in self.deliveries.lock().all() {
            record.cycles.forget(is_erased);
            record.duplicates.forget(is_erased);
            record.waiting.forget_error_texts();
        }
    }

    fn synced(&self, duration: Duration) {
        self.syncs.lock().add(duration);
    }
}

impl Recorder {
    fn applied(&self, effect: &Effect, clock: &dyn Clock, group_text: &dyn Fn(GroupId) -> String) {
        match *effect {
            // Delivery to the group restarts and reports its pauses again.
            Effect::SeekApplied(ref group) => {
                self.deliveries.lock().of(group.group).clear_dispatcher_reports()
            }
            Effect::DuplicateEmitted { group, topic, ref event } => {
                self.deliveries.lock().of(group).duplicates.add(topic, event, clock.now())
            }
            Effect::TicketMissed { group, why } => {
                self.ticket_missed(group, group_text(group), why, clock.now())
            }
            Effect::GroupRemoved { group } | Effect::GroupRenamed { group } => {
                self.remove_group(group)
            }
            Effect::Paused { group, is_paused: true } => {
                let reason = operator_pause(&group_text(group));
                let pause = Pause { reason, since_ms: Some(clock.wall_ms()) };
                self.deliveries.lock().of(group).pauses.insert(PauseCause::Operator, pause);
            }
            Effect::Paused { group, is_paused: false } => {
                self.deliveries.lock().of(group).pauses.remove(&PauseCause::Operator);
            }
            _ => {}
        }
    }

    fn ticket_missed(&self, group: GroupId, name: String, why: MissedTicket, now: Duration) {
        let labels = MissedTicketLabel { service: name, reason: reason_label(why) };
        self.metrics.missed_tickets.get_or_create(&labels).inc();
        let mut deliveries = self.deliveries.lock();
        let record = deliveries.of(group);
        record.missed_tickets.add(why, now);
        record.metric_label = labels.service;
    }

    fn remove_group(&self, group: GroupId) {
        let Some(record) = self.deliveries.lock().remove(group) else { return };
        for outcome in AttemptOutcome::KNOWN {
            let labels =
                OutcomeLabel { service: record.metric_label.clone(), outcome: outcome.as_str() };
            self.metrics.attempts.remove(&labels);
            self.metrics.handler_seconds.remove(&labels);
        }
        for reason in REASONS.map(reason_label) {
            let labels = MissedTicketLabel { service: record.metric_label.clone(), reason };
            self.metrics.missed_tickets.remove(&labels);
        }
    }

    fn paused(&self, group: GroupId, name: &str, reason: &PauseReason, at_ms: u64) {
        let text = pause_text(reason);
        warn!(service = name, ?reason, "{text}");
        self.incident(at_ms, IncidentKind::DeliveryPaused, Some(name), &format!("{name}: {text}"));
        if let Some(cause) = pause_cause(reason) {
            let pause = Pause { reason: text, since_ms: Some(at_ms) };
            self.deliveries.lock().of(group).pauses.insert(cause, pause);
        }
    }

    fn resumed(&self, group: GroupId, name: &str, reason: &PauseReason, at_ms: u64) {
        let text = resume_text(reason);
        info!(service = name, ?reason, "{text}");
        self.incident(at_ms, IncidentKind::DeliveryResumed, Some(name), &format!("{name}: {text}"));
        if let Some(cause) = pause_cause(reason) {
            self.deliveries.lock().of(group).pauses.remove(&cause);
        }
    }

    fn record_attempts(
        &self,
        group: GroupId,
        node: NodeId,
        worker: WorkerId,
        outcomes: &Outcomes,
        attempts: &[Attempt<'_>],
        clock: &dyn Clock,
    ) {
        let at_ms = clock.wall_ms();
        let now = clock.now();
        let mut deliveries = self.deliveries.lock();
        let GroupRecord { attempts: summary, waiting, cycles, .. } = deliveries.of(group);
        cycles.record(outcomes, now);
        waiting.record(outcomes, now);
        for attempt in attempts {
            match attempt_outcome(attempt.result) {
                Some((AttemptOutcome::Failed, _)) if asks_to_wait(attempt.result) => {}
                Some((AttemptOutcome::Failed | AttemptOutcome::Dead, _)) => {
                    summary.failed(attempt.number, at_ms)
                }
                Some((AttemptOutcome::Skipped, _)) => summary.skipped(now),
                Some((AttemptOutcome::Ignored, _)) => summary.ignored(now),
                Some(_) => summary.succeeded(attempt.duration, now),
                None => {}
            }
        }
        drop(deliveries);
        let records = attempts.iter().filter_map(|attempt| {
            let (label, message) = match attempt.result {
                DeliveryResult::NotStarted if !attempt.duration.is_zero() => {
                    (AttemptOutcome::Interrupted, None)
                }
                _ => attempt_outcome(attempt.result)?,
            };
            Some(AttemptRecord {
                group,
                topic: attempt.event.topic,
                offset: attempt.event.offset,
                attempt: attempt.number,
                node,
                worker,
                at_ms,
                duration: attempt.duration,
                outcome: label,
                message: message.map(Into::into),
            })
        });
        self.attempts.record(records);
    }

    fn count_attempts(&self, group: &str, attempts: &[Attempt<'_>]) {
        let outcome_of = |attempt: &Attempt<'_>| Some(attempt_outcome(attempt.result)?.0);
        for alike in attempts.chunk_by(|a, b| outcome_of(a) == outcome_of(b)) {
            let outcome = alike.first().and_then(outcome_of);
            let mut known = AttemptOutcome::KNOWN.iter();
            let Some(label) = known.find(|label| outcome.as_ref() == Some(label)) else { continue };
            let labels = OutcomeLabel { service: group.to_owned(), outcome: label.as_str() };
            self.metrics.attempts.get_or_create(&labels).inc_by(alike.len() as u64);
            if *label == AttemptOutcome::Ignored {
                // No handler ran.
                continue;
            }
            let seconds = self.metrics.handler_seconds.get_or_create(&labels);
            for attempt in alike {
                seconds.observe(attempt.duration.as_secs_f64());
            }
        }
    }
}

/// Whether a retry is a wait and no failure. A handler that asks for a later attempt is not failing, and no handler has
/// run for an unreadable state.
const fn asks_to_wait(result: &DeliveryResult) -> bool {
    matches!(
        result,
        DeliveryResult::Retry { class: FailureClass::RetryIn | FailureClass::UnreadableState, .. }
    )
}

/// The outcome of an attempt, and its error text; `None` for an event that returns without an attempt.
fn attempt_outcome(result: &DeliveryResult) -> Option<(AttemptOutcome, Option<&str>)> {
    match result {
        DeliveryResult::Done | DeliveryResult::DoneEmitting(_) => {
            Some((AttemptOutcome::Done, None))
        }
        DeliveryResult::Skipped { reason } => Some((
            AttemptOutcome::Skipped,
            Some(reason.as_str()).filter(|reason| !reason.is_empty()),
        )),
        DeliveryResult::Ignored => Some((AttemptOutcome::Ignored, None)),
        DeliveryResult::Retry { message, .. } => Some((AttemptOutcome::Failed, Some(message))),
        DeliveryResult::DeadLetter { message, .. } | DeliveryResult::GiveUp { message, .. } => {
            Some((AttemptOutcome::Dead, Some(message)))
        }
        DeliveryResult::Reacted(_) | DeliveryResult::NotStarted | DeliveryResult::Checkpoint => {
            None
        }
    }
}

/// The cause of a pause, if this reason pauses the whole group. The other reasons hold back only some events, and the
/// backlog shows them.
const fn pause_cause(reason: &PauseReason) -> Option<PauseCause> {
    match *reason {
        PauseReason::ReadFailed { topic, .. } => Some(PauseCause::ReadFailed(topic)),
        PauseReason::StoreFailed { .. } => Some(PauseCause::StoreFailed),
        _ => None,
    }
}

/// Which events of a group are held back, and why.
fn pause_text(reason: &PauseReason) -> String {
    match reason {
        PauseReason::TooManyBlocked => {
            "the reading limit is reached, so no further events are read".to_owned()
        }
        PauseReason::DeadLettersFull => {
            "the dead-letter quota is used up, so failing keys wait".to_owned()
        }
        PauseReason::BreakerOpen { event_type, .. } => {
            format!("the circuit breaker for {event_type} is open, so its retries wait")
        }
        PauseReason::ReadFailed { topic, at, message } => {
            format!("{topic} cannot be read at offset {at}: {message}; retrying")
        }
        PauseReason::StoreFailed { message } => {
            format!("the state of its keys cannot be read: {message}; retrying")
        }
    }
}

const fn resume_text(reason: &PauseReason) -> &'static str {
    match reason {
        PauseReason::TooManyBlocked => "reading has resumed",
        PauseReason::DeadLettersFull => "there is capacity for dead letters again",
        PauseReason::BreakerOpen { .. } => "a circuit breaker has closed",
        PauseReason::ReadFailed { .. } => "the log can be read again",
        PauseReason::StoreFailed { .. } => "the store can be read again",
    }
}
