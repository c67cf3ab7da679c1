//! Releaser: decides which scheduled events the leader removes next, because they are due or cancelled.
//!
//! One command at a time has both kinds of removal, each with a limit of its own. So neither kind makes the
//! read of the other kind outdated, and neither can starve the other. The releaser knows when the next event
//! is due, so it reads nothing until then.

use std::collections::VecDeque;
use std::mem;
use std::time::Duration;

use tidings_core::{CommandFailure, CommandResult};
use tidings_state_machine::StateMachine;
use tidings_types::attachment::Attachment;
use tidings_types::effect::{CommandReply, Effect};
use tidings_types::id::{ProducerId, Sequence, Token, TopicId};
use tidings_types::layout::command::Command;
use tidings_types::layout::records::{Event, RecordsBuilder};
use tidings_types::layout::scheduled::{ScheduleKey, ScheduledRef};
use tidings_types::limits::{CANCELLED_BATCH_EVENTS, ID_BYTES_MAX, SCHEDULED_BATCH_BYTES};
use tidings_types::offset::LogIndex;
use tidings_types::store::{StoreWrite, Table};

use crate::held_keys::HeldKeys;
use crate::jobs::job::{Job, JobContext, JobOutput, JobWork};
use crate::task::Task;
use crate::task::scheduled::{Earliest, Found, ScheduleRead, ScheduledId};

/// The maximum number of cancellations that wait for their turn. Further cancellations are refused at once.
const CANCELLATIONS_MAX: usize = 4_096;

#[derive(Debug, Default)]
pub(crate) struct Releaser {
    /// The last read sees this entry and all earlier entries.
    read_at: LogIndex,
    /// What the last proposal cancels, as in [`Found`].
    n_cancelled: Vec<u32>,
    resume_at: Option<ScheduleKey>,
    /// The earliest possible event of each topic, without the topics that are being read.
    earliest: Earliest,
    /// The earliest time in `earliest`.
    next_ms: Option<u64>,
    /// The topic whose due events are read first next time.
    turn: TopicId,
    /// The requests to cancel events, oldest first, including those that are under way.
    cancellations: VecDeque<Cancellation>,
}

#[derive(Debug)]
struct Cancellation {
    token: Token,
    id: ScheduledId,
    /// The last committed entry when it arrived. A follower may have applied that entry before the leader, and
    /// so the caller may know of an event that the leader's store does not have yet.
    commit: LogIndex,
    /// The events that are removed so far. An id can have more events than one command removes.
    n_events: u32,
}

impl Releaser {
    pub(super) fn new(state: &StateMachine) -> Self {
        let mut releaser = Self::default();
        releaser.suspect_all(state);
        releaser
    }

    /// Learns of new scheduled events.
    pub(crate) fn apply_effects(&mut self, effects: &[Effect]) {
        for effect in effects {
            if let Effect::Write(StoreWrite::Put { table: Table::Scheduled(topic), key, .. }) =
                effect
            {
                self.expect(*topic, ScheduleKey::parse(key).unwrap_or(ScheduleKey::MIN));
            }
        }
    }

    /// Queues a request to cancel the events with this id, or returns its reply at once.
    pub(crate) fn cancel(
        &mut self,
        token: Token,
        id: ScheduledId,
        commit: LogIndex,
    ) -> Option<CommandResult> {
        if id.id.len() > ID_BYTES_MAX {
            return Some(Ok(CommandReply::Discarded(0)));
        }
        if self.cancellations.len() >= CANCELLATIONS_MAX {
            return Some(Err(CommandFailure::NotProposed));
        }
        self.cancellations.push_back(Cancellation { token, id, commit, n_events: 0 });
        None
    }

    /// Takes the due events of held keys out of a read, so that they stay in the store. Returns whether the next read
    /// would find only these events again.
    pub(super) fn leave_held(&mut self, found: &mut Found, held: &HeldKeys) -> bool {
        let n_due = found.due.len();
        for (left, _) in
            found.due.extract_if(.., |(it, event)| held.contains_in(it.topic, event.key_hash))
        {
            self.expect(left.topic, left.key);
        }
        n_due > 0 && found.due.is_empty() && self.cancellations.is_empty()
    }

    /// Proposes to remove the events that a read has found.
    pub(super) fn propose(&mut self, cx: &JobContext<'_>, found: Found, out: &mut JobOutput) {
        let Found { mut due, earliest, cancelled, n_cancelled, resume_at, turn } = found;
        self.turn = turn;
        // The clock can have gone back during the read.
        let early = due.split_off(due.partition_point(|(it, _)| it.key.at_ms <= cx.now.wall_ms));
        let left = earliest.into_iter().chain(early.iter().map(|(it, _)| (it.topic, it.key)));
        left.for_each(|(topic, key)| self.expect(topic, key));
        // A cancellation that has found nothing needs a command too: only its commit proves that this process
        // still leads, and so knows all events.
        if due.is_empty() && n_cancelled.is_empty() {
            return;
        }
        self.n_cancelled = n_cancelled;
        self.resume_at = resume_at;
        let released = sections(&due);
        let events = due.into_iter().map(|(it, _)| it).chain(cancelled.into_values()).collect();
        let command = Command::RemoveScheduled { read_at: self.read_at, events, released };
        out.proposals.push((JobWork::Release, command.into()));
    }

    /// Expects a due event in each topic with scheduled events, until the next read has looked.
    fn suspect_all(&mut self, state: &StateMachine) {
        state.scheduled().topics().keys().for_each(|&topic| self.expect(topic, ScheduleKey::MIN));
    }

    /// Notes that the topic can have an event with this key.
    fn expect(&mut self, topic: TopicId, key: ScheduleKey) {
        let earliest = self.earliest.entry(topic).or_insert(key);
        *earliest = key.min(*earliest);
        self.next_ms = Some(self.next_ms.map_or(key.at_ms, |next_ms| next_ms.min(key.at_ms)));
    }
}

impl Job for Releaser {
    fn due(&self, cx: &JobContext<'_>) -> Option<Duration> {
        Some(cx.until(self.next_ms?))
    }

    fn start(&mut self, cx: &JobContext<'_>, out: &mut JobOutput) {
        let wall_ms = cx.now.wall_ms;
        let is_due = self.next_ms.is_some_and(|next_ms| next_ms <= wall_ms);
        let bytes_max = if is_due { SCHEDULED_BATCH_BYTES.min(cx.append_bytes_max) } else { 0 };
        let n_ready = self.cancellations.partition_point(|it| it.commit <= cx.state.applied());
        if bytes_max == 0 && n_ready == 0 {
            return;
        }
        let mut due = Earliest::new();
        if bytes_max > 0 {
            (due, self.earliest) = mem::take(&mut self.earliest)
                .into_iter()
                .partition(|(_, key)| key.at_ms <= wall_ms);
            self.next_ms = self.earliest.values().map(|key| key.at_ms).min();
        }
        let ready = self.cancellations.iter().take(n_ready.min(CANCELLED_BATCH_EVENTS));
        let ids = ready.map(|it| it.id.clone()).collect();
        self.read_at = cx.state.applied();
        let read = ScheduleRead { due, wall_ms, bytes_max, ids, turn: self.turn };
        out.read = Some(Task::ReadScheduled(read));
    }

    fn finish(
        &mut self,
        cx: &JobContext<'_>,
        _: JobWork,
        failure: Option<CommandFailure>,
        out: &mut JobOutput,
    ) {
        if let Some(failure) = failure {
            self.suspect_all(cx.state);
            // A refusal means that a topic was removed meanwhile, so the cancellations are read again.
            if !matches!(failure, CommandFailure::Refused(_)) {
                for Cancellation { token, n_events, .. } in self.cancellations.drain(..) {
                    let error =
                        if n_events == 0 { failure.clone() } else { CommandFailure::Unknown };
                    out.replies.push((token, Err(error)));
                }
            }
            return;
        }
        for (cancellation, n_events) in self.cancellations.iter_mut().zip(&self.n_cancelled) {
            cancellation.n_events += n_events;
        }
        let n_done = self.n_cancelled.len() - usize::from(self.resume_at.is_some());
        if let Some((unfinished, key)) = self.cancellations.get_mut(n_done).zip(self.resume_at) {
            unfinished.id.keys.start = key;
        }
        for done in self.cancellations.drain(..n_done) {
            out.replies.push((done.token, Ok(CommandReply::Discarded(done.n_events))));
        }
    }
}

/// One records section for each run of events of one topic, so that the log keeps the order of their times.
fn sections(due: &[(ScheduledRef, Event)]) -> Vec<Attachment> {
    let runs = due.chunk_by(|(left, _), (right, _)| left.topic == right.topic);
    let section = |run: &[(ScheduledRef, Event)]| {
        let mut records = RecordsBuilder::with_capacity(0);
        run.iter().for_each(|(_, event)| records.push(&event.as_new()));
        Some(records.finish(run.first()?.0.topic, ProducerId::NONE, Sequence::new(0)).into())
    };
    runs.filter_map(section).collect()
}
