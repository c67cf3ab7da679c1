//! Pending proposals: outcomes without a reply from the log, kept in case they must be repeated.

use std::collections::BTreeMap;

use bytes::Bytes;
use tidings_types::id::{GroupId, NodeId, Token, TopicId};
use tidings_types::layout::acks::{AckRange, FailedAttempt};
use tidings_types::layout::command::{Command, DeadLetter};
use tidings_types::layout::entry::SectionKind;
use tidings_types::layout::transaction::Transaction;
use tidings_types::limits::MEMBER_UNRECEIVED_BYTES_MAX;
use tidings_types::offset::Offset;

use crate::dispatcher::budget::Budget;
use crate::dispatcher::interface::{Notice, Output, PauseReason};
use crate::dispatcher::tracked_events::TrackedId;
use crate::session::SessionId;
use crate::worker_batches::BatchId;

/// Sessions of the members that have resumed and are connected.
pub(super) type Sessions = BTreeMap<NodeId, Session>;

/// The session of a member that has resumed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Session {
    pub(super) id: SessionId,
    /// Bytes of delivered events whose arrival the member has not reported.
    pub(super) unreceived_bytes: usize,
}

impl Session {
    /// Whether the link can take another batch.
    pub(super) const fn has_room(&self) -> bool {
        self.unreceived_bytes < MEMBER_UNRECEIVED_BYTES_MAX
    }
}

/// The parts of the dispatcher that a step of one group needs.
#[derive(Debug)]
pub(super) struct StepContext<'a> {
    pub(super) group: GroupId,
    /// Cluster time.
    pub(super) now_ms: u64,
    pub(super) wall_ms: u64,
    pub(super) proposals: &'a mut PendingProposals,
    pub(super) batch_ids: &'a mut BatchIds,
    pub(super) sessions: &'a mut Sessions,
    /// The memory that the group may use.
    pub(super) budget: Budget,
    /// The group whose possible poison events have their turn.
    pub(super) poison_turn: &'a mut Option<GroupId>,
    pub(super) out: &'a mut Vec<Output>,
}

/// Generates batch ids.
#[derive(Debug)]
pub(super) struct BatchIds {
    next: u64,
}

impl BatchIds {
    pub(super) const fn new(first: Token) -> Self {
        Self { next: first.get() }
    }

    /// Skips all ids up to `newest`.
    pub(super) fn skip_to(&mut self, newest: BatchId) {
        self.next = self.next.max(newest.get() + 1);
    }

    pub(super) const fn next(&mut self) -> BatchId {
        let batch = BatchId::new(self.next);
        self.next += 1;
        batch
    }
}

/// Proposals without a reply, by token.
#[derive(Debug)]
pub(super) struct PendingProposals {
    next: u64,
    in_flight: BTreeMap<Token, (GroupId, PendingProposal)>,
}

/// The content of a proposal.
#[derive(Debug)]
pub(super) enum PendingProposal {
    /// Acks and failed attempts of one topic.
    Acks {
        topic: TopicId,
        done: Vec<Offset>,
        failures: Vec<PendingFailure>,
    },
    Transaction(PendingTransaction),
    DeadLetter(PendingDeadLetter),
}

/// A failed attempt, and the
/// [delivery](crate::dispatcher::tracked_events::TrackedEvent::delivery_id) that it belongs to.
#[derive(Debug)]
pub(super) struct PendingFailure {
    pub(super) id: TrackedId,
    pub(super) delivery_id: u32,
    pub(super) failed_attempt: FailedAttempt,
}

/// A dead letter, and the delivery that it ends.
#[derive(Debug)]
pub(super) struct PendingDeadLetter {
    pub(super) id: TrackedId,
    pub(super) delivery_id: u32,
    pub(super) dead_letter: DeadLetter,
    /// Records sections with the events that are published with it.
    pub(super) emitted: Vec<Bytes>,
}

/// The ack of an event with its emitted events, the delivery that it ends, and its number in the
/// group.
#[derive(Debug)]
pub(super) struct PendingTransaction {
    pub(super) id: TrackedId,
    pub(super) delivery_id: u32,
    pub(super) number: u64,
    pub(super) n_bytes: usize,
    pub(super) transaction: Transaction,
}

impl PendingDeadLetter {
    /// The command that stores it, at this wall time.
    pub(super) fn command(&self, wall_ms: u64) -> Command {
        let dead_letter = self.dead_letter.clone();
        if self.emitted.is_empty() {
            return Command::AddDeadLetter { dead_letter, wall_ms, is_forced: false };
        }
        let emitted = self.emitted.iter().map(|section| section.to_vec()).collect();
        Command::AddDeadLetterEmitting { dead_letter, wall_ms, emitted }
    }
}

impl PendingProposals {
    pub(super) const fn new(first: Token) -> Self {
        Self { next: first.get(), in_flight: BTreeMap::new() }
    }

    /// Takes the proposal that a reply belongs to; `None` if the proposal already had a reply.
    pub(super) fn take(&mut self, token: Token) -> Option<(GroupId, PendingProposal)> {
        self.in_flight.remove(&token)
    }

    pub(super) fn clear(&mut self) {
        self.in_flight.clear();
    }

    pub(super) fn remove_group(&mut self, group: GroupId) {
        self.in_flight.retain(|_, (of_group, _)| *of_group != group);
    }

    fn add(&mut self, group: GroupId, pending: PendingProposal) -> Token {
        let token = Token::new(self.next);
        self.next += 1;
        self.in_flight.insert(token, (group, pending));
        token
    }
}

impl StepContext<'_> {
    /// Proposes a section and keeps its content.
    pub(super) fn propose(&mut self, pending: PendingProposal, body: Bytes) {
        let (kind, may_wait) = match pending {
            PendingProposal::Acks { .. } => (SectionKind::Acks, true),
            PendingProposal::Transaction(_) => (SectionKind::Transaction, false),
            PendingProposal::DeadLetter(_) => (SectionKind::Command, false),
        };
        let token = self.proposals.add(self.group, pending);
        self.out.push(Output::Propose { token, kind, body, may_wait });
    }

    pub(super) fn report_pause(&mut self, reason: PauseReason) {
        self.out.push(Output::Notify(Notice::Paused { group: self.group, reason }));
    }

    pub(super) fn report_resume(&mut self, reason: PauseReason) {
        self.out.push(Output::Notify(Notice::Resumed { group: self.group, reason }));
    }
}

/// Folds offsets into ascending ranges.
pub(super) fn ack_ranges(offsets: &mut Vec<Offset>) -> Vec<AckRange> {
    offsets.sort_unstable();
    offsets.dedup();
    let mut ranges: Vec<AckRange> = Vec::new();
    for &offset in offsets.iter() {
        match ranges.last_mut() {
            Some(range) if range.start.plus(range.len.into()) == offset => range.len += 1,
            _ => ranges.push(AckRange { start: offset, len: 1 }),
        }
    }
    ranges
}
