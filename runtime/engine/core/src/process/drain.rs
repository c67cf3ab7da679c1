//! Hands over the work of services that have stopped, and of a process that is about to stop.
//!
//! When the outcomes of its events are committed, a process leaves its groups and gives up
//! leadership. Then other processes continue at once, and repeat nothing.

use std::time::Duration;

use tidings_types::id::GroupId;
use tidings_types::layout::command::Command;
use tidings_types::seam::TurnTime;

use crate::member;
use crate::output::Output;
use crate::process::leader::Leader;
use crate::process::requests::Requester;
use crate::process::{Drain, Process, Work};

/// How long a drained process tries to hand over. The other processes also continue without a
/// hand-over, after a second of silence.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(1);

impl<R> Process<R> {
    /// Whether this process can stop after [`Input::Drain`](crate::member::Input::Drain):
    /// all of its events are settled, and it has tried to hand over.
    pub fn is_drained(&self) -> bool {
        self.drain == Drain::Done
    }

    /// Starts to leave a group whose handlers are blocked. The member drains first, so that it starts
    /// no further event if the handlers run again before it has learned of its removal.
    pub(super) fn handlers_blocked(&mut self, group: GroupId) {
        if !self.is_alone && self.memberships.block(group) {
            self.work.push_back(Work::FromService(member::Input::ServiceDraining { group }));
        }
    }

    /// Does the next step of a drain, if there is one. `is_node_busy` says whether the node around this process has
    /// pending delivery work.
    ///
    /// Returns whether only the leadership is left to hand over. The node then transfers it, or calls
    /// [`Process::end_drain`].
    pub fn hand_over(
        &mut self,
        now: TurnTime,
        is_node_busy: bool,
        out: &mut Vec<Output<R>>,
    ) -> bool {
        self.leave_groups(now, out);
        match self.drain {
            Drain::Finishing if !is_node_busy && self.work.is_empty() && self.member.is_idle() => {
                self.drain = if self.is_alone {
                    Drain::Done
                } else {
                    Drain::HandingOver(now.mono + HAND_OVER_TIMEOUT)
                };
            }
            Drain::HandingOver(until) if until <= now.mono => self.end_drain(),
            Drain::HandingOver(_) if self.memberships.leaving().next().is_none() => {
                match self.leader() {
                    Leader::This => return true,
                    Leader::Peer(_) => self.end_drain(),
                    Leader::Unknown => {}
                }
            }
            _ => {}
        }
        false
    }

    /// Ends the drain, because nothing more can be handed over.
    pub const fn end_drain(&mut self) {
        self.drain = Drain::Done;
    }

    /// Leaves the groups whose services have stopped. Otherwise their events would wait until
    /// this process is silent for too long, or for ever if it keeps running.
    fn leave_groups(&mut self, now: TurnTime, out: &mut Vec<Output<R>>) {
        if self.is_alone {
            // No other node could take over.
            return self.memberships.forget_leaving();
        }
        // The member has not processed the latest messages of its services yet.
        if self.work.iter().any(|work| !matches!(work, Work::Wake)) {
            return;
        }
        for group in self.memberships.leaving().collect::<Vec<_>>() {
            if self.leader() != Leader::Unknown
                && (self.memberships.is_blocked(group) || self.member.is_drained(group))
                && self.memberships.tries_to_leave(group, now.mono)
            {
                let node = self.node;
                let incarnation = self.incarnation;
                let command = Command::LeaveGroup { group, node, incarnation };
                self.send_request(now, command.into(), Requester::Leave(group), out);
            }
        }
    }
}
