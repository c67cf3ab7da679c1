//! Tells whether an attempt is the one in flight, so that only this attempt can open and record steps.

use tidings_types::claim::ClientKey;
use tidings_types::id::{GroupId, NodeId};
use tidings_types::step::StepRequest;

use crate::dispatcher::Dispatcher;
use crate::dispatcher::events::tracked_events::Stage;
use crate::dispatcher::group::GroupDispatcher;
use crate::dispatcher::scheduler::EarlierEvents;
use crate::dispatcher::turn::Clocks;

/// What the leader knows of an attempt that a process claims.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AttemptState {
    /// It is in flight at that process. A handler `may_have_run` at an earlier delivery of this leader.
    Running { key_hash: u64, client: ClientKey, earlier: EarlierEvents, may_have_run: bool },
    /// The process has not said yet which events it holds.
    Unknown,
    /// It does not count.
    Fenced,
}

impl Dispatcher {
    /// The process that runs a member's handlers.
    pub(crate) fn client_of(&self, group: GroupId, member: NodeId) -> Option<ClientKey> {
        let members = &self.groups.get(&group)?.members;
        Some(members.get(members.find(member)?).client())
    }

    /// Whether an attempt may be in a healthy batch, where [`Self::attempt_state`] does not find it.
    pub(crate) fn has_healthy_in_flight(&self, group: GroupId) -> bool {
        self.groups
            .get(&group)
            .is_some_and(|found| found.scheduler.healthy_in_flight().next().is_some())
    }

    /// Takes the healthy batches of an existing group apart.
    pub(crate) fn track_all_events(&mut self, now: Clocks, group: GroupId) {
        self.turn(now, |this| this.with_tracked_group(group, |_, _| ()));
    }

    /// The state of the attempt for which a process has sent a request.
    pub(crate) fn attempt_state(&self, sender: NodeId, request: &StepRequest) -> AttemptState {
        let Some(GroupDispatcher { members, scheduler, .. }) = self.groups.get(&request.group)
        else {
            return AttemptState::Unknown;
        };
        let member = members.find(sender);
        let in_flight = scheduler.find(request.event);
        let Some(id) = in_flight.filter(|&id| scheduler.get(id).stage() == Stage::InFlight) else {
            let has_resumed = member.is_some_and(|it| members.has_resumed(it, &self.sessions));
            return if has_resumed { AttemptState::Fenced } else { AttemptState::Unknown };
        };
        let tracked = scheduler.get(id);
        let is_current = member == Some(scheduler.member_of(id))
            && tracked.is_current(request.attempt)
            && !tracked.is_given_up();
        if !is_current {
            return AttemptState::Fenced;
        }
        let key_hash = scheduler.key_hash(id);
        let client = members.get(scheduler.member_of(id)).client();
        let earlier = scheduler.earlier_events(id);
        AttemptState::Running { key_hash, client, earlier, may_have_run: tracked.may_have_run }
    }
}
