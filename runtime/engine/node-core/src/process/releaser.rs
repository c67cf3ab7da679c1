//! Releaser: decides which scheduled events the leader removes next, because they are due or cancelled.
//!
//! ```text
//!   idle ──an event is due, or a cancellation waits──▶ reading ──▶ proposed ──applied──▶ idle
//! ```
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
use tidings_types::limits::{CANCELLED_STEP_EVENTS, ID_BYTES_MAX, TICK};
use tidings_types::offset::LogIndex;
use tidings_types::seam::StepTime;
use tidings_types::store::{StoreWrite, Table};

use crate::held_keys::HeldKeys;
use crate::task::scheduled::{Earliest, Found, ScheduleRead, ScheduledId};

/// Pause after the store could not be read.
const READ_AGAIN_AFTER: Duration = Duration::from_secs(1);
/// The maximum number of cancellations that wait for their turn. Further cancellations are refused at once.
const CANCELLATIONS_MAX: usize = 4_096;

/// The replies to requests for a cancellation.
pub(crate) type Replies = Vec<(Token, CommandResult)>;

#[derive(Debug, Default)]
pub(crate) struct Releaser {
    phase: Phase,
    /// The earliest possible event of each topic, without the topics that are being read.
    earliest: Earliest,
    /// The earliest time in `earliest`.
    next_ms: Option<u64>,
    /// The topic whose due events are read first next time.
    turn: TopicId,
    /// The requests to cancel events, oldest first, including those that are under way.
    cancellations: VecDeque<Cancellation>,
    /// The time before which nothing is read.
    paused_until: Duration,
}

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Idle,
    /// The read sees this entry and all earlier entries.
    Reading(LogIndex),
    /// The read was started in an earlier term, so its result is not needed.
    Abandoned,
    /// The command is proposed. The fields are as in [`Found`].
    Proposed { n_cancelled: Vec<u32>, resume_at: Option<ScheduleKey> },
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
    /// Forgets everything, because the role of this process has changed.
    pub(crate) fn reset(&mut self, state: &StateMachine) {
        let is_reading = matches!(self.phase, Phase::Reading(_) | Phase::Abandoned);
        let phase = if is_reading { Phase::Abandoned } else { Phase::Idle };
        *self = Self { phase, ..Self::default() };
        self.suspect_all(state);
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

    /// Whether no read and no command is under way.
    pub(crate) const fn is_idle(&self) -> bool {
        matches!(self.phase, Phase::Idle)
    }

    /// The wall time at which the next event can be due.
    pub(crate) const fn next_ms(&self) -> Option<u64> {
        self.next_ms
    }

    /// Starts the next read, if there is something to remove and nothing is under way. `release_bytes` is called
    /// only if an event can be due. It limits the due events, and is 0 if they have to wait.
    pub(crate) fn start(
        &mut self,
        now: StepTime,
        state: &StateMachine,
        release_bytes: impl FnOnce() -> usize,
    ) -> Option<ScheduleRead> {
        if !matches!(self.phase, Phase::Idle) || now.mono < self.paused_until {
            return None;
        }
        let wall_ms = now.wall_ms;
        let is_due = self.next_ms.is_some_and(|next_ms| next_ms <= wall_ms);
        let bytes_max = if is_due { release_bytes() } else { 0 };
        let n_ready = self.cancellations.partition_point(|it| it.commit <= state.applied());
        if bytes_max == 0 && n_ready == 0 {
            return None;
        }
        let mut due = Earliest::new();
        if bytes_max > 0 {
            (due, self.earliest) = mem::take(&mut self.earliest)
                .into_iter()
                .partition(|(_, key)| key.at_ms <= wall_ms);
            self.next_ms = self.earliest.values().map(|key| key.at_ms).min();
        }
        let ready = self.cancellations.iter().take(n_ready.min(CANCELLED_STEP_EVENTS));
        let ids = ready.map(|it| it.id.clone()).collect();
        self.phase = Phase::Reading(state.applied());
        Some(ScheduleRead { due, wall_ms, bytes_max, ids, turn: self.turn })
    }

    /// Takes the due events of held keys out of a read, so that they stay in the store.
    pub(crate) fn leave_held(&mut self, now: Duration, found: &mut Found, held: &HeldKeys) {
        let n_due = found.due.len();
        for (left, _) in
            found.due.extract_if(.., |(it, event)| held.contains_in(it.topic, event.key_hash))
        {
            self.expect(left.topic, left.key);
        }
        // The next read would find only these events again.
        if n_due > 0 && found.due.is_empty() && self.cancellations.is_empty() {
            self.paused_until = now + TICK;
        }
    }

    /// The command that removes the events that a read has found, if a command is needed.
    pub(crate) fn found(&mut self, wall_ms: u64, found: Found) -> Option<Command> {
        let Phase::Reading(read_at) = mem::take(&mut self.phase) else { return None };
        let Found { mut due, earliest, cancelled, n_cancelled, resume_at, turn } = found;
        self.turn = turn;
        // The clock can have gone back during the read.
        let early = due.split_off(due.partition_point(|(it, _)| it.key.at_ms <= wall_ms));
        let left = earliest.into_iter().chain(early.iter().map(|(it, _)| (it.topic, it.key)));
        left.for_each(|(topic, key)| self.expect(topic, key));
        // A cancellation that has found nothing needs a command too: only its commit proves that this process
        // still leads, and so knows all events.
        if due.is_empty() && n_cancelled.is_empty() {
            return None;
        }
        self.phase = Phase::Proposed { n_cancelled, resume_at };
        let released = sections(&due);
        let events = due.into_iter().map(|(it, _)| it).chain(cancelled.into_values()).collect();
        Some(Command::RemoveScheduled { read_at, events, released })
    }

    /// Pauses after the store could not be read, and fails the cancellations.
    pub(crate) fn read_failed(&mut self, now: Duration, state: &StateMachine) -> Replies {
        let Phase::Reading(_) = mem::take(&mut self.phase) else { return Replies::new() };
        self.paused_until = now + READ_AGAIN_AFTER;
        self.suspect_all(state);
        self.fail_cancellations(&CommandFailure::NotProposed)
    }

    /// Takes the result of the command, and returns the replies to the cancellations that have ended.
    pub(crate) fn replied(
        &mut self,
        now: Duration,
        result: CommandResult,
        state: &StateMachine,
    ) -> Replies {
        let Phase::Proposed { n_cancelled, resume_at } = &self.phase else { return Replies::new() };
        let replies = match result {
            Ok(_) => {
                self.cancellations.iter_mut().zip(n_cancelled).for_each(|(it, n)| it.n_events += n);
                let n_done = n_cancelled.len() - usize::from(resume_at.is_some());
                if let Some((unfinished, key)) = self.cancellations.get_mut(n_done).zip(*resume_at)
                {
                    unfinished.id.keys.start = key;
                }
                let done = self.cancellations.drain(..n_done);
                done.map(|it| (it.token, Ok(CommandReply::Discarded(it.n_events)))).collect()
            }
            Err(failure) => {
                self.paused_until = now + TICK;
                self.suspect_all(state);
                match failure {
                    // A topic was removed meanwhile, so everything is read again.
                    CommandFailure::Refused(_) => Replies::new(),
                    failure => self.fail_cancellations(&failure),
                }
            }
        };
        self.phase = Phase::Idle;
        replies
    }

    fn fail_cancellations(&mut self, failure: &CommandFailure) -> Replies {
        let fail = |it: Cancellation| match it.n_events {
            0 => (it.token, Err(failure.clone())),
            _ => (it.token, Err(CommandFailure::Unknown)),
        };
        self.cancellations.drain(..).map(fail).collect()
    }

    /// Expects a due event in each topic with scheduled events, until the next read has looked.
    fn suspect_all(&mut self, state: &StateMachine) {
        state.scheduled().keys().for_each(|&topic| self.expect(topic, ScheduleKey::MIN));
    }

    /// Notes that the topic can have an event with this key.
    fn expect(&mut self, topic: TopicId, key: ScheduleKey) {
        let earliest = self.earliest.entry(topic).or_insert(key);
        *earliest = key.min(*earliest);
        self.next_ms = Some(self.next_ms.map_or(key.at_ms, |next_ms| next_ms.min(key.at_ms)));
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
