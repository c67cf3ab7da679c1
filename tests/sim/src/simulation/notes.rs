//! Compares the reports of processes, and adds them to the history.

use std::ops::Range;
use std::sync::Arc;

use tidings_checker::history::HistoryEvent;
use tidings_core::Note;
use tidings_node_core::{NodeNote, Notice};
use tidings_types::effect::{Accepted, Effect};
use tidings_types::id::{GroupId, ProcessId};
use tidings_types::offset::GroupEpoch;
use tidings_types::store::{StoreWrite, Table};

use crate::check::agreement::RunPlace;
use crate::check::group_model::Place;
use crate::payload;
use crate::simulation::Simulation;
use crate::workers::GroupEvent;

impl Simulation {
    pub(crate) fn note(&mut self, at: usize, note: Note) {
        let id = self.id(at);
        match note {
            Note::RemovedFromGroup(group) => {
                self.trace.line(self.now_us, || format!("{id} was removed from {group}"));
            }
            Note::Rejoined(_) | Note::TopicNamed(..) => {}
            Note::RejoinForbidden(_, forbidden) => {
                self.trace.line(self.now_us, || format!("{id} cannot join again: {forbidden}"));
            }
            Note::OutcomesDropped => unreachable!("simulated handlers emit little"),
            Note::GroupDeleted(group) => {
                self.trace.line(self.now_us, || format!("{id} serves {group}, which was deleted"));
            }
        }
    }

    pub(crate) fn node_note(&mut self, at: usize, note: NodeNote) {
        let id = self.id(at);
        match note {
            NodeNote::Role { is_leader, groups } => {
                self.trace.line(self.now_us, || format!("{id} leads: {is_leader}"));
                if let Some(store) = self.node_mut(at).store_mut() {
                    store.leads = is_leader;
                }
                if is_leader {
                    self.forgive_unreported_crashes();
                    self.invalidate_beyond_pool();
                }
                self.record_status(at);
                self.disturb();
                for group in &groups {
                    self.membership(group.group, group.epoch, &group.members);
                }
            }
            NodeNote::Applied(effects) => self.applied(at, &effects),
            NodeNote::SnapshotInstalled => {
                self.stats.installs += 1;
                self.trace.line(self.now_us, || format!("{id} installed a snapshot"));
            }
            NodeNote::Delivery(notice) => {
                self.trace.line(self.now_us, || format!("{id} reports {notice:?}"));
                if matches!(notice, Notice::Isolating { .. }) {
                    self.isolation_began();
                }
            }
            NodeNote::QuotaExceeded(..) => {
                unreachable!("simulated credentials have no publish rate")
            }
        }
    }

    fn applied(&mut self, at: usize, effects: &Arc<Vec<Effect>>) {
        self.check_members_are_open(at);
        for effect in &**effects {
            match effect {
                Effect::Accepted(accepted) => self.accepted(at, accepted),
                Effect::Settled { group, topic, range, dead } => {
                    let first = range.start.get();
                    let offsets = first..first + u64::from(range.len);
                    self.settled(at, group.get(), topic.get(), offsets, *dead);
                }
                // Only the leader's view counts, because it delivers by the entries that it has
                // applied, possibly later than other nodes.
                Effect::MembersChanged { group, epoch, members, .. } if self.node(at).leads() => {
                    self.membership(*group, *epoch, members);
                }
                Effect::Failed { group, topic, offset, failures } => {
                    self.first_attempt_failed(*group, Place::of(*topic, *offset));
                    self.failure_applied(group.get(), Place::of(*topic, *offset), *failures);
                }
                Effect::CrashCounted { group, topic, offset, n_crashes, failures } => {
                    self.check_crash_has_happened(*group);
                    self.follow_crash_count(
                        GroupEvent { group: *group, topic: *topic, offset: *offset },
                        *n_crashes,
                        failures.attempts,
                    );
                    self.crash_counted(group.get(), Place::of(*topic, *offset), *failures);
                }
                Effect::Write(StoreWrite::Put {
                    table: Table::Scheduled(topic), value, ..
                }) => {
                    self.check_permitted(*topic);
                    self.note_scheduled(value);
                }
                Effect::Write(write) => self.state_written(at, write),
                Effect::TicketClosed { request, answer, .. } => {
                    self.ticket_closed(at, *request, answer);
                }
                Effect::AttemptsRenewed { group, event, failures } => {
                    let event =
                        GroupEvent { group: *group, topic: event.topic, offset: event.offset };
                    self.attempts_renewed(event, failures.attempts);
                }
                Effect::Cancelled { group, events, .. } => {
                    for event in events {
                        self.event_cancelled(*group, Place::of(event.topic, event.offset));
                    }
                }
                Effect::Cancelling { group, events } => {
                    for event in events {
                        self.event_cancelling(*group, Place::of(event.topic, event.offset));
                    }
                }
                Effect::Erased(erasure) => self.erase_requests(erasure),
                Effect::Purge { .. } => self.stats.purges += 1,
                Effect::RetentionChanged => self.stats.trims += 1,
                Effect::Lost { group, topic, .. } => self.fail(format!(
                    "retention has deleted events of {topic} that {group} has not settled"
                )),
                Effect::GroupChanged(snapshot) => {
                    self.memberships.entry(snapshot.group).or_default();
                }
                _ => {}
            }
        }
    }

    /// Checks and records the offsets of events that a node has accepted.
    fn accepted(&mut self, at: usize, accepted: &Accepted) {
        let node = self.id(at);
        let records = &accepted.records;
        if let Err(malformed) = records.check() {
            return self.fail(format!("{node} accepted an invalid batch: {malformed}"));
        }
        self.stats.compressed_sections += u64::from(records.is_compressed());
        self.check_permitted(records.topic);
        let contents = records.events().flatten().map(|event| payload::decode(event.payload()));
        let events: Vec<u64> = contents.map(|content| content.event).collect();
        let topic = accepted.offset_range.topic.get();
        let first = accepted.offset_range.first.get();
        let place = RunPlace {
            index: accepted.index.get(),
            section_start: accepted.at,
            run_start: accepted.n_skipped_bytes,
        };
        let hash = u64::from(records.stored().header_crc) << 32 ^ first ^ u64::from(topic);
        self.trace.note(hash);
        let agrees = self.agreement.applied(node, place, hash);
        self.require(agrees);
        self.remember_batch(at, accepted, hash);
        self.check_appended(accepted, &events);
        events.iter().for_each(|&event| self.stateful.model.store(event));
        events.iter().for_each(|&event| self.check_cause(event));
        self.check_stored_once(accepted.offset_range, &events);
        self.events_appended(accepted, records);
        if self.plan.erases {
            self.erasures.remember(accepted);
        }
        if self.plan.deploys_late() {
            self.late_deploy.remember(accepted);
        }
        self.remember_events(accepted.offset_range, &accepted.records);
        self.record(HistoryEvent::Placed { node: node.get(), topic, first, events });
    }

    /// Records events that a replica has settled. There is no redrive in the simulation, so a replica must settle each
    /// event only once.
    fn settled(&mut self, at: usize, group: u32, topic: u32, offsets: Range<u64>, is_dead: bool) {
        if self.plan.deploys_late() {
            for offset in offsets {
                let place = Place { topic, offset };
                self.settled.insert((group, topic, offset));
                self.erasures.dead.extend(is_dead.then_some(place));
                self.late_deploy.settle(place, is_dead);
            }
            return;
        }
        let id = self.id(at);
        let Some(store) = self.node_mut(at).store_mut() else { return };
        let is_repeated = |offset: &u64| !store.settled.insert((group, topic, *offset));
        let twice: Vec<u64> = offsets.clone().filter(is_repeated).collect();
        // A leader can read the gap of an erased event before its dispatcher has seen the ack, and then acks the gap.
        let is_wrong = |offset: &&u64| {
            !self.forced.contains(&(group, topic, **offset))
                && !self
                    .cancellations
                    .contains(GroupId::new(group), Place { topic, offset: **offset })
                && !self.erasures.requested.contains(&Place { topic, offset: **offset })
        };
        if let Some(offset) = twice.iter().find(is_wrong) {
            self.fail(format!("{id} settles {topic}/{offset} twice for group {group}"));
        }
        // Only the first replica that settles an event is recorded.
        let is_new = |offset: &u64| self.settled.insert((group, topic, *offset));
        let new: Vec<u64> = offsets.filter(is_new).collect();
        for &offset in &new {
            self.follow_settled(at, GroupId::new(group), Place { topic, offset }, is_dead);
            self.check_steps_ended(at, Place { topic, offset }.in_group(GroupId::new(group)));
        }
        for &offset in new.iter().filter(|_| is_dead) {
            self.erasures.dead.insert(Place { topic, offset });
            if self.forced.contains(&(group, topic, offset)) {
                self.record(HistoryEvent::ForcedDeadLetter { group, topic, offset });
            }
        }
        for run in new.chunk_by(|offset, next| offset + 1 == *next) {
            let first = run.first().copied().unwrap_or_default();
            let n_events = run.len() as u64;
            self.record(HistoryEvent::Settled { group, topic, first, n_events, is_dead });
        }
    }

    /// Records which members were removed from a group since the last report.
    fn membership(&mut self, group: GroupId, epoch: GroupEpoch, members: &[ProcessId]) {
        let epoch = u64::from(epoch.get());
        let (known_epoch, known) = self.memberships.entry(group).or_default();
        // Ignores reports of replicas that are behind.
        if epoch <= *known_epoch {
            return;
        }
        *known_epoch = epoch;
        let before = std::mem::replace(known, members.to_vec());
        self.disturb();
        for ProcessId { node, .. } in before {
            if !members.iter().any(|member| member.node == node) {
                self.unreported_crashes.retain(|(of, event)| *of != node || event.group != group);
                self.record(HistoryEvent::Removed { group: group.get(), node: node.get() });
            }
        }
    }
}
