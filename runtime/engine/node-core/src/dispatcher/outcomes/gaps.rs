//! Gaps: offsets whose events were compacted or erased. The leader acks them without a handler.
//!
//! A group reads no further until those acks are committed. The next leader may still have the removed events, and would
//! otherwise deliver an old event of a key after a newer one was handled. All gaps of a read share one commit.
//!
//! The events that a cell leaves to other cells are acked in the same way. Every leader skips them, so nothing waits.

use std::collections::BTreeMap;
use std::mem;
use std::ops::Range;

use tidings_types::id::TopicId;
use tidings_types::layout::acks::{AckRange, Acks};
use tidings_types::offset::Offset;

use crate::dispatcher::outcomes::pending_proposals::{LOST_PAUSE_MS, PendingProposal};
use crate::dispatcher::turn::TurnContext;

/// The maximum number of ranges in one section.
const RANGES_MAX: usize = 8_192;

/// The pause between the acks for the events of other cells. Without it, each single event would cost a sync.
const OTHER_CELL_PAUSE_MS: u64 = 250;

/// Why the leader acks offsets without a handler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SkipCause {
    Gap,
    OtherCell,
}

/// The gaps that a group has read, until their acks are committed.
#[derive(Debug, Default)]
pub(crate) struct Gaps {
    unproposed: BTreeMap<TopicId, Vec<AckRange>>,
    n_in_flight: usize,
    /// The time before which nothing is proposed.
    propose_after_ms: u64,
}

impl Gaps {
    pub(crate) fn is_empty(&self) -> bool {
        self.n_in_flight == 0 && self.unproposed.is_empty()
    }

    /// Adds unsettled offsets of one block, if there are any.
    pub(crate) fn add(&mut self, topic: TopicId, Range { start, end }: Range<Offset>) {
        if end <= start {
            return;
        }
        let len = u32::try_from(end.since(start)).expect("a block has no more offsets");
        let ranges = self.unproposed.entry(topic).or_default();
        match ranges.last_mut() {
            Some(last)
                if last.start.plus(last.len.into()) == start && len <= u32::MAX - last.len =>
            {
                last.len += len
            }
            _ => ranges.push(AckRange { start, len }),
        }
    }

    pub(crate) fn propose(&mut self, cause: SkipCause, turn: &mut TurnContext<'_>) {
        if self.wake_ms().is_none_or(|at_ms| turn.now_ms < at_ms) {
            return;
        }
        if cause == SkipCause::OtherCell {
            self.propose_after_ms = turn.now_ms + OTHER_CELL_PAUSE_MS;
        }
        for (topic, ranges) in mem::take(&mut self.unproposed) {
            for ranges in ranges.chunks(RANGES_MAX).map(<[_]>::to_vec) {
                let acks = Acks {
                    group: turn.group,
                    topic,
                    ranges,
                    failed_attempts: Vec::new(),
                    ignored: Vec::new(),
                    skipped: Vec::new(),
                    handled_types: Vec::new(),
                    are_gaps: cause == SkipCause::Gap,
                };
                let body = acks.encode();
                self.n_in_flight += 1;
                let pending = match cause {
                    SkipCause::Gap => PendingProposal::Gaps(acks),
                    SkipCause::OtherCell => PendingProposal::Filtered(acks),
                };
                turn.propose(pending, body);
            }
        }
    }

    pub(crate) const fn proposal_applied(&mut self) {
        self.n_in_flight -= 1;
    }

    pub(crate) fn proposal_lost(&mut self, acks: Acks, now_ms: u64) {
        self.n_in_flight -= 1;
        self.unproposed.entry(acks.topic).or_default().extend(acks.ranges);
        self.propose_after_ms = now_ms + LOST_PAUSE_MS;
    }

    /// When acks that have to wait can be proposed.
    pub(crate) fn wake_ms(&self) -> Option<u64> {
        (!self.unproposed.is_empty()).then_some(self.propose_after_ms)
    }
}
