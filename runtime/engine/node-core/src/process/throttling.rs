//! Applies the [publish rates](super::publish_rates) to requests over HTTP and to the messages of instances.

use bytes::Bytes;
use tidings_core::message::NotProposed;
use tidings_core::session::ToLeader;
use tidings_core::worker_batches::DeliveryResult;
use tidings_core::{CommandFailure, Message};
use tidings_types::id::{GroupId, NodeId};
use tidings_types::layout::ask::Ask;
use tidings_types::layout::command::Command;
use tidings_types::layout::records::Records;
use tidings_types::leader_request::LeaderRequest;
use tidings_types::name::CredentialName;
use tidings_types::quota::QuotaExceeded;
use tidings_types::seam::TurnTime;

use crate::output::{NodeNote, NodeOutput};
use crate::process::{NodeProcess, Work};

impl<R> NodeProcess<R> {
    /// Counts events that a credential publishes, or that its group `emitter` has emitted.
    ///
    /// # Errors
    /// If the events must not be stored. Emitted events are never refused.
    pub(super) fn count_published(
        &mut self,
        now: TurnTime,
        credential: &CredentialName,
        n_events: u32,
        emitter: Option<GroupId>,
        out: &mut Vec<NodeOutput<R>>,
    ) -> Result<(), QuotaExceeded> {
        let state = self.replica.state();
        // An instance may name any group that does not exist. It emits nothing, and must not be remembered.
        let counts =
            n_events > 0 && emitter.is_none_or(|it| state.groups().topics_of(it).is_some());
        let Some(rate) = state.access().publish_rate(credential).filter(|_| counts) else {
            return Ok(());
        };
        let counted = self.publish_rates.count(now.mono, credential, rate, n_events, emitter);
        self.throttle_groups();
        out.extend(
            counted
                .err()
                .map(|it| NodeOutput::Note(NodeNote::QuotaExceeded(credential.clone(), it))),
        );
        if emitter.is_some() { Ok(()) } else { counted }
    }

    /// Counts the events in an authorized message of an instance. Returns the reply if they are refused.
    pub(super) fn count_message(
        &mut self,
        now: TurnTime,
        from: NodeId,
        message: &Message,
        out: &mut Vec<NodeOutput<R>>,
    ) -> Option<Message> {
        let state = self.replica.state();
        let credential = state.instance(from)?.credential.as_ref()?;
        let credential = state.access().publish_rate(credential).map(|_| credential.clone())?;
        let mut count = |n_events, emitter| {
            self.count_published(now, &credential, n_events, emitter, out).err()
        };
        match message {
            Message::Propose { id, section, .. } => {
                let reason = NotProposed::QuotaExceeded(count(n_events(section), None)?);
                return Some(Message::BatchRefused { id: *id, reason });
            }
            Message::Request {
                id,
                request: LeaderRequest::Propose(Command::Schedule { records }),
            } => {
                let exceeded = count(n_events(&records.body), None)?;
                let result = Err(CommandFailure::Refused(exceeded.into()));
                return Some(Message::CommandReply { id: *id, result });
            }
            Message::ToLeader { message: ToLeader::Report { group, report, .. }, .. } => {
                count(report.outcomes.emitted().map(|it| n_published(&it)).sum(), Some(*group));
            }
            Message::ToLeader { message: ToLeader::Resume(resume), .. } => {
                for batch in &resume.batches {
                    count(
                        n_emitted(batch.events.iter().flat_map(|it| &it.result)),
                        Some(batch.group),
                    );
                }
            }
            _ => {}
        }
        None
    }

    /// Releases the groups whose credentials have capacity again.
    pub(super) fn advance_publish_rates(&mut self, now: TurnTime) {
        let state = self.replica.state();
        self.publish_rates.advance(now.mono, |credential| state.access().publish_rate(credential));
        self.throttle_groups();
    }

    fn throttle_groups(&mut self) {
        for (group, is_throttled) in self.publish_rates.take_changes() {
            self.delivery.work.push_back(Work::Throttle { group, is_throttled });
        }
    }
}

fn n_events(section: &Bytes) -> u32 {
    Records::parse(section.clone()).map_or(0, |records| n_published(&records))
}

fn n_published(records: &Records) -> u32 {
    if records.is_reply() {
        return 0;
    }
    // An ask is no event, but its queued requests will be.
    Ask::parse(records).map_or(records.n_events, |ask| ask.n_queued() as u32)
}

fn n_emitted<'a>(results: impl Iterator<Item = &'a DeliveryResult>) -> u32 {
    results.flat_map(DeliveryResult::emitted).map(n_events).sum()
}
