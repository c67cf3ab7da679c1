//! Effects: keeps a group equal to the log, from its snapshot, the later effects and the replies to proposals.

use std::ops::Range;

use tidings_types::effect::{Effect, GroupSnapshot, OutcomeRefused, RemovalCount};
use tidings_types::id::{ProcessId, TopicId};
use tidings_types::layout::command::PoisonEvent;
use tidings_types::offset::{GroupEpoch, Offset, TopicOffset};

use crate::dispatcher::failures::event_history::EventHistory;
use crate::dispatcher::fairness::local_limit::CellShare;
use crate::dispatcher::group::GroupDispatcher;
use crate::dispatcher::keyed_state::timers::Timers;
use crate::dispatcher::members::event_types::{Handling, MemberIdx};
use crate::dispatcher::members::group_members::MemberChange;
use crate::dispatcher::outcomes::pending_proposals::PendingProposal;
use crate::dispatcher::turn::TurnContext;

impl GroupDispatcher {
    /// Applies a snapshot. Subscriptions that are already known keep their state.
    pub(crate) fn apply_snapshot(&mut self, snapshot: &GroupSnapshot, turn: &mut TurnContext<'_>) {
        if let Some(topic) = snapshot.timer_topic {
            let ownership = snapshot.ownership.as_ref();
            self.timers.get_or_insert_with(|| Timers::new(topic)).set_ownership(ownership);
            self.commits.ownership = ownership.cloned();
            self.scheduler.require_rows();
            self.members.require_state();
            self.remove_timers(&snapshot.cancelled_timers);
        }
        let known = self.scheduler.types.topics().keys().copied();
        for topic in known.filter(|it| !snapshot.topic_names.contains_key(it)).collect::<Vec<_>>() {
            self.scan.remove_subscription(topic, turn);
            self.scheduler.settle(topic, Offset::ZERO..Offset::new(u64::MAX));
            self.members.forget_topic(topic);
        }
        self.scheduler.types.set_topics(&snapshot.topic_names);
        self.scheduler.cell_share =
            snapshot.ownership.as_deref().map(CellShare::of).unwrap_or_default();
        self.scan.cell_filters.clone_from(&snapshot.cell_filters);
        snapshot.subscriptions.iter().for_each(|it| self.scan.add_subscription(it));
        snapshot.redriven.iter().for_each(|dead_letter| self.scheduler.add_redriven(dead_letter));
        self.is_paused = snapshot.is_paused;
        self.awaits_cell = snapshot.awaits_cell;
        self.scheduler.load_claims(snapshot);
        self.filters.clone_from(&snapshot.filters);
        self.due_types.clone_from(&snapshot.due_types);
        for &PoisonEvent { topic, offset, n_crashes, .. } in &snapshot.poison_events {
            self.change_history(TopicOffset { topic, offset }, |history| {
                history.n_crashes = n_crashes
            });
        }
        self.change_members(snapshot.epoch, &snapshot.members, &snapshot.removals, turn);
    }

    /// Applies an effect of the log on this group.
    pub(crate) fn apply_effect(&mut self, effect: &Effect, turn: &mut TurnContext<'_>) {
        if !self.spares_healthy_batches(effect) {
            self.take_all_apart(turn);
        }
        match effect {
            Effect::MembersChanged { epoch, members, removals, .. } => {
                self.change_members(*epoch, members, removals, turn);
            }
            Effect::Cancelled { events, timers, .. } => {
                self.cancel(events, turn);
                self.remove_timers(timers);
            }
            Effect::Cancelling { events, .. } => self.interrupt_cancelling(events, turn),
            Effect::MovedAway { events, .. } => self.cancel(events, turn),
            &Effect::Settled { topic, range, dead, .. } => {
                if dead {
                    // An operator may have given the event up while its handler runs.
                    self.cancel(&[TopicOffset::new(topic, range.start)], turn);
                }
                self.settle(topic, range.start..range.start.plus(range.len.into()));
                if dead {
                    self.outcome_queue.dead_letter_added();
                }
            }
            &Effect::Failed { topic, offset, failures, .. } => {
                match self.scheduler.find(TopicOffset { topic, offset }) {
                    Some(id) => self.scheduler.set_failures(id, failures),
                    None => self
                        .change_history(TopicOffset { topic, offset }, |it| it.failures = failures),
                }
            }
            &Effect::AskDeferred { key_hash, .. } => self.commits.defer(key_hash, &self.scheduler),
            Effect::Claimed { claims, .. } => self.scheduler.begin_claims(claims),
            Effect::ClaimsEnded { claims, .. } => self.scheduler.end_claims(claims),
            &Effect::CrashCounted { topic, offset, n_crashes, failures, .. } => {
                self.scheduler.note_crash_count(n_crashes);
                self.change_history(TopicOffset { topic, offset }, |history| {
                    history.set_crashes(n_crashes, turn.now_ms);
                    history.failures = failures;
                    history.is_isolation_waived = false;
                });
            }
            &Effect::AttemptsRenewed { event, failures, .. } => {
                self.change_history(event, |history| {
                    history.set_crashes(0, turn.now_ms);
                    history.failures = failures;
                });
            }
            &Effect::OutcomeRefused { topic, offset, why, .. } => match why {
                // The event was proposed twice, because the result of the first proposal was
                // unknown.
                OutcomeRefused::AlreadySettled | OutcomeRefused::NoSuchEvent => {
                    self.settle(topic, offset..offset.next());
                }
                // The outcome is proposed again with the new epoch.
                OutcomeRefused::StaleEpoch => {}
                OutcomeRefused::DeadLettersFull => self.outcome_queue.dead_letter_refused(turn),
            },
            &Effect::RetryNow { topic, offset, .. } => {
                self.change_history(TopicOffset { topic, offset }, EventHistory::retry_now);
            }
            Effect::Redriven { dead_letter, .. } => self.scheduler.add_redriven(dead_letter),
            Effect::Discarded { .. } => {
                self.outcome_queue.dead_letter_added();
                self.outcome_queue.retry_dead_letters();
            }
            &Effect::Paused { is_paused, .. } => {
                self.is_paused = is_paused;
                if !is_paused {
                    self.scheduler.close_breakers();
                }
            }
            _ => {}
        }
    }

    /// Whether an effect is an ack, or concerns only a tracked event. These are frequent.
    fn spares_healthy_batches(&self, effect: &Effect) -> bool {
        let is_tracked =
            |topic, offset| self.scheduler.find(TopicOffset { topic, offset }).is_some();
        match *effect {
            Effect::Settled { topic, range, dead, .. } => !dead || is_tracked(topic, range.start),
            Effect::Failed { topic, offset, .. } => is_tracked(topic, offset),
            _ => false,
        }
    }

    /// Takes the reply that a proposal was applied. Its effects came before.
    pub(crate) fn proposal_applied(
        &mut self,
        pending: PendingProposal,
        turn: &mut TurnContext<'_>,
    ) {
        match pending {
            PendingProposal::Outcomes(outcomes) => {
                self.outcome_queue.proposal_applied(outcomes, &mut self.scheduler, turn);
            }
            PendingProposal::Keys(section) => {
                // If the log has accepted the batches, their effects have ended them already.
                self.take_apart_each(&section.batches, turn);
                let Self { commits, scheduler, outcome_queue, .. } = self;
                commits.proposal_applied(section, scheduler, outcome_queue, turn);
            }
            PendingProposal::Gaps(_) => self.gaps.proposal_applied(),
            PendingProposal::Filtered(_) => self.scan.filtered.proposal_applied(),
            PendingProposal::Timers => self.timers.iter_mut().for_each(Timers::proposal_applied),
        }
    }

    /// Takes the reply that a proposal was refused, or may be lost.
    pub(crate) fn proposal_lost(&mut self, pending: PendingProposal, turn: &TurnContext<'_>) {
        let now_ms = turn.now_ms;
        match pending {
            PendingProposal::Outcomes(outcomes) => {
                self.outcome_queue.proposal_lost(outcomes, now_ms)
            }
            PendingProposal::Keys(section) => {
                self.take_apart_each(&section.batches, turn);
                self.commits.proposal_lost(&section, &mut self.scheduler, now_ms)
            }
            PendingProposal::Gaps(acks) => self.gaps.proposal_lost(acks, now_ms),
            PendingProposal::Filtered(acks) => self.scan.filtered.proposal_lost(acks, now_ms),
            PendingProposal::Timers => {
                self.timers.iter_mut().for_each(|it| it.proposal_lost(now_ms))
            }
        }
    }

    /// Changes the history of an unsettled event, which may not be read yet.
    fn change_history(&mut self, event: TopicOffset, change: impl FnOnce(&mut EventHistory)) {
        if let Some(id) = self.scheduler.find(event) {
            self.scheduler.change_history(id, change);
        } else if let Some(history) = self.scan.history_ahead(event) {
            change(history);
        }
    }

    fn settle(&mut self, topic: TopicId, offsets: Range<Offset>) {
        self.scan.settle(topic, offsets.clone());
        if self.scheduler.settle(topic, offsets) {
            // A redriven event may have freed quota for other dead letters.
            self.outcome_queue.retry_dead_letters();
        }
    }

    fn change_members(
        &mut self,
        epoch: GroupEpoch,
        members: &[ProcessId],
        removals: &[RemovalCount],
        turn: &mut TurnContext<'_>,
    ) {
        for (member_idx, change) in self.members.update(members, removals, turn.now_ms) {
            match change {
                MemberChange::Removed => {
                    self.take_back_events(member_idx);
                    self.members.send_removed(member_idx, turn);
                }
                MemberChange::Joined => {
                    if self.members.admit(member_idx, turn) {
                        self.scheduler.forget_health(member_idx);
                    }
                }
            }
        }
        self.outcome_queue.set_epoch(epoch);
        self.scheduler.set_epoch(epoch);
        self.update_declarations();
    }

    /// Takes back all events at a member. It may keep them when it resumes.
    pub(crate) fn take_back_events(&mut self, member_idx: MemberIdx) {
        let taken_back = &mut self.members.get_mut(member_idx).process.taken_back;
        taken_back.extend(self.scheduler.batches().ids(member_idx));
        self.scheduler.return_all_events(member_idx);
    }

    /// Updates the scheduler after members have come or gone, or have declared their services.
    pub(crate) fn update_declarations(&mut self) {
        let declarations: Vec<_> = self.members.declarations().collect();
        self.scheduler.set_clients(self.members.declared_clients());
        self.scheduler.declare(&self.filters, &declarations);
        self.is_catching_up = self.due_types.iter().any(|&of| {
            // The hold outlasts that member, because the search relies on it.
            self.is_catching_up
                || self.scheduler.types.handling(of).is_some_and(Handling::is_decided)
        });
    }
}
