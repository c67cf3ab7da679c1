//! Scheduled events: while this process leads, it appends each event to its topic at its time.
//!
//! One batch at a time is read from the log, proposed and applied. The state machine takes each event
//! out of the schedule in the same transaction, so repeating a batch changes nothing.

use std::time::Duration;

use tidings_replica::StepTime;
use tidings_types::id::{GroupId, ProducerId, Sequence, TopicId};
use tidings_types::layout::entry::SectionKind;
use tidings_types::layout::records::RecordsBuilder;
use tidings_types::layout::transaction::Transaction;
use tidings_types::limits::TICK;
use tidings_types::offset::GroupEpoch;

use crate::output::Output;
use crate::process::Process;
use crate::process::leader::Leader;
use crate::process::requests::Requester;
use crate::process::scheduler::{RETRY_AFTER, Scheduler, next_events};
use crate::task::{ReadScheduled, Task};

impl<R> Process<R> {
    /// Reads the next events whose time has come, unless other events are being appended.
    pub(super) fn append_scheduled(&mut self, now: StepTime, out: &mut Vec<Output<R>>) {
        let Some(replica) = self.replica.as_deref() else { return };
        let Scheduler { is_busy, paused_until } = self.scheduler;
        if self.search.leader() != Leader::This || is_busy || now.mono < paused_until {
            return;
        }
        let events = next_events(replica, now.wall_ms);
        if !events.is_empty() {
            self.scheduler.is_busy = true;
            out.push(Output::Run(Task::ReadScheduled(events)));
            return;
        }
        let next = replica.state().scheduled().next();
        let after_ms = next.and_then(|(_, next)| next.at_ms.checked_sub(now.wall_ms));
        // The next tick looks again: also for events that wait for disk space.
        let is_soon = |after: &Duration| Duration::ZERO < *after && *after < TICK;
        if let Some(after) = after_ms.map(Duration::from_millis).filter(is_soon) {
            self.wake_before(now.mono + after);
        }
    }

    /// Proposes the events that were read.
    pub(super) fn scheduled_read(&mut self, now: StepTime, read: ReadScheduled) {
        self.scheduler.is_busy = false;
        if read.has_failed {
            self.scheduler.paused_until = now.mono + RETRY_AFTER;
        }
        if self.search.leader() != Leader::This {
            return;
        }
        let n_events = read.events.len();
        for (number, (offset, topic, event)) in (1..).zip(read.events) {
            let mut records = RecordsBuilder::with_capacity(event.encoded_bytes());
            records.push(&event.as_new());
            if now.wall_ms < event.time_ms {
                // The event is only written again, because a purge is about to delete it.
                records.mark_scheduled();
            }
            let section = records.finish(topic, ProducerId::NONE, Sequence::new(0));
            let transaction = Transaction {
                group: GroupId::SCHEDULER,
                topic: TopicId::SCHEDULED,
                offset,
                epoch: GroupEpoch::ZERO,
                emitted: vec![section],
            };
            let token = if number == n_events {
                self.scheduler.is_busy = true;
                self.requests.issue_for(Requester::Scheduler)
            } else {
                self.requests.issue()
            };
            self.propose(token, SectionKind::Transaction, transaction.encode());
        }
    }

    /// The last event of a batch was appended, or its proposal was lost.
    pub(super) fn scheduled_appended(&mut self) {
        self.scheduler.is_busy = false;
    }
}
