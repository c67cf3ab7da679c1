//! The part of the dispatcher in an erasure: it holds keys, and forgets its copies of erased events.
//!
//! The dispatcher does not decide which events are erased. It drops every copy that may be one, and reads the event
//! again when it needs it. The log then returns the event or a gap.

use std::sync::Arc;

use tidings_core::session::ToMember;
use tidings_types::erasure::ErasureScope;

use crate::dispatcher::group::GroupDispatcher;
use crate::dispatcher::members::in_flight::MemberBatch;
use crate::dispatcher::turn::TurnContext;
use crate::dispatcher::{Clocks, Dispatcher};
use crate::held_keys::HeldKeys;

impl Dispatcher {
    pub(crate) const fn held_keys(&self) -> &HeldKeys {
        &self.held_keys
    }

    /// Starts or ends the hold of keys in all groups. See [`HeldKeys::set`]. Events that have started are not affected.
    pub(crate) fn hold_keys(&mut self, now: Clocks, scope: &Arc<ErasureScope>, is_on_hold: bool) {
        self.turn(now, |this| {
            this.held_keys.set(scope, is_on_hold);
            let mut busy = Vec::new();
            for (&id, group) in &mut this.groups {
                group.scheduler.held_keys.clone_from(&this.held_keys);
                if group.scheduler.usage().n_events > 0 {
                    busy.push(id);
                }
            }
            for group in busy {
                this.with_tracked_group(group, |group, turn| {
                    scope.keys.iter().for_each(|key| group.scheduler.place_hash(key.hash));
                    if is_on_hold {
                        group.recall_keys(scope, turn);
                    }
                });
            }
        });
    }

    pub(super) fn forget_erased(&mut self, scope: &ErasureScope) {
        let readers = self.groups.iter().filter(|(_, group)| {
            group.scheduler.types.topics().keys().any(|&topic| scope.has_topic(topic))
        });
        for group in readers.map(|(&id, _)| id).collect::<Vec<_>>() {
            self.with_tracked_group(group, |group, turn| {
                let is_erased = |id| {
                    let scheduler = &group.scheduler;
                    scheduler.get(id).is_settled && scope.has_key_hash(scheduler.key_hash(id))
                };
                group.interrupt(is_erased, turn);
                group.commits.forget_cancelled_timers(scope, &group.scheduler);
                group.scan.drop_fetched();
                group.scheduler.forget_erased(scope);
                group.timers.iter_mut().for_each(|timers| timers.abandon_read());
            });
        }
    }
}

impl GroupDispatcher {
    /// Recalls the batches with an unreported event of these keys. A batch can wait at its member for long, behind a
    /// slow handler or for the request of a client.
    fn recall_keys(&self, scope: &ErasureScope, turn: &mut TurnContext<'_>) {
        let is_held = |id| scope.has_key_hash(self.scheduler.key_hash(id));
        for MemberBatch { member, batch } in self.scheduler.batches().with_unreported(is_held) {
            self.members.send(member, ToMember::Recall { group: turn.group, batch }, turn);
        }
    }
}
