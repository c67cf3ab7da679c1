//! A naive model of the state machine: slow, but obviously correct.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use tidings_types::attachment::Attachment;
use tidings_types::duplicate::{Duplicate, DuplicateCheck};
use tidings_types::effect::{
    Accepted, BatchReply, CommandReply, Effect, FailedEvent, FailureRecord, GroupSnapshot,
    OffsetRange, OutcomeRefused, RedrivenEvent, Refused, RemovalCount, SubscriptionSnapshot,
};
use tidings_types::erasure::{Erasure, KeyDigest};
use tidings_types::event::NewEvent;
use tidings_types::filter::EventFilters;
use tidings_types::id::{GroupId, Incarnation, NodeId, ProcessId, ProducerId, Sequence, TopicId};
use tidings_types::layout::acks::{AckRange, Acks, NextAttempt};
use tidings_types::layout::command::{Command, DeadLetter, DeclaredTypes, GroupStart, PoisonEvent};
use tidings_types::layout::dead_letter::{DeadLetterKey, DeadLetterRow};
use tidings_types::layout::entry::SectionKind;
use tidings_types::layout::records::{Event, Records, RecordsBuilder};
use tidings_types::layout::scheduled::{ScheduleKey, ScheduledRef};
use tidings_types::layout::transaction::Transaction;
use tidings_types::limits::{
    DEAD_LETTER_OVERHEAD_BYTES, GROUP_DEAD_LETTER_BYTES_DEFAULT, PURGE_POINTS_MAX,
};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::{GroupEpoch, LogIndex, Offset, TopicOffset};
use tidings_types::retention::{Retention, TopicRetention};
use tidings_types::store::{KeyRange, StoreWrite, Table};

use crate::state::StateMachine;
use crate::state::groups::queries::{GroupView, SubscriptionView};
use crate::state::scheduled::table::ScheduledTotals;
use crate::state::subscriptions::queries::EventState;
use crate::state::topics::queries::TopicView;

const HOUR_MS: u64 = 3_600_000;
const DUPLICATE_WINDOW_MS: u64 = 600_000;

type EventRef = (TopicId, u64);
type Answer = Result<(OffsetRange, Vec<Duplicate>), Refused>;

/// The dead letters of all groups, in order.
pub(super) type DeadLetters = Vec<(GroupId, DeadLetterRow)>;

#[derive(Debug, Default)]
pub(super) struct Model {
    index: LogIndex,
    ts_ms: u64,
    topics: Vec<(TopicName, u64)>,
    /// The start of each topic that does not start at 0.
    topic_starts: BTreeMap<TopicId, u64>,
    /// All Checkpoint entries.
    checkpoints: Vec<LogIndex>,
    purged: LogIndex,
    /// All events that were ever scheduled, until they are removed.
    scheduled: Vec<Option<ScheduledRef>>,
    /// All entries that have removed scheduled events.
    scheduled_removals: Vec<LogIndex>,
    retention: BTreeMap<TopicId, TopicRetention>,
    /// The retained sections of all topics, each with its end, its size and its cluster time.
    sections: Vec<(TopicId, u64, u64, u64)>,
    removed_topics: BTreeSet<TopicId>,
    producers: BTreeMap<ProducerId, Producer>,
    /// Every stored event with a chosen id: its topic and id, its offset and its cluster time.
    chosen_ids: Vec<(TopicId, String, u64, u64)>,
    groups: Vec<Group>,
    nodes: BTreeMap<NodeId, Incarnation>,
    effects: Vec<Effect>,
    n_sections: u16,
    /// The dead letters after each entry.
    dead_after: Vec<(LogIndex, DeadLetters)>,
}

#[derive(Debug, Default)]
struct Producer {
    last_batch_ms: u64,
    answers: Vec<Answer>,
    sections: Vec<Bytes>,
}

#[derive(Debug)]
struct Group {
    name: GroupName,
    is_removed: bool,
    starts: BTreeMap<TopicId, u64>,
    settled: BTreeSet<EventRef>,
    failed: BTreeMap<EventRef, (FailureRecord, String)>,
    dead: BTreeMap<EventRef, DeadLetterRow>,
    /// The last entry that removed or replaced a dead letter.
    dead_removed_at: LogIndex,
    /// Offset and entry of the dead letters that each topic has got since it had none.
    dead_added: BTreeMap<TopicId, Vec<(u64, LogIndex)>>,
    dead_letter_bytes_max: u64,
    redriven: Vec<RedrivenEvent>,
    n_ever_redriven: u64,
    /// The last error of each redriven event that has failed again.
    redriven_errors: BTreeMap<EventRef, String>,
    is_paused: bool,
    /// Number of crashes for each unsettled event that was running when a process crashed.
    poison_events: BTreeMap<EventRef, u32>,
    /// The originals of redriven events that were edited.
    originals: BTreeMap<EventRef, Bytes>,
    /// All removals ever.
    removals: Vec<ProcessId>,
    /// The processes whose events nobody else can have taken, each with the first such epoch.
    untaken_from: BTreeMap<ProcessId, u32>,
    seek_epoch: u32,
    members: BTreeMap<NodeId, Incarnation>,
    /// When the last member left.
    idle_since_ms: u64,
    n_missing: BTreeMap<TopicId, u64>,
    epoch: u32,
    filters: EventFilters,
}

/// A records section with `n_events` small events.
pub(super) fn records(
    topic: TopicId,
    n_events: u32,
    producer: ProducerId,
    sequence: Sequence,
) -> Bytes {
    let mut builder = RecordsBuilder::with_capacity(0);
    for number in 0..n_events {
        let id = format!("e{number}");
        let kind = "t.v1";
        let headers = b"".as_slice();
        builder.push(&NewEvent { id: &id, kind, key: b"k", time_ms: 0, headers, payload: b"p" });
    }
    builder.finish(topic, producer, sequence)
}

/// A section with the header of `whole`, and some of its events.
fn part_of<'a>(
    whole: &Records,
    events: impl Iterator<Item = &'a (Event, DuplicateCheck)>,
) -> Bytes {
    let mut builder = RecordsBuilder::with_capacity(0);
    events.for_each(|(event, check)| builder.push_with(&event.as_new(), *check));
    let mut section = builder.finish(whole.topic, whole.producer, whole.sequence).to_vec();
    section[33] = whole.flags;
    section.into()
}

impl Model {
    /// The dead letters as a node reads them that is `n_behind` entries behind, with the last entry of that node.
    pub(super) fn read_dead(&self, n_behind: usize) -> (LogIndex, DeadLetters) {
        self.dead_after.iter().nth_back(n_behind).cloned().unwrap_or_default()
    }

    pub(super) fn begin(&mut self, index: LogIndex, step_ms: u64) {
        self.index = index;
        self.ts_ms += step_ms;
        self.effects.clear();
        self.n_sections = 0;
        let ts_ms = self.ts_ms;
        self.producers.retain(|_, producer| ts_ms - producer.last_batch_ms <= HOUR_MS);
    }

    pub(super) fn finish(&mut self) {
        let dead =
            self.existing().flat_map(|(id, it)| it.dead.values().map(move |row| (id, row.clone())));
        self.dead_after.push((self.index, dead.collect()));
        if self.effects.contains(&Effect::Checkpoint) {
            self.checkpoints.push(self.index);
        }
    }

    /// The entries up to which a purge is possible, newest first.
    pub(super) fn checkpoints(&self) -> Vec<LogIndex> {
        let newest = self.checkpoints.iter().rev().take(PURGE_POINTS_MAX).copied();
        newest.filter(|index| self.purged <= *index).collect()
    }

    pub(super) fn ts_ms(&self) -> u64 {
        self.ts_ms
    }

    pub(super) fn effects(&self) -> &Vec<Effect> {
        &self.effects
    }

    pub(super) fn next_sequence(&self, producer: ProducerId) -> u64 {
        self.producers.get(&producer).map_or(0, |producer| producer.answers.len() as u64)
    }

    /// The batch that the producer has sent with this number.
    pub(super) fn sent(&self, producer: ProducerId, sequence: u64) -> Option<Bytes> {
        self.producers.get(&producer)?.sections.get(sequence as usize).cloned()
    }

    pub(super) fn epoch(&self, group: GroupId) -> u32 {
        let group = self.groups.get(group.get() as usize - 1);
        group.map_or(0, |group| group.epoch)
    }

    pub(super) fn end(&self, topic: TopicId) -> Option<u64> {
        let found = self.topics.get((topic.get() as usize).wrapping_sub(1));
        found.filter(|_| !self.removed_topics.contains(&topic)).map(|topic| topic.1)
    }

    fn topic(&self, name: &TopicName) -> Option<TopicId> {
        let ids = (1..).map(TopicId::new).zip(&self.topics);
        let mut named = ids.filter(|(_, topic)| topic.0 == *name).map(|(id, _)| id);
        named.find(|id| !self.removed_topics.contains(id))
    }

    fn group(&mut self, group: GroupId) -> Option<&mut Group> {
        let found = self.groups.get_mut((group.get() as usize).wrapping_sub(1));
        found.filter(|group| !group.is_removed)
    }

    /// All groups that were not removed.
    fn existing(&self) -> impl Iterator<Item = (GroupId, &Group)> {
        let groups = (1..).map(GroupId::new).zip(&self.groups);
        groups.filter(|(_, group)| !group.is_removed)
    }

    pub(super) fn apply(&mut self, at: u32, kind: SectionKind, body: Bytes) {
        let result = match kind {
            SectionKind::Records => self.apply_records(at, body),
            SectionKind::Acks => self.apply_acks(body),
            SectionKind::Transaction => self.apply_transaction(at, body),
            SectionKind::KeyTransactions => unreachable!("the model has no stateful groups"),
            SectionKind::MergedTransaction => unreachable!("the model merges nothing"),
            SectionKind::Command => {
                let reply = self.apply_command(at, &body);
                self.effects.push(Effect::CommandApplied { section: self.n_sections, reply });
                Ok(())
            }
        };
        if let Err(refused) = result {
            let reply = Err(refused);
            self.effects.push(Effect::CommandApplied { section: self.n_sections, reply });
        }
        self.n_sections += 1;
    }

    fn apply_records(&mut self, at: u32, body: Bytes) -> Result<(), Refused> {
        let records = Records::parse(body.clone()).map_err(|_| Refused::Malformed)?;
        let producer = records.producer;
        let sequence = records.sequence;
        if producer == ProducerId::NONE {
            return self.accept(at, body).map(|_| ());
        }
        let is_known = self.producers.contains_key(&producer);
        let ts_ms = self.ts_ms;
        if let Some(producer) = self.producers.get_mut(&producer) {
            producer.last_batch_ms = ts_ms;
        }
        let number = sequence.get();
        let next = self.next_sequence(producer);
        let result = if !is_known && number > 0 {
            Err(Refused::ProducerExpired)
        } else if number > next {
            Err(Refused::SequenceGap { sequence, expected: Sequence::new(next) })
        } else if number + 32 < next {
            Err(Refused::ResultExpired { sequence })
        } else if number < next {
            let answer = self.producers[&producer].answers[number as usize].clone();
            answer
                .and_then(|(offsets, duplicates)| self.answer_again(&records, offsets, duplicates))
        } else {
            let answer = self.accept(at, body.clone());
            let producer = self.producers.entry(producer).or_default();
            producer.last_batch_ms = ts_ms;
            producer.answers.push(answer.clone());
            producer.sections.push(body);
            answer
        };
        let duplicates = result.clone().map(|(_, duplicates)| duplicates).unwrap_or_default();
        let result = result.map(|(offsets, _)| offsets);
        self.effects.push(Effect::BatchReply(BatchReply {
            producer,
            sequence,
            result,
            duplicates,
        }));
        Ok(())
    }

    /// The offset of the recent event with this chosen id.
    fn original(&self, topic: TopicId, id: &str) -> Option<u64> {
        let mut recent =
            self.chosen_ids.iter().filter(|it| self.ts_ms - it.3 <= DUPLICATE_WINDOW_MS);
        recent.find(|it| it.0 == topic && it.1 == id).map(|it| it.2)
    }

    /// A batch with duplicates gets its answer again only while its ids are known.
    fn answer_again(
        &self,
        records: &Records,
        offsets: OffsetRange,
        mut duplicates: Vec<Duplicate>,
    ) -> Answer {
        if duplicates.is_empty() {
            return Ok((offsets, duplicates));
        }
        for (idx, event) in (0..).zip(records.events().flatten()) {
            let duplicate = duplicates.iter_mut().find(|duplicate| duplicate.idx == idx);
            match (self.original(records.topic, event.id()), duplicate) {
                _ if event.check == DuplicateCheck::Off => {}
                (Some(original), Some(duplicate)) => duplicate.original = original,
                (Some(own), None) if offsets.contains(Offset::new(own)) => {}
                _ => return Err(Refused::ResultExpired { sequence: records.sequence }),
            }
        }
        Ok((offsets, duplicates))
    }

    /// Appends the events of a section one by one, except for the duplicates.
    fn accept_chosen(&mut self, at: u32, records: &Records, first: u64) -> Answer {
        let topic = records.topic;
        let mut end = first;
        let mut duplicates = Vec::new();
        let mut events = Vec::new();
        let mut n_skipped = 0;
        for (idx, event) in (0..).zip(records.events().flatten()) {
            let n_bytes = event.encoded_bytes() as u32;
            let check = event.check;
            match self.original(topic, event.id()).filter(|_| check != DuplicateCheck::Off) {
                Some(original) => duplicates.push(Duplicate { idx, original }),
                None => {
                    if check != DuplicateCheck::Off {
                        self.chosen_ids.push((topic, event.id().to_owned(), end, self.ts_ms));
                    }
                    events.push((idx, n_skipped, end, (event, check)));
                    end += 1;
                }
            }
            n_skipped += n_bytes;
        }
        let mut n_bytes = 0;
        for run in events.chunk_by(|event, next| event.0 + 1 == next.0) {
            let (_, n_skipped_bytes, first, _) = run[0];
            let n_events = run.len() as u32;
            let offset_range = OffsetRange { topic, first: Offset::new(first), n_events };
            let index = self.index;
            let stored = records.stored();
            let records = Records::parse(part_of(records, run.iter().map(|it| &it.3))).unwrap();
            n_bytes += records.n_bytes() as u64;
            let accepted = Accepted { offset_range, index, at, n_skipped_bytes, stored, records };
            self.effects.push(Effect::Accepted(accepted));
        }
        if first < end {
            self.topics[topic.get() as usize - 1].1 = end;
            self.sections.push((topic, end, n_bytes, self.ts_ms));
        }
        let n_events = events.len() as u32;
        Ok((OffsetRange { topic, first: Offset::new(first), n_events }, duplicates))
    }

    fn accept(&mut self, at: u32, section: Bytes) -> Answer {
        let records = Records::parse(section.clone()).unwrap();
        let topic = records.topic;
        let n_events = records.n_events;
        if records.check().is_err() || n_events == 0 || records.is_scheduled() {
            return Err(Refused::Malformed);
        }
        let end = self.end(topic).ok_or(Refused::NoSuchTopic { topic })?;
        if records.has_duplicate_checks() {
            return self.accept_chosen(at, &records, end);
        }
        self.topics[topic.get() as usize - 1].1 += u64::from(n_events);
        self.sections.push((topic, end + u64::from(n_events), section.len() as u64, self.ts_ms));
        let offset_range = OffsetRange { topic, first: Offset::new(end), n_events };
        let index = self.index;
        self.effects.push(Effect::Accepted(Accepted {
            offset_range,
            index,
            at,
            n_skipped_bytes: 0,
            stored: records.stored(),
            records,
        }));
        Ok((offset_range, Vec::new()))
    }

    /// Why an outcome of an event does not count, if so.
    fn refusal(
        &mut self,
        group: GroupId,
        event_ref: EventRef,
        epoch: GroupEpoch,
    ) -> Option<OutcomeRefused> {
        let end = self.end(event_ref.0).unwrap_or(0);
        let Some(group) = self.group(group) else {
            return Some(OutcomeRefused::NoSuchEvent);
        };
        if !group.starts.contains_key(&event_ref.0) || end <= event_ref.1 {
            return Some(OutcomeRefused::NoSuchEvent);
        }
        if group.is_settled(event_ref) && group.redriven_idx(event_ref).is_none() {
            return Some(OutcomeRefused::AlreadySettled);
        }
        (epoch.get() != group.epoch).then_some(OutcomeRefused::StaleEpoch)
    }

    fn apply_acks(&mut self, body: Bytes) -> Result<(), Refused> {
        let acks = Acks::parse(body).map_err(|_| Refused::Malformed)?;
        let id = acks.group;
        let topic = acks.topic;
        let end = self.end(topic).unwrap_or(0);
        for range in acks.ranges {
            let start = range.start.get();
            let range_end = start + u64::from(range.len);
            let found = self.group(id).filter(|group| group.starts.contains_key(&topic));
            let effect = match found.filter(|_| range_end <= end) {
                Some(group) => {
                    (start..range_end).for_each(|offset| group.settle((topic, offset)));
                    Effect::Settled { group: id, topic, range, dead: false }
                }
                None => {
                    let why = OutcomeRefused::NoSuchEvent;
                    Effect::OutcomeRefused { group: id, topic, offset: range.start, why }
                }
            };
            self.effects.push(effect);
        }
        for failure in acks.failed_attempts {
            let offset = failure.offset;
            let next = failure.next;
            let event_ref = (topic, offset.get());
            let effect = match self.refusal(id, event_ref, failure.epoch) {
                Some(why) => Effect::OutcomeRefused { group: id, topic, offset, why },
                None => {
                    let now_ms = self.ts_ms;
                    let failures = self.group(id).unwrap().fail(
                        event_ref,
                        failure.is_counted,
                        next,
                        failure.message,
                        now_ms,
                    );
                    Effect::Failed { group: id, topic, offset, failures }
                }
            };
            self.effects.push(effect);
        }
        Ok(())
    }

    fn apply_transaction(&mut self, at: u32, body: Bytes) -> Result<(), Refused> {
        let transaction = Transaction::parse(body).map_err(|_| Refused::Malformed)?;
        let emitted = transaction.records().map_err(|_| Refused::Malformed)?;
        for records in emitted {
            let topic = records.topic;
            if records.check().is_err() || records.n_events == 0 {
                return Err(Refused::Malformed);
            }
            self.end(topic).ok_or(Refused::NoSuchTopic { topic })?;
        }
        let group = transaction.group;
        let topic = transaction.topic;
        let offset = transaction.offset;
        let event_ref = (topic, offset.get());
        if let Some(why) = self.refusal(group, event_ref, transaction.epoch) {
            self.effects.push(Effect::OutcomeRefused { group, topic, offset, why });
            return Ok(());
        }
        let mut at = at + 28;
        for section in transaction.emitted {
            let n_bytes = section.len() as u32;
            self.emit(at + 4, section).unwrap();
            at += 4 + n_bytes;
        }
        self.group(group).unwrap().settle(event_ref);
        let range = AckRange { start: offset, len: 1 };
        self.effects.push(Effect::Settled { group, topic, range, dead: false });
        Ok(())
    }

    /// Appends or schedules a section of a handler.
    fn emit(&mut self, at: u32, section: Bytes) -> Result<(), Refused> {
        if Records::parse(section.clone()).unwrap().is_scheduled() {
            self.schedule(section).map(drop)
        } else {
            self.accept(at, section).map(drop)
        }
    }

    fn schedule(&mut self, section: Bytes) -> Result<CommandReply, Refused> {
        let records = Records::parse(section).unwrap();
        let topic = records.topic;
        if records.n_events == 0 {
            return Err(Refused::Malformed);
        }
        self.end(topic).ok_or(Refused::NoSuchTopic { topic })?;
        for event in records.events().map(Result::unwrap) {
            let key =
                ScheduleKey { at_ms: event.time_ms, sequence: self.scheduled.len() as u64 + 1 };
            let scheduled = ScheduledRef::new(topic, key, &event);
            self.effects.extend(scheduled.puts(&event).map(Effect::Write));
            self.scheduled.push(Some(scheduled));
        }
        Ok(CommandReply::Scheduled(Vec::new()))
    }

    /// The scheduled events that are not removed.
    pub(super) fn scheduled(&self) -> impl Iterator<Item = &ScheduledRef> {
        self.scheduled.iter().flatten()
    }

    /// The entry that is being applied.
    pub(super) fn index(&self) -> LogIndex {
        self.index
    }

    /// The command ends at `end` in its entry.
    fn remove_scheduled(
        &mut self,
        read_at: LogIndex,
        events: Vec<ScheduledRef>,
        released: Vec<Attachment>,
        end: u32,
    ) -> Result<CommandReply, Refused> {
        if self.scheduled_removals.iter().any(|&index| read_at < index) {
            return Err(Refused::ScheduleChanged);
        }
        self.scheduled_removals.push(self.index);
        for event in events {
            let removed = self.scheduled[event.key.sequence as usize - 1].take().unwrap();
            self.effects.extend(removed.deletes().map(Effect::Write));
        }
        for (at, section) in placed(released, end) {
            self.accept(at, section).unwrap();
        }
        Ok(CommandReply::Done)
    }

    fn apply_command(&mut self, at: u32, body: &Bytes) -> Result<CommandReply, Refused> {
        let end = at + body.len() as u32;
        match Command::parse(body).map_err(|_| Refused::Malformed)? {
            Command::ChangeCredential { .. }
            | Command::AppendFromSource { .. }
            | Command::OpenInstance { .. }
            | Command::CloseInstance { .. } => {
                unreachable!("the model has no instances; `instances_test.rs` covers them")
            }
            Command::RecordStep(_) => {
                unreachable!("the model has no steps; `steps_test.rs` covers them")
            }
            Command::ChangeCron(_) => {
                unreachable!("the model has no cron schedules; `cron_test.rs` covers them")
            }
            Command::FireTimers { .. } | Command::ResetState { .. } => {
                unreachable!("the model has no stateful groups; `keyed_state_test.rs` covers them")
            }
            Command::ExpireTickets { .. }
            | Command::DeliverAnswers { .. }
            | Command::DiscardAsks { .. }
            | Command::DiscardJournals { .. }
            | Command::LoadAsks { .. }
            | Command::SendRequests { .. } => {
                unreachable!("the model has no requests; `asks_test.rs` covers tickets and asks")
            }
            Command::SetMemoryScale(_) | Command::RenameGroup { .. } => {
                unreachable!(
                    "the model has fixed quotas and names; `rename_test.rs` covers renames"
                )
            }
            Command::CreateTopic { name, creator: None } => {
                let is_new = self.topic(&name).is_none();
                Ok(CommandReply::Topic { topic: self.ensure_topic(name), is_new })
            }
            Command::CreateGroup { name, topics, start, types, credential: None } => {
                Ok(CommandReply::Group(
                    self.create_group(name, topics, start, types),
                    Default::default(),
                ))
            }
            Command::Unsubscribe { group, topic } => self.unsubscribe(group, topic),
            Command::ForgetType { group, filters, .. } => self.forget_type(group, &filters),
            Command::JoinGroup { group, node, incarnation, n_removals } => {
                self.join(group, node, incarnation, n_removals)
            }
            Command::LeaveGroup { group, node, incarnation } => {
                self.leave(group, node, incarnation)
            }
            Command::AddDeadLetter { dead_letter, wall_ms, is_forced, emitted } => {
                let n_before = self.effects.len();
                let reply = self.dead_letter(dead_letter, wall_ms, is_forced)?;
                if matches!(self.effects[n_before], Effect::Settled { .. }) {
                    for (at, section) in placed(emitted, end) {
                        let _ = self.accept(at, section);
                    }
                }
                Ok(reply)
            }
            Command::Schedule { records } => self.schedule(records.body),
            Command::RemoveScheduled { read_at, events, released } => {
                self.remove_scheduled(read_at, events, released, end)
            }
            Command::ShrinkTopics(_) => unreachable!("`retention_test` covers archived sizes"),
            Command::GiveUpEvents { .. } => unreachable!("`retention_test` covers lost events"),
            Command::RaiseVersion(_) => unreachable!("`versions_test` covers versions"),
            Command::CatchUp { .. } => unreachable!("`passed_over_test` covers catch-ups"),
            Command::Cancel(_) | Command::DeclareHandlers { .. } => {
                unreachable!("`cancellations_test` covers cancellations")
            }
            Command::Cell(_) => unreachable!("`cells_test` covers cells"),
            Command::CreateAuditTopic | Command::AppendAudit { .. } => {
                unreachable!("the tests of the gateway cover the audit topic")
            }
            Command::CreateTopic { creator: Some(_), .. }
            | Command::CreateGroup { credential: Some(_), .. } => {
                unreachable!("`quotas_test` covers shares")
            }
            Command::ReportWipes { .. } => unreachable!("`wipes_test` covers wipes"),
            Command::SetStateLimit { .. } | Command::SetDiskQuotas(_) => {
                unreachable!("`disk_usage_test` covers the disk quotas")
            }
            Command::RegisterSchema { .. } | Command::RemoveSchemas { .. } => {
                unreachable!("`schemas_test` covers schemas")
            }
            Command::Redrive { group, read_at, dead_letters } => {
                self.redrive(group, read_at, dead_letters)
            }
            Command::RetractCrash { events } => Ok(self.retract_crash(&events)),
            Command::Claim { .. } | Command::EndClaims { .. } | Command::Fence { .. } => {
                unreachable!("`claims` has tests of its own")
            }
            Command::ReportCrash { events, .. } => {
                self.report_crash(&events);
                Ok(CommandReply::Done)
            }
            Command::RetryNow { group, events } => self.retry_now(group, events),
            Command::DiscardDeadLetters { group, read_at, dead_letters } => {
                self.discard(group, read_at, dead_letters)
            }
            Command::EditDeadLetter { group, read_at, edited, .. } => {
                self.edit(group, read_at, edited)
            }
            Command::SetDeadLetterQuota { group, n_bytes } => self.set_quota(group, n_bytes),
            Command::Seek { group, topic, to, dead_letters, .. } => {
                self.check_count(group, (topic, to.get()), dead_letters.read_at)?;
                let reply = self.seek(group, topic, to)?;
                self.group(group).unwrap().idle_since_ms = self.ts_ms;
                Ok(reply)
            }
            Command::SetPaused { group, is_paused } => {
                self.group(group).ok_or(Refused::NoSuchGroup { group })?.is_paused = is_paused;
                self.group(group).unwrap().idle_since_ms = self.ts_ms;
                self.effects.push(Effect::Paused { group, is_paused });
                Ok(CommandReply::Done)
            }
            Command::Checkpoint => {
                self.effects.push(Effect::Checkpoint);
                Ok(CommandReply::Done)
            }
            Command::SkipEvents { events } => Ok(self.skip(&events)),
            Command::Erase { scope, through, cut, is_urgent } => {
                let index = self.index;
                let ts_ms = self.ts_ms;
                self.erase(Erasure { index, through, cut, scope, ts_ms, is_urgent })
            }
            Command::Purge { index } => self.purge(index),
            Command::Trim { retention } => self.trim(retention),
            Command::SetRetention { topic, retention } => self.set_retention(topic, retention),
            Command::RemoveGroup { group } => self.remove_group(group),
            Command::RemoveTopic { topic } => self.remove_topic(topic),
        }
    }

    fn skip(&mut self, events: &[TopicOffset]) -> CommandReply {
        for group in self.existing().map(|(id, _)| id).collect::<Vec<_>>() {
            for &TopicOffset { topic, offset } in events {
                let state =
                    self.event_state(&self.groups[group.get() as usize - 1], (topic, offset.get()));
                if matches!(state, EventState::Waiting { .. } | EventState::Redriven) {
                    self.settle_unhandled(group, topic, offset);
                }
            }
        }
        CommandReply::Done
    }

    /// All dead letters of the model have the same key.
    fn erase(&mut self, erasure: Erasure) -> Result<CommandReply, Refused> {
        if self.index <= erasure.through {
            return Err(Refused::Malformed);
        }
        let redriven = self
            .existing()
            .flat_map(|(id, group)| group.redriven.iter().map(move |it| (id, it.topic, it.offset)));
        for (group, topic, offset) in redriven.collect::<BTreeSet<_>>() {
            if erasure.scope.has_topic(topic) && erasure.scope.keys.contains(&KeyDigest::of(b"k")) {
                self.settle_unhandled(group, topic, offset);
            }
        }
        self.effects.push(Effect::Erased(Arc::new(erasure)));
        Ok(CommandReply::Erased(self.index))
    }

    fn settle_unhandled(&mut self, group: GroupId, topic: TopicId, start: Offset) {
        self.group(group).unwrap().settle((topic, start.get()));
        let range = AckRange { start, len: 1 };
        self.effects.push(Effect::Settled { group, topic, range, dead: false });
    }

    /// The group, if none of its dead letters has left since they were read.
    fn unchanged(&mut self, group: GroupId, read_at: LogIndex) -> Result<&mut Group, Refused> {
        let found = self.group(group).ok_or(Refused::NoSuchGroup { group })?;
        if read_at < found.dead_removed_at { Err(Refused::DeadLettersChanged) } else { Ok(found) }
    }

    fn check_count(
        &mut self,
        group: GroupId,
        (topic, to): EventRef,
        read_at: LogIndex,
    ) -> Result<(), Refused> {
        let found = self.group(group).ok_or(Refused::NoSuchGroup { group })?;
        let added = found.dead_added.get(&topic).cloned().unwrap_or_default();
        if added.iter().all(|&(offset, _)| offset < to) {
            return Ok(());
        }
        if added.iter().any(|&(_, index)| read_at < index) {
            return Err(Refused::DeadLettersChanged);
        }
        self.unchanged(group, read_at).map(drop)
    }

    fn redrive(
        &mut self,
        group: GroupId,
        read_at: LogIndex,
        dead_letters: Vec<DeadLetterRow>,
    ) -> Result<CommandReply, Refused> {
        let index = self.index;
        let found = self.unchanged(group, read_at)?;
        let mut effects = Vec::new();
        for DeadLetterRow { topic, offset, .. } in dead_letters {
            let row = found.take_dead((topic, offset.get()), index);
            let failures = FailureRecord::default();
            let records = row.records;
            let number = found.n_ever_redriven;
            found.n_ever_redriven += 1;
            found.redriven_errors.remove(&(topic, offset.get()));
            found.originals.extend(row.original.map(|it| ((topic, offset.get()), it)));
            let dead_letter = RedrivenEvent { topic, offset, number, failures, records };
            found.redriven.push(dead_letter.clone());
            effects.push(Effect::Redriven { group, dead_letter });
        }
        let n_redriven = effects.len() as u32;
        self.effects.extend(effects);
        Ok(CommandReply::Redriven(n_redriven))
    }

    fn retry_now(
        &mut self,
        group: GroupId,
        events: Vec<TopicOffset>,
    ) -> Result<CommandReply, Refused> {
        let found = self.group(group).ok_or(Refused::NoSuchGroup { group })?;
        let mut effects = Vec::new();
        for TopicOffset { topic, offset } in events {
            let event_ref = (topic, offset.get());
            let redriven = found.redriven_idx(event_ref).map(|idx| &mut found.redriven[idx]);
            let next = match redriven {
                Some(dead_letter) => Some(&mut dead_letter.failures.next),
                None => found.failed.get_mut(&event_ref).map(|failed| &mut failed.0.next),
            };
            let is_waiting = |next: &&mut NextAttempt| {
                !matches!(next, NextAttempt::At(0) | NextAttempt::GivenUp(_))
            };
            if let Some(next) = next.filter(is_waiting) {
                *next = NextAttempt::NOW;
                effects.push(Effect::RetryNow { group, topic, offset });
            }
        }
        let n_retried = effects.len() as u32;
        self.effects.extend(effects);
        Ok(CommandReply::Retried(n_retried))
    }

    fn retract_crash(&mut self, events: &[PoisonEvent]) -> CommandReply {
        for &PoisonEvent { group, topic, offset, n_crashes } in events {
            let event_ref = (topic, offset.get());
            let Some(found) = self.group(group) else { continue };
            if found.poison_events.get(&event_ref) != Some(&(n_crashes + 1)) {
                continue;
            }
            found.poison_events.insert(event_ref, n_crashes);
            found.poison_events.retain(|_, n_crashes| *n_crashes > 0);
            let failures = match found.redriven_idx(event_ref) {
                Some(idx) => found.redriven[idx].failures,
                None => found.failed.get(&event_ref).map(|failed| failed.0).unwrap_or_default(),
            };
            self.effects.push(Effect::CrashCounted { group, topic, offset, n_crashes, failures });
        }
        CommandReply::Done
    }

    fn report_crash(&mut self, events: &[PoisonEvent]) {
        let now_ms = self.ts_ms;
        for &PoisonEvent { group, topic, offset, n_crashes: n_known } in events {
            let event_ref = (topic, offset.get());
            let refusal = self.refusal(group, event_ref, GroupEpoch::ZERO);
            if refusal.is_some_and(|why| why != OutcomeRefused::StaleEpoch) {
                continue;
            }
            let found = self.group(group).unwrap();
            let n_crashes = 1 + found.poison_events.get(&event_ref).copied().unwrap_or_default();
            if n_known + 1 < n_crashes {
                continue;
            }
            found.poison_events.insert(event_ref, n_crashes);
            let mut failures = match found.redriven_idx(event_ref) {
                Some(idx) => found.redriven[idx].failures,
                None => found.failed.get(&event_ref).map(|failed| failed.0).unwrap_or_default(),
            };
            if n_crashes > 1 {
                let message = "the process crashed while handling the event".to_owned();
                let next = failures.next.given_up().map_or(NextAttempt::NOW, |_| failures.next);
                failures = found.fail(event_ref, true, next, message, now_ms);
            }
            self.effects.push(Effect::CrashCounted { group, topic, offset, n_crashes, failures });
        }
    }

    fn leave(
        &mut self,
        group: GroupId,
        node: NodeId,
        incarnation: Incarnation,
    ) -> Result<CommandReply, Refused> {
        let now_ms = self.ts_ms;
        let found = self.group(group).ok_or(Refused::NoSuchGroup { group })?;
        let Some(&member) = found.members.get(&node) else { return Ok(CommandReply::Done) };
        if incarnation < member {
            return Err(Refused::StaleIncarnation);
        }
        found.members.remove(&node);
        let process = ProcessId { node, incarnation: member };
        if found.members.is_empty() {
            let from =
                if found.removals.contains(&process) { found.epoch } else { found.seek_epoch };
            found.untaken_from.entry(process).or_insert(from);
        }
        found.removals.push(process);
        found.idle_since_ms = now_ms;
        let epoch = found.next_epoch();
        let members = found.processes();
        let removals = found.removal_counts();
        self.effects.push(Effect::MembersChanged { group, epoch, members, removals });
        Ok(CommandReply::Done)
    }

    fn join(
        &mut self,
        group: GroupId,
        node: NodeId,
        incarnation: Incarnation,
        n_removals: u32,
    ) -> Result<CommandReply, Refused> {
        self.group(group).ok_or(Refused::NoSuchGroup { group })?;
        let newest = self.nodes.get(&node).copied().unwrap_or(incarnation);
        if incarnation < newest {
            return Err(Refused::StaleIncarnation);
        }
        self.nodes.insert(node, incarnation);
        let found = self.group(group).unwrap();
        let n_actual =
            found.removals.iter().filter(|it| **it == ProcessId { node, incarnation }).count();
        let n_actual = n_actual as u32;
        if n_removals != n_actual {
            return Err(Refused::OutdatedJoin { n_removals: n_actual });
        }
        let before = found.members.insert(node, incarnation);
        if before != Some(incarnation) {
            found.untaken_from.retain(|it, _| *it == ProcessId { node, incarnation });
            let epoch = found.next_epoch();
            let members = found.processes();
            let removals = found.removal_counts();
            self.effects.push(Effect::MembersChanged { group, epoch, members, removals });
        }
        Ok(CommandReply::Done)
    }

    fn discard(
        &mut self,
        group: GroupId,
        read_at: LogIndex,
        dead_letters: Vec<(DeadLetterKey, u64)>,
    ) -> Result<CommandReply, Refused> {
        let index = self.index;
        let found = self.unchanged(group, read_at)?;
        for (key, _) in &dead_letters {
            found.take_dead((key.topic, key.offset.get()), index);
        }
        if !dead_letters.is_empty() {
            self.effects.push(Effect::Discarded { group });
        }
        Ok(CommandReply::Discarded(dead_letters.len() as u32))
    }

    fn set_quota(&mut self, group: GroupId, n_bytes: u64) -> Result<CommandReply, Refused> {
        self.group(group).ok_or(Refused::NoSuchGroup { group })?.dead_letter_bytes_max = n_bytes;
        self.effects.push(Effect::Discarded { group });
        Ok(CommandReply::Done)
    }

    fn seek(
        &mut self,
        group: GroupId,
        topic: TopicId,
        to: Offset,
    ) -> Result<CommandReply, Refused> {
        let end = self.end(topic);
        let index = self.index;
        let start = self.topic_starts.get(&topic).copied().unwrap_or(0);
        let found = self.group(group).ok_or(Refused::NoSuchGroup { group })?;
        if !found.starts.contains_key(&topic) {
            return Err(Refused::NoSuchTopic { topic });
        }
        let end = end.unwrap();
        if to.get() < start || end < to.get() {
            let start = Offset::new(start);
            let end = Offset::new(end);
            return Err(Refused::NoSuchOffset { topic, to, start, end });
        }
        found.starts.insert(topic, to.get());
        found.settled.retain(|event_ref| event_ref.0 != topic);
        found.poison_events.retain(|event_ref, _| event_ref.0 != topic);
        found.failed.retain(|event_ref, _| event_ref.0 != topic);
        let is_before = |event_ref: EventRef| event_ref.0 != topic || event_ref.1 < to.get();
        found.forget_dead((topic, to.get()), index);
        found
            .redriven
            .retain(|dead_letter| is_before((dead_letter.topic, dead_letter.offset.get())));
        found.originals.retain(|event_ref, _| is_before(*event_ref));
        found.seek_epoch = found.next_epoch().get();
        found.untaken_from.clear();
        let (idx, _) = (0..).zip(&self.groups).find(|(n, _)| GroupId::new(n + 1) == group).unwrap();
        let snapshot = self.snapshot(group, &self.groups[idx as usize]);
        self.effects.push(Effect::SeekApplied(snapshot));
        Ok(CommandReply::Done)
    }

    fn edit(
        &mut self,
        group: GroupId,
        read_at: LogIndex,
        DeadLetterRow { topic, offset, records: after, .. }: DeadLetterRow,
    ) -> Result<CommandReply, Refused> {
        let index = self.index;
        let found = self.unchanged(group, read_at)?;
        let event_ref = (topic, offset.get());
        let n_before = found.dead_letter_bytes();
        let before = found.dead.get(&event_ref).cloned();
        let before = before.ok_or(Refused::NoSuchDeadLetter { topic, offset })?;
        if unchangeable(&after) != unchangeable(&before.records) {
            return Err(Refused::NotOnlyPayload);
        }
        let published = before.original.clone().unwrap_or_else(|| before.records.clone());
        let original = (published != after).then_some(published);
        found.dead.insert(event_ref, DeadLetterRow { records: after, original, ..before.clone() });
        if n_before.max(found.dead_letter_bytes_max) < found.dead_letter_bytes() {
            found.dead.insert(event_ref, before);
            return Err(Refused::DeadLettersFull);
        }
        found.dead_removed_at = index;
        Ok(CommandReply::Done)
    }

    fn purge(&mut self, index: LogIndex) -> Result<CommandReply, Refused> {
        if !self.checkpoints().contains(&index) {
            return Err(Refused::NotACheckpoint { index });
        }
        self.purged = index;
        self.effects.push(Effect::Purge { index });
        Ok(CommandReply::Done)
    }

    /// Knows only ages, and groups that are idle at once or never.
    fn trim(&mut self, retention: Retention) -> Result<CommandReply, Refused> {
        let mut floors = Vec::new();
        let mut starts = BTreeMap::new();
        for group in self.snapshots() {
            let is_idle =
                group.members.is_empty() && !group.is_paused && retention.idle_service.is_zero();
            floors.extend(
                group
                    .subscriptions
                    .iter()
                    .map(|it| (group.group, it.topic, it.floor.get(), is_idle)),
            );
        }
        self.sections.retain(|&(topic, end, _, ts_ms)| {
            let own = self.retention.get(&topic).copied().unwrap_or_default();
            let is_young =
                u128::from(self.ts_ms - ts_ms) < own.age.unwrap_or(retention.age).as_millis();
            let is_needed = floors
                .iter()
                .any(|&(_, of, floor, is_idle)| of == topic && floor < end && !is_idle);
            let is_kept =
                is_young || is_needed && !own.drops || self.removed_topics.contains(&topic);
            starts.extend((!is_kept).then_some((topic, end)));
            is_kept
        });
        for (group, topic, floor, _) in floors {
            if let Some(&start) = starts.get(&topic).filter(|&&start| floor < start) {
                self.lose(group, topic, start);
            }
        }
        self.effects.extend((!starts.is_empty()).then_some(Effect::RetentionChanged));
        self.topic_starts.extend(starts);
        Ok(CommandReply::Done)
    }

    fn set_retention(
        &mut self,
        topic: TopicId,
        retention: TopicRetention,
    ) -> Result<CommandReply, Refused> {
        self.end(topic).ok_or(Refused::NoSuchTopic { topic })?;
        self.retention.insert(topic, retention);
        self.effects.push(Effect::RetentionChanged);
        Ok(CommandReply::Done)
    }

    fn remove_group(&mut self, group: GroupId) -> Result<CommandReply, Refused> {
        let found = self.group(group).ok_or(Refused::NoSuchGroup { group })?;
        if !found.members.is_empty() {
            return Err(Refused::GroupInUse { group });
        }
        found.is_removed = true;
        let steps = StoreWrite::DeleteRange { table: Table::Steps(group), keys: KeyRange::ALL };
        self.effects.push(Effect::Write(steps));
        self.effects.push(Effect::GroupRemoved { group });
        Ok(CommandReply::Done)
    }

    fn unsubscribe(&mut self, group: GroupId, topic: TopicId) -> Result<CommandReply, Refused> {
        let name = self.end(topic).map(|_| self.topics[topic.get() as usize - 1].0.clone());
        let found = self.group(group).ok_or(Refused::NoSuchGroup { group })?;
        let kept = found.filters.select(|it| it.topic.name() != name);
        if !found.members.is_empty() && kept.is_empty() {
            return Err(Refused::GroupInUse { group });
        }
        if found.dead.keys().any(|event_ref| event_ref.0 == topic)
            || found.redriven.iter().any(|dead_letter| dead_letter.topic == topic)
        {
            return Err(Refused::HasDeadLetters);
        }
        found.starts.remove(&topic).ok_or(Refused::NoSuchTopic { topic })?;
        found.settled.retain(|event_ref| event_ref.0 != topic);
        found.poison_events.retain(|event_ref, _| event_ref.0 != topic);
        found.failed.retain(|event_ref, _| event_ref.0 != topic);
        found.seek_epoch = found.next_epoch().get();
        found.untaken_from.clear();
        found.filters = kept;
        let snapshot = self.snapshot(group, &self.groups[group.get() as usize - 1]);
        self.effects.push(Effect::GroupChanged(snapshot));
        Ok(CommandReply::Done)
    }

    fn remove_topic(&mut self, topic: TopicId) -> Result<CommandReply, Refused> {
        let reader = self.existing().find(|(_, group)| group.starts.contains_key(&topic));
        if let Some((group, _)) = reader {
            return Err(Refused::TopicInUse { topic, group });
        }
        self.end(topic).ok_or(Refused::NoSuchTopic { topic })?;
        self.removed_topics.insert(topic);
        if self.scheduled.iter_mut().filter_map(|it| it.take_if(|it| it.topic == topic)).count() > 0
        {
            self.scheduled_removals.push(self.index);
            for table in [Table::Scheduled(topic), Table::ScheduledIds(topic)] {
                self.effects
                    .push(Effect::Write(StoreWrite::DeleteRange { table, keys: KeyRange::ALL }));
            }
        }
        self.effects.push(Effect::TopicRemoved { topic });
        Ok(CommandReply::Done)
    }

    fn lose(&mut self, id: GroupId, topic: TopicId, end: u64) {
        let group = self.group(id).unwrap();
        let mut effects = Vec::new();
        let unsettled: Vec<u64> =
            (0..end).filter(|&offset| !group.is_settled((topic, offset))).collect();
        for run in unsettled.chunk_by(|offset, next| offset + 1 == *next) {
            run.iter().for_each(|&offset| group.settle((topic, offset)));
            let range = AckRange { start: Offset::new(run[0]), len: run.len() as u32 };
            effects.push(Effect::Settled { group: id, topic, range, dead: false });
        }
        *group.n_missing.get_mut(&topic).unwrap() += unsettled.len() as u64;
        effects.push(Effect::Lost { group: id, topic, n_events: unsettled.len() as u64 });
        self.effects.extend(effects);
    }

    fn ensure_topic(&mut self, name: TopicName) -> TopicId {
        if let Some(topic) = self.topic(&name) {
            return topic;
        }
        self.topics.push((name.clone(), 0));
        let topic = TopicId::new(self.topics.len() as u32);
        self.effects.push(Effect::TopicCreated { topic, name });
        topic
    }

    fn create_group(
        &mut self,
        name: GroupName,
        topics: Vec<TopicName>,
        start: GroupStart,
        types: DeclaredTypes,
    ) -> GroupId {
        let known = self.groups.iter().position(|group| group.name == name && !group.is_removed);
        let idx = known.unwrap_or(self.groups.len());
        if known.is_none() {
            self.groups.push(Group {
                name,
                is_removed: false,
                starts: BTreeMap::new(),
                settled: BTreeSet::new(),
                failed: BTreeMap::new(),
                dead: BTreeMap::new(),
                dead_removed_at: LogIndex::ZERO,
                dead_added: BTreeMap::new(),
                dead_letter_bytes_max: GROUP_DEAD_LETTER_BYTES_DEFAULT,
                redriven: Vec::new(),
                n_ever_redriven: 0,
                redriven_errors: BTreeMap::new(),
                is_paused: false,
                poison_events: BTreeMap::new(),
                originals: BTreeMap::new(),
                removals: Vec::new(),
                untaken_from: BTreeMap::new(),
                seek_epoch: 1,
                members: BTreeMap::new(),
                idle_since_ms: self.ts_ms,
                n_missing: BTreeMap::new(),
                epoch: 1,
                filters: EventFilters::default(),
            });
        }
        let before = self.groups[idx].filters.clone();
        self.groups[idx].filters = match types {
            DeclaredTypes::Add(added) => before.iter().chain(added.iter()).cloned().collect(),
            DeclaredTypes::Replace(filters) => filters,
        };
        let mut has_changed = known.is_none() || self.groups[idx].filters != before;
        let mut is_replayed = false;
        let mut missed = Vec::new();
        for name in topics {
            let topic = self.ensure_topic(name);
            let end = self.end(topic).unwrap();
            let earliest = self.topic_starts.get(&topic).copied().unwrap_or(0);
            let begin = if start == GroupStart::Now { end } else { earliest };
            let starts = &mut self.groups[idx].starts;
            let is_new = !starts.contains_key(&topic);
            has_changed |= is_new;
            if earliest > 0
                && (start == GroupStart::Replay || start == GroupStart::Earliest && is_new)
            {
                missed.push(Effect::Missed {
                    group: GroupId::new(idx as u32 + 1),
                    topic,
                    n_events: earliest,
                });
            }
            starts.entry(topic).or_insert(begin);
            if is_new || start == GroupStart::Replay && earliest > 0 {
                let n_missing = if start == GroupStart::Now { 0 } else { earliest };
                self.groups[idx].n_missing.insert(topic, n_missing);
            }
            if start == GroupStart::Replay && !is_new {
                self.seek(GroupId::new(idx as u32 + 1), topic, Offset::new(begin)).unwrap();
                self.effects.pop();
                self.groups[idx].forget_dead((topic, 0), self.index);
                is_replayed = true;
            }
        }
        if is_replayed {
            let snapshot = self.snapshot(GroupId::new(idx as u32 + 1), &self.groups[idx]);
            self.effects.push(Effect::SeekApplied(snapshot));
        } else if has_changed {
            let snapshot = self.snapshot(GroupId::new(idx as u32 + 1), &self.groups[idx]);
            self.effects.push(Effect::GroupChanged(snapshot));
        }
        self.effects.append(&mut missed);
        GroupId::new(idx as u32 + 1)
    }

    fn forget_type(
        &mut self,
        group: GroupId,
        filters: &EventFilters,
    ) -> Result<CommandReply, Refused> {
        let found = self.group(group).ok_or(Refused::NoSuchGroup { group })?;
        if !filters.iter().any(|it| found.filters.contains(it)) {
            return Err(Refused::NoSuchType);
        }
        found.filters = found.filters.select(|it| !filters.contains(it));
        let snapshot = self.snapshot(group, &self.groups[group.get() as usize - 1]);
        self.effects.push(Effect::GroupChanged(snapshot));
        Ok(CommandReply::Done)
    }

    fn dead_letter(
        &mut self,
        dead_letter: DeadLetter,
        dead_at_ms: u64,
        is_forced: bool,
    ) -> Result<CommandReply, Refused> {
        let group = dead_letter.group;
        let topic = dead_letter.topic;
        let offset = dead_letter.offset;
        let records = Records::parse(dead_letter.records.clone().into()).unwrap();
        if records.n_events != 1 {
            return Err(Refused::Malformed);
        }
        let event_ref = (topic, offset.get());
        let added_at = self.index;
        let found = self.group(group).ok_or(Refused::NoSuchGroup { group })?;
        let redriven = found.redriven_idx(event_ref).map(|idx| found.redriven[idx].records.clone());
        let n_bytes = (dead_letter.records.len() + DEAD_LETTER_OVERHEAD_BYTES) as u64;
        let is_full =
            redriven.is_none() && found.dead_letter_bytes() + n_bytes > found.dead_letter_bytes_max;
        let refusal = self.refusal(group, event_ref, dead_letter.epoch);
        let refusal = refusal.filter(|why| !(is_forced && *why == OutcomeRefused::StaleEpoch));
        if let Some(why) = refusal.or(is_full.then_some(OutcomeRefused::DeadLettersFull)) {
            if is_forced {
                return Err(Refused::Outcome(why));
            }
            self.effects.push(Effect::OutcomeRefused { group, topic, offset, why });
            return Ok(CommandReply::Done);
        }
        let found = self.group(group).unwrap();
        let last_error = match found.redriven_idx(event_ref) {
            Some(_) => found.redriven_errors.get(&event_ref).cloned().unwrap_or_default(),
            None => found.failed.get(&event_ref).cloned().unwrap_or_default().1,
        };
        let original = found.originals.get(&event_ref).cloned();
        found.settle(event_ref);
        let DeadLetter { reason, message, attempts, records, .. } = dead_letter;
        let message = if message.is_empty() { last_error } else { message };
        let records = redriven.unwrap_or_else(|| records.into());
        let row = DeadLetterRow {
            topic,
            offset,
            reason,
            message,
            attempts,
            dead_at_ms,
            added_at,
            records,
            original,
            journal: None,
            steps_discarded_ms: 0,
            is_cancelling: false,
            trace: None,
        };
        assert_eq!(found.dead.insert(event_ref, row), None, "a dead letter was overwritten");
        found.dead_added.entry(topic).or_default().push((offset.get(), added_at));
        let range = AckRange { start: offset, len: 1 };
        self.effects.push(Effect::Settled { group, topic, range, dead: true });
        Ok(CommandReply::Done)
    }

    pub(super) fn snapshots(&self) -> Vec<GroupSnapshot> {
        self.existing().map(|(id, group)| self.snapshot(id, group)).collect()
    }

    fn snapshot(&self, id: GroupId, group: &Group) -> GroupSnapshot {
        let subscription = |&topic: &TopicId| {
            let end = self.end(topic).unwrap();
            let is_settled = |offset: &u64| group.is_settled((topic, *offset));
            // The ack floor by definition, without a cursor.
            let floor = (0..end).find(|offset| !is_settled(offset)).unwrap_or(end);
            let mut acked: Vec<AckRange> = Vec::new();
            for offset in (floor..end).filter(is_settled).map(Offset::new) {
                match acked.last_mut() {
                    Some(last) if last.start.plus(last.len.into()) == offset => last.len += 1,
                    _ => acked.push(AckRange { start: offset, len: 1 }),
                }
            }
            let failed = group.failed.iter().filter(|(event_ref, _)| event_ref.0 == topic);
            let failed = failed.map(|(event_ref, &(failures, _))| FailedEvent {
                offset: Offset::new(event_ref.1),
                failures,
            });
            let failed = failed.collect();
            let floor = Offset::new(floor);
            let end = Offset::new(end);
            SubscriptionSnapshot { topic, floor, acked, failed, end }
        };
        GroupSnapshot {
            group: id,
            name: group.name.clone(),
            subscriptions: group.starts.keys().map(subscription).collect(),
            topic_names: group
                .starts
                .keys()
                .map(|&it| (it, self.topics[it.get() as usize - 1].0.clone()))
                .collect(),
            cancelled_timers: Vec::new(),
            due_types: Box::default(),
            filters: group.filters.clone(),
            epoch: GroupEpoch::new(group.epoch),
            members: group.processes(),
            removals: group.removal_counts(),
            redriven: group.redriven.clone(),
            poison_events: (group.poison_events.iter())
                .map(|(&(topic, offset), &n_crashes)| PoisonEvent {
                    group: id,
                    topic,
                    offset: Offset::new(offset),
                    n_crashes,
                })
                .collect(),
            claims: Vec::new(),
            untaken: Box::default(),
            is_paused: group.is_paused,
            timer_topic: None,
            cell_filters: BTreeMap::new(),
            awaits_cell: false,
            ownership: None,
        }
    }

    /// Compares all read-only views.
    pub(super) fn compare_views(&self, state: &StateMachine) {
        assert_eq!((state.applied(), state.ts_ms()), (self.index, self.ts_ms));
        let topics = (1..).map(TopicId::new).zip(&self.topics);
        let bytes_of = |id| self.sections.iter().filter(|it| it.0 == id).map(|it| it.2).sum();
        let topics: Vec<_> = topics
            .filter(|(id, _)| !self.removed_topics.contains(id))
            .map(|(id, (name, end))| TopicView {
                id,
                name: name.clone(),
                start: Offset::new(self.topic_starts.get(&id).copied().unwrap_or(0)),
                end: Offset::new(*end),
                n_events: end - self.topic_starts.get(&id).copied().unwrap_or(0),
                n_bytes: bytes_of(id),
                uncompressed_bytes: bytes_of(id),
                retention: self.retention.get(&id).copied().unwrap_or_default(),
            })
            .collect();
        assert_eq!(state.topics().all().collect::<Vec<_>>(), topics);
        let mut scheduled = BTreeMap::<_, ScheduledTotals>::new();
        for event in self.scheduled() {
            let totals = scheduled.entry(event.topic).or_default();
            totals.n_events += 1;
            totals.n_bytes += event.n_bytes();
        }
        assert_eq!(*state.scheduled().topics(), scheduled);
        assert_eq!(state.scheduled().n_events(), self.scheduled().count() as u64);
        let mut checkpoints = self.checkpoints();
        checkpoints.reverse();
        assert_eq!(state.retention().checkpoints().collect::<Vec<_>>(), checkpoints);
        for topic in topics {
            assert_eq!(state.topic_id(&topic.name), Some(topic.id));
            assert_eq!(state.topic(topic.id), Some(topic));
        }
        let views: Vec<_> = self.existing().map(|(id, group)| self.view(id, group)).collect();
        assert_eq!(state.groups().all().collect::<Vec<_>>(), views);
        for (id, group) in self.existing() {
            assert_eq!(state.group(&group.name).unwrap().id, id);
            for topic in 1..=4 {
                for offset in 0..14 {
                    let event_ref = (TopicId::new(topic), offset);
                    let event_state =
                        state.subscriptions().event_state(id, event_ref.0, Offset::new(offset));
                    assert_eq!(event_state, self.event_state(group, event_ref));
                }
            }
        }
    }

    fn view(&self, id: GroupId, group: &Group) -> GroupView {
        let snapshot = self.snapshot(id, group);
        let subscription = |subscription: &SubscriptionSnapshot| {
            let topic = subscription.topic;
            let end = subscription.end;
            let waits = |offset: &u64| !group.is_settled((topic, *offset));
            let redriven = group.redriven.iter().filter(|it| it.topic == topic);
            let redriven = redriven.map(|it| it.failures).filter(|it| it.attempts > 0);
            let failures: Vec<_> =
                subscription.failed.iter().map(|it| it.failures).chain(redriven).collect();
            let n_acked_above = subscription.acked.iter().map(|range| u64::from(range.len)).sum();
            SubscriptionView {
                topic,
                floor: subscription.floor,
                end,
                lag: (0..end.get()).filter(waits).count() as u64,
                n_acked_above,
                n_failed: failures.len(),
                n_paused: failures.iter().filter(|it| it.next == NextAttempt::Paused).count(),
                n_missing: group.n_missing[&topic],
                silent_until: None,
            }
        };
        GroupView {
            id,
            name: snapshot.name,
            epoch: snapshot.epoch,
            members: snapshot.members,
            subscriptions: snapshot.subscriptions.iter().map(subscription).collect(),
            filters: snapshot.filters,
            n_dead: group.dead.len(),
            n_redriven: group.redriven.len(),
            dead_letter_bytes: group.dead_letter_bytes(),
            dead_letter_bytes_max: group.dead_letter_bytes_max,
            state_bytes_max: None,
            large_states: Vec::new(),
            is_paused: group.is_paused,
            idle_since_ms: group.members.is_empty().then_some(group.idle_since_ms),
            state: None,
        }
    }

    fn event_state(&self, group: &Group, event_ref: EventRef) -> EventState {
        let end = self.end(event_ref.0).unwrap_or(0);
        if !group.starts.contains_key(&event_ref.0) || end <= event_ref.1 {
            return EventState::Unknown;
        }
        if group.redriven_idx(event_ref).is_some() {
            return EventState::Redriven;
        }
        if group.is_settled(event_ref) {
            return EventState::Settled;
        }
        let (FailureRecord { attempts, n_uncounted, next, .. }, message) =
            group.failed.get(&event_ref).cloned().unwrap_or_default();
        EventState::Waiting { attempts, n_uncounted, next, message }
    }
}

impl Group {
    fn is_settled(&self, event_ref: EventRef) -> bool {
        event_ref.1 < self.starts[&event_ref.0] || self.settled.contains(&event_ref)
    }

    fn processes(&self) -> Vec<ProcessId> {
        self.members.iter().map(|(&node, &incarnation)| ProcessId { node, incarnation }).collect()
    }

    /// For each node the incarnation that was removed last, and how often.
    fn removal_counts(&self) -> Vec<RemovalCount> {
        let nodes: BTreeSet<NodeId> = self.removals.iter().map(|it| it.node).collect();
        let count = |node: NodeId| {
            let last = self.removals.iter().rfind(|it| it.node == node).unwrap();
            let n_removals = self.removals.iter().filter(|it| *it == last).count() as u32;
            let untaken_from = self.untaken_from.get(last).copied().map(GroupEpoch::new);
            RemovalCount { process: *last, n_removals, untaken_from }
        };
        nodes.into_iter().map(count).collect()
    }

    fn dead_letter_bytes(&self) -> u64 {
        let dead = self.dead.values().map(|dead_letter| &dead_letter.records);
        let redriven = self.redriven.iter().map(|dead_letter| &dead_letter.records);
        let held = dead.chain(redriven).map(|records| records.len() + DEAD_LETTER_OVERHEAD_BYTES);
        let originals =
            self.dead.values().flat_map(|it| &it.original).chain(self.originals.values());
        held.chain(originals.map(Bytes::len)).sum::<usize>() as u64
    }

    fn take_dead(&mut self, event_ref: EventRef, index: LogIndex) -> DeadLetterRow {
        let row = self.dead.remove(&event_ref).expect("a dead letter leaves once");
        self.dead_added.retain(|topic, _| self.dead.keys().any(|(of, _)| of == topic));
        self.dead_removed_at = index;
        row
    }

    fn forget_dead(&mut self, (topic, from): EventRef, index: LogIndex) {
        let later = self.dead.keys().filter(|&&(of, offset)| of == topic && from <= offset);
        for event_ref in later.copied().collect::<Vec<_>>() {
            self.take_dead(event_ref, index);
        }
    }

    fn redriven_idx(&self, (topic, offset): EventRef) -> Option<usize> {
        let offset = Offset::new(offset);
        self.redriven
            .iter()
            .position(|dead_letter| (dead_letter.topic, dead_letter.offset) == (topic, offset))
    }

    fn settle(&mut self, event_ref: EventRef) {
        self.settled.insert(event_ref);
        self.failed.remove(&event_ref);
        self.poison_events.remove(&event_ref);
        if let Some(idx) = self.redriven_idx(event_ref) {
            self.redriven.remove(idx);
            self.originals.remove(&event_ref);
        }
    }

    fn fail(
        &mut self,
        event_ref: EventRef,
        is_counted: bool,
        next: NextAttempt,
        message: String,
        now_ms: u64,
    ) -> FailureRecord {
        let failures = match self.redriven_idx(event_ref) {
            Some(idx) => {
                self.redriven_errors.insert(event_ref, message);
                &mut self.redriven[idx].failures
            }
            None => {
                let failed = self.failed.entry(event_ref).or_default();
                failed.1 = message;
                &mut failed.0
            }
        };
        *failures = FailureRecord {
            n_withdrawn: 0,
            attempts: failures.attempts + 1,
            n_uncounted: failures.n_uncounted + u32::from(!is_counted),
            next,
            since_ms: if failures.attempts == 0 { now_ms } else { failures.since_ms },
        };
        *failures
    }

    fn next_epoch(&mut self) -> GroupEpoch {
        self.epoch += 1;
        GroupEpoch::new(self.epoch)
    }
}

/// The fields of an event that an edit must not change.
#[derive(PartialEq)]
struct Unchangeable {
    topic: TopicId,
    id: String,
    kind: String,
    key: Vec<u8>,
}

fn unchangeable(records: &Bytes) -> Option<Unchangeable> {
    let records = Records::parse(records.clone()).ok()?;
    let event = records.events().next()?.ok()?;
    let event = event.as_new();
    Some(Unchangeable {
        topic: records.topic,
        id: event.id.to_owned(),
        kind: event.kind.to_owned(),
        key: event.key.to_vec(),
    })
}

/// The attachments of a command section that ends at `end`, each with a position that the parser has not computed.
fn placed(attachments: Vec<Attachment>, mut end: u32) -> Vec<(u32, Bytes)> {
    let mut placed = Vec::new();
    for Attachment { body, .. } in attachments.into_iter().rev() {
        let at = end - body.len() as u32;
        placed.insert(0, (at, body));
        end = at - 4;
    }
    placed
}
