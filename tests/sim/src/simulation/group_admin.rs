//! The operator's commands for groups: pause, resume, retry and dead-letter.

use tidings_replica::Replica;
use tidings_types::id::GroupId;
use tidings_types::layout::command::{Command, DeadLetter, DeadReason};
use tidings_types::layout::records::single_event;
use tidings_types::offset::{GroupEpoch, TopicOffset};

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
            // The checks of a late deploy expect that only the leader decides about a key that has moved on.
            _ if self.plan.deploys_late() => return,
            _ => {
                let Some(replica) = self.leading_replica() else { return };
                let failing: Vec<_> =
                    replica.state().subscriptions().failing(group).take(EVENTS_MAX).collect();
                if self.admin.n_requests().is_multiple_of(3) {
                    let Some(event) = failing.first() else { return };
                    let place = TopicOffset::new(event.topic, event.offset);
                    let attempts = event.attempts;
                    return self.force_dead_letter(group, place, attempts);
                }
                let events = failing
                    .iter()
                    .map(|event| TopicOffset::new(event.topic, event.offset))
                    .collect();
                Command::RetryNow { group, events }
            }
        };
        self.admin.request(AdminRequest::Command(command));
    }

    /// Resumes all groups after the last fault.
    pub(crate) fn resume_groups(&mut self) {
        for group in self.admin.groups().to_vec() {
            self.admin
                .request(AdminRequest::Command(Command::SetPaused { group, is_paused: false }));
        }
    }

    pub(crate) fn leading_replica(&self) -> Option<&Replica> {
        let leader = self.stores().into_iter().find(|at| self.node(*at).leads());
        self.node(leader?).replica()
    }

    /// Gives up an event, like `tidings service dead-letter`.
    pub(crate) fn force_dead_letter(
        &mut self,
        group: GroupId,
        TopicOffset { topic, offset }: TopicOffset,
        attempts: u32,
    ) {
        let blocks = self.leading_replica().and_then(|it| it.reader().read(topic, offset, 1).ok());
        let Some(event) = blocks.and_then(|blocks| blocks.first()?.event(offset)) else { return };
        let dead_letter = DeadLetter {
            group,
            topic,
            offset,
            epoch: GroupEpoch::ZERO,
            reason: DeadReason::Operator,
            message: "the operator gives it up".to_owned(),
            attempts,
            records: single_event(topic, &event.as_new()).to_vec(),
            trace: None,
        };
        self.forced.insert((group.get(), topic.get(), offset.get()));
        let command = Command::AddDeadLetter {
            dead_letter,
            wall_ms: 0,
            is_forced: true,
            emitted: Vec::new(),
        };
        self.admin.request(AdminRequest::Command(command));
    }
}
