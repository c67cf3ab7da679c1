//! Returns the events that clients have [claimed](tidings_types::claim), or rejects the claims.
//!
//! Their handlers run already. So they need no free worker and no token of a rate, and a pause does not hold them back.

use std::collections::BTreeSet;

use tidings_types::claim::{Claim, ClaimKind};
use tidings_types::layout::command::Command;

use crate::dispatcher::events::key_table::AttemptKind;
use crate::dispatcher::events::tracked_events::{Stage, TrackedId};
use crate::dispatcher::group::GroupDispatcher;
use crate::dispatcher::scheduler::Resumable;
use crate::dispatcher::turn::TurnContext;

impl GroupDispatcher {
    /// Ends the claims that have timed out, or whose instance left before it received the event.
    pub(super) fn expire_claims(&mut self, turn: &mut TurnContext<'_>) {
        if !self.scheduler.has_claims() {
            return;
        }
        let orphaned = self.scheduler.claims().filter(|claim| {
            claim.kind == ClaimKind::Take && self.members.find_process(claim.instance).is_none()
        });
        let claims = self.scheduler.expired_claims().chain(orphaned).collect();
        self.reject_claims(claims, turn);
    }

    /// Rejects outdated claims, and delivers each event that is ready as a batch of its own.
    pub(super) fn resume_claims(&mut self, may_read: bool, turn: &mut TurnContext<'_>) {
        if !self.scheduler.has_claims() {
            return;
        }
        let has_unread = may_read && self.scan_claimed(turn);
        let outdated = self.scheduler.claims().filter(|claim| self.is_outdated(claim)).collect();
        self.reject_claims(outdated, turn);
        self.reject_claims(self.scheduler.claims_out_of_order(), turn);
        for Resumable { id, instance, epoch } in self.scheduler.resumable() {
            if let Some(member) = self.members.find_process(instance)
                && self.members.can_receive(member, turn.sessions)
                && self.scheduler.has_capacity_to_resume()
            {
                let kind = AttemptKind::of(self.scheduler.get(id));
                self.scheduler.resume_event(id, member);
                self.scheduler.note_held_since(id, epoch);
                self.resume_isolation(id, member, turn);
                self.send_batch(member, kind, &[id], turn);
            }
        }
        self.scheduler.count_claims(has_unread);
    }

    fn reject_claims(&mut self, claims: Vec<Claim>, turn: &mut TurnContext<'_>) {
        if !claims.is_empty() {
            self.scheduler.end_claims(&claims);
            turn.out.ended_claims.push(Command::EndClaims { group: turn.group, claims });
        }
    }

    fn is_outdated(&self, claim: &Claim) -> bool {
        let Some(id) = self.scheduler.find(claim.event) else {
            return claim.kind != ClaimKind::Keep && !self.scan.is_ahead(claim.event);
        };
        if self.scheduler.key_hash(id) != claim.key_hash || self.scheduler.may_be_taken(id, claim) {
            return true;
        }
        match claim.kind {
            ClaimKind::Take => !self.scheduler.may_be_running(id, claim.attempt),
            ClaimKind::Keep | ClaimKind::Hold { .. } => self.runs_elsewhere(id, claim),
        }
    }

    fn runs_elsewhere(&self, id: TrackedId, claim: &Claim) -> bool {
        self.scheduler.get(id).stage() == Stage::InFlight
            && self.members.find_process(claim.instance) != Some(self.scheduler.member_of(id))
    }

    /// Scans towards the claimed events, which a new leader may not have read. Returns whether it waits for a read.
    fn scan_claimed(&mut self, turn: &mut TurnContext<'_>) -> bool {
        let mut unread: BTreeSet<_> = self
            .scheduler
            .claims()
            .map(|it| it.event)
            .filter(|&event| self.scan.is_ahead(event))
            .collect();
        while !unread.is_empty() && !self.scheduler.is_full() {
            let Some(scanned) = self.scan.next(turn) else { return true };
            unread.remove(&scanned.at);
            self.scheduler.add_scanned(scanned);
        }
        false
    }
}
