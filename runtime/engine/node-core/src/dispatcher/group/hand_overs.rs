//! Returns the events that were [handed over](tidings_types::hand_over) to their clients.
//!
//! Their handlers run already. So they need no free worker and no token of a rate, and a pause does not hold them back.

use std::collections::BTreeSet;

use tidings_types::layout::command::Command;

use crate::dispatcher::events::key_table::AttemptKind;
use crate::dispatcher::group::GroupDispatcher;
use crate::dispatcher::scheduler::Resumable;
use crate::dispatcher::turn::TurnContext;

impl GroupDispatcher {
    /// Lets all members have the events whose clients have not returned in time.
    pub(super) fn expire_hand_overs(&mut self, turn: &mut TurnContext<'_>) {
        let events = self.scheduler.expire_hand_overs();
        if !events.is_empty() {
            turn.out.ended_hand_overs.push(Command::EndHandOver { group: turn.group, events });
        }
    }

    /// Delivers each handed-over event whose client is a member, as a batch of its own.
    pub(super) fn resume_hand_overs(&mut self, may_read: bool, turn: &mut TurnContext<'_>) {
        if !self.scheduler.has_hand_overs() {
            return;
        }
        let has_unread = may_read && self.scan_handed_over(turn);
        for Resumable { id, client } in self.scheduler.resumable() {
            let last = self.scheduler.member_of(id);
            if let Some(member) = self.members.of_client(client, last, turn.sessions)
                && self.scheduler.has_capacity_to_resume()
            {
                let kind = AttemptKind::of(self.scheduler.get(id));
                self.scheduler.resume_event(id, member);
                self.resume_isolation(id, member, turn);
                self.send_batch(member, kind, &[id], turn);
            }
        }
        self.scheduler.count_hand_overs(has_unread);
    }

    /// Scans towards the handed-over events, which a new leader may not have read. Returns whether it waits for a read.
    fn scan_handed_over(&mut self, turn: &mut TurnContext<'_>) -> bool {
        let mut unread: BTreeSet<_> =
            self.scheduler.handed_over().filter(|&event| self.scan.is_ahead(event)).collect();
        while !unread.is_empty() && !self.scheduler.is_full() {
            let Some(scanned) = self.scan.next(turn) else { return true };
            unread.remove(&scanned.at);
            self.scheduler.add_scanned(scanned);
        }
        false
    }
}
