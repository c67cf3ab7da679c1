//! Applies notes of the core to the node's names, metrics and log lines, and to its observer.

use tidings_actors::telemetry::incidents::IncidentKind;
use tidings_actors::telemetry::metrics::ServiceLabel;
use tidings_core::Leader;
use tidings_node_core::{NodeNote, Notice};
use tidings_state_machine::StateMachine;
use tidings_types::effect::Effect;
use tidings_types::id::{GroupId, TopicId};
use tracing::{info, warn};

use crate::handle::parts::ServerParts;
use crate::pubsub::NodeRole;

impl NodeRole {
    pub(super) fn handle_note(&mut self, note: &NodeNote) {
        match note {
            &NodeNote::Role { is_leader, .. } => {
                info!(is_leader, "replica role changed");
                self.node.parts.metrics.is_leader.set(i64::from(is_leader));
                self.node.parts.metrics.elections_won.inc_by(u64::from(is_leader));
                if is_leader && self.node.parts.peers.carrier.is_some() {
                    let message = format!("{} became the leader", self.node.id());
                    self.node.note_incident(IncidentKind::LeaderElected, None, message);
                }
            }
            NodeNote::Applied(effects) => {
                let state = self.core.replica().state();
                self.node.parts.credentials.update(state);
                self.waiters.apply_effects(effects, state);
                self.node.parts.cell.apply_effects(effects, state);
                self.node.catalog().set_version(state.version());
                self.node.parts.watched_keys.apply_effects(effects);
                self.handle_effects(effects);
            }

            &NodeNote::Delivery(Notice::Isolating { group, member, topic, offset }) => {
                let group = self.node.catalog().groups.name_of(group);
                let event = format!("{}@{}", self.node.catalog().topic_text(topic), offset.get());
                warn!(service = group, %member, event, "the event was running in two crashes; it runs alone");
                let message = format!(
                    "{member} accepts no other events until {event} has run there alone, because \
                     that event was running during two crashes"
                );
                self.node.note_incident(IncidentKind::EventIsolated, Some(&group), message);
            }
            NodeNote::Delivery(_) => {}
            NodeNote::SnapshotInstalled => {
                self.backlogs.clear();
                self.note_snapshot(self.core.replica().state());
            }

            NodeNote::QuotaExceeded(credential, exceeded) => {
                self.node.parts.quotas.note_refusal(credential.clone(), *exceeded);
            }
        }
        self.node
            .parts
            .observer
            .note(note, &**self.node.clock(), &|group| self.node.catalog().groups.name_of(group));
    }

    /// Takes the names and the erasures from the state of a snapshot. A snapshot has no effects. The erasures that this
    /// node has missed are pending in its state.
    fn note_snapshot(&self, state: &StateMachine) {
        self.read_names();
        self.node.parts.watched_keys.wake_all();
        if !state.erasures().pending().is_empty() {
            let is_erased =
                |hash| state.erasures().pending().iter().any(|it| it.scope.has_key_hash(hash));
            self.forget_erased(&is_erased);
        }
    }

    /// Takes the names of all groups and topics, and which bridges are paused, from the replica's state.
    /// Later changes follow as effects.
    pub(crate) fn read_names(&self) {
        let state = self.core.replica().state();
        self.node
            .catalog()
            .topics
            .replace(state.topics().all().map(|topic| (topic.name, topic.id)));
        self.node.catalog().set_version(state.version());
        self.node.parts.invalidate_caches();
        self.node.parts.credentials.update(state);
        for group in state.groups().all() {
            self.node.catalog().groups.insert(group.id, &group.name);
            let former_names = state.groups().former_names(group.id);
            self.node.catalog().groups.set_former_names(&group.name, former_names);
            self.node.parts.bridges.set_paused(group.name.as_str(), group.is_paused);
        }
    }

    /// Updates group and topic names, and counts dead letters.
    fn handle_effects(&mut self, effects: &[Effect]) {
        for effect in effects {
            match effect {
                Effect::TopicCreated { topic, name } => {
                    self.node.catalog().topics.insert(name.clone(), *topic)
                }
                Effect::TopicRemoved { topic } => {
                    self.node.catalog().topics.remove(*topic);
                    self.node.parts.invalidate_caches();
                }
                Effect::GroupChanged(group) => {
                    self.node.catalog().groups.insert(group.group, &group.name);
                    self.node.parts.schemas.note_handled(group);
                    self.node.parts.invalidate_caches();
                }
                Effect::GroupRemoved { group } => {
                    let name = self.node.catalog().groups.name_of(*group);
                    self.node.metrics().remove_group(name.clone());
                    self.node.parts.metrics.remove_group(name);
                    self.node.catalog().groups.remove(*group);
                    self.node.parts.invalidate_caches();
                }
                Effect::GroupRenamed { group } => {
                    let former = self.node.catalog().groups.name_of(*group);
                    self.node.metrics().remove_group(former.clone());
                    self.node.parts.metrics.remove_group(former);
                    self.node.catalog().groups.remove(*group);
                    self.read_names();
                }
                // A group that replays a topic has a seek as its effect.
                Effect::SchemasChanged | Effect::SeekApplied(_) => {
                    self.node.parts.invalidate_caches()
                }
                // Otherwise every node would report it, and again after each restart.
                Effect::QuotaExceeded(credential, exceeded)
                    if self.node.condition().leader() == Leader::This =>
                {
                    self.node.parts.quotas.note_refusal(credential.clone(), *exceeded);
                }
                Effect::Erased(erasure) => {
                    self.backlogs.clear();
                    self.forget_erased(&|hash| erasure.scope.has_key_hash(hash));
                }
                &Effect::Paused { group, is_paused } => self.paused_by_operator(group, is_paused),
                Effect::Settled { group, dead: true, range, .. } => {
                    let label =
                        ServiceLabel { service: self.node.catalog().groups.name_of(*group) };
                    self.node
                        .parts
                        .metrics
                        .dead_letters
                        .get_or_create(&label)
                        .inc_by(range.len.into());
                }
                Effect::Cancelled { group, events, .. } => {
                    let label =
                        ServiceLabel { service: self.node.catalog().groups.name_of(*group) };
                    let counters = &self.node.parts.metrics.cancelled_events;
                    counters.get_or_create(&label).inc_by(events.len() as u64);
                }
                &Effect::Lost { group, topic, n_events } => {
                    let group = self.node.catalog().groups.name_of(group);
                    let topic = self.node.catalog().topic_text(topic);
                    warn!(
                        service = group,
                        topic, n_events, "retention deleted events before they were handled"
                    );
                    let label = ServiceLabel { service: group };
                    self.node.parts.metrics.lost_events.get_or_create(&label).inc_by(n_events);
                }
                &Effect::Missed { group, topic, n_events } => {
                    self.note_missed(group, topic, n_events)
                }
                &Effect::MissedCompacted { group, topic } => {
                    let group = self.node.catalog().groups.name_of(group);
                    let topic = self.node.catalog().topic_text(topic);
                    warn!(
                        service = group,
                        topic, "the service skips events that compaction has removed"
                    );
                    let message =
                        format!("{group} skips the events of {topic} that compaction has removed");
                    self.node.note_incident(IncidentKind::EventsMissed, Some(&group), message);
                }
                _ => {}
            }
        }
    }

    /// Forgets the texts that may quote the events of an erasure. `is_erased` gets the hash of a key.
    fn forget_erased(&self, is_erased: &dyn Fn(u64) -> bool) {
        let ServerParts { observer, instances, bridges, .. } = &*self.node.parts;
        observer.erased(is_erased);
        instances.links.forget_error_texts();
        bridges.forget_error_texts();
        self.node.forget_erased(self.node.wall_ms(), is_erased);
    }

    fn note_missed(&self, group: GroupId, topic: TopicId, n_events: u64) {
        // The offsets of a copy say nothing about the topic at the broker.
        if self.node.catalog().topics.is_copy(topic) {
            return;
        }
        let group = self.node.catalog().groups.name_of(group);
        let topic = self.node.catalog().topic_text(topic);
        warn!(
            service = group,
            topic, n_events, "the service starts after events that retention has deleted"
        );
        let message = format!(
            "{group} starts at offset {n_events} of {topic}: retention has deleted the earlier events"
        );
        self.node.note_incident(IncidentKind::EventsMissed, Some(&group), message);
    }

    fn paused_by_operator(&self, group: GroupId, is_paused: bool) {
        let name = self.node.catalog().groups.name_of(group);
        self.node.parts.bridges.set_paused(&name, is_paused);
        let (kind, verb) = if is_paused {
            (IncidentKind::DeliveryPaused, "paused")
        } else {
            (IncidentKind::DeliveryResumed, "resumed")
        };
        self.node.note_incident(kind, Some(&name), format!("{name} was {verb}"));
    }
}
