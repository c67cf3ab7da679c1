//! The leader's side of steps: it checks the attempt, answers openings from its state, and proposes records.
//!
//! A request is delivery work, so it follows the reports and the resume that its process has sent before. An opening
//! waits until the earlier events of its key are committed, because a step may rest on their state.
//!
//! A record that passes the check reaches the log before any outcome of its attempt, because the proposals keep their
//! order. Whatever the state would refuse, or has already, gets its reply without an entry.

use std::collections::BTreeMap;
use std::mem;

use tidings_core::session::ToMember;
use tidings_core::{CommandFailure, CommandResult};
use tidings_replica::Input as ReplicaInput;
use tidings_types::effect::CommandReply;
use tidings_types::id::{GroupId, NodeId, Token};
use tidings_types::layout::command::Command;
use tidings_types::layout::entry::SectionKind;
use tidings_types::limits::PROPOSED_STEP_BYTES_MAX;
use tidings_types::offset::TopicOffset;
use tidings_types::seam::StepTime;
use tidings_types::step::{Step, StepAction, StepRecord, StepRefused, StepRequest};

use crate::dispatcher::{AttemptState, EarlierEvents};
use crate::output::NodeOutput;
use crate::process::NodeProcess;
use crate::process::requests::Requester;

/// A request of a process, with the token of its reply.
#[derive(Debug)]
pub(super) struct StepCall {
    pub(super) token: Token,
    pub(super) sender: NodeId,
    pub(super) request: Box<StepRequest>,
}

/// The calls that the leader has taken and not answered.
#[derive(Debug, Default)]
pub(super) struct StepCalls {
    /// The openings that wait for earlier events: at most one for each event in flight.
    openings: BTreeMap<(GroupId, TopicOffset), StepCall>,
    /// The bytes of the records that each group has proposed.
    proposed_bytes: BTreeMap<GroupId, usize>,
}

impl StepCalls {
    /// Reserves room for a record, within half of the room that other groups leave. The first record of a group always
    /// has room.
    fn reserve(&mut self, group: GroupId, n_bytes: usize) -> bool {
        let all_bytes: usize = self.proposed_bytes.values().sum();
        let own_bytes = self.proposed_bytes.entry(group).or_default();
        let share_bytes = PROPOSED_STEP_BYTES_MAX.saturating_sub(all_bytes - *own_bytes) / 2;
        let has_room = *own_bytes == 0 || *own_bytes + n_bytes <= share_bytes;
        if has_room {
            *own_bytes += n_bytes;
        }
        has_room
    }

    /// Releases the room of a record that has its result.
    pub(super) fn release(&mut self, group: GroupId, n_bytes: usize) {
        let own_bytes = self.proposed_bytes.get_mut(&group).expect("the record has reserved room");
        *own_bytes -= n_bytes;
        if *own_bytes == 0 {
            self.proposed_bytes.remove(&group);
        }
    }
}

impl<R> NodeProcess<R> {
    /// Answers a call, proposes its record, or lets its opening wait.
    pub(super) fn take_step_call(
        &mut self,
        now: StepTime,
        call: StepCall,
        out: &mut Vec<NodeOutput<R>>,
    ) {
        let StepRequest { group, event, attempt, .. } = *call.request;
        let token = call.token;
        let state = self.replica.state();
        let attempt_state = if state.can_have_steps(group, event) {
            self.delivery.dispatcher.attempt_state(call.sender, &call.request)
        } else {
            AttemptState::Fenced
        };
        let (key_hash, earlier) = match attempt_state {
            AttemptState::Running { key_hash, earlier } => (key_hash, earlier),
            AttemptState::Unknown => {
                return self.reply(now, token, Err(CommandFailure::NotProposed), out);
            }
            AttemptState::Fenced => {
                return self.reply(now, token, refusal(StepRefused::Fenced), out);
            }
        };
        let is_opening = matches!(call.request.action, StepAction::Open { .. });
        if is_opening && earlier == EarlierEvents::Pending {
            if let Some(replaced) = self.steps.openings.insert((group, event), call) {
                self.reply(now, replaced.token, Err(CommandFailure::NotProposed), out);
            }
            return;
        }
        let result = match call.request.action {
            StepAction::Open { .. } if earlier == EarlierEvents::Repeated => {
                Some(refusal(StepRefused::Fenced))
            }
            StepAction::Open { identity } => {
                let opened = state.open_steps(group, event, identity);
                Some(opened.map_or_else(refusal, |it| Ok(CommandReply::StepsOpened(Box::new(it)))))
            }
            StepAction::Record { step, event_bytes } => {
                let step = Step { attempt, ..step };
                self.propose_step(token, StepRecord { group, event, key_hash, event_bytes, step })
            }
        };
        if let Some(result) = result {
            self.reply(now, token, result, out);
        }
    }

    /// Proposes a record. Returns its result instead if that needs no entry.
    fn propose_step(&mut self, caller: Token, record: StepRecord) -> Option<CommandResult> {
        match self.replica.state().check_step(&record) {
            Ok(None) => {}
            Ok(Some(reply)) => return Some(Ok(reply)),
            Err(refused) => return Some(refusal(refused)),
        }
        let group = record.group;
        let n_bytes = record.step.n_bytes();
        if !self.steps.reserve(group, n_bytes) {
            return Some(Err(CommandFailure::NotProposed));
        }
        let token = self.requests.issue_for(Requester::Step { caller, group, n_bytes });
        self.propose(token, SectionKind::Command, Command::RecordStep(record).encode().into());
        None
    }

    /// Answers the openings whose wait has ended, and hurries the acks for which the others wait.
    pub(super) fn continue_openings(&mut self, now: StepTime, out: &mut Vec<NodeOutput<R>>) {
        if self.steps.openings.is_empty() {
            return;
        }
        for call in mem::take(&mut self.steps.openings).into_values() {
            self.take_step_call(now, call, out);
        }
        if !self.steps.openings.is_empty() && self.replica.hurry_acks() {
            self.step_replica(now, ReplicaInput::Wake, out);
        }
    }

    /// Forgets the waiting openings at the end of a term, in which all requests fail.
    pub(super) fn forget_openings(&mut self) {
        self.steps.openings.clear();
    }

    /// Marks the events of a batch that have steps. The dispatcher does not know them.
    pub(super) fn mark_steps(&self, message: &mut ToMember) {
        let state = self.replica.state();
        if let ToMember::Deliver { group, deliveries, .. } = message
            && state.has_steps(*group)
        {
            for delivery in deliveries {
                delivery.has_steps = !state.steps_of(*group, delivery.address()).is_empty();
            }
        }
    }
}

fn refusal(refused: StepRefused) -> CommandResult {
    Err(CommandFailure::Refused(refused.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_records_leaves_room_for_other_groups() {
        let mut calls = StepCalls::default();
        let [flooding, other] = [1, 2].map(GroupId::new);
        let n_bytes = PROPOSED_STEP_BYTES_MAX / 8;
        let mut n_taken = |group| (0..9).filter(|_| calls.reserve(group, n_bytes)).count();
        assert_eq!([n_taken(flooding), n_taken(other)], [4, 2]);
        calls.release(flooding, 4 * n_bytes);
        assert!(calls.reserve(other, n_bytes));
    }
}
