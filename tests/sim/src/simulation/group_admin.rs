//! The operator's commands for groups: pause, resume, retry and dead-letter.

use tidings_replica::Replica;
use tidings_state::RetryingEventView;
use tidings_types::id::GroupId;
use tidings_types::layout::command::{Command, DeadLetter, DeadReason};
use tidings_types::layout::records::single_event;
use tidings_types::offset::GroupEpoch;

use crate::simulation::Simulation;
use crate::simulation::admin::AdminRequest;

/// Maximum number of events per retry command.
const EVENTS_MAX: usize = 5;

impl Simulation {
    /// Sends a random command from time to time, when no other command is pending.
    pub(crate) fn operate_groups(&mut self) {
        if self.is_steady() || !self.admin.is_idle() || !self.rng.percent(2) {
            return;
        }
        if self.rng.percent(10) {
            return self.cancel_scheduled();
        }
        let groups = self.admin.groups().to_vec();
        let Some(group) = self.rng.pick(&groups) else { return };
        let command = match self.rng.below(6) {
            0 => Command::SetPaused { group, is_paused: true },
            1..4 => Command::SetPaused { group, is_paused: false },
            _ => {
                let leader = self.stores().into_iter().find(|at| self.node(*at).leads());
                let Some(replica) = leader.and_then(|at| self.node(at).replica()) else { return };
                let mut failing = replica.state().failing(group);
                if self.admin.n_requests().is_multiple_of(3) {
                    let forced =
                        failing.next().and_then(|event| force_dead_letter(replica, group, &event));
                    let Some(command) = forced else { return };
                    command
                } else {
                    let events = failing.map(|event| (event.topic, event.offset));
                    Command::RetryNow { group, events: events.take(EVENTS_MAX).collect() }
                }
            }
        };
        if let Command::AddDeadLetter { dead_letter, .. } = &command {
            let DeadLetter { topic, offset, .. } = dead_letter;
            self.forced.insert((group.get(), topic.get(), offset.get()));
        }
        self.admin.request(AdminRequest::Command(command));
    }

    /// Resumes all groups after the last fault.
    pub(crate) fn resume_groups(&mut self) {
        for group in self.admin.groups().to_vec() {
            self.admin
                .request(AdminRequest::Command(Command::SetPaused { group, is_paused: false }));
        }
    }
}

/// Gives up an event, like `tidings group dead-letter`.
fn force_dead_letter(
    replica: &Replica,
    group: GroupId,
    event: &RetryingEventView,
) -> Option<Command> {
    let &RetryingEventView { topic, offset, attempts, .. } = event;
    let blocks = replica.reader().read(topic, offset, 1).ok()?;
    let event = blocks.first()?.event(offset)?;
    let dead_letter = DeadLetter {
        group,
        topic,
        offset,
        epoch: GroupEpoch::ZERO,
        reason: DeadReason::Operator,
        message: "the operator gives it up".to_owned(),
        attempts,
        records: single_event(topic, &event.as_new()).to_vec(),
    };
    Some(Command::AddDeadLetter { dead_letter, wall_ms: 0, is_forced: true })
}
