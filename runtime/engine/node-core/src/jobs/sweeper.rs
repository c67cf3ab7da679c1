//! Sweeper: finds the complete asks that no handler will read any more, and discards their rows.
//!
//! ```text
//!   effects ──▶ due offsets of a timer topic ──read──▶ their asks ──still unneeded?──▶ DiscardAsks
//! ```
//!
//! An offset becomes due when its event is settled, and when its dead letter leaves. After a seek, and for a new leader,
//! all offsets are due. So the work follows the handled events, however long the backlog is and wherever a key is stuck.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use tidings_core::CommandFailure;
use tidings_state_machine::{EventState, StateMachine};
use tidings_types::effect::Effect;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::command::Command;
use tidings_types::layout::complete_ask::AskDiscard;
use tidings_types::layout::dead_letter::DeadLetterKey;
use tidings_types::limits::TICK;
use tidings_types::offset::{LogIndex, Offset};
use tidings_types::store::{StoreWrite, Table};

use crate::jobs::job::{Job, JobContext, JobOutput, JobWork};
use crate::task::Task;
use crate::task::complete_asks::{AskRead, FoundAsks, READ_ROWS_MAX};

/// The time between two sweeps of a group. Many asks share a sweep, and the conflicting command of an erasure gets its turn.
const PAUSE: Duration = TICK;
/// The wait after a read or a command has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// The most due ranges of a group, which take about 2 MiB. Beyond that, all its offsets are due.
const DUE_RANGES_MAX: usize = 1 << 16;
const ALL_OFFSETS: Range<Offset> = Offset::ZERO..Offset::new(u64::MAX);

#[derive(Debug, Default)]
pub(crate) struct Sweeper {
    groups: BTreeMap<GroupId, DueOffsets>,
    /// The sweep whose read or command is under way.
    running: Option<Sweep>,
}

/// The offsets of one timer topic whose asks may have become unneeded.
#[derive(Debug, Default)]
struct DueOffsets {
    /// The start and the end of each range. No two ranges touch.
    ranges: BTreeMap<Offset, Offset>,
    /// The time before which they are not swept.
    paused_until: Duration,
}

#[derive(Debug)]
struct Sweep {
    group: GroupId,
    topic: TopicId,
    read_at: LogIndex,
    /// The offsets that are due again if it fails.
    offsets: VecDeque<Range<Offset>>,
}

impl Sweeper {
    /// Starts a term, in which nothing is known about the events that were settled before.
    pub(super) fn new(state: &StateMachine) -> Self {
        let mut sweeper = Self::default();
        for group in state.asks().groups_with_complete_asks() {
            sweeper.groups.entry(group).or_default().add(ALL_OFFSETS);
        }
        sweeper
    }

    /// Takes the effects of entries that the state has applied.
    pub(crate) fn apply_effects(&mut self, effects: &[Effect], state: &StateMachine) {
        for effect in effects {
            // Without a topic, the offsets are those of any topic.
            let (group, topic, offsets) = match effect {
                &Effect::Settled { group, topic, range, .. } => {
                    (group, Some(topic), range.start..range.start.plus(range.len.into()))
                }
                Effect::Write(StoreWrite::Delete { table: Table::DeadLetters(group), key }) => {
                    let Ok(key) = DeadLetterKey::parse(key) else { continue };
                    (*group, Some(key.topic), key.offset..key.offset.next())
                }
                Effect::SeekApplied(snapshot) => (snapshot.group, None, ALL_OFFSETS),
                _ => continue,
            };
            let of_asks = state.asks().topic_of_complete_asks(group);
            if of_asks.is_some_and(|of_asks| topic.is_none_or(|topic| topic == of_asks)) {
                self.groups.entry(group).or_default().add(offsets);
            }
        }
    }

    /// The read for the group that has waited longest.
    fn next_read(&mut self, now: Duration, state: &StateMachine) -> Option<AskRead> {
        self.groups.retain(|&group, due| {
            now < due.paused_until
                || (!due.ranges.is_empty() && state.asks().topic_of_complete_asks(group).is_some())
        });
        let ready = self.groups.iter_mut().filter(|(_, due)| now >= due.paused_until);
        let (&group, due) = ready.min_by_key(|(_, due)| due.paused_until)?;
        let topic = state.asks().topic_of_complete_asks(group)?;
        let first = (0..READ_ROWS_MAX).map_while(|_| due.ranges.pop_first());
        let offsets: VecDeque<_> = first.map(|(start, end)| start..end).collect();
        let read_at = state.applied();
        self.running = Some(Sweep { group, topic, read_at, offsets: offsets.clone() });
        let has_dead_letters = state.dead_letters().has_any(group, topic);
        Some(AskRead { group, topic, offsets, has_dead_letters })
    }

    /// Proposes to discard the unneeded asks among those that a read has found.
    pub(super) fn propose(&mut self, cx: &JobContext<'_>, found: FoundAsks, out: &mut JobOutput) {
        let FoundAsks { mut asks, unread } = found;
        let Some(Sweep { group, topic, read_at, .. }) = self.running else { return };
        let due = self.groups.entry(group).or_default();
        unread.into_iter().for_each(|offsets| due.add(offsets));
        // An event that is due again may have become a dead letter during the read. A later sweep decides about it.
        let is_unneeded = |&offset: &Offset| {
            !due.contains(offset)
                && matches!(
                    cx.state.subscriptions().event_state(group, topic, offset),
                    EventState::Settled
                )
        };
        asks.retain(|ask| ask.events.iter().all(is_unneeded));
        if asks.is_empty() {
            return self.finish(cx, JobWork::Sweep, None, out);
        }
        let discards = asks.into_iter().map(AskDiscard::Whole).collect();
        let command = Command::DiscardAsks { group, read_at, discards };
        out.proposals.push((JobWork::Sweep, command.into()));
    }
}

impl Job for Sweeper {
    /// Nobody waits for a sweep, so the next clock tick is soon enough.
    fn due(&self, _: &JobContext<'_>) -> Option<Duration> {
        None
    }

    fn start(&mut self, cx: &JobContext<'_>, out: &mut JobOutput) {
        out.read = self.next_read(cx.now.mono, cx.state).map(Task::ReadAsks);
    }

    fn finish(
        &mut self,
        cx: &JobContext<'_>,
        _: JobWork,
        failure: Option<CommandFailure>,
        _: &mut JobOutput,
    ) {
        let Some(Sweep { group, offsets, .. }) = self.running.take() else { return };
        let due = self.groups.entry(group).or_default();
        if failure.is_none() {
            due.paused_until = cx.now.mono + PAUSE;
        } else {
            due.paused_until = cx.now.mono + RETRY_PAUSE;
            offsets.into_iter().for_each(|offsets| due.add(offsets));
        }
    }
}

impl DueOffsets {
    fn add(&mut self, Range { mut start, mut end }: Range<Offset>) {
        if start >= end {
            return;
        }
        while let Some((&known, &known_end)) = self.ranges.range(..=end).next_back()
            && start <= known_end
        {
            self.ranges.remove(&known);
            start = start.min(known);
            end = end.max(known_end);
        }
        self.ranges.insert(start, end);
        if self.ranges.len() > DUE_RANGES_MAX {
            self.ranges = BTreeMap::from([(ALL_OFFSETS.start, ALL_OFFSETS.end)]);
        }
    }

    fn contains(&self, offset: Offset) -> bool {
        self.ranges.range(..=offset).next_back().is_some_and(|(_, &end)| offset < end)
    }
}
