//! The processes that groups have reserved for the [isolation](crate::dispatcher::failures::isolation) of an event.

use std::collections::BTreeMap;
use std::mem;

use tidings_types::id::{GroupId, NodeId};
use tidings_types::limits::ISOLATION_QUIET;
use tidings_types::offset::TopicOffset;
use tidings_types::seam::millis;

use crate::dispatcher::members::event_types::MemberIdx;

/// The isolation of one event.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Isolation {
    pub(crate) event: TopicOffset,
    pub(crate) member: MemberIdx,
    pub(crate) has_started: bool,
    /// The cluster time at which it ends early.
    pub(crate) until_ms: u64,
}

/// The processes that take only the isolated event of one group.
#[derive(Debug, Default)]
pub(crate) struct ReservedProcesses {
    reservations: BTreeMap<NodeId, Reservation>,
    has_freed: bool,
}

#[derive(Debug)]
struct Reservation {
    group: GroupId,
    /// The cluster time since which the process has had no event of any group.
    idle_since_ms: Option<u64>,
}

impl ReservedProcesses {
    pub(crate) fn contains(&self, process: NodeId) -> bool {
        self.reservations.contains_key(&process)
    }

    /// Notes which processes have no events. Returns the groups whose process has just become idle.
    pub(crate) fn note_idle(
        &mut self,
        is_idle: impl Fn(NodeId) -> bool,
        now_ms: u64,
    ) -> Vec<GroupId> {
        let mut groups = Vec::new();
        for (&process, reservation) in &mut self.reservations {
            if reservation.idle_since_ms.is_none() && is_idle(process) {
                reservation.idle_since_ms = Some(now_ms);
                groups.push(reservation.group);
            }
        }
        groups
    }

    /// Frees the process that a group has reserved, if there is one.
    pub(crate) fn release(&mut self, group: GroupId) {
        let n_before = self.reservations.len();
        self.reservations.retain(|_, reservation| reservation.group != group);
        self.has_freed |= self.reservations.len() < n_before;
    }

    /// Whether a process has become free since the last call.
    pub(crate) const fn take_has_freed(&mut self) -> bool {
        mem::replace(&mut self.has_freed, false)
    }

    pub(crate) fn reserve(&mut self, process: NodeId, group: GroupId) {
        self.reservations.insert(process, Reservation { group, idle_since_ms: None });
    }

    /// The cluster time from which a reserved process has been idle for long enough. `None` while it has events.
    pub(crate) fn quiet_at_ms(&self, process: NodeId) -> Option<u64> {
        Some(self.reservations.get(&process)?.idle_since_ms? + millis(ISOLATION_QUIET))
    }
}
