//! One turn of the dispatcher: its time, the state that all groups share, and its results.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use tidings_core::message::CommandResult;
use tidings_core::session::{SessionId, ToMember};
use tidings_core::worker_batches::BatchId;
use tidings_replica::Proposal;
use tidings_types::id::{GroupId, NodeId, Token};
use tidings_types::layout::command::{Command, PoisonEvent};
use tidings_types::layout::entry::SectionKind;
use tidings_types::layout::records::Records;
use tidings_types::limits::MEMBER_UNRECEIVED_BYTES_MAX;

use crate::dispatcher::failures::poison_turns::PoisonTurns;
use crate::dispatcher::failures::reservations::ReservedProcesses;
use crate::dispatcher::fairness::budget::Budget;
use crate::dispatcher::outcomes::pending_proposals::{
    PendingOutcomes, PendingProposal, PendingProposals,
};
use crate::output::{Notice, PauseReason};
use crate::task::{EventRead, StoreQuery, StoreRead};

/// The time of a turn, in milliseconds.
#[derive(Clone, Copy, Debug, Default)]
pub struct Clocks {
    /// Cluster time, in which the log stores the retry times.
    pub cluster_ms: u64,
    /// Monotonic time, by which rate limits are measured. Cluster time is not exact enough for
    /// them: after a restart it runs a tenth faster until it has caught up with wall time.
    pub mono_ms: u64,
    /// Wall time, which is only shown to operators.
    pub wall_ms: u64,
}

/// When the dispatcher handles events in bulk. Nodes use the default; tests lower the limits, so that their small loads
/// are merged, refused and taken apart all the time.
#[derive(Clone, Copy, Debug)]
pub struct BatchLimits {
    /// The fewest unread events, and the smallest batch of any member, with which the scan fills healthy batches.
    pub healthy_events_min: usize,
    /// The fewest key transactions with emitted events that are merged into one.
    pub merged_keys_min: usize,
    /// The smallest window of a group's events in flight.
    pub window_events_min: usize,
    /// The largest event that a group may always hold. A larger one may need the overdraft.
    pub small_event_bytes_max: usize,
    /// The least size of the overdraft. With a larger pool, it has the size of the pool.
    pub overdraft_bytes_min: usize,
}

impl Default for BatchLimits {
    fn default() -> Self {
        Self {
            healthy_events_min: 32,
            merged_keys_min: 8,
            window_events_min: 4_096,
            small_event_bytes_max: 32 << 10,
            overdraft_bytes_min: 16 << 20,
        }
    }
}

/// The results of the dispatcher's turns, until the process takes them.
#[derive(Debug, Default)]
pub struct Outbox {
    /// Messages for members, in order. A message may be dropped if its link is closed.
    pub messages: VecDeque<(NodeId, SessionId, ToMember)>,
    /// Outcomes for the log, in order. Each proposal must be reported as applied or as lost.
    pub proposals: Vec<Proposal>,
    /// The compressed sections in these proposals whose events may be decompressed already.
    pub decompressed: Vec<Records>,
    /// The events whose last crash the log should take back. If that is lost, the crash counts.
    pub retracted_crashes: Vec<PoisonEvent>,
    /// The commands that end rejected and expired claims. If one is lost, a repeated claim is judged again.
    pub ended_claims: Vec<Command>,
    /// Requests for events that are not in memory.
    pub reads: Vec<EventRead>,
    /// Requests for rows and timers.
    pub store_reads: Vec<StoreRead>,
    /// The results of operators' edits.
    pub replies: Vec<(Token, CommandResult)>,
    /// Notices for logs, metrics and the delivery history. Nothing depends on them.
    pub notices: Vec<Notice>,
    n_store_reads: u64,
}

impl Outbox {
    pub(crate) fn send(&mut self, member: NodeId, session: SessionId, message: ToMember) {
        self.messages.push_back((member, session, message));
    }

    /// Requests a read of the store, and returns its id.
    pub(super) fn read_store(&mut self, group: GroupId, query: StoreQuery) -> u64 {
        self.n_store_reads += 1;
        self.store_reads.push(StoreRead { group, id: self.n_store_reads, query });
        self.n_store_reads
    }
}

/// Sessions of the members that have resumed and are connected.
pub(super) type Sessions = BTreeMap<NodeId, Session>;

/// The session of a member that has resumed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Session {
    pub(super) id: SessionId,
    /// Bytes of delivered events whose arrival the member has not reported.
    pub(super) unreceived_bytes: usize,
    /// The number that is added to the ids of the member's batches, so that they exceed the ids from other leaders.
    /// Each member has its own base, so a forged id in a resume harms no other member.
    pub(super) batch_base: u64,
}

impl Session {
    /// The id under which the member knows a batch.
    pub(super) const fn batch_id(&self, batch: BatchId) -> BatchId {
        BatchId::new(self.batch_base + batch.get())
    }

    /// Whether the link can take another batch.
    pub(super) const fn has_capacity(&self) -> bool {
        self.unreceived_bytes < MEMBER_UNRECEIVED_BYTES_MAX
    }
}

/// The parts of the dispatcher that a turn of one group needs.
#[derive(Debug)]
pub(super) struct TurnContext<'a> {
    pub(super) group: GroupId,
    /// Cluster time.
    pub(super) now_ms: u64,
    pub(super) wall_ms: u64,
    pub(super) proposals: &'a mut PendingProposals,
    pub(super) batch_ids: &'a mut BatchIds,
    pub(super) sessions: &'a mut Sessions,
    /// The memory that the group may use.
    pub(super) budget: Budget,
    /// Whether the other groups have fetched so much that this one reads only what it needs now.
    pub(crate) is_read_ahead_full: bool,
    pub(super) limits: BatchLimits,
    /// Whether all replicas can apply merged transactions.
    pub(super) may_merge: bool,
    pub(super) poison_turns: &'a mut PoisonTurns,
    pub(super) reserved: &'a mut ReservedProcesses,
    /// The nodes that were removed from the cluster.
    pub(super) removed_nodes: &'a [NodeId],
    pub(super) out: &'a mut Outbox,
}

impl TurnContext<'_> {
    /// Proposes a section and keeps its content.
    pub(super) fn propose(&mut self, pending: PendingProposal, body: Bytes) {
        let (kind, may_wait) = match pending {
            PendingProposal::Outcomes(PendingOutcomes::Acks { ref acked, .. }) => {
                (SectionKind::Acks, acked.may_wait())
            }
            PendingProposal::Outcomes(PendingOutcomes::Transaction(_)) => {
                (SectionKind::Transaction, false)
            }
            PendingProposal::Gaps(_) | PendingProposal::Filtered(_) => (SectionKind::Acks, false),
            PendingProposal::Keys(ref section) if section.is_merged => {
                (SectionKind::MergedTransaction, false)
            }
            PendingProposal::Keys(_) => (SectionKind::KeyTransactions, false),
            PendingProposal::Outcomes(PendingOutcomes::DeadLetter(_)) | PendingProposal::Timers => {
                (SectionKind::Command, false)
            }
        };
        let token = self.proposals.add(self.group, pending);
        self.out.proposals.push(Proposal { token, kind, body, may_wait });
    }

    pub(super) fn propose_outcomes(&mut self, outcomes: PendingOutcomes, body: Bytes) {
        self.propose(PendingProposal::Outcomes(outcomes), body);
    }

    pub(super) fn report_pause(&mut self, reason: PauseReason) {
        self.out.notices.push(Notice::Paused { group: self.group, reason });
    }

    pub(super) fn report_resume(&mut self, reason: PauseReason) {
        self.out.notices.push(Notice::Resumed { group: self.group, reason });
    }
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

    /// The base of a member that had this base, and has got batches up to `newest`.
    pub(super) const fn base_after(&self, base: u64, newest: BatchId) -> u64 {
        if newest.get() < base + self.next { base } else { newest.get() + 1 }
    }

    pub(super) const fn next(&mut self) -> BatchId {
        let batch = BatchId::new(self.next);
        self.next += 1;
        batch
    }
}
