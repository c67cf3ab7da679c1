//! Applies notes of the process to the node's names, metrics and log lines, and to its observer.

use tidings_core::worker_batches::{BatchReport, DeliveryResult};
use tidings_core::{Leader, Note, Notice};
use tidings_state_machine::StateMachine;
use tidings_types::effect::Effect;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::acks::FailureClass;
use tidings_types::limits::RESUME_BYTES_MAX;
use tracing::{info, warn};

use crate::shared::Shared;
use crate::shared::service_failure::ServiceFailure;
use crate::shared::service_registry::ServiceState;
use crate::telemetry::metrics::{AttemptLabel, GroupLabel};
use crate::telemetry::observer::IncidentKind;

impl Shared {
    pub(crate) fn handle_note(&self, note: Note) {
        match &note {
            &Note::Role { is_leader, .. } => {
                info!(is_leader, "replica role changed");
                self.metrics.is_leader.set(i64::from(is_leader));
                self.metrics.elections_won.inc_by(u64::from(is_leader));
                if is_leader && self.carrier.is_some() {
                    let message = format!("{} became the leader", self.name);
                    self.note_incident(IncidentKind::LeaderElected, None, message);
                }
            }
            Note::Applied(effects) => self.handle_effects(effects),
            Note::TopicNamed(topic, name) => self.topics.insert_read_only(name.clone(), *topic),
            &Note::Delivery(Notice::Isolating { group, member, topic, offset }) => {
                let group = self.groups.name_of(group);
                let event = format!("{}@{}", self.topic_text(topic), offset.get());
                warn!(group, %member, event, "the event was running in two crashes; it runs alone");
                let message = format!(
                    "{member} takes no other events until {event} has run there alone, because that event was \
                     running in two crashes"
                );
                self.note_incident(IncidentKind::EventIsolated, Some(&group), message);
            }
            Note::SnapshotInstalled | Note::Delivery(_) => {}
            &Note::RemovedFromGroup(group) => {
                self.groups.count_removal(group);
                self.read_models.fall_behind(self.clock.now());
                warn!(group = self.groups.name_of(group), "removed from the group; rejoining");
            }
            &Note::Rejoined(group) => self.registry.set_exclusion(group, None),
            Note::RejoinForbidden(group, forbidden) => {
                self.registry
                    .set_exclusion(*group, Some((ServiceState::Starting, forbidden.to_string())));
                if self.note_error(forbidden.to_string()) {
                    warn!(%forbidden, "cannot join the group again; retrying");
                }
            }
            Note::ShareExceeded(credential, exceeded) => {
                self.shares.note_refusal(credential.clone(), *exceeded);
            }
            Note::OutcomesDropped => {
                warn!(
                    "unconfirmed outcomes exceed {RESUME_BYTES_MAX} bytes; their events are handled again"
                );
            }
            &Note::GroupDeleted(group) => {
                let reason = "its group was deleted; restart the service to create it again";
                self.registry
                    .set_exclusion(group, Some((ServiceState::Stopped, reason.to_owned())));
                let group = self.groups.name_of(group);
                warn!(group, "{reason}");
                if self.is_instance() {
                    self.fail(ServiceFailure::GroupDeleted { group });
                }
            }
        }
        self.observer.note(&note, &*self.clock, &|group| self.groups.name_of(group));
    }

    pub(crate) fn note_incident(&self, kind: IncidentKind, group: Option<&str>, message: String) {
        if kind == IncidentKind::ServiceStopped {
            self.note_error(message.clone());
        }
        self.observer.incident(self.clock.wall_ms(), kind, group, &message);
    }

    pub(crate) fn note_crash(&self, group: &str, message: String, key_hashes: &[u64]) {
        self.observer.crashed(self.clock.wall_ms(), group, &message, key_hashes);
        self.note_error(message);
    }

    /// Takes the names and the erasures from the state of a snapshot. A snapshot has no effects. The erasures that this
    /// node has missed are pending in its state.
    pub(crate) fn note_snapshot(&self, state: &StateMachine) {
        self.read_names(state);
        if !state.erasures().is_empty() {
            let is_erased = |hash| state.erasures().iter().any(|it| it.scope.has_key_hash(hash));
            self.forget_erased(self.clock.wall_ms(), &is_erased);
        }
    }

    /// Counts the attempts in a report of this instance's workers, and keeps the last failure. For nodes, and
    /// for whole groups, the leader does that.
    pub(crate) fn note_report(&self, group: GroupId, report: &BatchReport) {
        let group = self.groups.name_of(group);
        let mut n_successes = 0;
        let mut n_failures = 0;
        let mut last_failure = None;
        for outcome in &report.outcomes {
            match &outcome.result {
                DeliveryResult::Retry { class: FailureClass::RetryIn, .. } => {}
                DeliveryResult::Retry { message, .. }
                | DeliveryResult::DeadLetter { message, .. }
                | DeliveryResult::GiveUp { message, .. } => {
                    n_failures = n_failures + 1;
                    last_failure = Some(message);
                }
                result => n_successes += u64::from(result.is_success()),
            }
        }
        if let Some(message) = last_failure {
            self.note_error(format!("{group}: {message}"));
        }
        for (result, n_attempts) in [("success", n_successes), ("failure", n_failures)] {
            self.metrics
                .attempts
                .get_or_create(&AttemptLabel { group: group.clone(), result })
                .inc_by(n_attempts);
        }
    }

    /// Takes the names of all groups and topics, and which bridges are paused, from the replica's state.
    /// Later changes follow as effects.
    pub(crate) fn read_names(&self, state: &StateMachine) {
        self.topics.replace(state.topics().map(|topic| (topic.name, topic.id)));
        self.schemas.invalidate();
        self.credentials.update(state);
        for group in state.groups() {
            self.groups.insert(group.id, &group.name);
            if let Some(bridge) = self.bridges.get(&group.name) {
                bridge.set_paused(group.is_paused);
            }
        }
    }

    /// Updates group and topic names, and counts dead letters.
    fn handle_effects(&self, effects: &[Effect]) {
        for effect in effects {
            match effect {
                Effect::TopicCreated { topic, name } => self.topics.insert(name.clone(), *topic),
                Effect::TopicRemoved { topic } => {
                    self.topics.remove(*topic);
                    self.schemas.invalidate();
                }
                Effect::GroupChanged(group) => {
                    self.groups.insert(group.group, &group.name);
                    self.schemas.note_handled(group);
                    self.schemas.invalidate();
                }
                Effect::GroupRemoved { group } => {
                    self.metrics.remove_group(self.groups.name_of(*group));
                    self.groups.remove(*group);
                    self.schemas.invalidate();
                }
                // A group that replays a topic has a seek as its effect.
                Effect::SchemasChanged | Effect::SeekApplied(_) => self.schemas.invalidate(),
                // Otherwise every node would report it, and again after each restart.
                Effect::ShareExceeded(credential, exceeded) if self.leader() == Leader::This => {
                    self.shares.note_refusal(credential.clone(), *exceeded);
                }
                Effect::Erased(erasure) => {
                    self.forget_erased(self.clock.wall_ms(), &|hash| {
                        erasure.scope.has_key_hash(hash)
                    });
                }
                &Effect::Paused { group, is_paused } => self.paused_by_operator(group, is_paused),
                Effect::Settled { group, dead: true, range, .. } => {
                    let label = GroupLabel { group: self.groups.name_of(*group) };
                    self.metrics.dead_letters.get_or_create(&label).inc_by(range.len.into());
                }
                &Effect::Lost { group, topic, n_events } => {
                    let group = self.groups.name_of(group);
                    let topic = self.topic_text(topic);
                    warn!(
                        group,
                        topic, n_events, "retention deleted events before they were handled"
                    );
                    let label = GroupLabel { group };
                    self.metrics.lost_events.get_or_create(&label).inc_by(n_events);
                }
                &Effect::Missed { group, topic, n_events } => {
                    self.note_missed(group, topic, n_events)
                }
                &Effect::MissedCompacted { group, topic } => {
                    let group = self.groups.name_of(group);
                    let topic = self.topic_text(topic);
                    warn!(group, topic, "the group skips events that compaction has removed");
                    let message =
                        format!("{group} skips the events of {topic} that compaction has removed");
                    self.note_incident(IncidentKind::EventsMissed, Some(&group), message);
                }
                _ => {}
            }
        }
    }

    fn note_missed(&self, group: GroupId, topic: TopicId, n_events: u64) {
        // The offsets of a copy say nothing about the topic at the broker.
        if self.topics.is_copy(topic) {
            return;
        }
        let group = self.groups.name_of(group);
        let topic = self.topic_text(topic);
        warn!(group, topic, n_events, "the group starts after events that retention has deleted");
        let message = format!(
            "{group} starts at offset {n_events} of {topic}: retention has deleted the earlier events"
        );
        self.note_incident(IncidentKind::EventsMissed, Some(&group), message);
    }

    fn paused_by_operator(&self, group: GroupId, is_paused: bool) {
        let name = self.groups.name_of(group);
        if let Some((_, bridge)) = self.bridges.iter().find(|(group, _)| group.as_str() == name) {
            bridge.set_paused(is_paused);
        }
        let (kind, verb) = if is_paused {
            (IncidentKind::DeliveryPaused, "paused")
        } else {
            (IncidentKind::DeliveryResumed, "resumed")
        };
        self.note_incident(kind, Some(&name), format!("{name} was {verb}"));
    }
}
