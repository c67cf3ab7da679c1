//! The leader's side of steps: it checks the attempt, answers openings from its state and its store, and proposes records.
//!
//! A request is delivery work, so it follows the reports and the resume that its process has sent before. An opening
//! waits until the earlier events of its key are committed, because a step may rest on their state.
//!
//! A record that passes the check reaches the log before any outcome of its attempt, because the proposals keep their
//! order. Whatever the state would refuse, or has already, gets its reply without an entry.

use std::mem;

use tidings_core::session::ToMember;
use tidings_core::{CommandFailure, CommandResult};
use tidings_replica::Input as ReplicaInput;
use tidings_types::effect::{CommandReply, Refused};
use tidings_types::id::{GroupId, Token};
use tidings_types::key;
use tidings_types::layout::command::Command;
use tidings_types::layout::entry::SectionKind;
use tidings_types::limits::{KEY_BYTES_MAX, STEP_PAGE_BYTES};
use tidings_types::offset::TopicOffset;
use tidings_types::seam::TurnTime;
use tidings_types::step::{
    OpenSteps, Step, StepAction, StepRecord, StepRefused, StepRequest, StepResult,
};

use crate::dispatcher::{AttemptState, EarlierEvents};
use crate::output::NodeOutput;
use crate::process::NodeProcess;
use crate::process::requests::Requester;
use crate::process::step_calls::StepCall;
use crate::task::Task;
use crate::task::journals::StepRead;

impl<R> NodeProcess<R> {
    /// Answers a call, proposes its record, or lets its opening wait.
    pub(super) fn take_step_call(
        &mut self,
        now: TurnTime,
        call: StepCall,
        out: &mut Vec<NodeOutput<R>>,
    ) {
        let StepRequest { group, event, attempt, .. } = *call.request;
        let token = call.token;
        if self.delivery.dispatcher.has_healthy_in_flight(group) {
            self.dispatch(now, |dispatcher, now| dispatcher.track_all_events(now, group));
        }
        let state = self.replica.state();
        let attempt_state = if state.steps().can_have_steps(group, event) {
            self.delivery.dispatcher.attempt_state(call.sender, &call.request)
        } else {
            AttemptState::Fenced
        };
        let (key_hash, client, earlier, may_have_run) = match attempt_state {
            AttemptState::Running { key_hash, client, earlier, may_have_run } => {
                (key_hash, client, earlier, may_have_run)
            }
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
            StepAction::Open { identity, from_step } => {
                match state.steps().open(group, event, identity, from_step) {
                    Ok(reply) => self.read_page(token, group, event, from_step, reply, out),
                    Err(refused) => Some(refusal(refused)),
                }
            }
            // Erasures and moves find the rows by this key, so a process must not choose another one.
            StepAction::Record { tag, .. }
                if tag.partition_key.len() > KEY_BYTES_MAX
                    || key::key_hash(&tag.partition_key, "") != key_hash =>
            {
                Some(Err(CommandFailure::Refused(Refused::Malformed)))
            }
            StepAction::Record { step, tag } => {
                let step = Step { attempt, ..step };
                let is_inherited = self
                    .steps
                    .earlier_ends
                    .get(&event.topic)
                    .is_some_and(|&end| event.offset < end);
                let record = StepRecord { group, event, key_hash, client, tag, step };
                self.propose_step(token, record, may_have_run || is_inherited)
            }
        };
        if let Some(result) = result {
            self.reply(now, token, result, out);
        }
    }

    /// Starts reading a page of steps for the reply to an opening. Returns the result instead if that needs no read.
    fn read_page(
        &mut self,
        caller: Token,
        group: GroupId,
        event: TopicOffset,
        from_step: u16,
        mut reply: OpenSteps,
        out: &mut Vec<NodeOutput<R>>,
    ) -> Option<CommandResult> {
        let Some(journal) = self.replica.state().steps().journal(group, event) else {
            return Some(Ok(CommandReply::StepsOpened(Box::new(reply))));
        };
        let mut numbers = from_step..from_step;
        let mut n_bytes = 0;
        for outline in journal.outlines().iter().skip(from_step.into()) {
            let step_bytes = outline.n_bytes() + journal.row_bytes(numbers.end).unwrap_or(0);
            if n_bytes > 0 && n_bytes + step_bytes > STEP_PAGE_BYTES {
                reply.next_step = Some(numbers.end);
                break;
            }
            n_bytes += step_bytes;
            numbers.end += 1;
        }
        let in_memory: Option<Vec<_>> = numbers.clone().map(|it| journal.step(it, None)).collect();
        if let Some(steps) = in_memory {
            return Some(Ok(CommandReply::StepsOpened(Box::new(OpenSteps { steps, ..reply }))));
        }
        if !self.steps.reserve(group, n_bytes) {
            return Some(Err(CommandFailure::NotProposed));
        }
        let token =
            self.requests.issue_for(Requester::Step { caller, group, n_bytes, substitute: None });
        let journal = journal.clone();
        let read = StepRead { token, group, topic: event.topic, journal, numbers, reply };
        out.push(NodeOutput::Run(Task::ReadSteps(Box::new(read))));
        None
    }

    /// Answers an opening with the page that was read.
    pub(super) fn end_step_read(
        &mut self,
        now: TurnTime,
        token: Token,
        page: Option<Box<OpenSteps>>,
        out: &mut Vec<NodeOutput<R>>,
    ) {
        let result = match page {
            Some(page) => Ok(CommandReply::StepsOpened(page)),
            None => refusal(StepRefused::Unreadable),
        };
        self.reply(now, token, result, out);
    }

    /// Proposes a record. Returns its result instead if that needs no entry.
    fn propose_step(
        &mut self,
        caller: Token,
        mut record: StepRecord,
        is_redelivered: bool,
    ) -> Option<CommandResult> {
        let steps = self.replica.state().steps();
        let mut substitute = None;
        // Older code may have passed this place, and stopped before it recorded a step or used an attempt. A client
        // sees by itself that an attempt was used.
        if is_redelivered && record.step.is_patch() && record.step.attempt == 1 {
            record.step.result = StepResult::Value("false".into());
            substitute = Some(Box::new(record.step.clone()));
        }
        match steps.check(&record) {
            Ok(None) => {}
            Ok(Some(CommandReply::StepRecorded { earlier })) => {
                return Some(Ok(CommandReply::StepRecorded { earlier: earlier.or(substitute) }));
            }
            Ok(Some(reply)) => return Some(Ok(reply)),
            Err(refused) => return Some(refusal(refused)),
        }
        let group = record.group;
        let n_bytes = record.step.n_bytes();
        if !self.steps.reserve(group, n_bytes) {
            return Some(Err(CommandFailure::NotProposed));
        }
        let token = self.requests.issue_for(Requester::Step { caller, group, n_bytes, substitute });
        self.propose(token, SectionKind::Command, Command::RecordStep(record).encode().into());
        None
    }

    /// Answers the openings whose wait has ended.
    pub(super) fn continue_openings(&mut self, now: TurnTime, out: &mut Vec<NodeOutput<R>>) {
        for call in mem::take(&mut self.steps.openings).into_values() {
            self.take_step_call(now, call, out);
        }
    }

    /// Hurries the acks for which openings wait.
    pub(super) fn hurry_openings(&mut self, now: TurnTime, out: &mut Vec<NodeOutput<R>>) {
        if !self.steps.openings.is_empty() && self.replica.hurry_acks() {
            self.turn_replica(now, ReplicaInput::Wake, out);
        }
    }

    /// Forgets the waiting openings of the old term, in which all requests fail, and notes where its events end.
    pub(super) fn change_step_term(&mut self) {
        self.steps.earlier_ends = self.replica.state().topic_ends().collect();
        self.steps.openings.clear();
    }

    /// Marks the events of a batch that have steps. The dispatcher does not know them.
    pub(super) fn mark_steps(&self, message: &mut ToMember) {
        let state = self.replica.state();
        if let ToMember::Deliver { group, deliveries, .. } = message
            && state.steps().has_steps(*group)
        {
            for delivery in deliveries {
                delivery.has_steps = !state.steps().of_event(*group, delivery.address()).is_empty();
            }
        }
    }
}

fn refusal(refused: StepRefused) -> CommandResult {
    Err(CommandFailure::Refused(refused.into()))
}
