//! Saves the events of the entries that a repaired log skips, if no running peer vouches for them.
//!
//! The node [archives](Survey::archive_skipped) the events of its intact entries, and fetches the other entries from any
//! peer. It then has lost nothing, and once it runs, it vouches for the peers that cannot do the same.

use std::ops::Range;
use std::time::Duration;

use tidings_log::{LogBase, OpenError, SkippedEvents, Survey};
use tidings_state_machine::StateMachine;
use tidings_types::id::NodeId;
use tidings_types::offset::LogIndex;

use crate::apply::topic_starts;
use crate::entries_copy::Coverage;
use crate::interface::Output;
use crate::repair::CopySearch;
use crate::repair_wire::{Answer, RepairReply, Wanted};

pub(crate) struct SkippedEntries {
    phase: Phase,
    search: CopySearch,
}

enum Phase {
    NotBegun,
    Archiving(SkippedEvents),
    /// This node cannot tell which events the entries have brought.
    Impossible,
}

impl SkippedEntries {
    /// `first_id` is for [`CopySearch::new`].
    pub(crate) const fn new(first_id: u64) -> Self {
        Self { phase: Phase::NotBegun, search: CopySearch::new(first_id) }
    }

    /// Whether the log can start after its base without a loss of events.
    pub(crate) fn are_archived(&self) -> bool {
        matches!(&self.phase, Phase::Archiving(events) if events.missing().is_none())
    }

    /// The entries that are being searched for.
    pub(crate) fn missing(&self) -> Option<Range<LogIndex>> {
        match &self.phase {
            Phase::Archiving(events) => events.missing(),
            Phase::NotBegun | Phase::Impossible => None,
        }
    }

    /// Archives the own events at the first call, and sends the next request if one is due.
    pub(crate) fn poll(
        &mut self,
        survey: &Survey,
        base: &LogBase,
        now: Duration,
        peers: &[NodeId],
        out: &mut Vec<Output>,
    ) -> Result<(), OpenError> {
        if matches!(self.phase, Phase::NotBegun) {
            self.phase = begin(survey, base)?.map_or(Phase::Impossible, Phase::Archiving);
        }
        self.search.want(self.missing().map(Wanted::Entries));
        self.search.poll(now, peers, out);
        Ok(())
    }

    pub(crate) fn replied(
        &mut self,
        now: Duration,
        from: NodeId,
        reply: &RepairReply,
    ) -> Result<(), OpenError> {
        let Phase::Archiving(events) = &mut self.phase else { return Ok(()) };
        let Some(Answer::Entries(copy)) = self.search.replied(now, from, reply) else {
            return Ok(());
        };
        events.add(&copy.entries)?;
        if copy.running_end.is_some() && copy.coverage == Coverage::Purged {
            events.leave_before(copy.next);
        }
        Ok(())
    }
}

fn begin(survey: &Survey, base: &LogBase) -> Result<Option<SkippedEvents>, OpenError> {
    let Some(checkpoint) = &base.checkpoint else { return Ok(None) };
    let Ok(state) = StateMachine::decode(&checkpoint.state) else { return Ok(None) };
    survey.archive_skipped(checkpoint, &topic_starts(&state))
}
