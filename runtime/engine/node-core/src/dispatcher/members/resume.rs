//! Resume: compares a member's events with the leader's records, and continues from there.
//!
//! First, all events that the leader has in flight at the member return. So resuming with the same
//! leader and with a new leader work alike. Then each event of the resume has one of these results:
//!
//! - The member still holds it, it is not settled, and no other batch has its key: it is in flight
//!   there.
//! - It has an outcome that is new to the leader: the outcome is applied like a report.
//! - It has an outcome that the leader knows: it is confirmed once it is committed.
//! - Otherwise it is settled, or was delivered elsewhere: an outcome is confirmed at once, and an
//!   event that the member still holds is recalled. The handler of a settled event is interrupted, because the member
//!   may have missed its cancellation.
//!
//! An event that this leader has not read yet is tracked without its content, which is added when
//! it is read.
//!
//! A member that was removed resumes when it has joined again. Its earlier batches are *in doubt*: each of them
//! counts only if no other member has got one of its keys meanwhile.

use std::collections::BTreeSet;
use std::mem;
use std::time::Duration;

use tidings_core::session::{
    BadMessage, MemberService, Positions, ResumeBatch, ResumeEvent, ToMember,
};
use tidings_core::worker_batches::{BatchId, DeliveryResult, FailedKeys, Outcome, Outcomes};
use tidings_types::id::GroupId;
use tidings_types::limits::{RESUME_BATCHES_MAX, RESUME_EVENTS_MAX};
use tidings_types::offset::TopicOffset;

use crate::dispatcher::events::key_table::AttemptKind;
use crate::dispatcher::events::log_scan::LogScan;
use crate::dispatcher::events::tracked_events::{Stage, TrackedId};
use crate::dispatcher::group::GroupDispatcher;
use crate::dispatcher::members::event_types::MemberIdx;
use crate::dispatcher::members::in_flight::{MemberBatch, SentBatch};
use crate::dispatcher::turn::TurnContext;

/// The part of a member's resume that concerns one group.
#[derive(Debug, Default)]
pub(crate) struct GroupResume {
    pub(crate) service: Option<MemberService>,
    pub(crate) batches: Vec<ResumeBatch>,
}

/// How an event of a resume continues.
enum ResumeAction {
    /// The member holds it, or has a new outcome for it.
    New(TrackedId),
    /// The event's outcome is known.
    Known(TrackedId),
    /// The event is settled, or was delivered elsewhere.
    Stale,
}

impl GroupResume {
    /// Checks whether the resume is possible for a group with these subscriptions.
    ///
    /// # Errors
    /// The first problem.
    pub(crate) fn check(&self, group: GroupId, scan: &LogScan) -> Result<(), BadMessage> {
        self.service.as_ref().map_or(Ok(()), MemberService::check)?;
        let mut n_events = 0;
        let mut ids = BTreeSet::new();
        for batch in &self.batches {
            batch.check()?;
            if !ids.insert(batch.batch) {
                let reason = "it appears twice";
                return Err(BadMessage::InvalidBatch { batch: batch.batch, reason });
            }
            n_events += batch.events.len();
            for &ResumeEvent { topic, offset, .. } in &batch.events {
                if scan.is_beyond_end(topic, offset) {
                    return Err(BadMessage::NoSuchEvent { group, topic, offset });
                }
            }
        }
        if n_events > RESUME_EVENTS_MAX || self.batches.len() > RESUME_BATCHES_MAX {
            return Err(BadMessage::ResumeTooLarge);
        }
        Ok(())
    }
}

impl GroupDispatcher {
    /// Continues with the events of a member that has resumed. The caller must have [checked](GroupResume::check) the
    /// resume.
    pub(crate) fn resume(
        &mut self,
        member_idx: MemberIdx,
        group_resume: GroupResume,
        turn: &mut TurnContext<'_>,
    ) {
        self.take_back_events(member_idx);
        let GroupResume { service, mut batches } = group_resume;
        let is_involved = service.is_some() || !batches.is_empty();
        let is_member = self.members.resume(member_idx, service, turn.sessions);
        self.update_declarations();
        if is_member {
            // The batches of one key were delivered in this order.
            batches.sort_unstable_by_key(|batch| batch.batch);
            let taken_back = mem::take(&mut self.members.get_mut(member_idx).process.taken_back);
            for resumed in batches {
                let is_kept =
                    !resumed.is_in_doubt || self.is_untaken(member_idx, &resumed, &taken_back);
                if resumed.is_in_doubt {
                    let group = turn.group;
                    let batch = resumed.batch;
                    self.members.send(
                        member_idx,
                        ToMember::Decided { group, batch, is_kept },
                        turn,
                    );
                }
                if is_kept {
                    self.resume_batch(member_idx, resumed, turn);
                }
            }
        } else if is_involved {
            self.members.send_removed(member_idx, turn);
        }
    }

    /// Whether certainly no other member has got a key of this batch since its member was removed.
    fn is_untaken(
        &self,
        member: MemberIdx,
        batch: &ResumeBatch,
        taken_back: &BTreeSet<BatchId>,
    ) -> bool {
        let mut events = batch.events.iter();
        if taken_back.contains(&batch.batch) {
            let mut unsettled =
                events.filter_map(|it| self.scheduler.find(TopicOffset::new(it.topic, it.offset)));
            return unsettled.all(|id| self.scheduler.member_of(id) == member);
        }
        // An earlier leader has delivered it, so only the log can tell.
        self.members.untaken_from(member).is_some_and(|from| events.all(|it| it.epoch >= from))
    }

    fn resume_batch(
        &mut self,
        member: MemberIdx,
        resumed: ResumeBatch,
        turn: &mut TurnContext<'_>,
    ) {
        let group = turn.group;
        let batch = resumed.batch;
        let mut events = vec![None; resumed.n_events as usize];
        let mut results = Vec::new();
        let mut stale = Positions::default();
        let mut is_recalled = false;
        let mut cancelled = Vec::new();
        let keys = resumed.events.iter().map(|event| event.key_hash);
        let taken_keys: BTreeSet<_> =
            keys.filter(|&it| self.scheduler.is_key_in_flight(it)).collect();
        let is_retry = resumed.events.first().is_some_and(|event| event.attempt > 1);
        let mut failed_keys = FailedKeys::default();
        for mut event in resumed.events {
            if let Some(result) = &mut event.result {
                failed_keys.keep_order(event.key_hash, result);
            }
            let mut action = match event.result {
                None if taken_keys.contains(&event.key_hash) => ResumeAction::Stale,
                _ => self.match_event(&event, member, &events),
            };
            let at = TopicOffset::new(event.topic, event.offset);
            if matches!(action, ResumeAction::Stale)
                && event.result.is_none()
                && self.is_settled_before_resume(at)
            {
                cancelled.push(at);
                if !taken_keys.contains(&event.key_hash) {
                    let id = self.scheduler.resume_settled(at, event.key_hash, member);
                    action = ResumeAction::New(id);
                }
            }
            if let ResumeAction::New(id) | ResumeAction::Known(id) = action {
                *events.get_mut(event.position as usize).expect("positions were checked") =
                    Some(id);
            } else if event.result.is_some() {
                stale.insert(event.position as usize);
            } else {
                is_recalled = true;
            }
            if let ResumeAction::New(id) = action {
                self.scheduler.note_held_since(id, event.epoch);
            }
            if let (ResumeAction::New(id), None) = (&action, &event.result) {
                self.resume_isolation(*id, member, turn);
            }
            if let (ResumeAction::New(id), Some(result)) = (action, event.result) {
                let ResumeEvent { topic, offset, epoch, attempt, .. } = event;
                let duration = Duration::ZERO;
                let change = event.change;
                results.push((
                    id,
                    Outcome { topic, offset, epoch, attempt, result, duration, change },
                ));
            }
        }
        if is_recalled || events.iter().any(Option::is_some) {
            let kind = if is_retry { AttemptKind::Retry } else { AttemptKind::First };
            let n_reported = resumed.n_reported as usize;
            let sent = SentBatch {
                id: batch,
                member,
                kind,
                had_turn: false,
                events,
                n_reported,
                failed_keys,
            };
            self.scheduler.add_batch(sent);
        }
        if is_recalled {
            self.members.send(member, ToMember::Recall { group, batch }, turn);
        }
        if !cancelled.is_empty() {
            self.members.send(member, ToMember::Cancel { group, batch, events: cancelled }, turn);
        }
        if !stale.is_empty() {
            let batches = vec![(batch, stale)];
            self.members.send(member, ToMember::Confirmed { group, batches }, turn);
        }
        let session = turn.sessions.get(&self.members.get(member).node).expect("it has resumed");
        let is_before_seek = self.first_batch.is_some_and(|first| batch < session.batch_id(first));
        let mut outcomes = Vec::new();
        for (id, mut outcome) in results {
            if is_before_seek && !outcome.result.is_success() {
                outcome.result = DeliveryResult::NotStarted;
            }
            self.take_outcome(id, MemberBatch { member, batch }, &mut outcome, turn);
            outcomes.push(outcome);
        }
        self.notify_outcomes(member, resumed.worker, Outcomes::listed(outcomes), turn);
    }

    /// Compares an event of a resume with the leader's records. `earlier` are the events of its
    /// batch so far.
    fn match_event(
        &mut self,
        event: &ResumeEvent,
        member: MemberIdx,
        earlier: &[Option<TrackedId>],
    ) -> ResumeAction {
        let at = TopicOffset::new(event.topic, event.offset);
        let Some(id) = self.scheduler.find(at).or_else(|| self.track_unread(event)) else {
            return ResumeAction::Stale;
        };
        let tracked = self.scheduler.get(id);
        let counts = (event.counts_after(tracked.attempts()) || tracked.is_current(event.attempt))
            && self.scheduler.key_hash(id) == event.key_hash
            // The event may have become a dead letter since, and been redriven again.
            && tracked.redrive() == event.redrive
            && tracked.position.is_none()
            && !earlier.contains(&Some(id));
        match tracked.stage() {
            Stage::Waiting if counts => {
                self.scheduler.resume_type(id, event.type_hash);
                self.scheduler.resume_event(id, member);
                ResumeAction::New(id)
            }
            Stage::Done | Stage::Reported | Stage::DeadLettering | Stage::Failing
                if counts && event.result.is_some() =>
            {
                ResumeAction::Known(id)
            }
            _ => ResumeAction::Stale,
        }
    }

    /// Whether an event of a resume is certainly settled. It has the same limit as [`Self::track_unread`].
    fn is_settled_before_resume(&mut self, at: TopicOffset) -> bool {
        self.scheduler.n_unread() < RESUME_EVENTS_MAX
            && self.scheduler.find(at).is_none()
            && self.scan.history_ahead(at).is_none()
    }

    /// Tracks an event before it is read. `None` if it is settled, or if this delivery no longer counts.
    fn track_unread(&mut self, event: &ResumeEvent) -> Option<TrackedId> {
        // No leader has so many events in flight. With one forged resume after the other, a member could
        // otherwise bring its whole backlog into the memory that all groups share.
        if self.scheduler.n_unread() >= RESUME_EVENTS_MAX {
            return None;
        }
        let at = TopicOffset::new(event.topic, event.offset);
        // Redriven events are all tracked, and their subscription has settled them.
        let history = self.scan.history_ahead(at).filter(|history| {
            event.redrive.is_none()
                && (event.counts_after(history.failures.attempts)
                    || history.failures.is_current(event.attempt))
        })?;
        let history = history.has_failed().then(|| Box::new(history.clone()));
        Some(self.scheduler.add_unread(at, event.key_hash, history))
    }
}
