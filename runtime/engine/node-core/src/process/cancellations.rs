//! Checks the messages of members against the cancelling events, which the dispatcher does not track.

use std::mem;

use tidings_core::session::ToLeader;
use tidings_core::worker_batches::DeliveryResult;
use tidings_types::effect::Effect;
use tidings_types::id::GroupId;
use tidings_types::layout::command::DeadReason;
use tidings_types::offset::TopicOffset;

use crate::process::NodeProcess;

impl<R> NodeProcess<R> {
    /// The interruptions that a resuming member may have missed.
    pub(super) fn missed_interruptions(&self, message: &ToLeader) -> Vec<Effect> {
        let ToLeader::Resume(resume) = message else { return Vec::new() };
        let cancellations = self.replica.state().cancellations();
        let mut effects = Vec::new();
        for batch in &resume.batches {
            let group = batch.group;
            let running = batch.events.iter().filter(|it| it.result.is_none());
            let running = running.map(|it| TopicOffset::new(it.topic, it.offset));
            let events: Vec<_> =
                running.filter(|&event| cancellations.is_unseen(group, event)).collect();
            if !events.is_empty() {
                effects.push(Effect::Cancelling { group, events });
            }
        }
        effects
    }

    /// Skips the dead-letter reaction when a cancelling event has compensated, because it becomes no dead letter.
    pub(super) fn skip_reaction_if_cancelling(
        &self,
        group: GroupId,
        event: TopicOffset,
        result: &mut DeliveryResult,
    ) {
        if let DeliveryResult::GiveUp { reason: DeadReason::Fatal, message, .. } = result
            && self.replica.state().cancellations().has_compensated(group, event)
        {
            let message = mem::take(message);
            *result =
                DeliveryResult::DeadLetter { reason: DeadReason::Fatal, message, trace: None };
        }
    }
}
